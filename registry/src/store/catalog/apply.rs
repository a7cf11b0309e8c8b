//! Applies command batches to the catalog. Each command is atomic and records the keys that it touched.
//! Deterministic, no I/O.

mod account;
mod direct;
mod drill;
mod drill_run;
mod export;
mod finding;
mod history;
mod import;
mod lapse;
mod lease;
mod maintenance;
mod object;
mod oidc;
mod peer;
mod region;
mod revocation;
mod rotate;
mod store;
mod sweep;
mod tenant;
mod token;
mod trust_domain;

use std::{collections::BTreeSet, fmt::Display};

use imbl::OrdMap;
use mesh::model::{RegionId, ResourceKey, Revision, ServiceName, Timestamp};

use super::{
    AppliedBatch, CatalogCommand, CatalogState, CommandBatch, CommandRejection, CommandReply, PeerImportState,
    ResourceChange, record_key::RecordKey,
};

type CommandResult = Result<CommandReply, CommandRejection>;

/// The working state while one batch is applied.
struct BatchTransaction<'a> {
    state: &'a mut CatalogState,
    /// Snapshot the state before each command. Set once a command has been rejected after a partial write.
    snapshot_each_command: bool,
    at: Timestamp,
    revision: Revision,
    /// Keys whose resource may have changed. Unchanged ones are filtered out at the end.
    touched: BTreeSet<ResourceKey>,
    /// The records that must be persisted.
    dirty: BTreeSet<RecordKey>,
    /// Total writes, including repeated writes to one record.
    writes: u64,
    /// Services whose export changed. The configuration objects that reference them are looked up once, at the end of
    /// the batch.
    exports_changed: BTreeSet<ServiceName>,
    /// Cached counts of this region's removed and present configuration objects; `None` until needed.
    own_objects: Option<[usize; 2]>,
}

impl CatalogState {
    /// Fails as committing the command at time `at` would, without changing anything.
    pub(crate) fn dry_run(&self, command: CatalogCommand, at: Timestamp) -> CommandResult {
        let mut applied = self.clone().apply(Revision(0), &CommandBatch::new(at, vec![command]));
        applied.replies.remove(0).into_result()
    }

    /// Applies a batch. The same state and batch give the same outcome on every node.
    pub fn apply(&mut self, revision: Revision, batch: &CommandBatch) -> AppliedBatch {
        let before = self.clone();
        let mut transaction = BatchTransaction {
            state: self,
            snapshot_each_command: false,
            at: batch.at,
            revision,
            touched: BTreeSet::new(),
            dirty: BTreeSet::new(),
            writes: 0,
            exports_changed: BTreeSet::new(),
            own_objects: None,
        };
        transaction.count_expirations(&batch.commands);
        let mut replies = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            let reply = transaction.run_command(command);
            replies.push(reply.unwrap_or_else(|| transaction.replay_with_snapshots(&before, batch, replies.len())));
        }
        transaction.touch_exported_objects();
        let BatchTransaction { mut touched, dirty, .. } = transaction;
        touch_direct_only_services(&before, self, &mut touched);
        let mut digests = before.digests.clone();
        digests.update(&before, self, &dirty);
        self.digests = digests;
        let changes = touched
            .into_iter()
            .filter(|key| has_resource_changed(&before, self, key))
            .map(|key| ResourceChange {
                audience_before: before.audience(&key),
                key,
            });
        AppliedBatch {
            replies,
            changes: changes.collect(),
            dirty: dirty.iter().map(RecordKey::encode).collect(),
        }
    }
}

/// Adds the services that older proxies start or stop seeing, because they get none that has only endpoints without a
/// proxy.
fn touch_direct_only_services(before: &CatalogState, after: &CatalogState, touched: &mut BTreeSet<ResourceKey>) {
    let services = touched.iter().filter_map(|key| match key {
        ResourceKey::Endpoint(service, _) => Some(service),
        _ => None,
    });
    let mut services: Vec<_> = services.collect();
    services.dedup();
    services.retain(|name| before.is_direct_only(name) != after.is_direct_only(name));
    let keys: Vec<_> = services.into_iter().cloned().map(ResourceKey::Service).collect();
    touched.extend(keys);
}

