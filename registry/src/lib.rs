//! The registry: one region's Raft-replicated catalog, federated with the registries of other regions.
//!
//! A change is proposed by `ingest`, committed by [`raft`], applied by [`catalog`] and published by [`watch`]. `app`
//! assembles a running node, `node` creates and joins nodes, and `api` serves clients.

pub mod api;
mod app;
pub mod authority;
pub mod authz;
pub mod catalog;
mod cluster_rpc;
mod codec;
mod compat;
pub mod config;
mod context;
mod direct;
mod diversions;
mod drill;
mod drill_monitor;
mod ejections;
mod error;
pub mod federation;
pub mod fuzz;
#[cfg(test)]
mod golden;
mod health;
pub mod ingest;
mod legacy;
mod lookup;
mod machine;
mod metrics;
mod monitor;
mod node;
mod observe;
mod outcomes;
pub mod pod_directory;
pub mod quota;
pub mod raft;
mod registration;
mod rollout;
mod tags;
mod tenant_scope;
pub mod watch;
mod what_if;

pub use app::{Running, run, start, start_on};
pub use config::Config;
pub use context::Addresses;
pub use machine::NodeEnvironment;
pub use metrics::RegistryMetrics;
pub use node::{
    InitReport, NodeJoinCredential, RegistryNodeError, forget_node, init_region, init_region_with_signer, is_new_node,
    restore_node,
};

#[doc(hidden)]
pub use crate::compat::root::*;
