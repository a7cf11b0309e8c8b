//! Applies updates from a peer. A peer may change only what it owns; other records are dropped and counted.
//! Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use mesh::{
    identity::TrustBundle,
    model::{
        Cursor, Endpoint, EndpointTransport, Gateway, ObjectId, RegionId, ResourceKey, Service, Tenant, TrafficOverride,
    },
};

use super::{BatchTransaction, CommandResult, collect_matching_keys, conflict_error};
use crate::store::catalog::{
    CatalogState, CommandReply, ImportSet, PeerImportState, REMOVALS_LEVEL, ServiceDefinition,
    digest::{self, DigestCategory, RejectedImports},
    record_key::RecordKey,
    visible::endpoint_resource_key,
};

impl BatchTransaction<'_> {
    pub(super) fn import_from_peer(&mut self, region: &RegionId, set: &ImportSet) -> CommandResult {
        self.own_region()?;
        let mut peer = self.known_peer(region)?.clone();
        if set.base.is_some() && set.base != peer.held {
            let text = format!("imports from region {region} are at a different position; request a snapshot");
            return Err(conflict_error(text));
        }
        // Reset the rejected records when a snapshot starts, whole or as its first chunk.
        let starts_snapshot = set.full || (set.base.is_none() && set.held == Cursor::default());
        let refused = self.state.refused.get(region).filter(|_| !starts_snapshot);
        let mut refused = refused.map(Arc::as_ref).cloned().unwrap_or_default();
        if set.full {
            let named = collect_import_keys(set);
            for key in self.state.imported_keys(region) {
                if !named.contains(&key) {
                    self.remove_imported(region, &key);
                }
            }
        }
        for key in &set.removed {
            match ResourceKey::parse(key) {
                Ok(key) => {
                    refused.forget(&key);
                    self.remove_imported(region, &key);
                }
                Err(_) => peer.dropped += 1,
            }
        }
        self.import_records(&mut peer, set, &mut refused);
        self.set_rejected_imports(region, refused);
        peer.held = Some(set.held);
        self.set_peer(region, Some(peer));
        Ok(CommandReply::Done)
    }

    fn import_records(&mut self, peer: &mut PeerImportState, set: &ImportSet, refused: &mut RejectedImports) {
        let region = peer.record.region.clone();
        let mut dropped = 0;
        let mut track = |is_owned: bool, key: ResourceKey, part: DigestCategory, sum: &dyn Fn() -> u128| {
            if is_owned {
                refused.forget(&key);
            } else {
                dropped += 1;
                refused.track(&key, part, sum());
            }
        };
        for bundle in &set.bundles {
            let key = ResourceKey::Bundle(bundle.trust_domain().clone());
            let sum = || digest::hash_record(&RecordKey::Bundle(bundle.trust_domain().clone()), bundle);
            track(self.import_bundle(peer, bundle), key, DigestCategory::Trust, &sum);
        }
        for service in &set.services {
            let key = ResourceKey::Service(service.name.clone());
            let sum = || digest::hash_definition(&service.name, &region, &to_service_definition(service));
            track(self.import_service(peer, service), key, DigestCategory::Services, &sum);
        }
        for endpoint in &set.endpoints {
            let (name, id) = (&endpoint.service, &endpoint.id);
            let is_owned = self.import_endpoint(peer, endpoint);
            let sum = || digest::hash_record(&RecordKey::Endpoint(name.clone(), id.clone()), endpoint);
            track(
                is_owned,
                endpoint_resource_key(endpoint),
                DigestCategory::Endpoints,
                &sum,
            );
        }
        for gateway in &set.gateways {
            let key = ResourceKey::Gateway(gateway.id.clone());
            let sum = || digest::hash_record(&RecordKey::Gateway(gateway.id.clone()), gateway);
            track(self.import_gateway(peer, gateway), key, DigestCategory::Gateways, &sum);
        }
        for tenant in &set.tenants {
            let key = ResourceKey::Tenant(tenant.id.clone());
            let sum = || digest::hash_record(&RecordKey::Tenant(tenant.id.clone()), tenant);
            track(self.import_tenant(&region, tenant), key, DigestCategory::Tenants, &sum);
        }
        for order in &set.overrides {
            // Routing overrides are not part of any consistency digest, so rejected ones are only counted.
            dropped += u64::from(!self.import_override(&region, order));
        }
        peer.dropped += dropped;
    }

    // Each `import_*` method returns false for a record that the peer may not send.

    fn import_bundle(&mut self, peer: &mut PeerImportState, bundle: &TrustBundle) -> bool {
        let held = &peer.record.bundle;
        if *bundle.region() != peer.record.region || bundle.trust_domain() != held.trust_domain() {
            return false;
        }
        // At an equal sequence number, the peer's bundle is authoritative.
        if bundle.sequence() >= held.sequence() {
            peer.record.bundle = bundle.clone();
            self.put_bundle(bundle.clone());
        }
        true
    }

    fn import_service(&mut self, peer: &PeerImportState, service: &Service) -> bool {
        let region = &peer.record.region;
        if service.origins.iter().any(|origin| origin != region) {
            return false;
        }
        if peer.record.import.accepts(&service.name) {
            self.put_definition(&service.name, region, to_service_definition(service));
        }
        true
    }

    fn import_endpoint(&mut self, peer: &PeerImportState, endpoint: &Endpoint) -> bool {
        let region = &peer.record.region;
        let owner = self.state.endpoint(&endpoint.service, &endpoint.id);
        let is_owner = owner.is_none_or(|other| other.locality.region == *region);
        // A peer may only report endpoints in its own trust domain.
        let is_theirs = endpoint.identity.trust_domain() == *peer.record.bundle.trust_domain();
        if endpoint.locality.region != *region || !is_owner || !is_theirs {
            return false;
        }
        if peer.record.import.accepts(&endpoint.service) {
            let mut endpoint = endpoint.clone();
            // A peer's endpoints are reached by mutual TLS, whatever it says. The log does not store the transport.
            endpoint.transport = EndpointTransport::MutualTls;
            self.state.intern_endpoint(&mut endpoint);
            self.put_endpoint(endpoint);
        }
        true
    }

    fn import_gateway(&mut self, peer: &PeerImportState, gateway: &Gateway) -> bool {
        let region = &peer.record.region;
        let owner = self.state.gateways.get(&gateway.id);
        let is_owner = owner.is_none_or(|other| other.region == *region);
        let is_theirs = gateway.identity.trust_domain() == *peer.record.bundle.trust_domain();
        let is_good = gateway.region == *region && is_owner && is_theirs;
        if is_good {
            self.set_gateway(&gateway.id, Some(gateway.clone()));
        }
        is_good
    }

    fn import_tenant(&mut self, region: &RegionId, tenant: &Tenant) -> bool {
        let is_owner = self.state.tenant_home(&tenant.id).is_none_or(|home| home == region);
        let is_good = tenant.region == *region && is_owner && self.find_namespace_conflict(tenant).is_none();
        if is_good {
            self.put_tenant(tenant.clone());
        }
        is_good
    }

    fn import_override(&mut self, region: &RegionId, order: &TrafficOverride) -> bool {
        let owner = self.state.overrides.get(&order.id);
        let is_owner = owner.is_none_or(|other| other.origin == *region) && !self.state.drills.contains_key(&order.id);
        let is_good = order.origin == *region && is_owner;
        if is_good {
            self.set_override(&order.id, Some(order.clone()));
        }
        is_good
    }

    /// Removes the record under `key` if the peer owns it.
    fn remove_imported(&mut self, region: &RegionId, key: &ResourceKey) {
        match key {
            ResourceKey::Service(name) => self.remove_definition(name, region),
            _ if self.state.owning_region(key) != Some(region) => {}
            ResourceKey::Endpoint(name, id) => self.remove_endpoint(name, id),
            ResourceKey::Gateway(id) => self.set_gateway(id, None),
            ResourceKey::Tenant(id) => self.remove_tenant(id),
            ResourceKey::Override(id) => self.set_override(id, None),
            // A bundle is removed only with its peer: losing it by accident would break all connections to that peer.
            ResourceKey::Bundle(_) | ResourceKey::Region(_) | ResourceKey::ForeignDomain(_) => {}
            // These have their own import commands.
            ResourceKey::Object(_) | ResourceKey::Revocation(_) => {}
        }
    }

    /// Removes everything imported from a peer but its tenants, whose quotas and operators this region depends on.
    pub(super) fn remove_imports(&mut self, region: &RegionId) {
        for key in self.state.imported_keys(region) {
            match &key {
                ResourceKey::Tenant(id) if self.state.level() >= REMOVALS_LEVEL => self.request_rejected_tenant(id),
                _ => self.remove_imported(region, &key),
            }
        }
        for (id, _) in self.state.imported_revocations(region) {
            self.remove_revocation(&id);
        }
        for id in self.state.imported_objects(region) {
            self.set_object(&id, None);
        }
    }

    /// Removes a peer's services and endpoints that its import policy no longer accepts.
    pub(super) fn remove_filtered_imports(&mut self, peer: &PeerImportState) {
        let region = &peer.record.region;
        for key in self.state.imported_keys(region) {
            if let ResourceKey::Service(name) | ResourceKey::Endpoint(name, _) = &key
                && !peer.record.import.accepts(name)
            {
                self.remove_imported(region, &key);
            }
        }
    }
}

