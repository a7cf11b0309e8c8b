//! The immutable snapshot of the catalog that a daemon routes by. An update produces a new view in time proportional to
//! the change and shares the rest. A view may have all service names but only some services' endpoints.

mod changes;
mod drills;
mod entry;
mod guardrails;
mod local_services;
mod namespace_index;
mod packed;
mod packed_selectors;
mod replaced;
pub(crate) mod scope;
mod standbys;
pub(crate) mod summary;
mod trust;

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use imbl::OrdMap;

pub use self::entry::{EndpointCoverage, ServiceEntry};
use self::{
    namespace_index::NamespaceIndex, packed::PackedServices, packed_selectors::PackedSelectors,
    replaced::PreSnapshotObjects,
};
use crate::{
    model::{
        CatalogResource, CatalogUpdate, ClusterId, ConfigObject, Cursor, Endpoint, EndpointId, ForeignTrustDomain,
        Gateway, GatewayId, Namespace, ObjectId, OverrideId, RegionId, RegionStatus, ResourceKey, Service, ServiceName,
        Tenant, TenantId, Timestamp, TrafficOverride,
    },
    rules::{ParsedObject, RouteSet, ServiceSelectorSpec, Spec},
    spiffe::{RevocationSet, TrustBundle, TrustDomain},
};

/// A subscriber's immutable snapshot of the catalog at one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    region: Option<RegionId>,
    cursor: Cursor,
    coverage: EndpointCoverage,
    services: OrdMap<ServiceName, Arc<ServiceEntry>>,
    /// These are in neither `services` nor `by_virtual_ip`.
    packed: PackedServices,
    by_virtual_ip: OrdMap<IpAddr, Arc<Service>>,
    by_cluster_ip: OrdMap<IpAddr, Arc<ServiceSelectorSpec>>,
    gateways: OrdMap<GatewayId, Arc<Gateway>>,
    foreign_domains: OrdMap<TrustDomain, Arc<ForeignTrustDomain>>,
    bundles: OrdMap<TrustDomain, Arc<TrustBundle>>,
    revocations: RevocationSet,
    tenants: OrdMap<TenantId, Arc<Tenant>>,
    overrides: OrdMap<OverrideId, Arc<TrafficOverride>>,
    regions: OrdMap<RegionId, Arc<RegionStatus>>,
    objects: OrdMap<ObjectId, Arc<ParsedObject>>,
    /// These are in neither `objects` nor `by_cluster_ip`.
    packed_selectors: PackedSelectors,
    /// Replaced with each change that [`Self::has_same_mesh_objects`] reports.
    mesh_objects_version: Arc<()>,
    /// Not in `objects`, so that their frequent renewals do not make proxies recompile their policies.
    drill_effects: OrdMap<ObjectId, Arc<ParsedObject>>,
    /// The FailoverPolicies of this region.
    pub(crate) failover_policies: NamespaceIndex,
    /// The VirtualServices that have a wildcard host, delegate or are a delegate, so that the entry of a service does
    /// not show all changes to its routes.
    pub(crate) indirect_routes: NamespaceIndex,
    /// The DestinationRules of this region whose wildcard can match services.
    pub(crate) wildcard_rules: NamespaceIndex,
    /// The ServiceEntries of this region, to whose hosts routes can lead.
    pub(crate) service_entries: NamespaceIndex,
    /// The PeerAuthentications of this region, which decide whether endpoints without a proxy are used.
    peer_authentications: OrdMap<ObjectId, Arc<ParsedObject>>,
    guardrails: OrdMap<ObjectId, Arc<ParsedObject>>,
    /// The guardrail exceptions that expire at this time or later are in effect.
    next_exception_expiry: Option<Timestamp>,
    replaced: PreSnapshotObjects,
    summaries: OrdMap<Namespace, Arc<ConfigObject>>,
}

impl View {
    /// The region whose catalog this is. `None` before the first update.
    #[must_use]
    pub fn region(&self) -> Option<&RegionId> {
        self.region.as_ref()
    }

