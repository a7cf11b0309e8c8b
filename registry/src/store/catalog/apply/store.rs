//! All writes to the catalog's maps. Each write marks its record for persistence and its resources as possibly changed.
//! Deterministic, no I/O.

use std::{sync::Arc, time::Duration};

use imbl::OrdMap;
use mesh::{
    identity::{TrustBundle, TrustDomain},
    model::{
        Endpoint, EndpointId, Export, Gateway, GatewayId, ObjectId, OverrideId, RegionId, RegionStatus, ResourceKey,
        ServiceName, Tenant, TenantId, Timestamp, TrafficOverride, WorkloadId, compute_virtual_ips,
    },
};

use super::{super::record_key::RecordKey, BatchTransaction, collect_matching_keys};
use crate::store::catalog::{
    AccountGrant, AuthorityRecord, CUTOFF_LEVEL, DigestCheckpoint, DivergenceFinding, DivergenceSubject,
    DrillRunRecord, FailoverDrill, GatewayLease, GatewayLeaseRecord, ObjectHistory, PeerImportState, RootRotation,
    ServiceDefinition, TokenDigest, TokenRecord, WorkloadAccount, WorkloadLease, WorkloadLeaseRecord,
    cutoff::CredentialCutoff, digest::RejectedImports, entry::RegionMetadata,
};

/// Maximum hash probes when assigning a virtual IP. Even 20,000 services fill only a quarter of the range, so this is
/// not reached in practice. A service without a virtual IP resolves to its endpoints.
const PROBES_MAX: u16 = 1024;

/// Inserts a value, or removes the key for `None`. Returns the previous value.
pub(super) fn set_map_entry<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, key: &K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}

/// Like [`set_map_entry`], but leaves an equal value in place. Returns whether the map changed.
fn update_map_entry<K: Ord + Clone, V: PartialEq>(map: &mut OrdMap<K, Arc<V>>, key: &K, value: Option<V>) -> bool {
    let differs = map.get(key).map(Arc::as_ref) != value.as_ref();
    if differs {
        set_map_entry(map, key, value.map(Arc::new));
    }
    differs
}

