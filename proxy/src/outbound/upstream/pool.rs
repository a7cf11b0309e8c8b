//! Per-thread pool of multiplexed connections to one endpoint port. Limits the number of connections and the requests
//! on each. Connections close when idle, too old, or when the peer's certificate is no longer trusted. Retired
//! connections drain and do not count against the limit.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use mesh::{
    identity::{LocalIdentity, PeerSide},
    model::{ServiceName, Timestamp},
    ops::format_error_chain,
    route::eject::{FailureKind, MonotonicTime},
    runtime::{ExitPolicy, TaskSupervisor, clock},
};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tokio::sync::oneshot;

use super::{
    dial::{TrackedGateway, UpstreamDialError, UpstreamDialer, UpstreamEndpoint, UpstreamTrafficKind},
    open_connections::OpenConnections,
};
use crate::http::{
    keepalive::{ConnectionStatus, KeepAliveConfig},
    memory::{FlowControlWindows, MemoryBudget},
    multiplexed::{ConnectionDriver, MultiplexedConnection},
};

/// Connections may carry this multiple of their normal request limit before requests wait for a new one or are
/// rejected.
const OVERLOAD_FACTOR: u32 = 4;

/// Configuration and dependencies shared by all endpoint pools.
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
    pub(crate) requests_per_connection: u32,
}

impl ConnectionPoolContext {
    /// How many concurrent requests one pool can carry.
    pub(crate) fn requests_max(&self) -> usize {
        let per_connection = self.requests_per_connection.saturating_mul(OVERLOAD_FACTOR);
        self.connections_max.saturating_mul(per_connection as usize)
    }
}

/// Maximum age of a fallback connection, so that the selected endpoint is tried again: the gateway's view may have been
/// the stale one.
const FALLBACK_AGE_MAX: Duration = Duration::from_secs(30);

type ConnectionLeaseResult = Result<ConnectionLease, UpstreamDialError>;

/// The dials in progress, and the requests that wait for them in order of arrival.
#[derive(Default)]
struct PendingDials {
    waiters: VecDeque<oneshot::Sender<ConnectionLeaseResult>>,
    /// How many requests the connections being opened can take together. Never less than the number of waiters.
    capacity: u64,
}

/// Connection pool for one endpoint port on one thread.
pub(crate) struct EndpointPool {
    service: ServiceName,
    port: u16,
    open: ArcSwap<Vec<Arc<PooledConnection>>>,
    dials: Mutex<PendingDials>,
}

struct PooledConnection {
    transport: MultiplexedConnection,
    created_at: MonotonicTime,
    max_age: Duration,
    chain: Vec<CertificateDer<'static>>,
    handshake_at: Timestamp,
    gateway: Option<TrackedGateway>,
    /// Whether it leads to any endpoint of the service, instead of this pool's.
    is_fallback: bool,
    /// Whether the connection was used since the last idle check.
    was_used: AtomicBool,
    /// Consecutive idle checks without use.
    idle_checks: AtomicU32,
    /// Total requests, counted only if `maxRequestsPerConnection` is set.
    request_count: AtomicU32,
}

impl PooledConnection {
    fn status(&self) -> &ConnectionStatus {
        self.transport.status()
    }

    /// Routes share a pool, and one for a subset must reach exactly its endpoint.
    fn may_serve(&self, upstream: &UpstreamEndpoint) -> bool {
        !self.is_fallback || upstream.allows_fallback
    }

