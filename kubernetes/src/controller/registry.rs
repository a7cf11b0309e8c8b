//! Syncs desired objects to the registry through its admin API, retrying through outages and leader changes.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use mesh::{
    codes::ApplyResult,
    identity::{ExpectedPeer, LocalIdentity, SystemRole},
    model::RegionId,
    net::{
        grpc::{self, ChannelTimeouts, GrpcDialError},
        nodes::RegistryNodes,
    },
    runtime::{ExponentialBackoff, clock},
};
use proto::admin::v1::{ApplyRequest, ListObjectsRequest, ObjectRow, admin_client::AdminClient};
use thiserror::Error;
use tokio::sync::watch;
use tonic::transport::Channel;
use tracing::{info, warn};

use super::{
    follow::{DEBOUNCE, DesiredObjects},
    objects::{
        BATCH_MAX, RegistryObjectKey, RegistryObjects, RegistrySyncReport, RegistrySyncState, list_changed_keys,
    },
    pacer::JobPacer,
};

/// Minimum and maximum retry backoff.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// Resync interval, which catches changes made directly in the registry.
const LIST_INTERVAL: Duration = Duration::from_secs(60);
/// Resync interval while Rollouts exist, to keep their status current.
const ROLLOUT_INTERVAL: Duration = Duration::from_secs(10);
/// While rules keep changing, resubmitting all of them takes 5% of the time.
const RESYNC_REST_FACTOR: u32 = 19;
/// If more objects change at once, their kinds are listed instead.
const SINGLE_READS_MAX: usize = 32;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The registry's addresses and the identity used to call it.
#[derive(Clone, Debug)]
pub(crate) struct RegistryAdminClient {
    pub(crate) nodes: RegistryNodes,
    pub(crate) identity: LocalIdentity,
    pub(crate) region: RegionId,
}

/// An admin API connection to one registry node.
pub(super) type AdminConnection = AdminClient<Channel>;

pub(super) type SyncReportSender = watch::Sender<Option<RegistrySyncReport>>;
pub(super) type RegistryCallResult<T> = Result<T, RegistryCallError>;

#[derive(Debug, Error)]
pub(super) enum RegistryCallError {
    #[error(transparent)]
    Dial(#[from] GrpcDialError),
    #[error("registry refused the call ({:?}): {}", .0.code(), .0.message())]
    Status(Box<tonic::Status>),
}

impl From<tonic::Status> for RegistryCallError {
    fn from(status: tonic::Status) -> Self {
        Self::Status(Box::new(status))
    }
}

impl RegistryAdminClient {
    /// Connects to the first node that responds, or to another if only that has a quorum.
    pub(super) async fn connect(&self) -> RegistryCallResult<AdminConnection> {
        let expect = ExpectedPeer::System(SystemRole::Registry, self.identity.trust_domain());
        let timeouts = ChannelTimeouts {
            call: Some(CALL_TIMEOUT),
            ..ChannelTimeouts::default()
        };
        let credentials = self.identity.clone().into();
        let addresses = self.nodes.all_addresses();
        let channel = grpc::connect_first_node(&addresses, &credentials, &expect, timeouts).await?;
        let channel = grpc::prefer_quorum(channel, &addresses, &credentials, &expect, timeouts).await;
        Ok(AdminClient::new(channel).max_decoding_message_size(mesh::limits::ADMIN_RESPONSE_BYTES_MAX))
    }

    /// Keeps the registry's objects of these kinds in sync with `wanted`, and publishes each object's outcome to
    /// `report`, if given. Never returns.
    pub(super) async fn sync_objects(
        &self,
        kinds: &[&str],
        mut wanted: watch::Receiver<DesiredObjects>,
        report: Option<&SyncReportSender>,
    ) {
        let mut state = report.map_or_else(RegistrySyncState::default, |_| RegistrySyncState::with_findings());
        let mut backoff = ExponentialBackoff::new(RETRY.0, RETRY.1);
        loop {
            let session = self.sync_session(kinds, &mut wanted, &mut state, report, &mut backoff);
            let Err(error) = session.await;
            warn!(%error, ?kinds, "cannot write the cluster's objects into the registry; retrying");
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    /// Syncs over one connection until it fails.
    async fn sync_session(
        &self,
        kinds: &[&str],
        wanted: &mut watch::Receiver<DesiredObjects>,
        state: &mut RegistrySyncState,
        report: Option<&SyncReportSender>,
        backoff: &mut ExponentialBackoff,
    ) -> RegistryCallResult<Infallible> {
        let admin = self.connect().await?;
        let mut session = SyncSession {
            admin,
            region: &self.region,
            kinds,
            state,
            desired: None,
        };
        let mut resync = JobPacer::new(RESYNC_REST_FACTOR, LIST_INTERVAL);
        loop {
            let listed = clock::now();
            session.desired = None;
            let filters: Vec<_> = kinds.iter().map(|kind| (*kind, "", "")).collect();
            let rows = session.list_objects(filters).await?;
            session.state.reset_from_list(&self.region, rows);
            let mut has_changed = session.sync(wanted, report).await?;
            resync.record_run(listed, clock::now());
            loop {
                backoff.reset();
                if has_changed {
                    // One object's findings can depend on others.
                    resync.schedule(clock::now() + DEBOUNCE);
                }
                let interval = if session.state.has_rollout() {
                    ROLLOUT_INTERVAL
                } else {
                    LIST_INTERVAL
                };
                tokio::select! {
                    // Waiting for a change fails only if the sender is gone, at shutdown.
                    Ok(()) = wanted.changed() => {}
                    () = resync.wait_until_due() => break,
                    () = tokio::time::sleep_until(listed + interval) => break,
                }
                if session.desired.is_none() {
                    // The list may be old by the time the desired objects are known.
                    break;
                }
                has_changed = session.sync(wanted, report).await?;
            }
        }
    }
}

/// The sync of some kinds over one connection.
struct SyncSession<'a> {
    admin: AdminConnection,
    region: &'a RegionId,
    kinds: &'a [&'a str],
    state: &'a mut RegistrySyncState,
    /// The desired objects that `state` was last compared with.
    desired: DesiredObjects,
}

impl SyncSession<'_> {
    /// Lists by kind, namespace and name. An empty one matches all.
    async fn list_objects(&mut self, filters: Vec<(&str, &str, &str)>) -> RegistryCallResult<Vec<ObjectRow>> {
        let mut rows = Vec::new();
        for (kind, namespace, name) in filters {
            let request = ListObjectsRequest {
                kind: kind.to_owned(),
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                ..ListObjectsRequest::default()
            };
            rows.extend(self.admin.list_objects(request).await?.into_inner().objects);
        }
        Ok(rows)
    }

