//! The registry: one region's Raft-replicated catalog, federated with the registries of other regions.
//!
//! `store` replicates the catalog, `discovery` fills it, and [`federation`] shares it with other regions. `identity` says
//! who a caller is. `measurements` holds what proxies report, and `operations` acts on it. [`api`] serves all of this,
//! and `app` assembles it into a running `node`.

pub mod api;
mod app;
mod compat;
pub mod config;
mod discovery;
mod error;
pub mod federation;
pub mod fuzz;
#[cfg(test)]
mod golden;
mod identity;
mod measurements;
mod metrics;
mod node;
mod operations;
mod registration;
mod store;

pub use self::metrics::RegistryMetrics;
pub use app::{Running, run, run_extended, start, start_extended, start_on};
pub use config::{Config, ExtendedConfig};
pub use discovery::ingest;
pub use identity::{authority, authz, pod_directory};
pub use node::context::Addresses;
pub use node::environment::NodeEnvironment;
pub use node::lifecycle::{
    InitReport, NodeJoinCredential, RegistryNodeError, forget_node, init_region, init_region_with_signer, is_new_node,
    restore_node, restore_standby_node,
};
pub use store::{catalog, raft, transient::quota, watch};

#[doc(hidden)]
pub use crate::compat::root::*;
