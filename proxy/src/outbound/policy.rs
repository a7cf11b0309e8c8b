//! Traffic policies that the router applies: retries, hedging, fault injection, circuit breaking, consistent hashing
//! and quotas. Each works without a route table.

pub(crate) mod circuit_breaker;
pub(crate) mod fault;
pub(crate) mod hash;
pub(crate) mod hedge;
pub(crate) mod latency_quantile;
pub(crate) mod quota;
pub(crate) mod retry;
pub(crate) mod retry_limiter;
pub(crate) mod retry_metrics;
pub(crate) mod route_policy;
pub(crate) mod traffic_policy;
