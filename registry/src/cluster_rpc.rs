//! Calls to the region's other nodes about transient state, which bypasses the Raft log.

mod admin;
mod diversions;
mod drill_traffic;
mod ejections;
mod load;
mod quota;

pub(crate) use admin::{NodeClients, connect_to_leader};
pub(crate) use drill_traffic::region_drill_traffic;
pub(crate) use load::{node_loads, region_endpoint_loads, region_loads};