    /// Sends requests until the registry has the desired objects. A change goes ahead of the remaining batches. Returns
    /// whether the findings of other objects may be outdated.
    async fn sync(
        &mut self,
        wanted: &mut watch::Receiver<DesiredObjects>,
        report: Option<&SyncReportSender>,
    ) -> RegistryCallResult<bool> {
        let mut has_changed = false;
        loop {
            let newest = wanted.borrow_and_update().clone();
            let Some(newest) = newest else { return Ok(has_changed) };
            let before = self.desired.replace(Arc::clone(&newest));
            if before.as_ref().is_none_or(|before| !Arc::ptr_eq(before, &newest)) {
                if let Some(before) = before.filter(|_| report.is_some()) {
                    self.send_changes(list_changed_keys(&before, &newest), &newest).await?;
                    has_changed = true;
                }
                self.reject_oversized(&newest);
            }
            // Several requests may follow from one change, and further changes must not keep them from finishing.
            let mut is_full_batch = false;
            while !is_full_batch {
                let Some(request) = self.state.next_request(&newest) else {
                    if let Some(report) = report {
                        report.send_replace(Some(self.state.sync_report(&newest)));
                    }
                    return Ok(has_changed);
                };
                let is_full = request.objects.len() == BATCH_MAX;
                is_full_batch = self.send(request, &newest).await? && is_full;
            }
        }
    }

    /// Sends the first batch of the changed objects. They are read first, because one that was applied manually is kept.
    async fn send_changes(
        &mut self,
        mut keys: BTreeSet<RegistryObjectKey>,
        newest: &RegistryObjects,
    ) -> RegistryCallResult<()> {
        let mut filters = Vec::new();
        for key in &keys {
            filters.push(match keys.len() <= SINGLE_READS_MAX {
                true => (key.kind, key.namespace.as_str(), key.name.as_str()),
                false => (key.kind, "", ""),
            });
        }
        filters.dedup();
        let rows = self.list_objects(filters).await?;
        self.state.reset_keys(self.region, &keys, rows);
        let changed: RegistryObjects = keys
            .iter()
            .filter_map(|key| Some((key.clone(), Arc::clone(newest.get(key)?))))
            .collect();
        keys.retain(|key| !changed.contains_key(key));
        self.reject_oversized(&changed);
        if let Some(request) = self.state.build_request(&changed, &keys) {
            self.send(request, newest).await?;
        }
        Ok(())
    }

    fn reject_oversized(&mut self, objects: &RegistryObjects) {
        for (name, why) in &self.state.reject_oversized(objects) {
            warn!(object = %name, "not written into the registry: {why}");
        }
    }

    /// Returns whether the registry accepted the request.
    async fn send(&mut self, request: ApplyRequest, newest: &RegistryObjects) -> RegistryCallResult<bool> {
        let reply = self.admin.apply(request).await?.into_inner();
        for (name, why) in &self.state.handle_reply(newest, &reply) {
            warn!(object = %name, "registry refused the object: {why}");
        }
        let changes = [
            ApplyResult::Created,
            ApplyResult::Changed,
            ApplyResult::Removed,
            ApplyResult::Refused,
        ];
        let [created, changed, removed, refused] =
            changes.map(|change| reply.outcomes.iter().filter(|one| one.change == change).count());
        if refused == 0 && created + changed + removed > 0 {
            info!(created, changed, removed, kinds = ?self.kinds, "objects written into the registry");
        }
        Ok(refused == 0)
    }
}