impl BatchTransaction<'_> {
    /// Marks a record for persistence, and the resource that is built from it as possibly changed.
    pub(super) fn mark_written(&mut self, key: RecordKey) {
        self.touched.extend(key.resource_key());
        self.dirty.insert(key);
        self.writes += 1;
    }

    pub(super) fn region_metadata_mut(&mut self) -> &mut RegionMetadata {
        self.mark_written(RecordKey::Meta);
        &mut self.state.meta
    }

    pub(super) fn put_definition(&mut self, name: &ServiceName, region: &RegionId, definition: ServiceDefinition) {
        let origins = match self.state.definitions.get_mut(name) {
            Some(origins) => origins,
            None => {
                let mut name = name.clone();
                name.intern(&mut self.state.texts);
                self.state.definitions.entry(name).or_default()
            }
        };
        if origins.get(region).is_some_and(|old| **old == definition) {
            return;
        }
        origins.insert(region.clone(), Arc::new(definition));
        self.mark_written(RecordKey::Definition(name.clone(), region.clone()));
        self.assign_virtual_ip(name);
    }

    pub(super) fn remove_definition(&mut self, name: &ServiceName, region: &RegionId) {
        let Some(origins) = self.state.definitions.get_mut(name) else {
            return;
        };
        if origins.remove(region).is_none() {
            return;
        }
        if origins.is_empty() {
            self.state.definitions.remove(name);
            self.release_virtual_ip(name);
        }
        self.mark_written(RecordKey::Definition(name.clone(), region.clone()));
    }

    /// Assigns a virtual IP, which the service keeps as long as any region defines it.
    fn assign_virtual_ip(&mut self, name: &ServiceName) {
        if self.state.probes.contains_key(name) {
            return;
        }
        let is_free = |probe: &u16| {
            !self
                .state
                .virtual_v4
                .contains_key(&compute_virtual_ips(name, *probe)[0])
        };
        if let Some(probe) = (0..PROBES_MAX).find(is_free) {
            self.state
                .virtual_v4
                .insert(compute_virtual_ips(name, probe)[0], name.clone());
            self.state.probes.insert(name.clone(), probe);
            self.mark_written(RecordKey::Probe(name.clone()));
        }
    }

    fn release_virtual_ip(&mut self, name: &ServiceName) {
        if let Some(probe) = self.state.probes.remove(name) {
            self.state.virtual_v4.remove(&compute_virtual_ips(name, probe)[0]);
            self.mark_written(RecordKey::Probe(name.clone()));
        }
    }

    pub(super) fn put_endpoint(&mut self, endpoint: Endpoint) {
        let (key, id) = (RecordKey::for_endpoint(&endpoint), endpoint.id.clone());
        let set = self.state.endpoints.entry(endpoint.service.clone()).or_default();
        if set.get(&id).is_some_and(|old| **old == endpoint) {
            return;
        }
        self.state.endpoint_counts.insert(&endpoint);
        if let Some(replaced) = set.insert(id, Arc::new(endpoint)) {
            self.state.endpoint_counts.remove(&replaced);
        }
        self.mark_written(key);
    }

    pub(super) fn remove_endpoint(&mut self, name: &ServiceName, id: &EndpointId) {
        let Some(set) = self.state.endpoints.get_mut(name) else {
            return;
        };
        let Some(removed) = set.remove(id) else {
            return;
        };
        if set.is_empty() {
            self.state.endpoints.remove(name);
        }
        self.state.endpoint_counts.remove(&removed);
        self.mark_written(RecordKey::for_endpoint(&removed));
    }

    pub(super) fn put_workload(&mut self, epoch: u64, lease: Arc<WorkloadLease>, unverified: bool) {
        let id = lease.id.clone();
        let record = WorkloadLeaseRecord {
            epoch,
            lease,
            unverified,
        };
        self.state.workloads.insert(id.clone(), Arc::new(record));
        self.mark_written(RecordKey::Workload(id));
    }

    pub(super) fn remove_workload(&mut self, id: &WorkloadId) {
        if self.state.workloads.remove(id).is_some() {
            self.mark_written(RecordKey::Workload(id.clone()));
        }
    }

    pub(super) fn set_gateway(&mut self, id: &GatewayId, gateway: Option<Gateway>) {
        if update_map_entry(&mut self.state.gateways, id, gateway) {
            self.mark_written(RecordKey::Gateway(id.clone()));
        }
    }

    pub(super) fn put_gateway_lease(&mut self, epoch: u64, lease: Arc<GatewayLease>, unverified: bool) {
        let id = lease.gateway.id.clone();
        let record = GatewayLeaseRecord {
            epoch,
            lease,
            unverified,
        };
        self.state.gateway_leases.insert(id.clone(), Arc::new(record));
        self.mark_written(RecordKey::GatewayLease(id));
    }

    /// Removes a lease along with its gateway.
    pub(super) fn remove_gateway_lease(&mut self, id: &GatewayId) {
        if self.state.gateway_leases.remove(id).is_some() {
            self.mark_written(RecordKey::GatewayLease(id.clone()));
            self.set_gateway(id, None);
        }
    }

    /// Sets or removes an export, marking the service and its endpoints as changed for peers.
    pub(super) fn set_export(&mut self, service: &ServiceName, export: Option<Export>) {
        self.touched.extend(self.state.service_keys(service));
        self.exports_changed.insert(service.clone());
        set_map_entry(&mut self.state.exports, service, export.map(Arc::new));
        self.mark_written(RecordKey::Export(service.clone()));
    }

    /// Marks as changed the configuration objects whose visibility to peers depends on a changed export.
    pub(super) fn touch_exported_objects(&mut self) {
        if self.exports_changed.is_empty() {
            return;
        }
        let is_affected =
            |history: &Arc<ObjectHistory>| history.about.iter().any(|name| self.exports_changed.contains(name));
        let ids = collect_matching_keys(&self.state.objects, is_affected);
        self.touched.extend(ids.into_iter().map(ResourceKey::Object));
    }

    pub(super) fn set_object(&mut self, id: &ObjectId, hold: Option<ObjectHistory>) {
        let slot = |hold: &ObjectHistory| usize::from(hold.newest().body.is_some());
        let added = hold.as_ref().map(slot);
        let replaced = set_map_entry(&mut self.state.objects, id, hold.map(Arc::new));
        if let Some(counts) = self
            .own_objects
            .as_mut()
            .filter(|_| self.state.is_own_region(id.region()))
        {
            if let Some(replaced) = replaced {
                counts[slot(&replaced)] -= 1;
            }
            if let Some(added) = added {
                counts[added] += 1;
            }
        }
        self.mark_written(RecordKey::Object(id.clone()));
    }

    pub(super) fn put_maintenance(&mut self, id: &WorkloadId, since: Option<Timestamp>) {
        set_map_entry(&mut self.state.maintenance, id, since);
        self.mark_written(RecordKey::Maintenance(id.clone()));
    }

    /// Stores an account's permissions. The default permissions are stored by removing the entry.
    pub(super) fn put_account(&mut self, account: &WorkloadAccount, allowance: AccountGrant) {
        let stored = (allowance != AccountGrant::default()).then(|| Arc::new(allowance));
        set_map_entry(&mut self.state.accounts, account, stored);
        self.mark_written(RecordKey::Account(account.clone()));
    }

    pub(super) fn set_peer(&mut self, region: &RegionId, peer: Option<PeerImportState>) {
        if update_map_entry(&mut self.state.peers, region, peer) {
            self.mark_written(RecordKey::Peer(region.clone()));
        }
    }

    pub(super) fn set_rejected_imports(&mut self, region: &RegionId, refused: RejectedImports) {
        let stored = (!refused.is_empty()).then_some(refused);
        if update_map_entry(&mut self.state.refused, region, stored) {
            self.mark_written(RecordKey::Refused(region.clone()));
        }
    }

    pub(super) fn set_divergence(&mut self, subject: &DivergenceSubject, finding: Option<DivergenceFinding>) {
        set_map_entry(&mut self.state.findings, subject, finding.map(Arc::new));
        self.mark_written(RecordKey::Finding(subject.clone()));
    }

    pub(super) fn set_checkpoint(&mut self, checkpoint: Option<DigestCheckpoint>) {
        self.state.checkpoint = checkpoint;
        self.mark_written(RecordKey::Checkpoint);
    }

    pub(super) fn set_rotation(&mut self, rotation: Option<RootRotation>) {
        self.state.rotation = rotation.map(Arc::new);
        self.mark_written(RecordKey::Rotation);
    }

    pub(super) fn set_region_status(&mut self, region: &RegionId, status: Option<RegionStatus>) {
        if update_map_entry(&mut self.state.regions, region, status) {
            self.mark_written(RecordKey::Region(region.clone()));
        }
    }

    pub(super) fn put_tenant(&mut self, tenant: Tenant) {
        let id = tenant.id.clone();
        if self.state.tenants.get(&id).is_some_and(|old| **old == tenant) {
            return;
        }
        if !self.state.tenants.contains_key(&id) {
            // Certificates count in whole seconds, so two tenants of one name must be further apart.
            let cutoff = CredentialCutoff::TenantCreated(&id);
            let earliest = self.state.cutoff(cutoff).map(|at| at.plus(Duration::from_secs(1)));
            self.set_cutoff(cutoff, earliest.max(Some(self.at)));
        }
        self.remove_tenant_record(&id);
        for namespace in &tenant.namespaces {
            self.state.owners.insert(namespace.clone(), id.clone());
        }
        self.state.tenants.insert(id.clone(), Arc::new(tenant));
        self.mark_written(RecordKey::Tenant(id));
    }

    pub(super) fn remove_tenant(&mut self, id: &TenantId) {
        self.remove_tenant_record(id);
        self.suspend_tenant_bindings(|tenant| tenant == id);
        self.request_rejected_tenant(id);
    }

    fn remove_tenant_record(&mut self, id: &TenantId) {
        if let Some(tenant) = self.state.tenants.remove(id) {
            for namespace in &tenant.namespaces {
                self.state.owners.remove(namespace);
            }
            self.mark_written(RecordKey::Tenant(id.clone()));
        }
    }

    pub(super) fn set_cutoff(&mut self, cutoff: CredentialCutoff<'_>, at: Option<Timestamp>) {
        if self.state.level() >= CUTOFF_LEVEL && self.state.cutoff(cutoff) != at {
            let key = self.state.cutoff_key(cutoff);
            set_map_entry(&mut self.state.cutoffs, &key, at);
            self.mark_written(RecordKey::Cutoff(key));
        }
    }

    /// A restore runs no command, so the first lease after it calls this too.
    pub(super) fn record_history_start(&mut self) {
        let began = self.state.cutoff(CredentialCutoff::HistoryBegan);
        self.set_cutoff(CredentialCutoff::HistoryBegan, began.or(Some(self.at)));
    }

    pub(super) fn set_token(&mut self, digest: &TokenDigest, token: Option<TokenRecord>) {
        if token.is_none() && self.state.token_creators.remove(digest).is_some() {
            self.mark_written(RecordKey::TokenCreator(*digest));
        }
        set_map_entry(&mut self.state.tokens, digest, token.map(Arc::new));
        self.mark_written(RecordKey::Token(*digest));
    }

    pub(super) fn put_bundle(&mut self, bundle: TrustBundle) {
        let domain = bundle.trust_domain().clone();
        if update_map_entry(&mut self.state.bundles, &domain, Some(bundle)) {
            self.mark_written(RecordKey::Bundle(domain));
        }
    }

    pub(super) fn remove_bundle(&mut self, domain: &TrustDomain) {
        if self.state.bundles.remove(domain).is_some() {
            self.mark_written(RecordKey::Bundle(domain.clone()));
        }
    }

    pub(super) fn set_drill(&mut self, id: &OverrideId, drill: Option<FailoverDrill>) {
        set_map_entry(&mut self.state.drills, id, drill.map(Arc::new));
        self.mark_written(RecordKey::Drill(id.clone()));
    }

    pub(super) fn set_drill_run(&mut self, id: &OverrideId, record: Option<DrillRunRecord>) {
        set_map_entry(&mut self.state.drill_runs, id, record.map(Arc::new));
        self.mark_written(RecordKey::DrillRun(id.clone()));
    }

    pub(super) fn set_drill_lease(&mut self, id: &OverrideId, expires_at: Option<Timestamp>) {
        set_map_entry(&mut self.state.drill_leases, id, expires_at);
        self.mark_written(RecordKey::DrillLease(id.clone()));
    }

    pub(super) fn set_override(&mut self, id: &OverrideId, order: Option<TrafficOverride>) {
        set_map_entry(&mut self.state.overrides, id, order.map(Arc::new));
        self.mark_written(RecordKey::Override(id.clone()));
    }

    pub(super) fn set_authority(&mut self, authority: AuthorityRecord) {
        self.state.authority = Some(Arc::new(authority));
        self.mark_written(RecordKey::Authority);
    }
}