    /// Whether the connection is closed, or retired and drained.
    fn is_finished(&self) -> bool {
        let link = self.transport.status();
        link.is_closed() || !link.is_open() && link.requests_in_flight() == 0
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
pub(crate) struct ConnectionLease(Arc<PooledConnection>);

impl ConnectionLease {
    /// Retires the connection if this request is the last one that `requests_max` allows.
    fn new(connection: &Arc<PooledConnection>, requests_max: Option<u32>) -> Self {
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

/// `maxRequestsPerConnection` of the endpoint's DestinationRule.
fn connection_request_limit(upstream: &UpstreamEndpoint) -> Option<u32> {
    upstream.connection_requests_max.filter(|max| *max > 0)
}

impl EndpointPool {
    pub(crate) fn new(service: ServiceName, port: u16) -> Self {
        Self {
            service,
            port,
            open: ArcSwap::default(),
            dials: Mutex::default(),
        }
    }

    pub(crate) fn service(&self) -> &ServiceName {
        &self.service
    }

    /// The open connection with the fewest requests, if it has fewer than `below`.
    fn lease_least_loaded(&self, below: u32, upstream: &UpstreamEndpoint) -> Option<ConnectionLease> {
        let open = self.open.load();
        let usable = open
            .iter()
            .filter(|connection| connection.status().is_open() && connection.may_serve(upstream));
        let best = usable.min_by_key(|connection| connection.status().requests_in_flight())?;
        (best.status().requests_in_flight() < below)
            .then(|| ConnectionLease::new(best, connection_request_limit(upstream)))
    }

    /// Leases a request slot. If all connections are busy, opens another in the background; waits for a new one only if
    /// none is usable.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
    ) -> ConnectionLeaseResult {
        if let Some(lease) = self.lease_least_loaded(pool.requests_per_connection, upstream) {
            return Ok(lease);
        }
        let overloaded = pool.requests_per_connection.saturating_mul(OVERLOAD_FACTOR);
        if let Some(lease) = self.lease_least_loaded(overloaded, upstream) {
            self.dial(pool, upstream);
            return Ok(lease);
        }
        self.connect(pool, upstream).await
    }

    /// Waits for a new connection. Fails with [`UpstreamDialError::Full`] at the connection limit.
    pub(crate) async fn connect(
        self: &Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
    ) -> ConnectionLeaseResult {
        let id = &upstream.endpoint.id;
        let (waiter, result) = oneshot::channel();
        if !self.enqueue(pool, upstream, Some(waiter)) {
            return Err(UpstreamDialError::Full(id.to_string()));
        }
        let cancelled = |_| UpstreamDialError::Endpoint(format!("{id}: connection attempt cancelled"));
        let lease = result.await.map_err(cancelled)??;
        // The dial may have been started for another route.
        let unknown = || UpstreamDialError::Endpoint(format!("{id}: the endpoint was replaced"));
        lease.0.may_serve(upstream).then_some(lease).ok_or_else(unknown)
    }

    /// Opens one more connection in the background, unless one is being opened or the connection limit is reached.
    pub(crate) fn dial(self: &Arc<Self>, pool: &Arc<ConnectionPoolContext>, upstream: &Arc<UpstreamEndpoint>) {
        self.enqueue(pool, upstream, None);
    }

    /// Queues a waiter, and starts a dial unless those in progress can take one more request. Returns `false` at the connection limit.
    fn enqueue(
        self: &Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
        waiter: Option<oneshot::Sender<ConnectionLeaseResult>>,
    ) -> bool {
        let mut dials = self.dials.lock();
        if dials.capacity > dials.waiters.len() as u64 {
            dials.waiters.extend(waiter);
            return true;
        }
        if self.open_count() >= pool.connections_max {
            return false;
        }
        dials.capacity += u64::from(connection_request_limit(upstream).unwrap_or(u32::MAX));
        dials.waiters.extend(waiter);
        drop(dials);
        let (endpoint_pool, pool, upstream) = (Arc::clone(self), Arc::clone(pool), Arc::clone(upstream));
        let tasks = pool.tasks.clone();
        tasks.spawn("outbound-connection", ExitPolicy::Ignore, async move {
            let opened = endpoint_pool.open(&pool, &upstream).await;
            let drive = endpoint_pool.finish_dial(opened, connection_request_limit(&upstream));
            drop((endpoint_pool, pool, upstream));
            if let Some(drive) = drive {
                drive.await;
            }
        });
        true
    }

    /// Gives the result of a dial to as many waiters as its connection can take, and adds the connection to the pool.
    fn finish_dial(
        &self,
        opened: Result<(Arc<PooledConnection>, ConnectionDriver), UpstreamDialError>,
        requests_max: Option<u32>,
    ) -> Option<ConnectionDriver> {
        let capacity = requests_max.unwrap_or(u32::MAX);
        let waiters: Vec<_> = {
            let mut dials = self.dials.lock();
            dials.capacity -= u64::from(capacity);
            let count = dials.waiters.len().min(capacity as usize);
            dials.waiters.drain(..count).collect()
        };
        for waiter in waiters.into_iter().filter(|waiter| !waiter.is_closed()) {
            let lease = opened.as_ref().map(|(new, _)| ConnectionLease::new(new, requests_max));
            let _ = waiter.send(lease.map_err(UpstreamDialError::clone)); // The request was cancelled.
        }
        let (connection, drive) = opened.ok()?;
        self.prune_and_add(Some(&connection));
        Some(drive)
    }

    /// Drops finished connections and adds `new`, in one atomic update.
    fn prune_and_add(&self, new: Option<&Arc<PooledConnection>>) {
        self.open.rcu(|old| {
            let kept = old.iter().filter(|connection| !connection.is_finished());
            kept.chain(new).cloned().collect::<Vec<_>>()
        });
    }

    async fn open(
        &self,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
    ) -> Result<(Arc<PooledConnection>, ConnectionDriver), UpstreamDialError> {
        let (dialer, service, port) = (&pool.dialer, &self.service, self.port);
        let opened = dialer.open(upstream, service, port, UpstreamTrafficKind::Http).await?;
        let on_unresponsive = {
            let (pool, upstream, gateway) = (Arc::clone(pool), Arc::clone(upstream), opened.gateway.clone());
            move || {
                let (dialer, keepalive) = (&pool.dialer, pool.keepalive);
                let silence = keepalive.idle_timeout + keepalive.ping_timeout;
                let since = dialer.health.started.elapsed().saturating_sub(silence);
                dialer.report_unresponsive(&upstream, gateway.as_ref(), FailureKind::Lost, since);
            }
        };
        let windows = FlowControlWindows::for_round_trip(opened.round_trip);
        let (io, protocol) = (opened.stream, opened.protocol);
        let failed =
            |error| UpstreamDialError::Endpoint(format!("{}: {}", upstream.endpoint.id, format_error_chain(&error)));
        let started = MultiplexedConnection::open(io, protocol, windows, pool.keepalive, &pool.memory, on_unresponsive);
        let (transport, drive) = started.await.map_err(failed)?;
        let path = upstream.path_via(opened.gateway.as_ref(), Some(port));
        pool.connections.add(path, transport.status());
        if let Some(gateway) = &opened.gateway {
            gateway.add_connections(1);
        }
        let age = if opened.is_fallback {
            pool.age.min(FALLBACK_AGE_MAX)
        } else {
            pool.age
        };
        let connection = Arc::new(PooledConnection {
            transport,
            created_at: pool.dialer.health.started.elapsed(),
            max_age: age.mul_f64(1.0 - fastrand::f64() / 10.0),
            chain: opened.chain,
            handshake_at: clock::wall(),
            gateway: opened.gateway,
            is_fallback: opened.is_fallback,
            was_used: AtomicBool::new(true),
            idle_checks: AtomicU32::new(0),
            request_count: AtomicU32::new(0),
        });
        Ok((connection, drive))
    }

    /// Retires idle and expired connections, and drops finished ones. `interval` is the time since the last call;
    /// `warm` keeps one connection open even if idle.
    pub(crate) fn retire_idle(&self, pool: &ConnectionPoolContext, interval: Duration, warm: bool) {
        let now = pool.dialer.health.started.elapsed();
        let (mut kept, mut has_finished) = (0, false);
        for connection in self.open.load().iter() {
            let link = connection.status();
            if now.saturating_sub(connection.created_at) >= connection.max_age {
                link.retire();
            }
            let is_used = connection.was_used.swap(false, Ordering::Relaxed) || link.requests_in_flight() > 0;
            let idle_checks = connection.idle_checks.load(Ordering::Relaxed);
            let idle_checks = if is_used { 0 } else { idle_checks + 1 };
            connection.idle_checks.store(idle_checks, Ordering::Relaxed);
            if link.is_open() && !is_used && interval * idle_checks >= pool.idle && !(warm && kept == 0) {
                link.retire();
            }
            kept += u32::from(link.is_open());
            has_finished |= connection.is_finished();
        }
        if has_finished {
            self.prune_and_add(None);
        }
    }

    /// The number of connections that accept new requests.
    pub(crate) fn open_count(&self) -> usize {
        let open = self.open.load();
        open.iter().filter(|connection| connection.status().is_open()).count()
    }

    /// Aborts connections whose peer certificate is no longer trusted, and returns their number.
    pub(crate) fn close_untrusted(&self, identity: &LocalIdentity) -> usize {
        let open = self.open.load();
        let untrusted = open.iter().filter(|connection| {
            let verified = identity.reverify_peer(&connection.chain, PeerSide::Server, connection.handshake_at);
            verified.is_err()
        });
        untrusted.map(|connection| connection.status().abort()).count()
    }

    pub(crate) fn abort_all(&self) {
        for connection in self.open.load().iter() {
            connection.status().abort();
        }
    }

    /// How many connections are open, and how many requests are on them.
    pub(crate) fn connections_and_requests(&self) -> (usize, u32) {
        let open = self.open.load();
        let requests = open.iter().map(|connection| connection.status().requests_in_flight());
        (open.len(), requests.sum())
    }
}
