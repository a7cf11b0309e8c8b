//! The routes and traffic policies that Istio and Gateway API objects are parsed into. Deterministic, no I/O.

mod display;
pub(super) mod fields;
pub mod gateway;
pub(super) mod headers;
pub(super) mod locality;
pub(super) mod policy;
pub(super) mod routes;
pub(super) mod substitution;
