//! Table-driven tests of each command, and property tests of the catalog's invariants.

mod accounts;
mod digests;
mod drill_runs;
pub(crate) mod golden;
pub(crate) mod history;
mod leases;
mod objects;
pub(crate) mod oidc;
mod others;
mod peers;
mod random;
mod removals;
mod revocations;
mod share;
mod trust_domains;
pub(crate) mod upgrade;
