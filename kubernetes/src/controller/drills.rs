//! Reconciles Drill objects. Each runs once, and the registry judges it. A drill ends early when its object is deleted,
//! or when it is no longer renewed, for example if the controller or cluster is down.

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kube::{
    Client,
    core::{ApiResource, DynamicObject},
    runtime::reflector::Store,
};
use mesh::{
    rules::drill::{describe_drill, parse_drill_spec},
    traffic::verdict::{INTERRUPTED, RUNNING, SUCCEEDED},
};
use proto::admin::v1 as pb;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tonic::Code;
use tracing::warn;

use super::{
    follow::run_kind_reconciler,
    kinds::KindsByGroup,
    pending_write::{self, KubeWriteOp},
    registry::{AdminConnection, RegistryAdminClient, RegistryCallError, RegistryCallResult},
};

const KINDS: &KindsByGroup = &[("isthmus.dev", &["Drill"])];
/// How often a drill's lease is renewed and its verdict is polled. It expires a few seconds after its last renewal.
const INTERVAL: Duration = Duration::from_secs(2);
/// The duration of a drill without `spec.for`, as for `isthmus drill`.
const SECONDS_DEFAULT: u64 = 60;
/// How often in a row the registry must not find a drill's record. A lagging node may miss a new one.
const NOT_FOUND_MAX: u32 = 3;

/// The registry calls that drills need.
trait DrillApi {
    async fn start(&self, request: pb::RunDrillRequest) -> RegistryCallResult<pb::DrillRun>;
    async fn fetch(&self, id: String) -> RegistryCallResult<pb::DrillRun>;
    async fn renew(&self, id: String) -> RegistryCallResult<()>;
    async fn end(&self, id: String) -> RegistryCallResult<()>;
}

/// Registry client that reuses its connection, because dialing past a dead node on every renewal could outlast the
/// drill's lease.
struct RegistryDrillClient<'a> {
    registry: &'a RegistryAdminClient,
    /// The cached registry connection. Locked while connecting.
    admin: Mutex<Option<AdminConnection>>,
}

impl RegistryDrillClient<'_> {
    async fn call<T, F>(&self, call: impl FnOnce(AdminConnection) -> F) -> RegistryCallResult<T>
    where
        F: Future<Output = tonic::Result<tonic::Response<T>>>,
    {
        let admin = match &mut *self.admin.lock().await {
            Some(admin) => admin.clone(),
            none => none.insert(self.registry.connect().await?).clone(),
        };
        let response = call(admin).await;
        if response.is_err() {
            *self.admin.lock().await = None;
        }
        Ok(response?.into_inner())
    }
}

impl DrillApi for RegistryDrillClient<'_> {
    async fn start(&self, request: pb::RunDrillRequest) -> RegistryCallResult<pb::DrillRun> {
        let started = self.call(|mut admin| async move { admin.run_drill(request).await });
        started.await
    }

    async fn fetch(&self, id: String) -> RegistryCallResult<pb::DrillRun> {
        let run = self.call(|mut admin| async move { admin.get_drill_run(pb::GetDrillRunRequest { id }).await });
        run.await
    }

    async fn renew(&self, id: String) -> RegistryCallResult<()> {
        let renewed = self.call(|mut admin| async move { admin.renew_drill(pb::RenewDrillRequest { id }).await });
        renewed.await.map(drop)
    }

    async fn end(&self, id: String) -> RegistryCallResult<()> {
        let ended = self.call(|mut admin| async move { admin.end_drill(pb::EndDrillRequest { id }).await });
        ended.await.map(drop)
    }
}

/// Reconciles Drill objects. Never returns.
pub(super) async fn run_drill_reconciler(client: &Client, registry: &RegistryAdminClient) {
    let admin = Mutex::default();
    Box::pin(reconcile_drills(
        client,
        &RegistryDrillClient { registry, admin },
        INTERVAL,
    ))
    .await;
}

async fn reconcile_drills(client: &Client, registry: &impl DrillApi, interval: Duration) {
    run_kind_reconciler(client, KINDS, |source, held, mut events| async move {
        let (mut active, mut uids) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            for object in held.state() {
                if !is_drill_finished(&object) && uids.insert(object.metadata.uid.clone()) {
                    let drill = DrillRunner {
                        client,
                        registry,
                        resource: &source.resource,
                        store: &held,
                        interval,
                        object,
                    };
                    active.push(Box::pin(drill.run()));
                }
            }
            tokio::select! {
                _ = events.next() => {}
                Some(uid) = active.next() => drop(uids.remove(&uid)),
            }
        }
    })
    .await;
}

fn is_drill_finished(drill: &DynamicObject) -> bool {
    let phase = drill.data["status"]["phase"].as_str();
    matches!(phase, Some("Ended" | "Failed" | "Refused"))
}

/// Runs one Drill object until its final status is written.
struct DrillRunner<'a, R> {
    client: &'a Client,
    registry: &'a R,
    resource: &'a ApiResource,
    store: &'a Store<DynamicObject>,
    interval: Duration,
    /// The Drill object as it was when the controller first saw it.
    object: Arc<DynamicObject>,
}

