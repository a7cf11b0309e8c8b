//! TCP listeners, and an accept loop that limits open connections and survives running out of file descriptors.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use metrics::{Counter, Gauge};
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use thiserror::Error;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tracing::warn;

use super::{
    pending_handshakes::{self, PendingHandshake, PendingHandshakes},
    platform::read_tracked_destination,
};
use crate::{
    ops::{LogThrottle, MetricsRegistry},
    runtime::{
        ExponentialBackoff,
        handover::{SharedListener, inherit_socket},
    },
};

#[doc(hidden)]
pub use crate::compat::net_listen::*;

/// Listen backlog, sized for a reconnect storm after a failover.
const BACKLOG: i32 = 4096;
/// Initial and maximum backoff after a failed accept.
const ACCEPT_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// Minimum interval between log lines about refused connections or failed accepts.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// TCP keepalive time, interval and retries. Detects a dead peer after 30 s + 3 × 10 s.
const KEEPALIVE: (Duration, Duration, u32) = (Duration::from_secs(30), Duration::from_secs(10), 3);

/// A failure to bind a listener.
#[derive(Debug, Error)]
#[error("cannot listen on {address}; check that the port is free and that this user may bind it")]
pub struct ListenError {
    address: SocketAddr,
    source: io::Error,
}

impl ListenError {
    /// Whether another socket holds the port, as opposed to the machine lacking the address or its family.
    #[must_use]
    pub fn is_address_in_use(&self) -> bool {
        self.source.kind() == io::ErrorKind::AddrInUse
    }
}

/// Binds a listener to `address`. Port 0 picks a free port. `[::]` accepts both address families, or only IPv4 on a
/// machine without IPv6.
///
/// # Errors
/// Fails if the address is in use or not local.
pub fn listen_tcp(address: SocketAddr) -> Result<TcpListener, ListenError> {
    bind_with_ipv4_fallback(address, bind_listener).map_err(|source| ListenError { address, source })
}

