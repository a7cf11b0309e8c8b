//! Traffic policies that clients apply to a service or subset. Unset fields fall back to the proxy's configuration.
//! Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use http::HeaderName;

use super::{locality::LocalityLbSettings, routes::BasisPoints};
use crate::model::Namespace;

/// The traffic policy of a host or subset, with its per-port overrides.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortTrafficPolicies {
    /// The policy of all ports that have no override.
    pub all: TrafficPolicy,
    /// Per-port policies. Each replaces `all` entirely, without inheriting from it.
    pub ports: BTreeMap<u16, TrafficPolicy>,
    /// Whether `tls.mode` is `ISTIO_MUTUAL`, by port (`None` for all). Not in `TrafficPolicy`, because a policy costs
    /// something per request, and this only selects endpoints.
    pub istio_mutual: BTreeMap<Option<u16>, bool>,
}

impl PortTrafficPolicies {
    /// Returns the effective policy for `port`, taking unset blocks from `below`. A subset's policy is merged over its
    /// host's.
    #[must_use]
    pub fn merge_over(&self, below: &TrafficPolicy, port: u16) -> TrafficPolicy {
        let hedge = self.all.hedge.or(below.hedge);
        if let Some(own) = self.ports.get(&port) {
            return TrafficPolicy { hedge, ..own.clone() };
        }
        let all = &self.all;
        TrafficPolicy {
            balance: all.balance.clone().or_else(|| below.balance.clone()),
            pool: all.pool.clone().or_else(|| below.pool.clone()),
            outliers: all.outliers.clone().or_else(|| below.outliers.clone()),
            tls: all.tls.clone().or_else(|| below.tls.clone()),
            budget: all.budget.clone().or_else(|| below.budget.clone()),
            hedge,
        }
    }

    /// Whether `port` requires the mesh's mutual TLS. `None` if the policy does not say.
    #[must_use]
    pub fn is_istio_mutual(&self, port: u16) -> Option<bool> {
        let mode = self.istio_mutual.get(&Some(port));
        mode.or_else(|| self.istio_mutual.get(&None)).copied()
    }

    /// Whether no traffic policy is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all == TrafficPolicy::default() && self.ports.is_empty()
    }
}

/// A DestinationRule traffic policy. Each block is set or inherited as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficPolicy {
    pub balance: Option<LoadBalancerSettings>,
    /// Connection pool and circuit breaker limits.
    pub pool: Option<ConnectionPoolSettings>,
    pub outliers: Option<OutlierDetectionSettings>,
    /// TLS origination, for external hosts and endpoints without a proxy.
    pub tls: Option<ClientTlsSettings>,
    /// Limit on concurrent retries.
    pub budget: Option<RetryBudgetSettings>,
    /// When to hedge read requests.
    pub hedge: Option<HedgeDelay>,
}

impl TrafficPolicy {
    pub(crate) fn has_limits(&self) -> bool {
        self.pool.is_some() || self.outliers.is_some()
    }
}

/// The `loadBalancer` settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadBalancerSettings {
    pub choice: LbAlgorithm,
    /// Slow start duration of new endpoints. `None` uses the proxy's default.
    pub warmup: Option<Duration>,
    /// How traffic is spread over regions and zones.
    pub locality: Option<Arc<LocalityLbSettings>>,
}

/// The algorithm that picks an endpoint within a locality tier.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LbAlgorithm {
    /// Power of two choices, by latency and in-flight requests.
    #[default]
    LeastRequest,
    /// Each endpoint in turn.
    RoundRobin,
    Random,
    /// Consistent hashing: every proxy sends a key to the same endpoint.
    Hash(ConsistentHashKey),
}

/// The request attribute used as the key for consistent hashing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConsistentHashKey {
    Header(HeaderName),
    Cookie {
        name: Box<str>,
        /// The cookie's `Path` attribute.
        path: Box<str>,
        /// If set, clients without the cookie are given one with this lifetime. Zero makes it a session cookie.
        ttl: Option<Duration>,
    },
    /// The client's IP address.
    Source,
    Query(Box<str>),
}

/// Circuit breaker limits from one proxy to one port of a service or subset, across all endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionPoolSettings {
    /// Maximum connections. Each in-flight HTTP/1.1 request counts as one.
    pub connections_max: Option<u32>,
    /// Maximum requests waiting for a connection.
    pub waiting_max: Option<u32>,
    /// Maximum in-flight requests.
    pub requests_max: Option<u32>,
    /// Maximum in-flight retries.
    pub retries_max: Option<u32>,
    /// Maximum requests per connection.
    pub connection_requests_max: Option<u32>,
    /// Timeout for establishing a connection.
    pub connect_timeout: Option<Duration>,
}

/// The `outlierDetection` settings. A connect failure ejects an endpoint immediately regardless of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutlierDetectionSettings {
    /// Consecutive 5xx responses that cause an ejection. `None` disables this.
    pub errors: Option<u32>,
    /// Consecutive 502, 503 or 504 responses or lost connections that cause an ejection. `None` disables this.
    pub gateway_errors: Option<u32>,
    /// Base ejection time, multiplied by the number of consecutive ejections.
    pub base: Duration,
    /// Whether `interval` made `base` longer.
    pub(crate) is_base_rounded: bool,
    /// Maximum share of endpoints ejected at once. `None` means 10%, but at least one if others remain.
    pub share_max: Option<BasisPoints>,
    /// If less than this share of endpoints is left unejected, ejections are ignored.
    pub left_min: Option<BasisPoints>,
}

/// Limits concurrent retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryBudgetSettings {
    /// Allowed retries as a share of in-flight requests.
    pub share: BasisPoints,
    /// Concurrent retries that are always allowed.
    pub floor: u32,
}

/// When to send a pending read request to a second endpoint. The first response wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HedgeDelay {
    /// Hedge after a fixed delay.
    After(Duration),
    /// Hedge after this percentile of the observed latency.
    Share(BasisPoints),
}

/// TLS origination settings for an external host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClientTlsSettings {
    /// The SNI. Defaults to the host name.
    pub server_name: Option<Box<str>>,
    /// Path of the CA certificates on the proxy's file system. Defaults to the system roots.
    pub roots: Option<Box<str>>,
    /// Paths of the client certificate and key, for mutual TLS.
    pub client: Option<(Box<str>, Box<str>)>,
    /// If not empty, the server's certificate needs one of these DNS names or URIs instead of `server_name`.
    #[doc(hidden)]
    pub subject_alt_names: Vec<Box<str>>,
    /// A protection that the rule asks for and proxies lack. If set, every connection fails.
    #[doc(hidden)]
    pub unsupported: Option<&'static str>,
    /// Replaces `roots` and `client`.
    #[doc(hidden)]
    pub credential: Option<Box<TlsCredential>>,
    /// `ISTIO_MUTUAL` with an `sni`: a service's endpoints without a proxy are Gateway servers with a mesh identity.
    #[doc(hidden)]
    pub uses_mesh_identity: bool,
}

/// A `credentialName`, and the DestinationRule that has it.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TlsCredential {
    /// A Secret in the namespace of the proxy.
    pub secret: Box<str>,
    pub is_mutual: bool,
    pub(crate) rule_namespace: Namespace,
    pub(crate) rule_name: String,
    pub(crate) rule_host: Option<String>,
}
