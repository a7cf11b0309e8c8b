//! Mesh endpoints: connection pools, health and outlier detection, and a single attempt of a request.

pub(crate) mod backend_tls;
pub(super) mod client_credentials;
pub(crate) mod dial;
pub(crate) mod direct;
pub(crate) mod endpoint;
pub(crate) mod health;
pub(crate) mod open_connections;
pub(crate) mod outcome;
pub(crate) mod outlier_detection;
pub(crate) mod pool;
pub(crate) mod pool_context;
pub(crate) mod replay;
pub(crate) mod request;
mod response_body;
pub(crate) mod sampler;
pub(crate) mod silence;
pub(crate) mod stall;
pub(crate) mod tier_metrics;
pub(crate) mod timeout;
