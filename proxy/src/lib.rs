//! The sidecar proxy of one workload: proxies its outbound and inbound traffic, serves its DNS, keeps it registered and
//! renews its certificate. `app` wires the components together; otherwise they share only types.

mod addresses;
pub mod agent;
mod alt_names;
mod app;
mod child;
mod compat;
pub mod config;
mod consul;
pub mod edge;
mod error;
pub mod fuzz;
mod http;
pub mod inbound;
mod local_grpc;
pub mod outbound;
mod pages;
mod rate_limit_service;
mod reload;
mod run;
mod secrets;
pub mod shared;
pub mod spiffe;
pub mod telemetry;
#[cfg(test)]
mod testing;

use mesh::net::{http_client as client, roots};

pub use addresses::Addresses;
pub use app::{ProxyExit, Running, start, start_with_secrets};
pub use config::Config;
pub use error::Error;
pub use reload::{LiveConfig, is_live};
pub use run::run;

#[doc(hidden)]
pub use crate::compat::root::*;