impl CatalogState {
    /// The region that owns an endpoint, gateway, tenant or imported override. `None` for other keys.
    fn owning_region(&self, key: &ResourceKey) -> Option<&RegionId> {
        match key {
            ResourceKey::Endpoint(name, id) => Some(&self.endpoint(name, id)?.locality.region),
            ResourceKey::Gateway(id) => Some(&self.gateways.get(id)?.region),
            ResourceKey::Tenant(id) => Some(&self.tenants.get(id)?.region),
            ResourceKey::Override(id) => Some(&self.overrides.get(id)?.origin),
            _ => None,
        }
    }

    /// IDs of the objects imported from a peer.
    #[must_use]
    pub fn imported_objects(&self, region: &RegionId) -> Vec<ObjectId> {
        let ids = self.objects.keys().filter(|id| id.region() == region);
        ids.cloned().collect()
    }

    /// Keys of all records imported from a peer that an update can remove.
    #[must_use]
    pub fn imported_keys(&self, region: &RegionId) -> Vec<ResourceKey> {
        let services = collect_matching_keys(&self.definitions, |origins| origins.contains_key(region));
        let endpoints = self.all_endpoints().filter(|one| one.locality.region == *region);
        let gateways = collect_matching_keys(&self.gateways, |gateway| gateway.region == *region);
        let tenants = collect_matching_keys(&self.tenants, |tenant| tenant.region == *region);
        let overrides = collect_matching_keys(&self.overrides, |order| order.origin == *region);
        let mut keys: Vec<_> = services.into_iter().map(ResourceKey::Service).collect();
        keys.extend(endpoints.map(|endpoint| endpoint_resource_key(endpoint)));
        keys.extend(gateways.into_iter().map(ResourceKey::Gateway));
        keys.extend(tenants.into_iter().map(ResourceKey::Tenant));
        keys.extend(overrides.into_iter().map(ResourceKey::Override));
        keys
    }
}

/// Converts a peer's service to its stored definition.
fn to_service_definition(service: &Service) -> ServiceDefinition {
    ServiceDefinition {
        ports: service.ports.clone(),
        headless: service.headless,
        created_at: service.created_at,
        empty_since: None,
    }
}

fn collect_import_keys(set: &ImportSet) -> BTreeSet<ResourceKey> {
    let mut keys = BTreeSet::new();
    keys.extend(set.services.iter().map(|one| ResourceKey::Service(one.name.clone())));
    keys.extend(set.endpoints.iter().map(endpoint_resource_key));
    keys.extend(set.gateways.iter().map(|one| ResourceKey::Gateway(one.id.clone())));
    keys.extend(set.tenants.iter().map(|one| ResourceKey::Tenant(one.id.clone())));
    keys.extend(set.overrides.iter().map(|one| ResourceKey::Override(one.id.clone())));
    keys
}
