//! Calls to the region's other nodes about transient state, which bypasses the Raft log.

mod admin;
mod endpoint_reports;
mod load;
mod quota;

pub(crate) use admin::{NodeClients, query_leader, query_nodes};
pub(crate) use load::{node_loads, region_loads};
