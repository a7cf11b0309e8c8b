//! Endpoints without a proxy. They have no lease, and stay until their owner removes them. Deterministic, no I/O.

use std::sync::Arc;

use mesh::model::{ClusterId, DirectSource, DirectTarget, Endpoint, EndpointId, EndpointTransport, Port, ServiceName};
use serde::{Deserialize, Serialize};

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
