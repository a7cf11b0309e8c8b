//! Endpoints and gateways: where traffic can go.

use std::{fmt, net::IpAddr};

use serde::{Deserialize, Serialize};

use super::{
    ClusterId, DirectTarget, EndpointId, EndpointTransport, GatewayId, Labels, RegionId, ServiceName, StringInterner,
    Zone,
};
use crate::spiffe::SpiffeId;

/// The label in which the shared proxy names the address of the pod behind an endpoint or client.
pub const FRONTED_ADDRESS_LABEL: &str = "isthmus.dev/fronted-address";
/// The label that holds the public addresses of an ingress, or the name of its load balancer.
pub const PUBLIC_TARGET_LABEL: &str = "isthmus.dev/public-address";
/// The label of an endpoint whose state follows Kubernetes' EndpointSlices instead of its proxy's health checks.
pub const READINESS_LABEL: (&str, &str) = ("isthmus.dev/readiness", "kubernetes");

/// The label with which a service gets requests although its workload is not ready. Its value is `passing` or `warning`.
/// It has the prefix of Consul's metadata, so that it stays with its service in every release.
#[must_use]
pub fn service_state_label(service: &ServiceName) -> String {
    format!("isthmus.dev/consul.{}.state", service.name())
}

/// The health state of an endpoint, preserved across federation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EndpointState {
    /// Accepts new requests.
    Ready,
    /// Not ready, but still serving. Gets new requests only if no endpoint is ready.
    Serving,
    /// Shutting down: finishes in-flight requests and accepts no new ones.
    Draining,
    /// Disabled by an operator.
    Maintenance,
    /// Failing its health check. The default, so that an unchecked endpoint gets no traffic.
    #[default]
    Unhealthy,
}

impl EndpointState {
    /// The name used in API responses and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Serving => "serving",
            Self::Draining => "draining",
            Self::Maintenance => "maintenance",
            Self::Unhealthy => "unhealthy",
        }
    }
}

impl fmt::Display for EndpointState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The region and zone of an endpoint or client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Locality {
    pub region: RegionId,
    /// The failure domain within the region.
    pub zone: Zone,
}

impl fmt::Display for Locality {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.region, self.zone)
    }
}

/// One instance of a service. Only the owning region may change it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The ID, unique in the mesh.
    pub id: EndpointId,
    /// The service that the endpoint belongs to.
    pub service: ServiceName,
    /// Region (the owner of this record) and zone.
    pub locality: Locality,
    /// The endpoint's cluster. Other clusters reach it through that cluster's gateways.
    pub cluster: ClusterId,
    /// The address of the endpoint's inbound proxy, or of the application if it has none, inside its cluster's network.
    pub address: IpAddr,
    /// The port of the endpoint's inbound proxy, not of the application. Without a proxy, the application's first port.
    pub inbound_port: u16,
    /// The state reported by the endpoint's agent.
    pub state: EndpointState,
    /// Load balancing weight, 1 to 1000. Default 100.
    pub weight: u32,
    /// Declared capacity in requests per second, or 0 if not declared.
    pub capacity_rps: u32,
    pub labels: Labels,
    /// The SPIFFE ID that the endpoint must present. Without a proxy, a placeholder that names no workload.
    pub identity: SpiffeId,
    /// The service ports that the endpoint serves.
    pub ports: Vec<u16>,
    /// The lease expired, but the endpoint is kept because too many leases expired at once (mass-loss protection).
    pub unverified: bool,
    /// DNS label for headless services. If empty, it is derived from the address.
    pub hostname: String,
    /// Not part of an endpoint's stored bytes: the catalog keeps endpoints without a proxy in their own kind of record.
    #[serde(skip)]
    pub transport: EndpointTransport,
}

impl Endpoint {
    /// The application to connect to, if the endpoint has no proxy.
    #[must_use]
    pub fn direct_target(&self) -> Option<&DirectTarget> {
        match &self.transport {
            EndpointTransport::MutualTls => None,
            EndpointTransport::Direct(target) => Some(target),
        }
    }

    /// Whether the endpoint has no proxy.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.direct_target().is_some()
    }

    /// Whether Kubernetes decides the endpoint's state. See [`READINESS_LABEL`].
    #[must_use]
    pub fn has_kubernetes_readiness(&self) -> bool {
        self.labels.get(READINESS_LABEL.0) == Some(READINESS_LABEL.1)
    }

    /// The address of the pod behind an endpoint of the shared proxy.
    #[must_use]
    pub fn fronted_address(&self) -> Option<IpAddr> {
        self.labels.get(FRONTED_ADDRESS_LABEL)?.parse().ok()
    }

    /// Interns strings that many endpoints repeat, and releases spare capacity.
    pub fn intern(&mut self, texts: &mut StringInterner) {
        self.locality.region.share(texts);
        self.locality.zone.share(texts);
        self.cluster.share(texts);
        self.identity.intern(texts);
        self.ports.shrink_to_fit();
        self.hostname.shrink_to_fit();
    }
}

/// An east-west gateway. Only its region may change it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    /// The ID, unique in the mesh.
    pub id: GatewayId,
    /// The gateway's region, which owns this record.
    pub region: RegionId,
    /// The cluster that this gateway forwards into.
    pub cluster: ClusterId,
    /// The `host:port` at which other clusters reach the gateway. A name is resolved again for each connection.
    pub address: String,
    /// The state reported by the gateway.
    pub state: EndpointState,
    /// The SPIFFE ID presented on the probe port. Gateways never terminate workload TLS.
    pub identity: SpiffeId,
}
