//! Per-thread pool of multiplexed connections to one endpoint port. Limits the number of connections and the requests
//! on each. Connections close when idle, or when the peer's certificate is no longer trusted. An aged connection is
//! retired once its replacement is open. Retired connections drain, under a limit of their own.

mod connection;
mod spare_backoff;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use mesh::{model::ServiceName, route::eject::MonotonicTime, runtime::ExitPolicy};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tracing::debug;

pub(crate) use self::connection::ConnectionLease;
use self::{connection::PooledConnection, spare_backoff::SpareDialBackoff};
use super::{
    dial::{UpstreamDialError, UpstreamEndpoint},
    direct::DirectUpstream,
    pool_context::{ConnectionPoolContext, OVERLOAD_FACTOR},
};
use crate::http::{keepalive::ConnectionStatus, multiplexed::ConnectionDriver};

type ConnectionLeaseResult = Result<ConnectionLease, UpstreamDialError>;
/// Receives `None` if the new connection has no stream left for the request.
type DialWaiter = oneshot::Sender<Option<ConnectionLeaseResult>>;

/// The dials in progress, and the requests that wait for them in order of arrival.
#[derive(Default)]
struct PendingDials {
    waiters: VecDeque<DialWaiter>,
    /// How many requests the connections being opened can take together. Never less than the number of waiters.
    capacity: u64,
    count: usize,
    /// Whether a standby or spare connection is being opened. No request waits for it.
    is_warming: bool,
    has_warming_failed: bool,
    spare_backoff: SpareDialBackoff,
    /// Since when all new connections have been fallbacks.
    fallback_since: Option<MonotonicTime>,
}

/// Connection pool for one endpoint port on one thread.
pub(crate) struct EndpointPool {
    pub(crate) service: ServiceName,
    port: u16,
    /// Set if the endpoint has no proxy.
    pub(crate) direct: Option<Box<DirectUpstream>>,
    open: ArcSwap<Vec<Arc<PooledConnection>>>,
    dials: Mutex<PendingDials>,
    /// Cancels the dials whose waiters a recovered connection has taken. Their timeout would eject a working endpoint.
    resumed: Notify,
}

impl EndpointPool {
    pub(crate) fn new(service: ServiceName, port: u16, direct: Option<DirectUpstream>) -> Self {
        Self {
            service,
            port,
            direct: direct.map(Box::new),
            open: ArcSwap::default(),
            dials: Mutex::default(),
            resumed: Notify::new(),
        }
    }

    /// Of the open connections with fewer than `below` requests, the one with the fewest. Avoids large transfers.
    fn lease_least_loaded(
        &self,
        pool: &ConnectionPoolContext,
        below: u32,
        upstream: &UpstreamEndpoint,
    ) -> Option<ConnectionLease> {
        let open = self.open.load();
        // These expire sooner than the periodic check comes.
        for fallback in open.iter().filter(|it| it.is_fallback && it.status().is_open()) {
            if self.draining_count() < pool.draining_max {
                fallback.check_age(pool.dialer.health.started.elapsed());
            }
        }
        let usable = open.iter().filter(|connection| {
            let link = connection.status();
            link.is_open()
                && connection.may_serve(upstream)
                && link.requests_in_flight() < connection.transport.stream_limit()
        });
        let best = usable
            .filter(|connection| connection.status().requests_in_flight() < below)
            .min_by_key(|connection| {
                (
                    connection.status().carries_bulk(),
                    connection.status().requests_in_flight(),
                )
            })?;
        Some(ConnectionLease::new(best, upstream.connection_requests_max))
    }