impl<R: DrillApi> DrillRunner<'_, R> {
    /// Runs the drill, writes its status and returns the object's UID. Unless that status is final, the reconciler
    /// tries again.
    async fn run(self) -> Option<String> {
        match self.execute().await {
            Ok(status) => self.write_status(&status).await,
            Err(error) => warn!(%error, drill = self.object.metadata.name, "cannot start the drill; retrying"),
        }
        tokio::time::sleep(self.interval).await;
        self.object.metadata.uid.clone()
    }

    /// Starts the drill or takes it over from another controller, and follows it to the end. Returns its status.
    async fn execute(&self) -> RegistryCallResult<Value> {
        let mut running = self.object.data["status"].clone();
        if !running["id"].is_string() {
            let request = match build_run_request(&self.object) {
                Ok(request) => request,
                Err(fault) => return Ok(json!({"phase": "Refused", "message": fault})),
            };
            running = match self.registry.start(request).await {
                // Waiting would start the drill unattended, whenever the last node is upgraded.
                Err(RegistryCallError::Status(status)) if status.code() == Code::Unimplemented => {
                    let message = "the registry cannot run drills until all its nodes are upgraded; create this Drill again afterward";
                    return Ok(json!({"phase": "Refused", "message": message}));
                }
                Err(RegistryCallError::Status(status)) if status.code() != Code::Unavailable => {
                    return Ok(json!({"phase": "Refused", "message": status.message()}));
                }
                started => build_status(&started?),
            };
        }
        let id = running["id"].as_str().unwrap_or_default();
        let ending = tokio::select! {
            ((), never) = async { tokio::join!(self.write_status(&running), self.renew_forever(id)) } => match never {},
            ending = self.wait_for_verdict(id) => ending,
        };
        if let Some(run) = ending {
            return Ok(build_status(&run));
        }
        // Ignore a failure to end the drill: without renewals it expires shortly.
        let _ = self.registry.end(id.to_owned()).await;
        let message = "the registry has no report of this drill, for example because an older controller started it";
        Ok(json!({"phase": "Ended", "outcome": INTERRUPTED, "message": message}))
    }

    async fn renew_forever(&self, id: &str) -> Infallible {
        loop {
            // A drill that is not found has ended, and its verdict follows.
            if let Err(error) = self.registry.renew(id.to_owned()).await
                && !is_not_found(&error)
            {
                warn!(%error, id, "cannot renew the drill; it will expire");
            }
            tokio::time::sleep(self.interval).await;
        }
    }

    /// Returns the finished run, or `None` if the object is deleted or the registry has no record of the drill.
    async fn wait_for_verdict(&self, id: &str) -> Option<pb::DrillRun> {
        let mut not_found = 0;
        while self.latest_object().is_some() && not_found < NOT_FOUND_MAX {
            match self.registry.fetch(id.to_owned()).await {
                Ok(run) if run.outcome != RUNNING => return Some(run),
                Ok(_) => not_found = 0,
                Err(error) if is_not_found(&error) => not_found += 1,
                Err(error) => warn!(%error, id, "cannot get the state of the drill; retrying"),
            }
            tokio::time::sleep(self.interval).await;
        }
        None
    }

    /// Writes the status, retrying until the object shows it or is deleted.
    async fn write_status(&self, status: &Value) {
        while let Some(object) = self.latest_object()
            && object.data["status"]["phase"] != status["phase"]
        {
            let change = KubeWriteOp::Status(status.clone());
            change.for_object(self.resource, &object).try_write(self.client).await;
            tokio::time::sleep(self.interval).await;
        }
    }

    fn latest_object(&self) -> Option<Arc<DynamicObject>> {
        let uid = &self.object.metadata.uid;
        self.store.find(|object| object.metadata.uid == *uid)
    }
}

/// An older registry, which does not implement the call, has no records of drills either.
fn is_not_found(error: &RegistryCallError) -> bool {
    matches!(error, RegistryCallError::Status(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented))
}

fn build_run_request(drill: &DynamicObject) -> Result<pb::RunDrillRequest, String> {
    let mut spec = parse_drill_spec(&drill.data["spec"])?;
    if spec.for_seconds == 0 {
        spec.for_seconds = SECONDS_DEFAULT;
    }
    if spec.reason.is_empty() {
        spec.reason = format!("object {}", drill.metadata.name.as_deref().unwrap_or_default());
    }
    Ok(pb::RunDrillRequest {
        spec: Some(spec),
        attached: true,
        dry_run: false,
    })
}

fn build_status(run: &pb::DrillRun) -> Value {
    let phase = match run.outcome.as_str() {
        RUNNING => "Running",
        SUCCEEDED | INTERRUPTED => "Ended",
        _ => "Failed",
    };
    let message = match &run.verdict {
        Some(verdict) => verdict.text.clone(),
        None => run.spec.as_ref().map(describe_drill).unwrap_or_default(),
    };
    let ends_at = pending_write::format_rfc3339(run.ends_at_ms);
    json!({"phase": phase, "outcome": run.outcome, "id": run.id, "endsAt": ends_at, "message": message})
}
