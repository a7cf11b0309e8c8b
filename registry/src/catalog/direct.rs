//! Endpoints without a proxy. They have no lease, and stay until their owner removes them. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use mesh::model::{ClusterId, DirectSource, DirectTarget, Endpoint, EndpointId, EndpointTransport, Port, ServiceName};
use serde::{Deserialize, Serialize};

use super::CatalogState;

/// Identifies the endpoints that one writer declares for a service. A change never affects those of another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DirectSetKey {
    pub service: ServiceName,
    pub cluster: ClusterId,
    pub source: DirectSource,
}

impl DirectSetKey {
    /// The set that an endpoint belongs to; `None` if it has a proxy.
    #[must_use]
    pub fn from_endpoint(endpoint: &Endpoint) -> Option<Self> {
        Some(Self {
            source: endpoint.direct_target()?.source,
            service: endpoint.service.clone(),
            cluster: endpoint.cluster.clone(),
        })
    }

    #[must_use]
    pub fn contains(&self, endpoint: &Endpoint) -> bool {
        endpoint.direct_target().is_some_and(|it| it.source == self.source)
            && endpoint.cluster == self.cluster
            && endpoint.service == self.service
    }
}

/// The stored form of an endpoint without a proxy, since an endpoint's own encoding omits its transport.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectEndpointRecord {
    pub endpoint: Endpoint,
    pub target: DirectTarget,
}

impl DirectEndpointRecord {
    #[must_use]
    pub fn into_endpoint(self) -> Endpoint {
        Endpoint {
            transport: EndpointTransport::Direct(Arc::new(self.target)),
            ..self.endpoint
        }
    }
}

/// Adds, replaces and removes endpoints of one set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectEndpointChange {
    pub set: DirectSetKey,
    /// The service's ports. Empty if the service leaves the mesh: its definition then goes with its last endpoint,
    /// instead of expiring later.
    pub ports: Vec<Port>,
    pub headless: bool,
    pub put: Vec<DirectEndpointRecord>,
    pub remove: Vec<EndpointId>,
}

impl CatalogState {
    /// The endpoints of one set, in order of ID.
    pub fn direct_set<'a>(&'a self, set: &'a DirectSetKey) -> impl Iterator<Item = &'a Arc<Endpoint>> {
        self.endpoints(&set.service).filter(|endpoint| set.contains(endpoint))
    }

    /// Whether a set's service has other endpoints in this region.
    #[must_use]
    pub fn has_endpoints_beside(&self, set: &DirectSetKey) -> bool {
        let mut endpoints = self.endpoints(&set.service);
        endpoints.any(|endpoint| self.is_own_region(&endpoint.locality.region) && !set.contains(endpoint))
    }

    /// The size of every set that has an endpoint. Scans all endpoints.
    #[must_use]
    pub fn direct_set_sizes(&self) -> BTreeMap<DirectSetKey, usize> {
        let mut sizes = BTreeMap::new();
        for set in self.all_endpoints().filter_map(|it| DirectSetKey::from_endpoint(it)) {
            *sizes.entry(set).or_default() += 1;
        }
        sizes
    }

    /// Whether a service is in the catalog only because of endpoints without a proxy.
    #[must_use]
    pub fn is_direct_only(&self, service: &ServiceName) -> bool {
        let mut endpoints = self.endpoints(service).peekable();
        endpoints.peek().is_some()
            && endpoints.all(|endpoint| endpoint.is_direct())
            && self.definitions.get(service).is_some_and(|origins| origins.len() == 1)
    }
}
