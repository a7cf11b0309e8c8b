//! Route tables, and the forwarding of a request or tunnel to a mesh service that is already resolved. Independent of how the
//! request was accepted.

pub(super) mod active_endpoint;
pub(crate) mod builder;
mod connection_lifetimes;
pub(crate) mod context;
pub(crate) mod drill_drain;
mod drill_streams;
pub(crate) mod fallback;
pub(super) mod own_request;
pub(crate) mod request_target;
pub(crate) mod route;
pub(crate) mod route_action;
pub(crate) mod route_cache;
pub(crate) mod route_table;
pub(crate) mod router;
pub(crate) mod sanitize;
pub(crate) mod state;
pub(crate) mod steering;
mod switchover;
pub(crate) mod tunnel;
