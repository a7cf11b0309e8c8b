//! What all endpoint pools share.

use std::time::Duration;

use mesh::runtime::TaskSupervisor;

use crate::{
    http::{keepalive::KeepAliveConfig, memory::MemoryBudget},
    outbound::upstream::{dial::UpstreamDialer, open_connections::OpenConnections},
};

/// Connections may carry this multiple of their normal request limit before requests wait for a new one or are
/// rejected.
pub(super) const OVERLOAD_FACTOR: u32 = 4;

pub(crate) struct ConnectionPoolContext {
    pub(crate) dialer: UpstreamDialer,
    /// Includes tunnels, and connections whose pool has been dropped.
    pub(crate) connections: OpenConnections,
    pub(crate) tasks: TaskSupervisor,
    pub(crate) memory: MemoryBudget,
    pub(crate) keepalive: KeepAliveConfig,
    pub(crate) idle: Duration,
    pub(crate) age: Duration,
    pub(crate) connections_max: usize,
    pub(crate) draining_max: usize,
    pub(crate) requests_per_connection: u32,
}

impl ConnectionPoolContext {
    /// How many concurrent requests one pool can carry.
    pub(crate) fn requests_max(&self) -> usize {
        let per_connection = self.requests_per_connection.saturating_mul(OVERLOAD_FACTOR);
        self.connections_max.saturating_mul(per_connection as usize)
    }
}
