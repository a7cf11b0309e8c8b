//! The gRPC server: accepts connections and runs handshakes concurrently. Unauthenticated connections can be evicted;
//! authenticated ones cannot. On shutdown it stops accepting, drains calls until the deadline and aborts the rest.

use std::{fmt, net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use metrics::Counter;
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    time::Instant,
};
use tokio_rustls::TlsAcceptor;
use tonic::service::Routes;
use tracing::{debug, warn};

use super::{
    AllowAllInterceptor, CallInterceptor, GrpcCaller,
    connection::{GrpcConnection, PeerRevalidator},
    exchange,
    handshake_queue::{HandshakeQueue, ServerLoad},
    interceptor::{OverflowInterceptor, RevokedCallerInterceptor},
};
use crate::{
    identity::{self, ClientAuth, LocalIdentity, PeerSide, leaf_dns_name},
    net::{
        caller_limits::{self, CallerLimits},
        listen::{AcceptedConnection, BoundedAcceptor},
        pending_handshakes::{self, client_source_key},
    },
    ops::{LogThrottle, MetricsRegistry},
    runtime::{DrainTracker, ExitPolicy, Shutdown, TaskSupervisor, clock},
};

/// Limits how long an unauthenticated client can hold a connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between logged handshake failures. The metric counts all of them.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum age of a connection without a client certificate. Such clients make a single short call.
const UNAUTHENTICATED_MAX_AGE: Duration = Duration::from_secs(60);

/// Maximum age of a connection that was not admitted, or whose client is revoked. The next one may work.
const REFUSED_MAX_AGE: Duration = Duration::from_secs(2);
/// Room on a full listener for the clients that its interceptor does not count.
const RESERVED_CONNECTIONS: usize = 256;

/// Options of a gRPC listener.
#[derive(Clone)]
pub struct GrpcServerOptions {
    /// The listener's name in logs, metrics and task names.
    pub name: &'static str,
    /// Whether callers need a certificate.
    pub client_auth: ClientAuth,
    /// Maximum open connections. Further ones are reset, unless `gate` has reserved methods.
    pub connections_max: usize,
    /// Limits on unauthenticated connections, of which a quarter of `connections_max` may be served. At the limit, a new connection
    /// evicts an older one.
    pub newcomers: pending_handshakes::HandshakeLimits,
    /// Handshakes per second per source address, with a burst of twice that. Excess connections are reset. 0 means
    /// unlimited.
    pub handshakes_per_source: u32,
    /// Maximum concurrent calls per connection. Clients queue further calls.
    pub streams_max: u32,
    /// Maximum connection age, reduced by up to 10% jitter. The connection then refuses new calls and ends its streams
    /// cleanly. Shorter than a certificate's lifetime, so that expired certificates do not stay in use.
    pub age: Duration,
    /// How long running calls may take to finish after shutdown starts.
    pub drain: Duration,
    /// Admission control for connections and calls.
    pub gate: Arc<dyn CallInterceptor>,
    #[doc(hidden)]
    pub load: Arc<dyn ServerLoad>,
}

impl fmt::Debug for GrpcServerOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcServerOptions")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl GrpcServerOptions {
    /// Defaults: 10,000 connections, 2,500 of them unauthenticated (1,000 per source), 1,000 handshakes per second per
    /// source, 4,096 concurrent calls, a maximum age of 30 minutes, a 5 s drain, and no admission control.
    #[must_use]
    pub fn new(name: &'static str, client_auth: ClientAuth) -> Self {
        Self {
            name,
            client_auth,
            connections_max: 10_000,
            newcomers: pending_handshakes::HandshakeLimits {
                total_max: 2_500,
                source_max: 1_000,
            },
            handshakes_per_source: 1_000,
            streams_max: 4_096,
            age: Duration::from_secs(1800),
            drain: Duration::from_secs(5),
            gate: Arc::new(AllowAllInterceptor),
            load: Arc::new(()),
        }
    }
}

struct GrpcServerMetrics {
    failed: Counter,
    untrusted: Counter,
    rate_limited: Counter,
    rejected: Counter,
}

impl GrpcServerMetrics {
    fn new(name: &'static str, metrics: &MetricsRegistry) -> Self {
        let label = [("listener", name)];
        let counter = |name, help| metrics.counter(name, help, &label);
        Self {
            failed: counter(
                "isthmus_handshake_failed_total",
                "TLS handshakes that failed or timed out",
            ),
            untrusted: counter(
                "isthmus_connections_swept_total",
                "connections closed because the peer is no longer trusted after a change of trust bundles or revocations",
            ),
            rate_limited: counter(
                "isthmus_handshakes_limited_total",
                "connections reset because their source exceeded its rate of new connections",
            ),
            rejected: counter(
                "isthmus_connections_limited_total",
                "connections closed because their client reached its connection limit",
            ),
        }
    }
}

