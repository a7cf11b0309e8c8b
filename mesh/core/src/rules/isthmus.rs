//! Parsers for the `isthmus.dev` kinds and for OpenSLO. The kinds that control access are in `access`.
//! Deterministic, no I/O.

pub(super) mod cluster_kinds;
pub mod drill;
pub mod drill_effect;
pub(super) mod egress;
pub mod expiry;
pub(super) mod failover;
pub(super) mod objective;
pub mod oidc;
pub(super) mod open_slo;
pub(super) mod records;
pub mod rollout;
pub(super) mod selector;
