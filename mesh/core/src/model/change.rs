//! Resources, their keys, and the versioned updates that carry them.

use std::{fmt, sync::Arc};

use super::{
    ConfigObject, Cursor, Endpoint, EndpointId, ForeignTrustDomain, Gateway, GatewayId, ObjectId, OverrideId, RegionId,
    RegionStatus, Service, ServiceName, Tenant, TenantId, Timestamp, TrafficOverride,
};
use crate::spiffe::{RevocationId, TrustBundle, TrustDomain};

/// Identifies a resource. An endpoint's key includes its service name, so that removals can be filtered by
/// subscription.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResourceKey {
    /// Key of a service: `service/<name>.<namespace>`.
    Service(ServiceName),
    /// Key of an endpoint: `endpoint/<name>.<namespace>/<id>`.
    Endpoint(ServiceName, EndpointId),
    /// Key of a gateway: `gateway/<id>`.
    Gateway(GatewayId),
    /// Key of a trust bundle: `bundle/<trust domain>`.
    Bundle(TrustDomain),
    /// Key of a foreign trust domain: `trust-domain/<trust domain>`.
    ForeignDomain(TrustDomain),
    /// Key of a traffic override: `override/<id>`.
    Override(OverrideId),
    /// Key of a tenant: `tenant/<id>`.
    Tenant(TenantId),
    /// Key of a region's status: `region/<id>`.
    Region(RegionId),
    /// Key of a configuration object: `object/<region>/<kind>/<namespace>/<name>`.
    Object(ObjectId),
    /// Key of a revocation: `revocation/<trust domain>/<kind>/<name>`.
    Revocation(RevocationId),
}

impl fmt::Display for ResourceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => write!(f, "service/{name}"),
            Self::Endpoint(service, id) => write!(f, "endpoint/{service}/{id}"),
            Self::Gateway(id) => write!(f, "gateway/{id}"),
            Self::Bundle(domain) => write!(f, "bundle/{domain}"),
            Self::ForeignDomain(domain) => write!(f, "trust-domain/{domain}"),
            Self::Override(id) => write!(f, "override/{id}"),
            Self::Tenant(id) => write!(f, "tenant/{id}"),
            Self::Region(id) => write!(f, "region/{id}"),
            Self::Revocation(id) => write!(f, "revocation/{id}"),
            Self::Object(id) => {
                let (region, kind, namespace, name) = (id.region(), id.kind(), id.namespace(), id.name());
                write!(f, "object/{region}/{kind}/{namespace}/{name}")
            }
        }
    }
}

/// A catalog record as sent to subscribers and peers.
#[derive(Clone, Debug, PartialEq)]
pub enum CatalogResource {
    /// A service definition. Subscribers get it merged from all regions that define it; peers get the sending region's
    /// own.
    Service(Service),
    /// An endpoint. Shared with the catalog or view to save memory.
    Endpoint(Arc<Endpoint>),
    Gateway(Gateway),
    /// A trust domain's anchors.
    Bundle(TrustBundle),
    /// A trust domain outside the mesh. Sent to proxies.
    ForeignDomain(ForeignTrustDomain),
    /// A traffic override. Sent to all subscribers and peers.
    Override(TrafficOverride),
    /// A tenant. Sent to proxies and peers.
    Tenant(Tenant),
    /// A region's status. Sent to all subscribers and peers.
    Region(RegionStatus),
    /// A configuration object. Sent to the proxies that need it, and to peers if it applies to services visible to them.
    Object(ConfigObject),
    /// A revoked identity. Sent to proxies and peers.
    Revocation(RevocationId),
}

impl CatalogResource {
    /// The key under which the resource is stored and removed.
    #[must_use]
    pub fn key(&self) -> ResourceKey {
        match self {
            Self::Service(service) => ResourceKey::Service(service.name.clone()),
            Self::Endpoint(endpoint) => ResourceKey::Endpoint(endpoint.service.clone(), endpoint.id.clone()),
            Self::Gateway(gateway) => ResourceKey::Gateway(gateway.id.clone()),
            Self::Bundle(bundle) => ResourceKey::Bundle(bundle.trust_domain().clone()),
            Self::ForeignDomain(domain) => ResourceKey::ForeignDomain(domain.name().clone()),
            Self::Override(order) => ResourceKey::Override(order.id.clone()),
            Self::Tenant(tenant) => ResourceKey::Tenant(tenant.id.clone()),
            Self::Region(status) => ResourceKey::Region(status.region.clone()),
            Self::Object(object) => ResourceKey::Object(object.id.clone()),
            Self::Revocation(id) => ResourceKey::Revocation(id.clone()),
        }
    }
}

impl From<Endpoint> for CatalogResource {
    fn from(endpoint: Endpoint) -> Self {
        Self::Endpoint(Arc::new(endpoint))
    }
}

/// A decoded snapshot or delta of a region's catalog.
#[derive(Clone, Debug, PartialEq)]
pub struct CatalogUpdate {
    /// The region that owns the catalog.
    pub region: RegionId,
    /// The receiver's cursor after applying this update.
    pub held: Cursor,
    /// Whether this is a snapshot, which replaces everything that the receiver has.
    pub full: bool,
    /// New or changed records.
    pub upserts: Vec<CatalogResource>,
    /// Records that are gone or no longer visible.
    pub removed: Vec<ResourceKey>,
    /// When the oldest change of the update was committed. `None` in a snapshot.
    pub committed_at: Option<Timestamp>,
}
