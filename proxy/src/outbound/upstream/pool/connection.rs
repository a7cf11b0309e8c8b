//! One pooled connection to an endpoint, and the leases on it.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use mesh::{
    identity::ALPN_HTTP_CLIENT,
    ops::format_error_chain,
    route::eject::{FailureKind, MonotonicTime},
};

use super::EndpointPool;
use crate::{
    http::{
        keepalive::ConnectionStatus,
        memory::FlowControlWindows,
        multiplexed::{ConnectionDriver, MultiplexedConnection},
    },
    outbound::upstream::{
        dial::{TrackedGateway, UpstreamDialError, UpstreamDialer, UpstreamEndpoint},
        direct::bridge::open_bridge,
        pool_context::ConnectionPoolContext,
    },
};

/// The client cannot tell which endpoint a fallback connection leads to, nor when that one turns unready. So the connection
/// is replaced after as long as the selected endpoint has been unknown, within these bounds: soon if the gateway's view
/// was a moment behind, and rarely during a registry outage.
const FALLBACK_AGE_MIN: Duration = Duration::from_millis(250);
const FALLBACK_AGE_MAX: Duration = Duration::from_secs(30);

pub(super) struct PooledConnection {
    pub(super) transport: MultiplexedConnection,
    created_at: MonotonicTime,
    max_age: Duration,
    /// The endpoint's address at that time. It keeps its ID when its machine gets another.
    address: IpAddr,
    gateway: Option<TrackedGateway>,
    /// Whether it leads to any endpoint of the service, instead of this pool's.
    pub(super) is_fallback: bool,
    /// Past its maximum age. It takes requests until its replacement is open.
    is_aged: AtomicBool,
    is_being_replaced: AtomicBool,
    /// Whether the connection was used since the last idle check.
    was_used: AtomicBool,
    /// Consecutive idle checks without use.
    idle_checks: AtomicU32,
    /// Total requests, counted only if `maxRequestsPerConnection` is set.
    request_count: AtomicU32,
}

