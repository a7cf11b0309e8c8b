//! Parsers for the kinds of the Gateway API. Deterministic, no I/O.

pub(super) mod connection_route;
mod fields;
mod filters;
pub(super) mod gateway;
pub(super) mod grpc_route;
pub(super) mod http_route;
pub(super) mod inference_pool;
pub(super) mod references;
mod route;

pub(super) use route::GROUP;