/// State shared by all connections of a listener.
struct GrpcServerState {
    identity: LocalIdentity,
    options: GrpcServerOptions,
    dispatcher: exchange::CallDispatcher,
    stop: Shutdown,
    abort: Shutdown,
    drain: DrainTracker,
    handshakes: HandshakeQueue,
    /// Connections that are anonymous or not admitted after their handshake. They take far more memory than queued ones.
    guests: pending_handshakes::PendingHandshakes,
    /// Handshake rate limits by source address.
    sources: Mutex<CallerLimits<IpAddr>>,
    started_at: Instant,
    /// Keeps unauthenticated clients from flooding the log.
    log: LogThrottle,
    metrics: GrpcServerMetrics,
}

/// Serves `routes` until shutdown, then drains running calls. Run it as a task.
pub async fn serve_grpc(
    listener: TcpListener,
    identity: LocalIdentity,
    options: GrpcServerOptions,
    routes: Routes,
    tasks: TaskSupervisor,
    metrics: MetricsRegistry,
) {
    let acceptor = BoundedAcceptor::new(listener, options.name, options.connections_max, &metrics);
    let mut acceptor = match options.gate.reserved_methods() {
        [] => acceptor.with_handshake_limits(options.newcomers),
        _ => acceptor.with_reserve(options.newcomers, RESERVED_CONNECTIONS),
    };
    let guests = pending_handshakes::HandshakeLimits {
        total_max: options.connections_max.div_ceil(4),
        ..options.newcomers
    };
    let server = Arc::new(GrpcServerState {
        handshakes: HandshakeQueue::default(),
        guests: pending_handshakes::PendingHandshakes::new(guests),
        identity,
        dispatcher: exchange::CallDispatcher {
            routes: routes.prepare(),
            gate: Arc::clone(&options.gate),
            streams_max: options.streams_max,
            tasks: tasks.clone(),
        },
        stop: tasks.shutdown().clone(),
        abort: Shutdown::default(),
        drain: DrainTracker::default(),
        sources: Mutex::default(),
        started_at: clock::now(),
        log: LogThrottle::new(LOG_INTERVAL, 1),
        metrics: GrpcServerMetrics::new(options.name, &metrics),
        options,
    });
    let pacing = Arc::clone(&server);
    tasks.spawn_until_shutdown("handshakes", ExitPolicy::Ignore, async move {
        pacing.handshakes.run(&*pacing.options.load).await
    });
    while let Some(accepted) = server.stop.run_until_triggered(acceptor.accept()).await {
        let guard = server.drain.guard();
        let serving = Arc::clone(&server);
        tasks.spawn(server.options.name, ExitPolicy::Ignore, async move {
            let _guard = guard;
            Box::pin(serving.serve(accepted)).await;
        });
    }
    // Close the listener so that clients fail over to another node.
    drop(acceptor);
    let left = server.drain.finish(server.options.drain).await;
    if left > 0 {
        debug!(
            listener = server.options.name,
            left, "drain deadline reached: open connections closed"
        );
    }
    server.abort.trigger();
}

