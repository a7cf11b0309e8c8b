//! Kubernetes integration: controller, sidecar injection and installation. Depends on `mesh`; the registry depends on
//! neither this crate nor Kubernetes.

mod app;
mod client;
pub mod cluster;
pub mod cni;
mod compat;
mod config;
mod controller;
pub mod discovery;
pub mod inject;
pub mod install;
mod pod;
mod rule_object;
pub mod secrets;
pub mod shared;
mod watch;
pub mod webhook;

pub use app::{Error, run};
pub use client::{connect_api_server, connect_context};
pub use config::{Config, IngressSettings};
pub use controller::gateway::resources::derive_resource_name as derive_ingress_name;
