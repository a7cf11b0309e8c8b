//! Calls to the region's other nodes about transient state, which bypasses the Raft log.

mod admin;
mod diversions;
mod ejections;
mod quota;

pub(crate) use admin::{NodeClients, connect_to_leader};
