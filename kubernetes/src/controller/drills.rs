//! Drills that people write as objects in the cluster: each moves traffic away from a region while the object is there, at most for its time,
//! and once, and while its guards hold. It ends by itself when nobody renews it: also when the object, the controller or the cluster is gone.

mod guards;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kube::{
    Client,
    core::{ApiResource, DynamicObject},
    runtime::reflector::Store,
};
use mesh::rules::read_duration;
use proto::admin::v1 as pb;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tonic::Code;
use tracing::warn;

use self::guards::Guards;
use super::{
    due::{self, Change, Due},
    follow::store,
    kinds::{self, Kinds},
    registry::{Admin, Error, Registry},
};

const KINDS: &Kinds = &[("isthmus.dev", &["Drill"])];
/// A drill ends a few seconds after it was renewed last.
const INTERVAL: Duration = Duration::from_secs(2);

/// What is asked of the registry.
trait Drilling {
    async fn start(&self, request: pb::StartDrillRequest) -> Result<pb::Drill, Error>;
    async fn renew(&self, id: String) -> Result<pb::Drill, Error>;
    async fn end(&self, id: String) -> Result<(), Error>;
    async fn objectives(&self) -> Result<Vec<pb::Objective>, Error>;
    async fn traffic(&self, request: pb::TrafficRequest) -> Result<pb::TrafficReply, Error>;
}

/// Keeps its connection: to dial past a silent node at each renewal could take longer than a drill's lease.
struct Connected<'a> {
    registry: &'a Registry,
    /// Held while it is opened.
    admin: Mutex<Option<Admin>>,
}

impl Connected<'_> {
    async fn call<T, F>(&self, call: impl FnOnce(Admin) -> F) -> Result<T, Error>
    where
        F: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        let admin = match &mut *self.admin.lock().await {
            Some(admin) => admin.clone(),
            none => none.insert(self.registry.admin().await?).clone(),
        };
        let answer = call(admin).await;
        if answer.is_err() {
            *self.admin.lock().await = None;
        }
        Ok(answer?.into_inner())
    }
}

impl Drilling for Connected<'_> {
    async fn start(&self, request: pb::StartDrillRequest) -> Result<pb::Drill, Error> {
        self.call(|mut admin| async move { admin.start_drill(request).await })
            .await
    }

    async fn renew(&self, id: String) -> Result<pb::Drill, Error> {
        self.call(|mut admin| async move { admin.renew_drill(pb::RenewDrillRequest { id }).await })
            .await
    }

    async fn end(&self, id: String) -> Result<(), Error> {
        let ended = self.call(|mut admin| async move { admin.end_drill(pb::EndDrillRequest { id }).await });
        ended.await.map(drop)
    }

    async fn objectives(&self) -> Result<Vec<pb::Objective>, Error> {
        let request = pb::ListObjectivesRequest { whole_region: false };
        let listed = self.call(|mut admin| async move { admin.list_objectives(request).await });
        Ok(listed.await?.objectives)
    }

    async fn traffic(&self, request: pb::TrafficRequest) -> Result<pb::TrafficReply, Error> {
        self.call(|mut admin| async move { admin.get_traffic(request).await })
            .await
    }
}

/// Does so until it is dropped.
pub(super) async fn keep(client: &Client, registry: &Registry) {
    let admin = Mutex::default();
    Box::pin(run(client, &Connected { registry, admin }, INTERVAL)).await;
}

async fn run(client: &Client, registry: &impl Drilling, interval: Duration) {
    kinds::keep(client, KINDS, |sources| async move {
        let Some(source) = sources.first() else {
            return std::future::pending().await;
        };
        let (held, mut events) = store(client, &source.resource, "");
        let (mut carried, mut uids) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            for object in held.state() {
                if !is_over(&object) && uids.insert(object.metadata.uid.clone()) {
                    let drill = Drill {
                        client,
                        registry,
                        resource: &source.resource,
                        held: &held,
                        interval,
                        object,
                    };
                    carried.push(drill.carry());
                }
            }
            tokio::select! {
                _ = events.next() => {}
                Some(uid) = carried.next() => drop(uids.remove(&uid)),
            }
        }
    })
    .await;
}

fn is_over(drill: &DynamicObject) -> bool {
    matches!(
        drill.data["status"]["phase"].as_str(),
        Some("Ended" | "Failed" | "Refused")
    )
}

