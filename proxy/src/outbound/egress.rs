//! Destinations that bypass load balancing: hosts outside the mesh, and individual pods.

pub(crate) mod connect;
pub(crate) mod connection;
pub(crate) mod direct;
pub(crate) mod external;
pub(crate) mod failures;
pub(crate) mod gateway;
pub(crate) mod http2_connections;
pub(crate) mod loop_detection;
mod open_connections;
pub(crate) mod passthrough;
pub(crate) mod pod_address;
pub(crate) mod pods;