impl PooledConnection {
    /// Boxed, or the task that goes on to run the connection would keep the memory of its handshake.
    pub(super) fn open<'a>(
        pool: &'a Arc<ConnectionPoolContext>,
        dialer: &'a UpstreamDialer,
        owner: &'a EndpointPool,
        upstream: &'a Arc<UpstreamEndpoint>,
    ) -> BoxFuture<'a, Result<(Arc<Self>, ConnectionDriver), UpstreamDialError>> {
        Box::pin(Self::connect(pool, dialer, owner, upstream))
    }

    async fn connect(
        pool: &Arc<ConnectionPoolContext>,
        dialer: &UpstreamDialer,
        owner: &EndpointPool,
        upstream: &Arc<UpstreamEndpoint>,
    ) -> Result<(Arc<Self>, ConnectionDriver), UpstreamDialError> {
        let (service, port) = (&owner.service, owner.port);
        if let Some(direct) = &owner.direct {
            let (transport, drive) = Box::pin(open_bridge(pool, dialer, direct, upstream)).await?;
            pool.connections
                .add(upstream.path_via(None, Some(port)), transport.status());
            return Ok((Arc::new(Self::new(pool, upstream, transport, None)), drive));
        }
        let opened = dialer.open(upstream, service, port, ALPN_HTTP_CLIENT).await?;
        let on_unresponsive = {
            let (pool, upstream, gateway) = (Arc::clone(pool), Arc::clone(upstream), opened.gateway.clone());
            move || {
                let (dialer, keepalive) = (&pool.dialer, pool.keepalive);
                let silence = keepalive.idle_timeout + keepalive.ping_timeout;
                let since = dialer.health.started.elapsed().saturating_sub(silence);
                pool.connections.retire_idle(&upstream.endpoint.id);
                dialer.report_unresponsive(&upstream, gateway.as_ref(), FailureKind::Lost, since);
            }
        };
        let windows = FlowControlWindows::for_round_trip(opened.round_trip);
        let (io, protocol) = (opened.stream, opened.protocol);
        let failed =
            |error| UpstreamDialError::Endpoint(format!("{}: {}", upstream.endpoint.id, format_error_chain(&error)));
        let started = MultiplexedConnection::open(io, protocol, windows, pool.keepalive, &pool.memory, on_unresponsive);
        let (transport, mut drive) = started.await.map_err(failed)?;
        tokio::select! {
            biased; // A mux connection has no settings to wait for.
            // Without settings, keepalive decides whether the peer is alive.
            _ = tokio::time::timeout(dialer.timeout(upstream), transport.wait_for_settings()) => {}
            () = &mut drive => return Err(dialer.record_connect_failure(upstream, "closed the connection")),
        }
        let path = upstream.path_via(opened.gateway.as_ref(), Some(port));
        pool.connections.add(path, transport.status());
        if let Some(gateway) = &opened.gateway {
            gateway.add_connections(1);
        }
        let unknown_for = owner.track_fallback(opened.is_fallback, dialer.health.started.elapsed());
        let mut connection = Self::new(pool, upstream, transport, unknown_for);
        connection.gateway = opened.gateway;
        Ok((Arc::new(connection), drive))
    }

    fn new(
        pool: &ConnectionPoolContext,
        upstream: &UpstreamEndpoint,
        transport: MultiplexedConnection,
        unknown_for: Option<Duration>,
    ) -> Self {
        let age = match unknown_for {
            None => pool.age,
            // A cluster IP has no endpoint ID to try again.
            Some(_) if upstream.cluster_ip_peers.is_some() => pool.age.min(FALLBACK_AGE_MAX),
            Some(elapsed) => pool.age.min(elapsed.clamp(FALLBACK_AGE_MIN, FALLBACK_AGE_MAX)),
        };
        Self {
            transport,
            created_at: pool.dialer.health.started.elapsed(),
            max_age: age.mul_f64(1.0 - fastrand::f64() / 10.0),
            address: upstream.endpoint.address,
            gateway: None,
            is_fallback: unknown_for.is_some(),
            was_used: AtomicBool::new(true),
            is_aged: AtomicBool::new(false),
            is_being_replaced: AtomicBool::new(false),
            idle_checks: AtomicU32::new(0),
            request_count: AtomicU32::new(0),
        }
    }

    pub(super) fn status(&self) -> &ConnectionStatus {
        self.transport.status()
    }

    /// Routes share a pool, and one for a subset must reach exactly its endpoint.
    pub(super) fn may_serve(&self, upstream: &UpstreamEndpoint) -> bool {
        self.address == upstream.endpoint.address && (!self.is_fallback || upstream.allows_fallback)
    }

    /// Whether the connection is closed, or retired and drained.
    pub(super) fn is_finished(&self) -> bool {
        let link = self.transport.status();
        link.is_closed() || link.is_retired() && link.requests_in_flight() == 0
    }

    pub(super) fn check_age(&self, now: MonotonicTime) {
        let age = now.saturating_sub(self.created_at);
        if age >= self.max_age {
            self.is_aged.store(true, Ordering::Relaxed);
        }
        // Only a request starts the replacement, and the next one may come much later.
        if self.is_fallback && age >= self.max_age * 2 && !self.is_being_replaced.load(Ordering::Relaxed) {
            self.status().retire();
        }
    }

    /// Whether the connection is aged and has no replacement yet. If so, the caller must.
    pub(super) fn claim_replacement(&self) -> bool {
        self.is_aged.load(Ordering::Relaxed) && !self.is_being_replaced.swap(true, Ordering::Relaxed)
    }

    /// Returns how many checks in a row have found the connection unused, including this one.
    pub(super) fn count_idle_check(&self, is_kept_warm: bool) -> u32 {
        let was_used = self.was_used.swap(false, Ordering::Relaxed);
        let is_used = was_used || is_kept_warm || self.status().requests_in_flight() > 0;
        let idle_checks = self.idle_checks.load(Ordering::Relaxed);
        let idle_checks = if is_used { 0 } else { idle_checks + 1 };
        self.idle_checks.store(idle_checks, Ordering::Relaxed);
        idle_checks
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        if let Some(gateway) = &self.gateway {
            gateway.add_connections(-1);
        }
    }
}

/// Reserves one request slot on a pooled connection until dropped.
pub(crate) struct ConnectionLease(pub(super) Arc<PooledConnection>);

impl ConnectionLease {
    /// Retires the connection if this request is the last one that `requests_max` allows.
    pub(super) fn new(connection: &Arc<PooledConnection>, requests_max: Option<u32>) -> Self {
        let link = connection.status();
        link.begin_request();
        connection.was_used.store(true, Ordering::Relaxed);
        if requests_max.is_some_and(|max| connection.request_count.fetch_add(1, Ordering::Relaxed) + 1 >= max) {
            link.retire();
        }
        Self(Arc::clone(connection))
    }

    pub(crate) fn transport(&self) -> &MultiplexedConnection {
        &self.0.transport
    }

    /// The gateway that the connection goes through, if any.
    pub(crate) fn gateway(&self) -> Option<&TrackedGateway> {
        self.0.gateway.as_ref()
    }
}

impl Drop for ConnectionLease {
    fn drop(&mut self) {
        self.0.transport.status().end_request();
    }
}
