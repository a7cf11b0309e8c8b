//! Parsers for Istio's networking and telemetry kinds. Its security kinds are in `access`. Deterministic, no I/O.

pub(super) mod destination_rule;
pub(super) mod gateway;
pub(super) mod service_entry;
pub(super) mod sidecar;
pub(super) mod sidecar_listener;
pub mod telemetry;
pub(super) mod virtual_service;
pub(super) mod workload_entry;

#[cfg(test)]
mod tests;
