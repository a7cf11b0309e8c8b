//! The catalog state and its queries. Clones are O(1). Deterministic, no I/O.

use std::{net::IpAddr, sync::Arc};

use imbl::OrdMap;
use mesh::{
    identity::{RevocationId, TrustBundle, TrustDomain},
    model::{
        Endpoint, EndpointId, Export, ExportAudience, Gateway, GatewayId, Incarnation, Namespace, NodeId, ObjectId,
        OverrideId, RegionId, RegionStatus, Service, ServiceName, StringInterner, Tenant, TenantId, Timestamp,
        TrafficOverride, WorkloadId, compute_virtual_ips,
    },
    rules::oidc::OidcBinding,
};

use super::endpoint_counts::EndpointCountIndex;
use super::{
    AccountGrant, AuthorityRecord, DigestCheckpoint, DivergenceFinding, DivergenceSubject, DrillRunRecord,
    FailoverDrill, GatewayLeaseRecord, LeaseHolderId, ObjectHistory, OidcIssuerRecord, PeerImportState, RootRotation,
    ServiceDefinition, TokenDigest, TokenRecord, TrustDomainRecord, WorkloadAccount, WorkloadLeaseRecord,
    digest::{CatalogDigests, RejectedImports},
    entry::{CommittedLease, RegionMetadata},
    record_key::RecordKey,
    revocation::{OperatorRecord, RevocationRecord},
};
use crate::store::catalog::merge;

/// One region's catalog at one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CatalogState {
    pub(super) meta: RegionMetadata,
    pub(super) definitions: OrdMap<ServiceName, OrdMap<RegionId, Arc<ServiceDefinition>>>,
    pub(super) endpoints: OrdMap<ServiceName, OrdMap<EndpointId, Arc<Endpoint>>>,
    pub(super) workloads: OrdMap<WorkloadId, Arc<WorkloadLeaseRecord>>,
    pub(super) gateways: OrdMap<GatewayId, Arc<Gateway>>,
    pub(super) gateway_leases: OrdMap<GatewayId, Arc<GatewayLeaseRecord>>,
    pub(super) exports: OrdMap<ServiceName, Arc<Export>>,
    pub(super) peers: OrdMap<RegionId, Arc<PeerImportState>>,
    pub(super) tenants: OrdMap<TenantId, Arc<Tenant>>,
    pub(super) tokens: OrdMap<TokenDigest, Arc<TokenRecord>>,
    /// The named operator who created a token.
    pub(super) token_creators: OrdMap<TokenDigest, Arc<RevocationId>>,
    pub(super) histories: OrdMap<RegionId, Arc<super::HistoryRecord>>,
    pub(super) cutoffs: OrdMap<String, Timestamp>,
    pub(super) operators: OrdMap<RevocationId, Arc<OperatorRecord>>,
    pub(super) revocations: OrdMap<RevocationId, Arc<RevocationRecord>>,
    pub(super) bundles: OrdMap<TrustDomain, Arc<TrustBundle>>,
    pub(super) foreign_domains: OrdMap<TrustDomain, Arc<TrustDomainRecord>>,
    pub(super) oidc_issuers: OrdMap<String, Arc<OidcIssuerRecord>>,
    pub(super) oidc_bindings: OrdMap<String, Arc<OidcBinding>>,
    pub(super) authority: Option<Arc<AuthorityRecord>>,
    pub(super) drills: OrdMap<OverrideId, Arc<FailoverDrill>>,
    pub(super) overrides: OrdMap<OverrideId, Arc<TrafficOverride>>,
    pub(super) regions: OrdMap<RegionId, Arc<RegionStatus>>,
    /// The hash probe index that yields each service's virtual IP.
    pub(super) probes: OrdMap<ServiceName, u16>,
    /// The feature level; 0 if it was never raised.
    pub(super) level: u32,
    /// Records that were rejected because the peer that sent them does not own them.
    pub(super) refused: OrdMap<RegionId, Arc<RejectedImports>>,
    pub(super) findings: OrdMap<DivergenceSubject, Arc<DivergenceFinding>>,
    pub(super) checkpoint: Option<DigestCheckpoint>,
    pub(super) rotation: Option<Arc<RootRotation>>,
    pub(super) signing_request: Option<Arc<super::SigningRequest>>,
    /// Workloads that an operator has taken out of service, and since when.
    pub(super) maintenance: OrdMap<WorkloadId, Timestamp>,
    pub(super) accounts: OrdMap<WorkloadAccount, Arc<AccountGrant>>,
    /// Local and imported configuration objects.
    pub(super) objects: OrdMap<ObjectId, Arc<ObjectHistory>>,
    /// When the region was upgraded from release 0.1.0, if it was.
    pub(super) upgraded_at: Option<Timestamp>,
    pub(super) drill_runs: OrdMap<OverrideId, Arc<DrillRunRecord>>,
    /// When each active drill of `drill_runs` expires.
    pub(super) drill_leases: OrdMap<OverrideId, Timestamp>,
    /// Encoded records of release 0.1.0's quota leases, by key. Kept at level 2 for snapshots that nodes of that release install.
    pub(super) retired: OrdMap<Vec<u8>, Arc<[u8]>>,
    /// This field and the following ones are derived, not stored.
    pub(super) virtual_v4: OrdMap<IpAddr, ServiceName>,
    pub(super) owners: OrdMap<Namespace, TenantId>,
    pub(super) digests: CatalogDigests,
    pub(super) texts: StringInterner,
    pub(super) endpoint_counts: EndpointCountIndex,
}

