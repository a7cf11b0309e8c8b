//! The settings of a lease attachment.

use std::{sync::Arc, time::Duration};

use proto::registry::v1 as pb;
use tokio::sync::watch;

use crate::{
    net::nodes::RegistryNodes,
    subscribe::{TapChannel, TrafficSource, UsageReporter},
};

/// Configuration of a [`super::LeaseAttachment`].
#[derive(Clone, Debug)]
pub struct AttachConfig {
    /// The region's registry nodes, kept up to date from the registry's replies.
    pub nodes: RegistryNodes,
    /// Initial and maximum reconnect backoff. Default 100 ms to 5 s.
    pub retry: (Duration, Duration),
    /// Timeout per connection attempt, including the handshake. Default 2 s.
    pub connect_timeout: Duration,
    /// Timeout for the node to commit the registration. Default 5 s, longer than a leader election.
    pub commit_timeout: Duration,
    /// Request counters for tenant rate limits. `None` if the lease holder sends no requests.
    pub spending: Option<Arc<UsageReporter>>,
    /// Source of traffic statistics for the registry. `None` if the lease holder sends no requests.
    pub measured: Option<TrafficSource>,
    /// Passes the registry's request tap filters to the proxy, and the captured requests back.
    pub tapped: Arc<TapChannel>,
    /// Receives the registry's reports about the pod that the workload names. `None` if it names none.
    pub pod_states: Option<watch::Sender<pb::PodState>>,
}

impl AttachConfig {
    #[must_use]
    pub fn new(nodes: impl Into<RegistryNodes>) -> Self {
        Self {
            nodes: nodes.into(),
            retry: (Duration::from_millis(100), Duration::from_secs(5)),
            connect_timeout: Duration::from_secs(2),
            commit_timeout: Duration::from_secs(5),
            spending: None,
            measured: None,
            tapped: Arc::default(),
            pod_states: None,
        }
    }
}
