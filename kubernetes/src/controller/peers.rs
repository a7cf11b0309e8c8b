//! Reconciles Peer objects, each named after its region: joins the peer with the token from a Secret, reports the link
//! in the status, and removes the peer through a finalizer. Peers without an object are never touched.

use std::time::Duration;

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt, core::DynamicObject};
use mesh::{
    identity::{JoinToken, TokenKind, system::NAMESPACE},
    model::RegionId,
    runtime::clock,
};
use proto::admin::v1 as pb;
use serde_json::json;
use tonic::Code;

use super::{
    condition::StatusCondition,
    follow::run_kind_reconciler,
    kinds::{InstalledKind, KindsByGroup},
    pending_write::{self, KubeWriteOp},
    registry::{RegistryAdminClient, RegistryCallError, RegistryCallResult},
    tenants::{FINALIZER, has_finalizer, set_finalizers},
};
use crate::cluster::with_api_timeout;

const KINDS: &KindsByGroup = &[("isthmus.dev", &["Peer"])];
/// Poll interval. Secrets cannot be watched, because the controller may not list them.
const INTERVAL: Duration = Duration::from_secs(5);
const CONNECTED: &str = "Connected";

/// The registry calls that peering needs.
trait PeeringApi {
    async fn list(&self) -> RegistryCallResult<Vec<pb::Peer>>;
    async fn join(&self, token: String) -> RegistryCallResult<pb::Peer>;
    async fn remove(&self, region: String) -> RegistryCallResult<()>;
}

impl PeeringApi for RegistryAdminClient {
    async fn list(&self) -> RegistryCallResult<Vec<pb::Peer>> {
        let list = self.connect().await?.list_peers(pb::ReadOptions::default()).await?;
        Ok(list.into_inner().peers)
    }

    async fn join(&self, token: String) -> RegistryCallResult<pb::Peer> {
        let peer = self.connect().await?.join_peer(pb::JoinPeerRequest { token }).await?;
        Ok(peer.into_inner())
    }

    async fn remove(&self, region: String) -> RegistryCallResult<()> {
        let request = pb::RemovePeerRequest { region };
        self.connect().await?.remove_peer(request).await?;
        Ok(())
    }
}

/// Reconciles Peer objects. Never returns.
pub(super) async fn run_peer_reconciler(client: &Client, registry: &RegistryAdminClient) {
    let peers = PeerReconciler {
        client,
        registry,
        local_region: &registry.region,
    };
    Box::pin(peers.run(INTERVAL)).await;
}

struct PeerReconciler<'a, R> {
    client: &'a Client,
    registry: &'a R,
    local_region: &'a RegionId,
}

