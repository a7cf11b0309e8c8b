//! State that all connections of the gateway share, and each connection's permit.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use mesh::{
    identity::LocalIdentity,
    net::{
        copy::RelayPool,
        keyed_counter::{KeyedLimiter, KeyedPermit},
        listen::ConnectionSlot,
    },
    runtime::{DrainGuard, DrainTracker, Shutdown},
    subscribe::ViewReader,
    telemetry::{AccessLog, ConnectionLog},
};

use crate::{config::Config, load::OpenTunnelTracker, metrics::GatewayMetrics};

/// State shared by all connections.
pub(crate) struct GatewayState {
    pub(crate) config: Config,
    pub(crate) views: ViewReader,
    pub(crate) identity: LocalIdentity,
    pub(crate) loads: OpenTunnelTracker,
    pub(crate) metrics: GatewayMetrics,
    pub(crate) relays: RelayPool,
    pub(crate) log: Arc<AccessLog>,
    /// Open connections per source address.
    pub(crate) sources: KeyedLimiter<IpAddr>,
    /// Counts open connections, so that shutdown can wait for them.
    pub(crate) drain: DrainTracker,
    /// Signals the gateway to stop accepting connections.
    pub(crate) stop: Shutdown,
    /// Signals the gateway to close all remaining connections.
    pub(crate) cut: Shutdown,
}

impl GatewayState {
    pub(crate) fn log_connection(&self, client: SocketAddr) -> ConnectionLog {
        let log = self.log.begin_connection("gateway", self.log.server_filter());
        log.update(|record| record.client = Some(client));
        log
    }
}

/// Counts a connection against the per-source and listener limits, and holds up the drain until dropped.
pub(crate) struct ConnectionPermit {
    pub(crate) gateway: Arc<GatewayState>,
    pub(crate) source: KeyedPermit<IpAddr>,
    pub(crate) slot: ConnectionSlot,
    _draining: DrainGuard,
}

impl ConnectionPermit {
    /// Returns `None` if the source address is at its connection limit.
    pub(crate) fn try_acquire(gateway: &Arc<GatewayState>, address: IpAddr, slot: ConnectionSlot) -> Option<Self> {
        Some(Self {
            source: gateway.sources.try_acquire(address)?,
            gateway: Arc::clone(gateway),
            slot,
            _draining: gateway.drain.guard(),
        })
    }
}
