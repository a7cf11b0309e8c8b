//! Inbound proxy configuration.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use mesh::{
    identity::{SpiffeId, TrustDomain},
    model::{EndpointId, Labels, Protocol, ServiceName},
    net::{dial::DialError, silence::SilenceLimit},
    ops::ConfigSection,
};
use tokio::net::TcpStream;

/// The `[inbound]` table.
#[derive(Clone, Debug)]
pub struct InboundConfig {
    /// The listener address for mesh traffic. Default 0.0.0.0:15006.
    pub listen: SocketAddr,
    /// Maximum open connections. Default 10000.
    pub connections_max: usize,
    /// Maximum connections per client identity. One service account may cover many workloads. Default 5000.
    pub connections_per_caller: u32,
    /// TLS handshake timeout. Default 5 s.
    pub handshake_timeout: Duration,
    /// Timeout for connecting to the application. Default 1 s.
    pub connect_timeout: Duration,
    /// A connection stops taking new requests at this age, minus up to 10% jitter. Default 1 h.
    pub connection_age: Duration,
    /// Idle timeout for tunnels. Default 1 h.
    pub tunnel_idle: Duration,
    /// A TCP connection is reset if the other proxy or its gateway does not respond for this long. Default 15 s.
    pub tunnel_silence_max: SilenceLimit,
    /// Maximum concurrent requests per connection. Default 1000.
    pub streams_max: u32,
    /// Idle timeout for connections to the application. Default 60 s.
    pub application_idle: Duration,
    /// The application's capacity in requests per second, also the burst size; 0 means unlimited. Copied from
    /// `workload.capacity_rps`.
    pub capacity_rps: u32,
    /// Learns the application's capacity when requests start to queue, and sends the excess to other endpoints. Not used
    /// with `workload.capacity_rps`. Default true.
    pub adaptive_concurrency: bool,
    /// The workload's labels, which policy selectors match. Copied from `workload.labels`.
    pub labels: Labels,
    /// Whether the firewall redirects traffic from outside the mesh here; see `isthmus capture apply --inbound`.
    /// Default false.
    pub capture: bool,
    /// A pod's ports that the firewall does not redirect. Other sidecars call them in plain text, unless they know them
    /// as ports of a service. Default none.
    pub skip_ports: Vec<u16>,
    /// The workload's address, if it is a pod whose ports are captured. Copied from `workload.address`.
    pub pod_address: Option<IpAddr>,
    /// Other trust domains that `cluster.local` also matches in policies. Default none.
    pub trust_domain_aliases: Vec<TrustDomain>,
    /// Replaces plain connections to the application. Set by the shared proxy, not from the file.
    pub application_dialer: Option<ApplicationDialer>,
}

impl Default for InboundConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 15006)),
            connections_max: 10_000,
            connections_per_caller: 5_000,
            handshake_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(1),
            connection_age: Duration::from_secs(3600),
            tunnel_idle: Duration::from_secs(3600),
            tunnel_silence_max: SilenceLimit::DEFAULT,
            streams_max: 1_000,
            application_idle: Duration::from_secs(60),
            capacity_rps: 0,
            adaptive_concurrency: true,
            labels: Labels::default(),
            capture: false,
            skip_ports: Vec::new(),
            pod_address: None,
            trust_domain_aliases: Vec::new(),
            application_dialer: None,
        }
    }
}

impl InboundConfig {
    /// Reads the `[inbound]` table, recording errors in `section`. The caller must finish the section.
    #[must_use]
    pub fn read(section: &ConfigSection) -> Self {
        let default = Self::default();
        Self {
            adaptive_concurrency: section.get_or("adaptive_concurrency", default.adaptive_concurrency),
            capture: section.get_or("capture", default.capture),
            skip_ports: section.get_or("skip_ports", Vec::new()),
            listen: section.get_or("listen", default.listen),
            connections_max: section.get_limit("connections_max", default.connections_max),
            connections_per_caller: section.get_limit("connections_per_caller", default.connections_per_caller),
            handshake_timeout: section.get_timeout("handshake_timeout", default.handshake_timeout),
            connect_timeout: section.get_timeout("connect_timeout", default.connect_timeout),
            connection_age: section.get_timeout("connection_age", default.connection_age),
            tunnel_idle: section.get_timeout("tunnel_idle", default.tunnel_idle),
            tunnel_silence_max: section.get_or("tunnel_silence_max", default.tunnel_silence_max),
            streams_max: section.get_limit("streams_max", default.streams_max),
            application_idle: section.get_or("application_idle", default.application_idle),
            trust_domain_aliases: section.get_or("trust_domain_aliases", Vec::new()),
            ..default
        }
    }
}

/// One port of a service that this workload serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServedPort {
    /// The service port that clients use.
    pub port: u16,
    /// The application's protocol on this port.
    pub protocol: Protocol,
    /// Where the application listens, usually on loopback.
    pub application: SocketAddr,
}

/// A service that this workload provides. Built by the agent; see [`super::InboundProxy::set_services`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboundService {
    pub service: ServiceName,
    /// This workload's endpoint ID, once the registry has assigned it. Until then, any endpoint ID in the SNI is
    /// accepted.
    pub endpoint: Option<EndpointId>,
    pub ports: Vec<ServedPort>,
    /// The allowed clients. `None` allows this region and the regions to which the service is exported.
    pub allow: Option<BTreeSet<SpiffeId>>,
}

type DialFunction = dyn Fn(SocketAddr) -> BoxFuture<'static, Result<TcpStream, DialError>> + Send + Sync;

/// Connects to an application that needs more than a TCP connection to its address.
#[derive(Clone)]
pub struct ApplicationDialer(pub(crate) Arc<DialFunction>);

impl fmt::Debug for ApplicationDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ApplicationDialer")
    }
}
