//! A node's environment: its clock, replica storage and Kubernetes cluster. Tests can replace each of them.

use std::{sync::Arc, time::Duration};

use mesh::runtime::WallClock;
use tokio::time::{Interval, MissedTickBehavior};

use crate::{
    config::Config,
    identity::{
        authority::{CaSigner, PodAuthenticator},
        pod_directory::PodDirectory,
    },
    store::raft::storage::{DataDirectory, FileSystem},
};

/// The clock, storage and pod authenticator that a node runs with.
#[derive(Clone)]
pub struct NodeEnvironment {
    pub clock: WallClock,
    /// The replica's data directory.
    pub files: Arc<dyn FileSystem>,
    /// Verifies pod tokens; `None` outside Kubernetes.
    pub pods: Option<Arc<dyn PodAuthenticator>>,
    /// The cluster's pods and EndpointSlices; `None` outside Kubernetes.
    pub pod_directory: Option<Arc<dyn PodDirectory>>,
    /// The client for `[signer]`.
    pub signer: Option<Arc<dyn CaSigner>>,
}

impl NodeEnvironment {
    /// The system clock and the real data directory.
    #[must_use]
    pub fn real(config: &Config) -> Self {
        Self {
            clock: WallClock::system(),
            files: Arc::new(DataDirectory::new(config.data_dir.join("raft"))),
            pods: None,
            pod_directory: None,
            signer: config.built_in_signer(),
        }
    }
}

/// An interval that does not catch up on missed ticks.
pub(crate) fn delayed_interval(period: Duration) -> Interval {
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    interval
}
