//! Eureka's REST API, under `/eureka/` on the listener of Consul's. It has no state of its own: a lease is a TTL check,
//! and a status override is maintenance.

pub(super) mod api;
pub(super) mod listing;
pub(super) mod request;
#[cfg(test)]
mod tests;
mod xml;