    /// Leases a request slot. If all connections are busy, opens another in the background; waits for a new one only if
    /// none is usable.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
    ) -> ConnectionLeaseResult {
        if let Some(lease) = self.lease_least_loaded(pool, pool.requests_per_connection, upstream) {
            self.replace_if_aged(pool, upstream, &lease.0);
            if lease.0.status().carries_bulk() {
                self.dial_spare(pool, upstream);
            }
            return Ok(lease);
        }
        let overloaded = pool.requests_per_connection.saturating_mul(OVERLOAD_FACTOR);
        if let Some(lease) = self.lease_least_loaded(pool, overloaded, upstream) {
            self.replace_if_aged(pool, upstream, &lease.0);
            self.enqueue(pool, upstream, None);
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
        let mut may_fall_back = upstream.allows_fallback;
        let lease = loop {
            let (waiter, result) = oneshot::channel();
            if !self.enqueue(pool, upstream, Some(waiter)) {
                return Err(UpstreamDialError::Full(id.to_string()));
            }
            match result.await.map_err(|_| cancelled_error(upstream))? {
                // That dial was for a subset.
                Some(Err(UpstreamDialError::Replaced(_))) if may_fall_back => may_fall_back = false,
                Some(lease) => break lease?,
                None => {}
            }
        };
        // The dial may have been started for another route.
        let unknown = || UpstreamDialError::Endpoint(format!("{id}: the endpoint was replaced"));
        lease.0.may_serve(upstream).then_some(lease).ok_or_else(unknown)
    }

    /// Keeps a connection open for a failover: opens one if there is none, and replaces an aged one. Call it on the
    /// pool's thread.
    pub(crate) fn keep_warm(self: &Arc<Self>, pool: &Arc<ConnectionPoolContext>, upstream: &Arc<UpstreamEndpoint>) {
        if let Some(connection) = self.open.load().iter().find(|connection| connection.status().is_open()) {
            return self.replace_if_aged(pool, upstream, connection);
        }
        let mut dials = self.dials.lock();
        if dials.count == 0 && self.draining_count() < pool.draining_max && !dials.is_warming {
            dials.is_warming = true;
            drop(dials);
            self.dial_ahead(pool, upstream, None);
        }
    }

    /// Whether it has no connection, and the last attempt to open one ahead has failed.
    pub(crate) fn has_warming_failed(&self) -> bool {
        self.open_count() == 0 && self.dials.lock().has_warming_failed
    }

    /// Records a new connection. For a fallback, returns how long the endpoint has been unknown at the other end.
    fn track_fallback(&self, is_fallback: bool, now: MonotonicTime) -> Option<Duration> {
        let mut dials = self.dials.lock();
        dials.fallback_since = is_fallback.then_some(dials.fallback_since.unwrap_or(now));
        dials.fallback_since.map(|since| now.saturating_sub(since))
    }

    fn replace_if_aged(
        self: &Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
        connection: &PooledConnection,
    ) {
        if connection.claim_replacement() {
            self.dial_ahead(pool, upstream, Some(Arc::clone(connection.transport.status())));
        }
    }

    /// Opens a standby, a spare or a replacement. No request waits for it, and a failure ejects nothing. `replaced`
    /// is retired either way; after a failure, the next request dials for itself.
    fn dial_ahead(
        self: &Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
        replaced: Option<Arc<ConnectionStatus>>,
    ) {
        let (endpoint_pool, pool, upstream) = (Arc::clone(self), Arc::clone(pool), Arc::clone(upstream));
        let tasks = pool.tasks.clone();
        tasks.spawn("outbound-connection", ExitPolicy::Ignore, async move {
            let dialer = pool.dialer.without_health_records();
            let opened = PooledConnection::open(&pool, &dialer, &endpoint_pool, &upstream).await;
            if let Some(replaced) = replaced {
                replaced.retire();
            } else {
                let mut dials = endpoint_pool.dials.lock();
                (dials.is_warming, dials.has_warming_failed) = (false, opened.is_err());
                match opened {
                    Ok(_) => dials.spare_backoff.record_success(),
                    Err(_) => dials.spare_backoff.record_failure(pool.dialer.health.started.elapsed()),
                }
            }
            let service = &endpoint_pool.service;
            let opened = opened.inspect_err(|error| debug!(%service, %error, "connecting ahead failed"));
            let running = endpoint_pool.add_opened(opened);
            endpoint_pool.run_connection(&pool, &upstream, running).await;
        });
    }

    /// Queues a waiter, and starts a dial unless those in progress can take one more request. Returns `false` at the connection limit.
    fn enqueue(
        self: &Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
        waiter: Option<DialWaiter>,
    ) -> bool {
        let mut dials = self.dials.lock();
        if dials.capacity > dials.waiters.len() as u64 || dials.is_warming && waiter.is_none() {
            dials.waiters.extend(waiter);
            return true;
        }
        let open = self.open_count();
        let total = open + self.draining_count() + dials.count;
        if open >= pool.connections_max || total >= pool.connections_max.saturating_add(pool.draining_max) {
            return false;
        }
        dials.count += 1;
        dials.capacity += u64::from(upstream.connection_requests_max.unwrap_or(u32::MAX));
        dials.waiters.extend(waiter);
        drop(dials);
        let (endpoint_pool, pool, upstream) = (Arc::clone(self), Arc::clone(pool), Arc::clone(upstream));
        let tasks = pool.tasks.clone();
        tasks.spawn("outbound-connection", ExitPolicy::Ignore, async move {
            let opened = tokio::select! {
                biased; // A dial that is no longer needed must not record a failure.
                () = endpoint_pool.resumed.notified() => None,
                opened = PooledConnection::open(&pool, &pool.dialer, &endpoint_pool, &upstream) => Some(opened),
            };
            let running = endpoint_pool.finish_dial(opened, upstream.connection_requests_max);
            endpoint_pool.run_connection(&pool, &upstream, running).await;
        });
        true
    }

    /// Runs a connection until it ends, without keeping the pool alive. Opens a spare when a large transfer begins.
    async fn run_connection(
        self: Arc<Self>,
        pool: &Arc<ConnectionPoolContext>,
        upstream: &Arc<UpstreamEndpoint>,
        running: Option<(Arc<ConnectionStatus>, ConnectionDriver)>,
    ) {
        let Some((status, mut drive)) = running else { return };
        let owner = Arc::downgrade(&self);
        drop(self);
        let mut carried_bulk = false;
        std::future::poll_fn(|cx| {
            let was_unresponsive = status.is_unresponsive();
            let ended = drive.as_mut().poll(cx);
            if was_unresponsive
                && status.is_open()
                && let Some(owner) = owner.upgrade()
            {
                owner.resume(pool, upstream, &status);
            }
            let carries_bulk = status.carries_bulk() && status.is_open();
            if carries_bulk
                && !carried_bulk
                && let Some(owner) = owner.upgrade()
            {
                owner.dial_spare(pool, upstream);
            }
            carried_bulk = carries_bulk;
            ended
        })
        .await;
    }

    /// Uses a connection again whose peer was only paused, unless another is open. A handshake would take a starved
    /// peer several turns on the CPU.
    fn resume(&self, pool: &ConnectionPoolContext, upstream: &UpstreamEndpoint, status: &ConnectionStatus) {
        let overloaded = pool.requests_per_connection.saturating_mul(OVERLOAD_FACTOR);
        let waiters = &mut self.dials.lock().waiters;
        waiters.retain(|waiter| !waiter.is_closed());
        while !waiters.is_empty()
            && let Some(lease) = self.lease_least_loaded(pool, overloaded, upstream)
            && let Some(waiter) = waiters.pop_front()
        {
            let _ = waiter.send(Some(Ok(lease))); // The request was cancelled.
        }
        if waiters.is_empty() {
            self.resumed.notify_waiters();
        }
        if self.open_count() > 1 {
            status.retire();
        }
    }

    /// Opens a connection for the next requests if all open ones carry large transfers. Those may fill the link, so a
    /// failure says nothing about the endpoint.
    fn dial_spare(self: &Arc<Self>, pool: &Arc<ConnectionPoolContext>, upstream: &Arc<UpstreamEndpoint>) {
        let is_free = |link: &ConnectionStatus| link.is_open() && !link.carries_bulk();
        let has_free = self.open.load().iter().any(|connection| is_free(connection.status()));
        if has_free || self.open_count() >= pool.connections_max || self.draining_count() >= pool.draining_max {
            return;
        }
        let mut dials = self.dials.lock();
        if dials.count == 0 && !dials.is_warming && dials.spare_backoff.may_dial(pool.dialer.health.started.elapsed()) {
            dials.is_warming = true;
            drop(dials);
            self.dial_ahead(pool, upstream, None);
        }
    }

    /// Gives the result of a dial to as many waiters as its connection can take, and adds the connection to the pool.
    /// `None` is a cancelled dial, whose waiters look for a connection again.
    fn finish_dial(
        &self,
        opened: Option<Result<(Arc<PooledConnection>, ConnectionDriver), UpstreamDialError>>,
        requests_max: Option<u32>,
    ) -> Option<(Arc<ConnectionStatus>, ConnectionDriver)> {
        let capacity = requests_max.unwrap_or(u32::MAX);
        let waiters: Vec<_> = {
            let mut dials = self.dials.lock();
            dials.capacity -= u64::from(capacity);
            dials.count -= 1;
            let count = dials.waiters.len().min(capacity as usize);
            dials.waiters.drain(..count).collect()
        };
        for waiter in waiters.into_iter().filter(|waiter| !waiter.is_closed()) {
            let result = match &opened {
                Some(Ok((new, _))) if new.status().requests_in_flight() >= new.transport.stream_limit() => None,
                Some(Ok((new, _))) => Some(Ok(ConnectionLease::new(new, requests_max))),
                Some(Err(error)) => Some(Err(error.clone())),
                None => None,
            };
            let _ = waiter.send(result); // The request was cancelled.
        }
        self.add_opened(opened?)
    }

    /// Adds the connection of a successful dial to the pool, and returns what [`Self::run_connection`] needs.
    fn add_opened(
        &self,
        opened: Result<(Arc<PooledConnection>, ConnectionDriver), UpstreamDialError>,
    ) -> Option<(Arc<ConnectionStatus>, ConnectionDriver)> {
        let (connection, drive) = opened.ok()?;
        self.prune_and_add(Some(&connection));
        Some((Arc::clone(connection.transport.status()), drive))
    }

    /// Drops finished connections and adds `new`, in one atomic update.
    fn prune_and_add(&self, new: Option<&Arc<PooledConnection>>) {
        self.open.rcu(|old| {
            let kept = old.iter().filter(|connection| !connection.is_finished());
            kept.chain(new).cloned().collect::<Vec<_>>()
        });
    }

    /// Retires idle connections, marks aged ones for replacement, and drops finished ones. `interval` is the time since
    /// the last call; `warm` keeps one connection open even if idle.
    pub(crate) fn retire_idle(&self, pool: &ConnectionPoolContext, interval: Duration, mut warm: bool) {
        let now = pool.dialer.health.started.elapsed();
        let may_replace = self.draining_count() < pool.draining_max;
        let mut has_finished = false;
        for connection in self.open.load().iter() {
            let link = connection.status();
            if may_replace {
                connection.check_age(now);
            }
            let idle_checks = connection.count_idle_check(link.is_open() && std::mem::take(&mut warm));
            if idle_checks > 0 && interval * idle_checks >= pool.idle {
                link.retire();
            }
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

    /// The number of retired connections that still carry requests.
    pub(crate) fn draining_count(&self) -> usize {
        let open = self.open.load();
        let retired = open.iter().filter(|connection| !connection.status().is_open());
        retired.filter(|connection| !connection.is_finished()).count()
    }

    pub(crate) fn abort_all(&self) {
        for connection in self.open.load().iter() {
            connection.status().abort();
        }
    }

    #[cfg(test)]
    pub(crate) fn requests_by_connection(&self) -> Vec<u32> {
        let open = self.open.load();
        open.iter()
            .map(|connection| connection.status().requests_in_flight())
            .collect()
    }

    /// How many connections are open, and how many requests are on them.
    pub(crate) fn connections_and_requests(&self) -> (usize, u32) {
        let open = self.open.load();
        let requests = open.iter().map(|connection| connection.status().requests_in_flight());
        (open.len(), requests.sum())
    }
}

fn cancelled_error(upstream: &UpstreamEndpoint) -> UpstreamDialError {
    UpstreamDialError::Endpoint(format!("{}: connection attempt cancelled", upstream.endpoint.id))
}