/// One object, from when it is seen until it says how it ended.
struct Drill<'a, R> {
    client: &'a Client,
    registry: &'a R,
    resource: &'a ApiResource,
    held: &'a Store<DynamicObject>,
    interval: Duration,
    /// As it was seen first.
    object: Arc<DynamicObject>,
}

impl<R: Drilling> Drill<'_, R> {
    /// Gives the object's uid.
    async fn carry(self) -> Option<String> {
        match self.hold().await {
            Ok(ending) => self.tell(&ending).await,
            Err(error) => {
                warn!(%error, drill = self.object.metadata.name, "cannot start the drill; trying again");
                tokio::time::sleep(self.interval).await;
            }
        }
        self.object.metadata.uid.clone()
    }

    /// Starts it, or takes it over from another replica. Gives its last status.
    async fn hold(&self) -> Result<Value, Error> {
        let refused = |message: &str| json!({"phase": "Refused", "message": message});
        let (request, mut guards) = match (request(&self.object), Guards::read(&self.object.data["spec"])) {
            (Ok(request), Ok(guards)) => (request, guards),
            (Err(fault), _) | (_, Err(fault)) => return Ok(refused(&fault)),
        };
        let mut running = self.object.data["status"].clone();
        let started = if let Some(id) = running["id"].as_str() {
            let renewed = match self.registry.renew(id.to_owned()).await {
                Err(error) if is_gone(&error) => return Ok(json!({"phase": "Ended"})),
                renewed => renewed?,
            };
            guards.take_over(self.registry, &running).await?;
            renewed
        } else {
            let broken = guards.post(self.registry).await?;
            let started = match self.registry.start(request).await {
                Err(Error::Status(status)) if status.code() != Code::Unavailable => {
                    return Ok(refused(status.message()));
                }
                started => started?,
            };
            running = json!({"phase": "Running", "id": started.id, "endsAt": due::time(started.ends_at_ms), "brokenBefore": broken});
            started
        };
        let ending = tokio::select! {
            _ = async { tokio::join!(self.tell(&running), self.renew(&started.id)) } => json!({"phase": "Ended"}),
            message = guards.watch(self.registry, &started.region, self.interval) => json!({"phase": "Failed", "message": message}),
        };
        // Else it ends a little later, by itself.
        let _ = self.registry.end(started.id).await;
        Ok(ending)
    }

    /// Until its time is over, somebody ends it, or its object is deleted.
    async fn renew(&self, id: &str) {
        while self.newest().is_some() {
            match self.registry.renew(id.to_owned()).await {
                Ok(_) => {}
                Err(error) if is_gone(&error) => return,
                Err(error) => warn!(%error, id, "cannot renew the drill; it ends by itself"),
            }
            tokio::time::sleep(self.interval).await;
        }
    }

    /// Until the object shows it, or is deleted.
    async fn tell(&self, status: &Value) {
        while let Some(object) = self
            .newest()
            .filter(|object| object.data["status"]["phase"] != status["phase"])
        {
            let due = Due {
                resource: self.resource.clone(),
                namespace: String::new(),
                name: object.metadata.name.clone().unwrap_or_default(),
                change: Change::Status {
                    version: object.metadata.resource_version.clone(),
                    status: status.clone(),
                },
            };
            due::make(self.client, &due).await;
            tokio::time::sleep(self.interval).await;
        }
    }

    fn newest(&self) -> Option<Arc<DynamicObject>> {
        self.held.find(|object| object.metadata.uid == self.object.metadata.uid)
    }
}

fn is_gone(error: &Error) -> bool {
    matches!(error, Error::Status(status) if status.code() == Code::NotFound)
}

fn request(drill: &DynamicObject) -> Result<pb::StartDrillRequest, String> {
    let spec = &drill.data["spec"];
    let length = spec["for"].as_str().unwrap_or("60s");
    let length =
        read_duration(length).ok_or_else(|| format!("spec.for: {length:?} is no time; write for example 10m"))?;
    let name = drill.metadata.name.as_deref().unwrap_or_default();
    Ok(pb::StartDrillRequest {
        region: spec["region"].as_str().unwrap_or_default().to_owned(),
        percent: spec["percent"]
            .as_u64()
            .and_then(|percent| percent.try_into().ok())
            .unwrap_or(100),
        for_seconds: length.as_secs(),
        reason: spec["reason"]
            .as_str()
            .map_or_else(|| format!("object {name}"), str::to_owned),
        force: spec["force"] == true,
    })
}