fn has_resource_changed(before: &CatalogState, after: &CatalogState, key: &ResourceKey) -> bool {
    if let ResourceKey::Endpoint(service, id) = key {
        // Fast path for the most common change: compare endpoints without cloning.
        let endpoints = (before.endpoint(service, id), after.endpoint(service, id));
        return endpoints.0 != endpoints.1 || before.audience(key) != after.audience(key);
    }
    if matches!(key, ResourceKey::Service(name) if before.is_direct_only(name) != after.is_direct_only(name)) {
        return true;
    }
    // Each peer gets the part of a route object that is exported to it.
    let differs_for = |peer| before.resource_for_peer(peer, key) != after.resource_for_peer(peer, key);
    before.resource(key) != after.resource(key)
        || before.exported_resource(key) != after.exported_resource(key)
        || matches!(key, ResourceKey::Object(_)) && after.peers.keys().any(differs_for)
}

impl BatchTransaction<'_> {
    /// Runs one command. Returns `None` if it was rejected after a partial write and there is no snapshot to roll back
    /// to.
    ///
    /// Snapshots are off by default, because they force every write to copy its path in the persistent maps, and nearly
    /// all rejections happen before any write.
    fn run_command(&mut self, command: &CatalogCommand) -> Option<CommandReply> {
        let snapshot = self.snapshot_each_command.then(|| self.state.clone());
        let writes = self.writes;
        match self.dispatch(command) {
            Ok(reply) => Some(reply),
            Err(refusal) if self.writes == writes => Some(CommandReply::Refused(refusal)),
            Err(refusal) => {
                // Rolled-back keys stay in `touched`, but are filtered out as unchanged.
                *self.state = snapshot?;
                self.own_objects = None;
                Some(CommandReply::Refused(refusal))
            }
        }
    }

    /// Restarts the batch with snapshots enabled and runs it through the command at `index`.
    fn replay_with_snapshots(&mut self, before: &CatalogState, batch: &CommandBatch, index: usize) -> CommandReply {
        *self.state = before.clone();
        self.own_objects = None;
        self.snapshot_each_command = true;
        self.count_expirations(&batch.commands);
        let mut reply = CommandReply::Done;
        for command in batch.commands.iter().take(index + 1) {
            let outcome = self.run_command(command);
            reply = outcome.expect("snapshots are enabled, so rollback cannot fail");
        }
        reply
    }

    fn dispatch(&mut self, command: &CatalogCommand) -> CommandResult {
        match command {
            CatalogCommand::Noop => Ok(CommandReply::Done),
            CatalogCommand::Init {
                region,
                trust_domain,
                incarnation,
                bundle,
                authority,
            } => self.init_region(region, trust_domain, *incarnation, bundle, authority),
            CatalogCommand::AttachWorkload(lease) => self.attach_workload_over_snapshot(lease),
            CatalogCommand::ChangeHistory(change) => self.change_history(change),
            CatalogCommand::AttachGateway(lease) => self.attach_gateway(lease),
            CatalogCommand::SetWorkloadState { workload, epoch, state } => {
                self.set_workload_state(workload, *epoch, *state)
            }
            CatalogCommand::SetGatewayState { gateway, epoch, state } => {
                self.set_gateway_state(gateway, *epoch, *state)
            }
            CatalogCommand::Lapse { lessee, epoch } => self.expire_lease(lessee, *epoch),
            CatalogCommand::HoldLease { lessee, epoch } => self.hold_lease(lessee, *epoch),
            CatalogCommand::Detach { lessee, epoch } => self.detach_lease(lessee, *epoch),
            CatalogCommand::ReleaseUnverified => self.release_unverified(),
            CatalogCommand::PutExport(export) => self.put_export(export),
            CatalogCommand::RemoveExport(service) => self.remove_export(service),
            CatalogCommand::PutImportPolicy { peer, policy } => self.put_import_policy(peer, policy),
            CatalogCommand::PutTenant(tenant) => self.put_local_tenant(tenant),
            CatalogCommand::RemoveTenant(id) => self.remove_local_tenant(id),
            CatalogCommand::PutToken(token) => self.put_token(token),
            CatalogCommand::RedeemToken { digest, region } => self.redeem_token(digest, region.as_ref()),
            CatalogCommand::RedeemTokenFor { digest, request } => self.redeem_token_for(digest, request),
            CatalogCommand::ChangeRevocations(change) => self.change_revocations(change),
            CatalogCommand::PutPeer(record) => self.put_peer(record),
            CatalogCommand::RemovePeer(region) => self.remove_peer(region),
            CatalogCommand::PutTrustDomain(record) => self.put_trust_domain(record),
            CatalogCommand::RemoveTrustDomain(name) => self.remove_trust_domain(name),
            CatalogCommand::SetOidcIssuer { name, spec } => self.set_oidc_issuer(name, spec.as_deref()),
            CatalogCommand::SetOidcBinding { name, spec } => Ok(self.set_oidc_binding(name, spec.as_deref())),
            CatalogCommand::PutOidcKeys {
                name,
                expected,
                jwks,
                error,
            } => self.put_oidc_keys(name, *expected, jwks, error),
            CatalogCommand::Import { peer, set } => self.import_from_peer(peer, set),
            CatalogCommand::PutPeerStatus {
                peer,
                connected,
                round_trip,
                heard_at,
            } => self.put_peer_status(peer, *connected, *round_trip, *heard_at),
            CatalogCommand::PutBundle(bundle) => self.put_own_bundle(bundle),
            CatalogCommand::PutAuthority(authority) => self.put_authority(authority),
            CatalogCommand::StartDrill(drill) => self.start_drill(drill),
            CatalogCommand::RenewDrill(id) => self.renew_drill(id),
            CatalogCommand::EndDrill(id) => self.end_drill(id),
            CatalogCommand::Sweep => self.sweep_expired(),
            CatalogCommand::AllocateNode => self.allocate_node(),
            CatalogCommand::RaiseLevel(level) => Ok(self.raise_feature_level(*level)),
            CatalogCommand::RepairPeer(region) => self.repair_peer(region),
            CatalogCommand::Checkpoint(checkpoint) => self.put_checkpoint(*checkpoint),
            CatalogCommand::PutFinding { subject, finding } => self.record_divergence(subject, finding.clone()),
            CatalogCommand::Rotate(step) => self.apply_rotation_step(step),
            CatalogCommand::ChangeExport { service, add, remove } => self.change_export(service, add, remove),
            CatalogCommand::RemoveService(name) => self.remove_service(name),
            CatalogCommand::SetMaintenance { workload, begins } => self.set_maintenance(workload, *begins),
            CatalogCommand::SetAccount {
                account,
                services,
                weight_max,
            } => self.set_account(account, services, *weight_max),
            CatalogCommand::Together(commands) => {
                // On a rejection, `run_command` rolls back the earlier commands.
                for command in commands {
                    self.dispatch(command)?;
                }
                Ok(CommandReply::Done)
            }
            CatalogCommand::ChangeObject(change) => self.change_object(change),
            CatalogCommand::ImportObjects { peer, objects, removed } => self.import_objects(peer, objects, removed),
            CatalogCommand::AdoptWorkload(lease) => Ok(self.grant_legacy_workload(lease)),
            CatalogCommand::PutDrillRun { id, expected, run } => self.put_drill_run(id, *expected, run),
            CatalogCommand::LeaseDrillRun { id, lease, ends_at } => self.lease_drill_run(id, *lease, *ends_at),
            CatalogCommand::ChangeDirectEndpoints(change) => self.change_direct_endpoints(change),
        }
    }

    /// This region's ID. Fails before `Init`.
    fn own_region(&self) -> Result<RegionId, CommandRejection> {
        let missing = || conflict_error("region is not initialised; run `isthmus registry init` first");
        self.state.region().cloned().ok_or_else(missing)
    }

    fn known_peer(&self, region: &RegionId) -> Result<&PeerImportState, CommandRejection> {
        let peer = self.state.peer(region).map(AsRef::as_ref);
        peer.ok_or_else(|| not_found_error("peer", region))
    }
}

/// The keys of the matching entries, collected so that the caller can then change the map.
fn collect_matching_keys<K: Ord + Clone, V>(map: &OrdMap<K, V>, matches: impl Fn(&V) -> bool) -> Vec<K> {
    let found = map.iter().filter(|(_, value)| matches(value));
    found.map(|(key, _)| key.clone()).collect()
}

fn conflict_error(text: impl Into<String>) -> CommandRejection {
    CommandRejection::Conflict(text.into())
}

fn not_found_error(what: &str, id: &dyn Display) -> CommandRejection {
    let (what, id) = (what.to_owned(), id.to_string());
    CommandRejection::NotFound { what, id }
}

fn not_owner_error(what: String, owner: &RegionId) -> CommandRejection {
    let owner = owner.clone();
    CommandRejection::NotOwner { what, owner }
}