    /// The catalog position of this view.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        self.cursor
    }

    /// Looks up a service that has a definition.
    #[must_use]
    pub fn service(&self, name: &ServiceName) -> Option<(&Arc<Service>, &Arc<ServiceEntry>)> {
        let entry = self.entry_of(name)?;
        Some((entry.service.as_ref()?, entry))
    }

    /// Looks up a service's entry, even if it has no definition.
    #[must_use]
    pub fn entry_of(&self, name: &ServiceName) -> Option<&Arc<ServiceEntry>> {
        self.services.get(name).or_else(|| self.packed.entry(name))
    }

    #[must_use]
    pub fn coverage(&self) -> &EndpointCoverage {
        &self.coverage
    }

    /// Whether the view covers this service's endpoints. If not, an empty endpoint list means unknown.
    #[must_use]
    pub fn holds_endpoints_of(&self, name: &ServiceName) -> bool {
        self.coverage.includes(name)
    }

    /// Whether gateways, drills, regions, failover policies, mTLS modes, ServiceEntries, delegates and wildcards are unchanged
    /// from `other`. Compares pointers, so false negatives are possible.
    #[must_use]
    pub fn has_same_routing_context(&self, other: &Self) -> bool {
        self.gateways.ptr_eq(&other.gateways)
            && self.overrides.ptr_eq(&other.overrides)
            && self.drill_effects.ptr_eq(&other.drill_effects)
            && self.regions.ptr_eq(&other.regions)
            && self.failover_policies.0.ptr_eq(&other.failover_policies.0)
            && self.indirect_routes.0.ptr_eq(&other.indirect_routes.0)
            && self.wildcard_rules.0.ptr_eq(&other.wildcard_rules.0)
            && self.service_entries.0.ptr_eq(&other.service_entries.0)
            && self.peer_authentications.ptr_eq(&other.peer_authentications)
            && self.next_exception_expiry == other.next_exception_expiry
    }

    /// The service that owns a virtual address.
    #[must_use]
    pub fn service_by_virtual_ip(&self, address: IpAddr) -> Option<&ServiceName> {
        let known = self.by_virtual_ip.get(&address).map(|service| &service.name);
        known.or_else(|| self.packed.name_at(address))
    }

    /// Looks up the Kubernetes Service with this local cluster IP, whether or not it is in the mesh.
    #[must_use]
    pub fn selector_by_cluster_ip(&self, address: IpAddr) -> Option<&ServiceSelectorSpec> {
        let known = self.by_cluster_ip.get(&address).map(Arc::as_ref);
        known.or_else(|| self.packed_selectors.at_cluster_ip(address)?.rule.service_selector())
    }

    /// The east-west gateways that lead into a cluster, healthy or not.
    pub fn gateways_into<'a>(&'a self, cluster: &'a ClusterId) -> impl Iterator<Item = &'a Arc<Gateway>> {
        self.gateways().filter(move |gateway| gateway.cluster == *cluster)
    }

    pub fn gateways(&self) -> impl Iterator<Item = &Arc<Gateway>> {
        self.gateways.values()
    }

    /// The bundles by trust domain.
    #[must_use]
    pub fn bundles(&self) -> &OrdMap<TrustDomain, Arc<TrustBundle>> {
        &self.bundles
    }

    /// The tenant that owns a namespace.
    #[must_use]
    pub fn tenant_of(&self, namespace: &Namespace) -> Option<&Arc<Tenant>> {
        self.tenants
            .values()
            .find(|tenant| tenant.namespaces.contains(namespace))
    }

    /// Returns the traffic overrides of failover drills that are active at `now`.
    pub fn overrides(&self, now: Timestamp) -> impl Iterator<Item = &Arc<TrafficOverride>> {
        self.overrides.values().filter(move |drill| drill.is_active(now))
    }

    /// Returns the status of a peer region.
    #[must_use]
    pub fn region_status(&self, region: &RegionId) -> Option<&Arc<RegionStatus>> {
        self.regions.get(region)
    }

    /// Iterates over the status of each known region.
    pub fn regions(&self) -> impl Iterator<Item = &Arc<RegionStatus>> {
        self.regions.values()
    }

    #[must_use]
    pub fn object(&self, id: &ObjectId) -> Option<&Arc<ParsedObject>> {
        let known = self.objects.get(id).or_else(|| self.drill_effects.get(id));
        known.or_else(|| Some(self.packed_selectors.get(id)?.parsed()))
    }

    /// Iterates over all configuration objects, except the ServiceSelectors that a sidecar has packed.
    pub fn objects(&self) -> impl Iterator<Item = &Arc<ParsedObject>> {
        self.objects.values().chain(self.drill_effects.values())
    }

    /// Iterates over the configuration objects of this region, without those of peers.
    pub(crate) fn local_objects(&self) -> impl Iterator<Item = &Arc<ParsedObject>> {
        self.objects()
            .filter(|parsed| Some(parsed.object.id.region()) == self.region())
    }

    pub(crate) fn has_failover_policies(&self) -> bool {
        !self.failover_policies.0.is_empty()
    }

    /// Whether the configuration objects, except drill effects, are unchanged from `other`. Compares pointers, so false
    /// negatives are possible.
    #[must_use]
    pub fn has_same_objects(&self, other: &Self) -> bool {
        self.objects.ptr_eq(&other.objects)
            && self.packed_selectors == other.packed_selectors
            && self.next_exception_expiry == other.next_exception_expiry
    }

    /// Iterates over all resources, for the disk cache. An unparsable object is preceded by its last good version, so
    /// that version survives a restart.
    pub fn resources(&self) -> impl Iterator<Item = CatalogResource> + '_ {
        fn clone_records<K: Ord, V: Clone>(records: &OrdMap<K, Arc<V>>) -> impl Iterator<Item = V> {
            records.values().map(|record| V::clone(record))
        }
        let services = self.services.values().flat_map(|entry| {
            let service = entry.service.as_deref().cloned().map(CatalogResource::Service);
            let endpoints = entry.endpoints.values().cloned().map(CatalogResource::Endpoint);
            service.into_iter().chain(endpoints)
        });
        let objects = self
            .objects()
            .flat_map(|parsed| parsed.last_good_version().into_iter().chain([&parsed.object]));
        services
            .chain(self.packed.definitions().map(CatalogResource::Service))
            .chain(clone_records(&self.gateways).map(CatalogResource::Gateway))
            .chain(clone_records(&self.foreign_domains).map(CatalogResource::ForeignDomain))
            .chain(clone_records(&self.bundles).map(CatalogResource::Bundle))
            .chain(self.revocations.0.iter().cloned().map(CatalogResource::Revocation))
            .chain(clone_records(&self.tenants).map(CatalogResource::Tenant))
            .chain(clone_records(&self.overrides).map(CatalogResource::Override))
            .chain(clone_records(&self.regions).map(CatalogResource::Region))
            .chain(clone_records(&self.summaries).map(CatalogResource::Object))
            .chain(self.packed_selectors.objects().map(CatalogResource::Object))
            .chain(objects.cloned().map(CatalogResource::Object))
    }

    /// Returns a new view with `update` applied. Unchanged services are shared.
    #[must_use]
    pub fn with_update(&self, update: CatalogUpdate) -> Self {
        let mut next = if update.full { Self::default() } else { self.clone() };
        next.replaced = self.replaced.after_update(self, &update);
        next.region = Some(update.region);
        next.cursor = update.held;
        let mut touched = BTreeSet::new();
        for key in update.removed {
            next.remove(key, &mut touched);
        }
        for resource in update.upserts {
            next.insert(resource, &mut touched);
        }
        for name in touched {
            if next.services.get(&name).is_some_and(|entry| entry.is_empty()) {
                next.services.remove(&name);
            }
        }
        next
    }

    /// Sets the services whose endpoints the view holds, and drops the endpoints of all others.
    #[must_use]
    pub fn with_coverage(mut self, coverage: EndpointCoverage) -> Self {
        let dropped: Vec<ServiceName> = match (&self.coverage, &coverage) {
            (before, now) if before.ptr_eq(now) => return self,
            (_, EndpointCoverage::All) => Vec::new(),
            (EndpointCoverage::Of(before), EndpointCoverage::Of(now)) => before.difference(now).cloned().collect(),
            (EndpointCoverage::All, EndpointCoverage::Of(now)) => {
                let held = self.services.iter().filter(|(_, entry)| !entry.endpoints.is_empty());
                let dropped = held.filter(|(name, _)| !now.contains(*name));
                dropped.map(|(name, _)| name.clone()).collect()
            }
        };
        for name in dropped {
            let Some(entry) = self.services.get_mut(&name) else {
                continue;
            };
            if entry.service.is_none() && entry.rulings.is_empty() {
                self.services.remove(&name);
            } else if !entry.endpoints.is_empty() {
                Arc::make_mut(entry).endpoints = OrdMap::new();
            }
        }
        self.coverage = coverage;
        self
    }

    /// Replaces all endpoints of a service with a shared map.
    pub fn set_endpoints(&mut self, name: &ServiceName, endpoints: OrdMap<EndpointId, Arc<Endpoint>>) {
        let stays = |entry: &Arc<ServiceEntry>| entry.service.is_some() || !entry.rulings.is_empty();
        if self.services.get(name).is_some_and(stays) || !endpoints.is_empty() {
            self.entry_mut(name).endpoints = endpoints;
        } else {
            self.services.remove(name);
        }
    }

    fn entry_mut(&mut self, name: &ServiceName) -> &mut ServiceEntry {
        self.unpack(name);
        Arc::make_mut(self.services.entry(name.clone()).or_default())
    }

    /// Saves memory by sharing strings with the preceding service, which usually has the same namespace and origins.
    fn compact_service(&self, service: &mut Service) {
        service.ports.shrink_to_fit();
        service.virtual_ips.shrink_to_fit();
        if let Some((name, _)) = self.services.get_key_value(&service.name) {
            service.name = name.clone();
        }
        let Some((name, entry)) = self.services.get_prev(&service.name) else {
            return;
        };
        service.name.share_namespace(name);
        match &entry.service {
            Some(before) if before.origins == service.origins => service.origins.clone_from(&before.origins),
            _ => service.origins.shrink_to_fit(),
        }
    }

    fn insert(&mut self, resource: CatalogResource, touched: &mut BTreeSet<ServiceName>) {
        match resource {
            CatalogResource::Service(mut service) => {
                self.remove_virtual_ips(&service.name);
                self.compact_service(&mut service);
                let service = Arc::new(service);
                for address in &service.virtual_ips {
                    self.by_virtual_ip.insert(*address, Arc::clone(&service));
                }
                self.entry_mut(&service.name).service = Some(Arc::clone(&service));
            }
            CatalogResource::Endpoint(mut endpoint) => {
                touched.insert(endpoint.service.clone());
                // Skip endpoints shared with a catalog: copying one would cost more than sharing its name saves.
                if let Some(endpoint) = Arc::get_mut(&mut endpoint)
                    && let Some((name, _)) = self.services.get_key_value(&endpoint.service)
                {
                    endpoint.service = name.clone();
                }
                let name = endpoint.service.clone();
                self.entry_mut(&name).endpoints.insert(endpoint.id.clone(), endpoint);
            }
            CatalogResource::Gateway(gateway) => _ = self.gateways.insert(gateway.id.clone(), gateway.into()),
            CatalogResource::ForeignDomain(it) => _ = self.foreign_domains.insert(it.name().clone(), it.into()),
            CatalogResource::Bundle(bundle) => _ = self.bundles.insert(bundle.trust_domain().clone(), bundle.into()),
            CatalogResource::Revocation(id) => _ = self.revocations.0.insert(id),
            CatalogResource::Tenant(tenant) => _ = self.tenants.insert(tenant.id.clone(), tenant.into()),
            CatalogResource::Override(drill) => _ = self.overrides.insert(drill.id.clone(), drill.into()),
            CatalogResource::Region(status) => _ = self.regions.insert(status.region.clone(), status.into()),
            CatalogResource::Object(object) if self.is_summary(&object.id) => {
                self.summaries.insert(object.id.namespace().clone(), object.into());
            }
            CatalogResource::Object(object) => {
                let id = object.id.clone();
                let previous = self.object(&id).cloned().or_else(|| self.replaced.get(&id));
                let parsed = match &previous {
                    Some(same) if same.object == object => Arc::clone(same),
                    _ => Arc::new(ParsedObject::parse_replacement(object, previous.as_deref())),
                };
                self.remove_object(&id, touched);
                for name in parsed.rule.services() {
                    self.entry_mut(name).rulings.insert(id.clone(), Arc::clone(&parsed));
                }
                self.index_local_object(&parsed);
                if parsed.rule.routes().is_some_and(RouteSet::is_indirect) {
                    self.indirect_routes.insert(&parsed);
                }
                self.record_object_change(&parsed);
                match parsed.rule {
                    Spec::DrillEffect(_) => self.drill_effects.insert(id, parsed),
                    _ => self.objects.insert(id, parsed),
                };
            }
        }
    }

    fn remove(&mut self, key: ResourceKey, touched: &mut BTreeSet<ServiceName>) {
        match key {
            ResourceKey::Service(name) => {
                self.remove_virtual_ips(&name);
                if self.services.contains_key(&name) {
                    self.entry_mut(&name).service = None;
                    touched.insert(name);
                }
            }
            ResourceKey::Endpoint(name, id) => {
                if self.services.contains_key(&name) {
                    self.entry_mut(&name).endpoints.remove(&id);
                    touched.insert(name);
                }
            }
            ResourceKey::Gateway(id) => _ = self.gateways.remove(&id),
            ResourceKey::ForeignDomain(domain) => _ = self.foreign_domains.remove(&domain),
            ResourceKey::Bundle(domain) => _ = self.bundles.remove(&domain),
            ResourceKey::Revocation(id) => _ = self.revocations.0.remove(&id),
            ResourceKey::Tenant(id) => _ = self.tenants.remove(&id),
            ResourceKey::Override(id) => _ = self.overrides.remove(&id),
            ResourceKey::Region(region) => _ = self.regions.remove(&region),
            ResourceKey::Object(id) if self.is_summary(&id) => _ = self.summaries.remove(id.namespace()),
            ResourceKey::Object(id) => self.remove_object(&id, touched),
        }
    }

    fn remove_object(&mut self, id: &ObjectId, touched: &mut BTreeSet<ServiceName>) {
        self.unpack_selector(id);
        // Removing an absent key would copy the map, which then counts as changed.
        let holder = [&mut self.objects, &mut self.drill_effects]
            .into_iter()
            .find(|map| map.contains_key(id));
        let Some(parsed) = holder.and_then(|map| map.remove(id)) else {
            return;
        };
        self.record_object_change(&parsed);
        for name in parsed.rule.services() {
            self.entry_mut(name).rulings.remove(id);
            touched.insert(name.clone());
        }
        if parsed.rule.routes().is_some_and(RouteSet::is_indirect) {
            self.indirect_routes.remove(id);
        }
        self.unindex_local_object(&parsed);
    }

    fn remove_virtual_ips(&mut self, name: &ServiceName) {
        self.unpack(name);
        let Some(service) = self.services.get(name).and_then(|entry| entry.service.clone()) else {
            return;
        };
        for address in &service.virtual_ips {
            // The address may have been reassigned in the same update.
            if self.service_by_virtual_ip(*address) == Some(name) {
                self.by_virtual_ip.remove(address);
            }
        }
    }
}

#[cfg(test)]
mod tests;