impl CatalogState {
    /// This region's name; none before `Init`.
    #[must_use]
    pub fn region(&self) -> Option<&RegionId> {
        self.meta.region.as_ref()
    }

    /// This region's trust domain; none before `Init`.
    #[must_use]
    pub fn trust_domain(&self) -> Option<&TrustDomain> {
        self.meta.trust_domain.as_ref()
    }

    /// Identifies this history of the catalog. Changes on restore.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.meta.incarnation
    }

    /// Returns a copy with a new incarnation. Used after a restore, so that subscribers cannot resume from an old
    /// cursor.
    #[must_use]
    pub fn with_incarnation(&self, incarnation: Incarnation) -> Self {
        let mut next = self.clone();
        next.meta.incarnation = incarnation;
        next.digests.update(self, &next.clone(), &[RecordKey::Meta].into());
        next
    }

    /// The node ID that the next `AllocateNode` command returns.
    #[must_use]
    pub fn next_node(&self) -> NodeId {
        // Node ID 1 belongs to the node that created the region.
        NodeId(self.meta.next_node.max(2))
    }

    pub(super) fn is_own_region(&self, region: &RegionId) -> bool {
        self.meta.region.as_ref() == Some(region)
    }

    /// Services that are defined by any region, in order of name.
    pub fn services(&self) -> impl Iterator<Item = Service> + '_ {
        self.definitions.keys().filter_map(|name| self.service(name))
    }

    #[must_use]
    pub fn service_count(&self) -> usize {
        self.definitions.len()
    }

    /// The names of [`Self::services`], without the cost of merging definitions.
    pub(crate) fn service_names(&self) -> impl Iterator<Item = &ServiceName> {
        self.definitions.keys()
    }

    /// The regions that define a service, in order of name.
    pub(crate) fn origins(&self, name: &ServiceName) -> impl Iterator<Item = &RegionId> {
        self.definitions.get(name).into_iter().flat_map(OrdMap::keys)
    }

    /// Whether any region defines a service.
    #[must_use]
    pub fn is_defined(&self, name: &ServiceName) -> bool {
        self.definitions.contains_key(name)
    }

    /// A service with the definitions of all regions merged.
    #[must_use]
    pub fn service(&self, name: &ServiceName) -> Option<Service> {
        let definitions = self.definitions.get(name)?;
        let origins = definitions.iter().map(|(region, definition)| merge::ServiceOrigin {
            region,
            ports: &definition.ports,
            headless: definition.headless,
            created_at: self.effective_created_at(name, region, definition),
        });
        let mut service =
            merge::merge_definitions_in(self.region(), name, origins.collect(), self.service_port_limit().max)?;
        if !service.headless
            && let Some(probe) = self.probes.get(name)
        {
            service.virtual_ips = compute_virtual_ips(name, *probe).to_vec();
        }
        service.exported_to = self.export_audience(name);
        Some(service)
    }

    /// The time that orders a definition in conflicts. An exported local definition uses its export time, so that all
    /// regions agree on the order.
    fn effective_created_at(&self, name: &ServiceName, region: &RegionId, definition: &ServiceDefinition) -> Timestamp {
        match self.exports.get(name) {
            Some(export) if self.is_own_region(region) => export.created_at,
            _ => definition.created_at,
        }
    }

    /// A service as this region defines it.
    #[must_use]
    pub fn own_definition(&self, name: &ServiceName) -> Option<&Arc<ServiceDefinition>> {
        self.definitions.get(name)?.get(self.meta.region.as_ref()?)
    }

    /// Services whose regions define them differently. `conflict` describes the difference.
    pub fn conflicts(&self) -> impl Iterator<Item = Service> + '_ {
        self.definitions
            .iter()
            .filter(|(_, origins)| origins.len() > 1)
            .filter_map(|(name, _)| self.service(name))
            .filter(|service| !service.conflict.is_empty())
    }

    /// The endpoints of a service, of all regions, in order of id.
    pub fn endpoints<'a>(&'a self, service: &ServiceName) -> impl Iterator<Item = &'a Arc<Endpoint>> + use<'a> {
        self.endpoints.get(service).into_iter().flat_map(OrdMap::values)
    }

    /// A service's endpoints as a persistent map that shares memory with the catalog.
    #[must_use]
    pub fn endpoint_map(&self, service: &ServiceName) -> OrdMap<EndpointId, Arc<Endpoint>> {
        self.endpoints.get(service).cloned().unwrap_or_default()
    }

    pub fn all_endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints.values().flat_map(OrdMap::values)
    }

    #[must_use]
    pub fn endpoint(&self, service: &ServiceName, id: &EndpointId) -> Option<&Arc<Endpoint>> {
        self.endpoints.get(service)?.get(id)
    }

    /// Number of endpoints, in all regions, that mass-loss protection keeps as unverified.
    #[must_use]
    pub fn unverified_count(&self) -> usize {
        self.endpoint_counts.total(|it| it.unverified)
    }

    #[must_use]
    pub fn imported_endpoint_count(&self, peer: &RegionId) -> usize {
        self.endpoint_counts.in_region(peer)
    }

    pub(crate) fn endpoint_counts(&self) -> &EndpointCountIndex {
        &self.endpoint_counts
    }

    /// Gateways of all regions.
    pub fn gateways(&self) -> impl Iterator<Item = &Arc<Gateway>> {
        self.gateways.values()
    }

    /// This region's service exports.
    pub fn exports(&self) -> impl Iterator<Item = &Arc<Export>> {
        self.exports.values()
    }

    #[must_use]
    pub fn export(&self, service: &ServiceName) -> Option<&Arc<Export>> {
        self.exports.get(service)
    }

    /// The regions that a service is exported to.
    #[must_use]
    pub fn export_audience(&self, service: &ServiceName) -> ExportAudience {
        let export = self.exports.get(service);
        export.map_or(ExportAudience::Nobody, |export| export.to.clone())
    }

    pub fn peers(&self) -> impl Iterator<Item = &Arc<PeerImportState>> {
        self.peers.values()
    }

    #[must_use]
    pub fn peer(&self, region: &RegionId) -> Option<&Arc<PeerImportState>> {
        self.peers.get(region)
    }

    /// Connection status of each peer region.
    pub fn region_statuses(&self) -> impl Iterator<Item = &Arc<RegionStatus>> {
        self.regions.values()
    }

    /// Trust bundles of all known trust domains, including the local one.
    pub fn bundles(&self) -> impl Iterator<Item = &Arc<TrustBundle>> {
        self.bundles.values()
    }

    #[must_use]
    pub fn own_bundle(&self) -> Option<&Arc<TrustBundle>> {
        self.bundles.get(self.meta.trust_domain.as_ref()?)
    }

    /// The issuing certificate and its key.
    #[must_use]
    pub fn authority(&self) -> Option<&Arc<AuthorityRecord>> {
        self.authority.as_ref()
    }

    /// The root rotation in progress, if any.
    #[must_use]
    pub fn rotation(&self) -> Option<&Arc<RootRotation>> {
        self.rotation.as_ref()
    }

    /// All known divergences of nodes and peer imports.
    pub fn findings(&self) -> impl Iterator<Item = (&DivergenceSubject, &Arc<DivergenceFinding>)> {
        self.findings.iter()
    }

    /// The known divergence of a node or peer import, if any.
    #[must_use]
    pub fn finding(&self, subject: &DivergenceSubject) -> Option<&Arc<DivergenceFinding>> {
        self.findings.get(subject)
    }

    /// The latest catalog digest that the leader published for consistency checks.
    #[must_use]
    pub fn checkpoint(&self) -> Option<&DigestCheckpoint> {
        self.checkpoint.as_ref()
    }

    pub fn tokens(&self) -> impl Iterator<Item = &Arc<TokenRecord>> {
        self.tokens.values()
    }

    pub(crate) fn token(&self, digest: &TokenDigest) -> Option<&Arc<TokenRecord>> {
        self.tokens.get(digest)
    }

    /// Failover drills started in this region.
    pub fn drills(&self) -> impl Iterator<Item = &Arc<FailoverDrill>> {
        self.drills.values()
    }

    /// All local and imported routing overrides that are active at `now`.
    pub fn overrides(&self, now: Timestamp) -> impl Iterator<Item = &TrafficOverride> {
        let own = self.drills.values().map(|drill| &drill.order);
        own.chain(self.overrides.values().map(AsRef::as_ref))
            .filter(move |order| order.is_active(now))
    }

    pub fn workloads(&self) -> impl Iterator<Item = (&WorkloadId, &Arc<WorkloadLeaseRecord>)> {
        self.workloads.iter()
    }

    #[must_use]
    pub fn workload(&self, id: &WorkloadId) -> Option<&Arc<WorkloadLeaseRecord>> {
        self.workloads.get(id)
    }

    /// Whether an operator has taken a workload out of service.
    #[must_use]
    pub fn is_in_maintenance(&self, id: &WorkloadId) -> bool {
        self.maintenance.contains_key(id)
    }

    pub fn gateway_leases(&self) -> impl Iterator<Item = (&GatewayId, &Arc<GatewayLeaseRecord>)> {
        self.gateway_leases.iter()
    }

    #[must_use]
    pub fn gateway_lease(&self, id: &GatewayId) -> Option<&Arc<GatewayLeaseRecord>> {
        self.gateway_leases.get(id)
    }

    /// Looks up a lease; `None` if it has ended.
    pub(crate) fn lease(&self, lessee: &LeaseHolderId) -> Option<CommittedLease> {
        match lessee {
            LeaseHolderId::Workload(id) => self.workload(id).map(|hold| CommittedLease {
                epoch: hold.epoch,
                unverified: hold.unverified,
                state: hold.lease.state,
            }),
            LeaseHolderId::Gateway(id) => self.gateway_lease(id).map(|hold| CommittedLease {
                epoch: hold.epoch,
                unverified: hold.unverified,
                state: hold.lease.gateway.state,
            }),
        }
    }

    /// Number of workload and gateway leases, including unverified ones.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.workloads.len() + self.gateway_leases.len()
    }

    /// Number of leases attached through `node`.
    #[must_use]
    pub fn leases_held_by(&self, node: NodeId) -> usize {
        let workloads = self.workloads.values().filter(|hold| hold.lease.holder == node);
        let gateways = self.gateway_leases.values().filter(|hold| hold.lease.holder == node);
        workloads.count() + gateways.count()
    }

    /// Tenants of all regions.
    pub fn tenants(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.tenants.values()
    }

    /// The region that may change a tenant. `None` also if that peer was removed, so that any region may take it over.
    pub(crate) fn tenant_home(&self, id: &TenantId) -> Option<&RegionId> {
        let home = &self.tenants.get(id)?.region;
        (self.is_own_region(home) || self.peers.contains_key(home)).then_some(home)
    }

    #[must_use]
    pub fn tenant(&self, id: &TenantId) -> Option<&Arc<Tenant>> {
        self.tenants.get(id)
    }

    /// The tenant that owns a namespace.
    #[must_use]
    pub fn namespace_tenant(&self, namespace: &Namespace) -> Option<&Arc<Tenant>> {
        self.tenants.get(self.owners.get(namespace)?)
    }

    /// Number of services and endpoints in a tenant's namespaces, including imported ones. Endpoints without a proxy
    /// and the services that have no others do not count, so that they never keep a proxy from registering.
    #[must_use]
    pub fn tenant_usage(&self, tenant: &Tenant) -> (usize, usize) {
        let (mut services, mut endpoints) = (0, 0);
        for namespace in &tenant.namespaces {
            let defined = entries_in_namespace(&self.definitions, namespace);
            services += defined.filter(|(name, _)| !self.is_direct_only(name)).count();
            let sets = entries_in_namespace(&self.endpoints, namespace);
            let all = sets.flat_map(|(_, set)| set.values());
            endpoints += all.filter(|endpoint| !endpoint.is_direct()).count();
        }
        (services, endpoints)
    }
}

/// The entries of one namespace: service names are ordered by namespace first.
fn entries_in_namespace<'a, T: Clone>(
    map: &'a OrdMap<ServiceName, T>,
    namespace: &'a Namespace,
) -> impl Iterator<Item = (&'a ServiceName, &'a T)> {
    // The name "0" sorts before every other service name, so it starts the namespace's range.
    let first = ServiceName::new("0", namespace.clone()).ok();
    let entries = first.into_iter().flat_map(|first| map.range(first..));
    entries.take_while(move |(name, _)| name.namespace() == namespace)
}
