//! Handles agent streams: validates registrations, tracks their leases and expires them. All catalog changes go through
//! Raft proposals.

mod agent;
mod clock_jump;
mod expire;
mod lease;
mod pod_reporter;
mod unnamed;

pub(crate) use agent::AgentStreams;
pub use expire::{LeaseExpiryDeps, LeaseTimeouts, run_lease_expiry};
pub use lease::{LeaseEpoch, LocalLeases};

#[doc(hidden)]
pub use crate::compat::ingest::*;
