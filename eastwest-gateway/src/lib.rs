//! The east-west gateway: one per cluster and failure domain, on port 15443. A connection passes through these modules
//! in order: `accept` accepts it, `hello` reads the SNI, `admit` checks that this cluster exports the service,
//! `resolve` picks an endpoint, `dial` connects to it and `relay` forwards the bytes.
//!
//! The gateway holds no workload keys and terminates TLS only for health probes (`probe`). It routes by the view from
//! its region's registry and keeps using the last view while the registry is down.

mod accept;
mod admit;
mod advertise;
mod app;
mod config;
mod dial;
mod hello;
mod load;
mod metrics;
mod probe;
mod refusal;
mod relay;
mod report;
mod resolve;
mod state;
#[cfg(test)]
mod tests;

pub use app::{Addresses, Error, Running, run, run_with_environment, start, start_with_environment};
#[expect(deprecated, reason = "kept for programs written for release 0.1.0")]
pub use config::IdentityConfig;
pub use config::{Config, LimitConfig, TimeoutConfig};
