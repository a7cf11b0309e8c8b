//! The end-to-end test harness: whole federations in one process, over real sockets, TLS and disks. Each component has
//! its own runtime, so it can be stopped gracefully or killed like a process. Daemons are black boxes, accessed only
//! through configuration and network interfaces.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::missing_panics_doc,
    reason = "a test stops where it fails"
)]

mod admin;
mod application;
mod binary;
pub mod certs;
mod component;
mod daemon;
mod dig;
mod eventually;
pub mod fuzz;
mod ground;
pub mod http;
pub mod linear;
mod mock_cluster;
mod mock_pods;
mod prometheus;
pub mod raw_grpc;
mod region;
mod relay;
mod shared;
mod sidecar;
pub mod sim;
pub mod test_body;
pub mod upgrade;
mod watcher;
mod world;

pub use admin::{AdminResult, TestOperator};
pub use application::TestApplication;
pub use binary::{find_isthmus_binary, run_isthmus};
pub use component::TestComponent;
pub use daemon::{DaemonFuture, DaemonHandle};
pub use dig::{DigResponse, DigTransport, query_dns};
pub use eventually::{TEST_TIMEOUT, assert_stays_true, eventually, eventually_within};
pub use mock_pods::FakePodDirectory;
pub use prometheus::{PrometheusSample, PrometheusServer};
pub use region::{InProcessGateway, InProcessRegion, TestRegistryNode};
pub use relay::{FaultRelay, RelayMode};
pub use shared::{SharedProxySpec, TestSharedProxy};
pub use sidecar::{TestSidecar, TestSidecarSpec};
pub use watcher::{RecordingWatcher, mentions_service};
pub use world::TestFederation;