impl<R: PeeringApi> PeerReconciler<'_, R> {
    async fn run(&self, interval: Duration) {
        run_kind_reconciler(self.client, KINDS, |source, held, events| async move {
            let turns = async {
                loop {
                    tokio::time::sleep(interval).await;
                    for object in held.state() {
                        self.reconcile(&source, &object).await;
                    }
                }
            };
            tokio::join!(events.count(), turns);
        })
        .await;
    }

    async fn reconcile(&self, source: &InstalledKind, object: &DynamicObject) {
        let change = self.reconcile_step(source, object).await.unwrap_or_else(|error| {
            let message = format!("cannot query this region's registry: {error}; run `isthmus check`");
            plan_peer_status(object, &disconnected_condition("RegistryUnavailable", message))
        });
        if let Some(change) = change {
            change.for_object(&source.resource, object).try_write(self.client).await;
        }
    }

    /// Performs the next step in the registry and returns the resulting write to the object.
    async fn reconcile_step(
        &self,
        source: &InstalledKind,
        object: &DynamicObject,
    ) -> RegistryCallResult<Option<KubeWriteOp>> {
        let region = object.name_any();
        let is_ending = object.metadata.deletion_timestamp.is_some();
        if !has_finalizer(object) {
            // Add the finalizer first, so the peer is always cleaned up.
            return Ok((!is_ending).then(|| set_finalizers(source, &region, &[FINALIZER])));
        }
        let peers = self.registry.list().await?;
        let peer = peers.into_iter().find(|peer| peer.region == region);
        if is_ending {
            if peer.is_some() {
                self.registry.remove(region.clone()).await?;
            }
            return Ok(Some(set_finalizers(source, &region, &[])));
        }
        let condition = match peer {
            Some(peer) => build_link_condition(&peer),
            None => self.join(&region, object.data["spec"]["tokenSecret"].as_str()).await?,
        };
        Ok(plan_peer_status(object, &condition))
    }

    async fn join(&self, region: &str, secret: Option<&str>) -> RegistryCallResult<StatusCondition> {
        let Some(secret) = secret else {
            let message = format!(
                "{region} has not joined; give it the token of `isthmus peer token --for {region}`, or set spec.tokenSecret"
            );
            return Ok(disconnected_condition("NotJoined", message));
        };
        let renew = format!(
            "run `isthmus peer token --for {}` in {region}, then here `kubectl create secret generic {secret} --namespace {NAMESPACE} \
             --from-literal token=TOKEN --dry-run=client --output yaml | kubectl apply -f -`",
            self.local_region
        );
        let token = match self.read_token(region, secret).await {
            Ok(token) => token,
            Err(error) => {
                let message = format!("Secret {secret}: {error}; {renew}");
                return Ok(disconnected_condition("NoValidToken", message));
            }
        };
        let failure = match self.registry.join(token).await {
            Ok(peer) => return Ok(build_link_condition(&peer)),
            Err(RegistryCallError::Status(failure)) => failure,
            Err(error) => return Err(error),
        };
        let next = match failure.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => format!("run `isthmus doctor` in {region}"),
            _ => renew,
        };
        Ok(disconnected_condition(
            "JoinFailed",
            format!("{}; {next}", failure.message()),
        ))
    }

    /// Errors never quote the Secret, because more people can read the status.
    async fn read_token(&self, region: &str, secret: &str) -> Result<String, String> {
        let secrets = Api::<Secret>::namespaced(self.client.clone(), NAMESPACE);
        let secret = with_api_timeout(secrets.get_opt(secret)).await;
        let secret = secret.map_err(|error| error.to_string())?.ok_or("not found")?;
        let token = secret.data.and_then(|mut data| data.remove("token"));
        let text = JoinToken::normalize(&mesh::input::decode_text(token.ok_or("key token is missing")?.0));
        let token = JoinToken::decode(&text, TokenKind::Peer).map_err(|_| "not a complete peer token")?;
        // A token from another region would join a peer that has no object, or replace another peer's roots.
        if token.region.as_str() != region {
            return Err(format!("the token is from region {}, not {region}", token.region));
        }
        let unexpired = token.check_not_expired(clock::wall());
        unexpired.map(|_| text).map_err(|_| "the token has expired".to_owned())
    }
}

fn build_link_condition(peer: &pb::Peer) -> StatusCondition {
    let region = &peer.region;
    if peer.connected {
        return StatusCondition::new(CONNECTED, true, CONNECTED, format!("connected to {region}"));
    }
    // The error may be empty, because only the registry's leader knows why a peer is disconnected.
    let why = match peer.last_error.as_str() {
        "" => String::new(),
        error => format!(": {error}"),
    };
    let message = format!("{region} is joined, but not connected{why}; run `isthmus doctor`");
    disconnected_condition("LinkDown", message)
}

fn disconnected_condition(reason: &str, message: String) -> StatusCondition {
    StatusCondition::new(CONNECTED, false, reason, message)
}

/// Plans a patch of the Peer's status; `None` if it is already up to date.
fn plan_peer_status(object: &DynamicObject, condition: &StatusCondition) -> Option<KubeWriteOp> {
    let old = &object.data["status"]["conditions"];
    let new = json!([condition.to_json(&object.metadata, old, &pending_write::now_rfc3339())]);
    (new != *old).then(|| KubeWriteOp::Status(json!({"conditions": new})))
}

#[cfg(test)]
mod tests;