fn bind_with_ipv4_fallback<T>(address: SocketAddr, bind: impl Fn(SocketAddr) -> io::Result<T>) -> io::Result<T> {
    let lacks_ipv6 = |error: &io::Error| matches!(error.raw_os_error(), Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL));
    match bind(address) {
        Err(error) if address.ip() == Ipv6Addr::UNSPECIFIED && lacks_ipv6(&error) => {
            bind((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        bound => bound,
    }
}

pub(crate) fn bind_listener(address: SocketAddr) -> io::Result<TcpListener> {
    if let Some(socket) = inherit_socket(Type::STREAM, &address.into()) {
        return TcpListener::from_std(socket.into());
    }
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        // Do not depend on net.ipv6.bindv6only.
        socket.set_only_v6(false)?;
    }
    // Allow rebinding while the previous process's connections are in `TIME_WAIT`.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // On Linux, accepted sockets inherit these options, which saves five system calls each.
    set_socket_options(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Enables `TCP_NODELAY` and TCP keepalive.
pub fn set_socket_options(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    let (time, interval, retries) = KEEPALIVE;
    let keepalive = TcpKeepalive::new().with_time(time).with_interval(interval);
    socket.set_tcp_keepalive(&keepalive.with_retries(retries))
}

/// Returns the original destination of a redirected connection (`SO_ORIGINAL_DST`), or `None` for a direct one.
pub fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let own = stream.local_addr().ok()?;
    let original = read_tracked_destination(stream).ok()?.as_socket()?;
    (original != SocketAddr::new(own.ip().to_canonical(), own.port())).then_some(original)
}

/// Makes closing `stream` send a reset, so that the peer does not mistake truncated data for complete.
pub fn reset_on_close(stream: &TcpStream) {
    // A socket that is already closed needs no reset.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// A connection's share of the listener's connection limit, released on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    capacity: Arc<ListenerCapacity>,
    /// The connection's entry among the unauthenticated ones; `None` once the client authenticates. Boxed, because it
    /// is usually `None`.
    pending: Option<Box<PendingHandshake>>,
}

/// A listener's connection limit and its open-connections gauge.
#[derive(Debug)]
struct ListenerCapacity {
    slots: Semaphore,
    open: Gauge,
}

impl ConnectionSlot {
    /// Marks the connection as authenticated, so it can no longer be evicted.
    pub fn mark_authenticated(&mut self) {
        self.pending = None;
    }

    /// Resolves when this unauthenticated connection is evicted by a newer one; the caller should then close it.
    /// Cancel-safe, and resolves at most once.
    pub async fn evicted(&mut self) {
        match &mut self.pending {
            Some(pending) => pending.evicted().await,
            None => std::future::pending().await,
        }
    }

    /// Runs a handshake. Returns `None` if it times out or the connection is evicted; the caller should then close it.
    #[doc(hidden)]
    pub async fn run_handshake<F: Future>(&mut self, timeout: Duration, handshake: F) -> Option<F::Output> {
        tokio::select! {
            output = handshake => Some(output),
            _ = tokio::time::timeout(timeout, self.evicted()) => None,
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.capacity.open.decrement(1.0);
        self.capacity.slots.add_permits(1);
    }
}

/// An accepted connection.
#[derive(Debug)]
pub struct AcceptedConnection {
    /// The socket, configured by [`set_socket_options`].
    pub stream: TcpStream,
    /// The client's address.
    pub peer: SocketAddr,
    /// Counts toward the listener's connection limit. Must be held for the lifetime of the connection.
    pub slot: ConnectionSlot,
}

/// Accepts connections up to a concurrency limit.
pub struct BoundedAcceptor {
    name: &'static str,
    listener: SharedListener<TcpListener>,
    capacity: Arc<ListenerCapacity>,
    backoff: ExponentialBackoff,
    log: LogThrottle,
    accepted: Counter,
    refused: Counter,
    failed: Counter,
    evicted: Counter,
    pending_handshakes: Option<PendingHandshakes>,
}

impl BoundedAcceptor {
    /// Allows `connections_max` concurrent connections. `name` is the `listener` label of the metrics
    /// `isthmus_connections`, `isthmus_connections_limit`, `isthmus_accepted_total`, `isthmus_accept_refused_total`,
    /// `isthmus_accept_failed_total` and `isthmus_newcomers_evicted_total`.
    #[must_use]
    pub fn new(listener: TcpListener, name: &'static str, connections_max: usize, metrics: &MetricsRegistry) -> Self {
        let label = [("listener", name)];
        let counter = |metric, help| metrics.counter(metric, help, &label);
        let refused = "connections refused because the listener was full";
        let failed = "failed attempts to accept a connection, for example because no file descriptors are left";
        let evicted = "unauthenticated connections evicted by new ones";
        let limit = metrics.gauge("isthmus_connections_limit", "limit on open connections", &label);
        limit.set(connections_max as f64);
        Self {
            name,
            listener: SharedListener::new(listener),
            capacity: Arc::new(ListenerCapacity {
                slots: Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS)),
                open: metrics.gauge("isthmus_connections", "open connections", &label),
            }),
            backoff: ExponentialBackoff::new(ACCEPT_BACKOFF.0, ACCEPT_BACKOFF.1),
            log: LogThrottle::new(LOG_INTERVAL, 1),
            accepted: counter("isthmus_accepted_total", "connections accepted"),
            refused: counter("isthmus_accept_refused_total", refused),
            failed: counter("isthmus_accept_failed_total", failed),
            evicted: counter("isthmus_newcomers_evicted_total", evicted),
            pending_handshakes: None,
        }
    }

    /// Limits unauthenticated connections; see [`ConnectionSlot::mark_authenticated`]. They get at most a quarter of
    /// the listener's capacity, so that idle clients cannot fill it.
    #[must_use]
    pub fn with_handshake_limits(mut self, mut limits: pending_handshakes::HandshakeLimits) -> Self {
        let quarter = self.capacity.slots.available_permits().div_ceil(4);
        limits.total_max = limits.total_max.min(quarter);
        self.pending_handshakes = Some(PendingHandshakes::new(limits));
        self
    }

    /// Accepts unauthenticated connections within `limits`, and `reserved` others, beyond the listener's limit.
    pub(crate) fn with_reserve(mut self, limits: pending_handshakes::HandshakeLimits, reserved: usize) -> Self {
        self.capacity.slots.add_permits(limits.total_max + reserved);
        self.pending_handshakes = Some(PendingHandshakes::new(limits));
        self
    }

    /// Returns the listener's address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.socket()?.local_addr()
    }

    /// Accepts the next connection, backing off on errors. Connections over the limit are reset immediately, so that
    /// clients can fail over instead of hanging. Cancel-safe.
    pub async fn accept(&mut self) -> AcceptedConnection {
        loop {
            match self.listener.receive(|it| async move { it.accept().await }).await {
                Ok((stream, peer)) => {
                    self.backoff.reset();
                    if let Some(accepted) = self.try_admit(stream, peer) {
                        return accepted;
                    }
                }
                // The client disconnected while in the backlog.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    self.failed.increment(1);
                    if self.log.admit() {
                        warn!(listener = self.name, %error, "cannot accept connections; raise the limit of open files");
                    }
                    tokio::time::sleep(self.backoff.next_wait()).await;
                }
            }
        }
    }

    fn try_admit(&mut self, stream: TcpStream, peer: SocketAddr) -> Option<AcceptedConnection> {
        let Ok(permit) = self.capacity.slots.try_acquire() else {
            self.refused.increment(1);
            reset_on_close(&stream);
            if self.log.admit() {
                warn!(listener = self.name, %peer, "connection refused: the listener is full");
            }
            return None;
        };
        // Setting the socket options fails if the client has already disconnected.
        #[cfg(not(target_os = "linux"))]
        set_socket_options(&SockRef::from(&stream)).ok()?;
        permit.forget(); // The permit is returned when the `ConnectionSlot` is dropped.
        self.accepted.increment(1);
        self.capacity.open.increment(1.0);
        let pending = self.pending_handshakes.as_ref().map(|newcomers| {
            let (pending, evicted) = newcomers.register(peer.ip());
            self.evicted.increment(u64::from(evicted));
            Box::new(pending)
        });
        let slot = ConnectionSlot {
            capacity: Arc::clone(&self.capacity),
            pending,
        };
        Some(AcceptedConnection { stream, peer, slot })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn connections_over_the_limit_are_reset_and_counted() {
        let metrics = MetricsRegistry::default();
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let mut acceptor = BoundedAcceptor::new(listener, "test", 1, &metrics);
        let _first = TcpStream::connect(address).await.unwrap();
        let held = acceptor.accept().await;
        let mut second = TcpStream::connect(address).await.unwrap();
        let mut byte = [0; 1];
        let error = tokio::select! {
            _ = acceptor.accept() => panic!("the bound is one"),
            read = second.read(&mut byte) => read.expect_err("reset"),
        };
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert!(
            metrics
                .render()
                .contains("isthmus_accept_refused_total{listener=\"test\"} 1"),
            "{}",
            metrics.render()
        );
        drop(held);
        let _third = TcpStream::connect(address).await.unwrap();
        acceptor.accept().await;
    }

    #[tokio::test]
    async fn accepted_socket_has_nodelay_and_keepalive() {
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let mut acceptor = BoundedAcceptor::new(listener, "test", 1, &MetricsRegistry::default());
        let _client = TcpStream::connect(address).await.unwrap();
        let accepted = acceptor.accept().await;
        let socket = SockRef::from(&accepted.stream);
        assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
        let keepalive = (
            socket.tcp_keepalive_time().unwrap(),
            socket.tcp_keepalive_interval().unwrap(),
            socket.tcp_keepalive_retries().unwrap(),
        );
        assert_eq!(keepalive, KEEPALIVE);
    }

    #[tokio::test]
    async fn new_connections_evict_idle_unauthenticated_ones() {
        let metrics = MetricsRegistry::default();
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let limits = pending_handshakes::HandshakeLimits {
            total_max: 100,
            source_max: 2,
        };
        let mut acceptor = BoundedAcceptor::new(listener, "test", 8, &metrics).with_handshake_limits(limits);
        let mut clients = Vec::new();
        let mut slots = Vec::new();
        for _ in 0..4 {
            clients.push(TcpStream::connect(address).await.unwrap());
            slots.push(acceptor.accept().await.slot);
        }
        slots[0].evicted().await;
        slots[1].evicted().await;
        slots[2].mark_authenticated();
        clients.push(TcpStream::connect(address).await.unwrap());
        slots.push(acceptor.accept().await.slot);
        let still = tokio::time::timeout(Duration::from_millis(10), slots[3].evicted()).await;
        assert!(
            still.is_err(),
            "authenticating frees a pending slot, so nothing is evicted"
        );
        let text = metrics.render();
        assert!(
            text.contains("isthmus_newcomers_evicted_total{listener=\"test\"} 2"),
            "{text}"
        );
    }

    #[test]
    fn only_the_ipv6_wildcard_falls_back_to_ipv4() {
        for (address, code, expected) in [
            ("[::]:15021", libc::EAFNOSUPPORT, Some("0.0.0.0:15021")),
            ("[::]:15021", libc::EADDRINUSE, None),
            ("[::1]:15021", libc::EAFNOSUPPORT, None),
        ] {
            let bound = bind_with_ipv4_fallback(address.parse().unwrap(), |address| match address {
                SocketAddr::V4(_) => Ok(address.to_string()),
                SocketAddr::V6(_) => Err(io::Error::from_raw_os_error(code)),
            });
            assert_eq!(bound.ok().as_deref(), expected, "{address}, {code}");
        }
    }

    #[tokio::test]
    async fn bind_error_includes_address() {
        let taken = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = taken.local_addr().unwrap();
        let error = listen_tcp(address).expect_err("in use");
        assert!(error.to_string().contains(&address.to_string()), "{error}");
    }
}