impl GrpcServerState {
    async fn serve(&self, accepted: AcceptedConnection) {
        let AcceptedConnection { stream, peer, mut slot } = accepted;
        if self.check_handshake_rate(peer.ip()).is_err() {
            self.metrics.rate_limited.increment(1);
            crate::net::listen::reset_on_close(&stream);
            return;
        }
        let handshake = tokio::select! {
            () = self.stop.triggered() => return,
            () = slot.evicted() => return,
            handshake = self.handshake(stream, peer) => handshake,
        };
        let (connection, caller) = match handshake {
            Some(Ok(handshake)) => handshake,
            Some(Err(error)) => {
                self.metrics.failed.increment(1);
                if self.log.admit() {
                    warn!(listener = self.options.name, %peer, error, "TLS handshake failed");
                }
                return;
            }
            None => {
                self.metrics.failed.increment(1);
                debug!(listener = self.options.name, %peer, "TLS handshake timed out, or its client left");
                return;
            }
        };
        let mut refusing = self.dispatcher_for_revoked(&caller);
        let _pass = match refusing.as_ref().unwrap_or(&self.dispatcher).gate.connection(&caller) {
            Ok(pass) => Some(pass),
            Err(reason) => {
                self.metrics.rejected.increment(1);
                if self.log.admit() {
                    warn!(listener = self.options.name, %peer, id = ?caller.id, reason, "connection closed");
                }
                let gate = Arc::clone(&self.dispatcher.gate);
                if gate.reserved_methods().is_empty() {
                    return;
                }
                refusing = Some(exchange::CallDispatcher {
                    gate: Arc::new(OverflowInterceptor { gate, reason }),
                    ..self.dispatcher.clone()
                });
                None
            }
        };
        let dispatcher = refusing.as_ref().unwrap_or(&self.dispatcher);
        let mut age = self.options.age.mul_f64(1.0 - fastrand::f64() / 10.0);
        if refusing.is_some() {
            age = REFUSED_MAX_AGE;
        } else if caller.id.is_some() {
            slot.mark_authenticated();
        } else {
            age = age.min(UNAUTHENTICATED_MAX_AGE);
        }
        let is_guest = refusing.is_some() || caller.id.is_none();
        let mut guest = is_guest.then(|| self.guests.register(peer.ip()).0);
        tokio::select! {
            Some(()) = OptionFuture::from(guest.as_mut().map(|guest| guest.evicted())) => {}
            Some(()) = OptionFuture::from(dispatcher.gate.eviction(&caller)) => {}
            () = dispatcher.serve(connection, caller, age, &self.stop) => {}
            () = self.abort.triggered() => {}
            () = slot.evicted() => {}
        }
    }

    /// Returns a dispatcher that refuses every call, if the client is revoked.
    fn dispatcher_for_revoked(&self, caller: &GrpcCaller) -> Option<exchange::CallDispatcher> {
        let revocation = self
            .identity
            .find_revocation(caller.id.as_ref()?, caller.name.as_deref())?;
        if self.log.admit() {
            warn!(listener = self.options.name, peer = %caller.address, %revocation, "revoked client refused");
        }
        Some(exchange::CallDispatcher {
            gate: Arc::new(RevokedCallerInterceptor(revocation)),
            ..self.dispatcher.clone()
        })
    }

    fn check_handshake_rate(&self, address: IpAddr) -> Result<(), caller_limits::CallerLimitError> {
        let per_second = f64::from(self.options.handshakes_per_source);
        let bounds = caller_limits::CallerLimitConfig {
            per_second,
            burst: per_second * 2.0,
            held_max: u32::MAX,
        };
        let since = clock::now().saturating_duration_since(self.started_at);
        let mut sources = self.sources.lock();
        sources.charge_rate(&client_source_key(address), &bounds, since)
    }

    /// Returns `None` after a timeout. A client that sends nothing takes no turn.
    async fn handshake(
        &self,
        stream: TcpStream,
        peer: std::net::SocketAddr,
    ) -> Option<Result<(GrpcConnection, GrpcCaller), String>> {
        tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.readable())
            .await
            .ok()?
            .ok()?;
        self.handshakes.wait_for_turn(&stream).await.then_some(())?;
        // Boxed, or the connection's task would keep the room for the TLS state.
        tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(self.accept_tls(stream, peer)))
            .await
            .ok()
    }

    async fn accept_tls(
        &self,
        stream: TcpStream,
        peer: std::net::SocketAddr,
    ) -> Result<(GrpcConnection, GrpcCaller), String> {
        let changed = self.identity.changed();
        let config = self.identity.control_config(self.options.client_auth);
        let tls = TlsAcceptor::from(config)
            .accept(stream)
            .await
            .map_err(|error| error.to_string())?;
        let (_, state) = tls.get_ref();
        let id = identity::peer_spiffe_id(state).map_err(|fault| fault.to_string())?;
        let leaf = state.peer_certificates().and_then(<[_]>::first);
        if leaf.is_some_and(identity::is_application_certificate) {
            return Err("a certificate from the Workload API is not valid for the control plane".to_owned());
        }
        let caller = GrpcCaller {
            id,
            name: leaf.and_then(leaf_dns_name),
            address: peer,
        };
        let sweep = state.peer_certificates().map(|chain| {
            let swept = self.metrics.untrusted.clone();
            PeerRevalidator::new(&self.identity, PeerSide::Client, chain, changed, swept)
        });
        let connection = GrpcConnection::new(tls.into(), caller.clone(), sweep, self.abort.clone());
        Ok((connection, caller))
    }
}
