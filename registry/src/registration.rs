//! Validates the registrations of proxies and gateways, and detects duplicate ids. `ingest` acts on the results.
//! Deterministic, no I/O.

pub(crate) mod admit;
pub(crate) mod duplicate_id;
mod lost_clients;

pub(crate) use admit::{RegistrationError, RegistrationValidator, WorkloadLimits};
pub(crate) use duplicate_id::DuplicateIdDetector;
pub(crate) use lost_clients::LostClients;
