//! The DNS server's sockets. Authoritative answers are built inline. Only forwarded queries, and those that must wait
//! for endpoints, get a task, and their number is limited. Only hickory's wire format is used, because `hickory-server`
//! spawns a task per datagram and does not limit connections.

mod resolve;
pub(super) mod udp;

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use metrics::Counter;
use thiserror::Error;
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{Instant, timeout},
};
use tracing::{debug, info, warn};

use super::{
    DNS_PORT, DnsConfig,
    answer::{self, DnsAction, DnsOutcome, DnsTransport},
    client_limits::{self, DnsClientLimiter},
    forward::{DnsForwarder, DnsUpstreams, UpstreamServers, read_tcp_message, write_tcp_message},
    resolv_conf::ResolvConf,
    source::DnsSource,
};
use crate::{
    consul::ConsulDirectory,
    model::{Locality, Namespace, PodAddresses},
    net::listen::{bind_listener, original_destination},
    ops::MetricsRegistry,
    route::EgressRoutesCache,
    runtime::{
        ExitPolicy, ExponentialBackoff, TaskSupervisor, clock,
        handover::{HANDOVER, SharedListener, inherit_socket},
    },
    subscribe::{EndpointLoader, ViewReader},
};

/// Maximum UDP request size, far above a request with EDNS options and a cookie.
pub(super) const REQUEST_BYTES_MAX: usize = 4096;
/// Attempts to find an ephemeral port that is free for both UDP and TCP.
const BIND_ATTEMPTS_MAX: usize = 16;
pub(super) const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Why the DNS server could not start.
#[derive(Debug, Error)]
pub enum DnsServeError {
    /// The address is in use or not local.
    #[error("dns cannot listen on {address}; check that the port is free and that this user may bind it")]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// `upstreams` is `"system"`, but `/etc/resolv.conf` cannot be read.
    #[error("cannot read {RESOLV_CONF}; list the upstream servers instead of \"system\"")]
    System(#[source] io::Error),
}

#[derive(Clone, Copy, Debug)]
pub struct RunningDnsServer {
    /// The bound UDP and TCP address.
    pub address: SocketAddr,
}

struct DnsServerState {
    views: ViewReader,
    demand: Option<EndpointLoader>,
    from: Locality,
    pods: Option<PodAddresses>,
    /// The namespace of the captured workload.
    namespace: Option<Namespace>,
    external_hosts: Option<EgressRoutesCache>,
    ttl: u32,
    idle: Duration,
    forwarder: DnsForwarder,
    /// The zone `consul`, and where its unknown names go.
    consul: Option<(ConsulDirectory, DnsForwarder)>,
    in_flight: Arc<Semaphore>,
    limiter: DnsClientLimiter,
    began: Instant,
    tasks: TaskSupervisor,
    metrics: DnsMetrics,
}

struct DnsMetrics {
    /// Indexed by `DnsOutcome`.
    answers: [Counter; 5],
    forwarded: Counter,
    forward_failed: Counter,
    dropped: Counter,
    limited: Counter,
}

impl DnsMetrics {
    fn new(metrics: &MetricsRegistry) -> Self {
        let answer = |code: &str| {
            let help = "queries resolved or refused locally";
            metrics.counter("isthmus_dns_answers_total", help, &[("code", code)])
        };
        let forward = |result: &str| {
            let help = "queries forwarded to an upstream server";
            metrics.counter("isthmus_dns_forwarded_total", help, &[("result", result)])
        };
        let dropped = "requests dropped because too many were in flight";
        let limited = "requests and connections dropped because their source address reached its limit";
        Self {
            answers: ["NOERROR", "NODATA", "NXDOMAIN", "SERVFAIL", "REFUSED"].map(answer),
            forwarded: forward("answered"),
            forward_failed: forward("failed"),
            dropped: metrics.counter("isthmus_dns_dropped_total", dropped, &[]),
            limited: metrics.counter("isthmus_dns_limited_total", limited, &[]),
        }
    }

    fn count(&self, outcome: DnsOutcome) {
        self.answers[outcome as usize].increment(1);
    }
}

/// Serves DNS over UDP and TCP on one port until `tasks` stop. `from` is the clients' locality. Port 0 picks a free
/// port.
///
/// # Errors
/// Fails if the port cannot be bound, or `/etc/resolv.conf` is needed and unreadable.
pub async fn start_dns_server(
    settings: DnsConfig,
    listen: SocketAddr,
    names: impl Into<DnsSource>,
    from: Locality,
    tasks: &TaskSupervisor,
    metrics: &MetricsRegistry,
) -> Result<RunningDnsServer, DnsServeError> {
    let bind_error = |source| DnsServeError::Bind {
        address: listen,
        source,
    };
    let (udp, tcp) = bind_udp_and_tcp(listen).await.map_err(bind_error)?;
    let address = udp.local_addr().map_err(bind_error)?;
    // `pods` is set when the application's traffic is captured. The firewall then redirects IPv6 queries to the same
    // port on `::1`, so bind that too if the machine has IPv6.
    let over_ipv6 = match settings.pods {
        Some(_) if address.is_ipv4() => {
            let address = (Ipv6Addr::LOCALHOST, address.port()).into();
            match bind_udp_and_tcp(address).await {
                // Fail if the IPv6 port is taken: the process that holds it would receive the application's DNS
                // queries.
                Err(source) if source.kind() == io::ErrorKind::AddrInUse => {
                    return Err(DnsServeError::Bind { address, source });
                }
                bound => bound.ok(),
            }
        }
        _ => None,
    };
    let servers = match settings.upstreams {
        DnsUpstreams::None => UpstreamServers::Fixed(Vec::new()),
        DnsUpstreams::Servers(servers) => UpstreamServers::Fixed(servers),
        DnsUpstreams::System => {
            let system = ResolvConf::open(RESOLV_CONF.into()).await;
            UpstreamServers::System(system.map_err(DnsServeError::System)?)
        }
    };
    let (views, demand) = match names.into() {
        DnsSource::Views(views) => (views, None),
        DnsSource::Demand(demand) => (demand.views().clone(), Some(demand)),
    };
    let forward_to = |servers| DnsForwarder {
        servers,
        own: address,
        server_timeout: settings.upstream_timeout,
    };
    let saturating_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let shared = Arc::new(DnsServerState {
        views,
        demand,
        from,
        pods: settings.pods,
        namespace: settings.captured.as_ref().and_then(|it| it.load().namespace.clone()),
        external_hosts: settings.captured.map(EgressRoutesCache::new),
        ttl: u32::try_from(settings.ttl.as_secs()).unwrap_or(u32::MAX),
        idle: settings.idle,
        forwarder: forward_to(servers),
        consul: settings
            .consul
            .map(|it| (it.clone(), forward_to(UpstreamServers::Fixed(it.dns_forward)))),
        in_flight: Arc::new(Semaphore::new(settings.in_flight_max)),
        limiter: DnsClientLimiter::new(client_limits::DnsClientLimits {
            per_second: settings.queries_per_source,
            connections_max: saturating_u32(settings.connections_max.div_ceil(4)),
            forwards_max: saturating_u32(settings.in_flight_max.div_ceil(2)),
        }),
        began: clock::now(),
        tasks: tasks.clone(),
        metrics: DnsMetrics::new(metrics),
    });
    info!(%address, "DNS started");
    for (udp, tcp) in [(udp, tcp)].into_iter().chain(over_ipv6) {
        tasks.spawn_until_shutdown("dns-udp", ExitPolicy::StopProcess, serve_udp(udp, Arc::clone(&shared)));
        let accepting = serve_tcp(tcp, Arc::clone(&shared), settings.connections_max);
        tasks.spawn_until_shutdown("dns-tcp", ExitPolicy::StopProcess, accepting);
    }
    Ok(RunningDnsServer { address })
}

pub(super) async fn bind_udp_and_tcp(listen: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let mut attempt = 1;
    loop {
        let udp = match inherit_socket(socket2::Type::DGRAM, &listen.into()) {
            Some(socket) => UdpSocket::from_std(socket.into())?,
            None => UdpSocket::bind(listen).await?,
        };
        udp::enable_packet_info(&udp)?;
        match bind_listener(udp.local_addr()?) {
            Ok(tcp) => return Ok((udp, tcp)),
            Err(_) if listen.port() == 0 && attempt < BIND_ATTEMPTS_MAX => attempt += 1,
            Err(error) => return Err(error),
        }
    }
}

impl DnsServerState {
    /// Applies the client's query rate limit, and counts rejections.
    fn allow_query(&self, from: IpAddr) -> bool {
        let now = clock::now().saturating_duration_since(self.began);
        let allowed = self.limiter.allow_query(from, now).then_some(());
        self.count_if_permit_denied(allowed).is_some()
    }

    fn count_if_permit_denied<T>(&self, permit: Option<T>) -> Option<T> {
        if permit.is_none() {
            self.metrics.limited.increment(1);
        }
        permit
    }
}

async fn serve_udp(socket: UdpSocket, shared: Arc<DnsServerState>) {
    let mut listener = SharedListener::new(socket);
    let mut buffer = vec![0; REQUEST_BYTES_MAX];
    let mut backoff = ExponentialBackoff::new(Duration::from_millis(10), Duration::from_secs(1));
    loop {
        let space = &mut buffer;
        let (received, socket) = listener
            .receive(|it| async move { (udp::receive_query(&it, space).await, it) })
            .await;
        let (len, path) = match received {
            Ok(received) => received,
            Err(error) => {
                // Usually an ICMP error for a client that is gone. Back off so that a persistent error does not spin.
                debug!(%error, "DNS socket error");
                tokio::time::sleep(backoff.next_wait()).await;
                continue;
            }
        };
        backoff.reset();
        if !shared.allow_query(path.client.ip()) {
            continue;
        }
        match shared.handle_query(&buffer[..len], DnsTransport::Udp) {
            DnsAction::Drop => {}
            DnsAction::Send(reply, _) => udp::send_response(&socket, &reply, path),
            action @ (DnsAction::Forward | DnsAction::ForwardFirst | DnsAction::Fetch(_)) => {
                let Ok(permit) = Arc::clone(&shared.in_flight).try_acquire_owned() else {
                    shared.metrics.dropped.increment(1);
                    continue;
                };
                let (request, inner) = (buffer[..len].to_vec(), Arc::clone(&shared));
                shared.tasks.spawn("dns-later", ExitPolicy::Ignore, async move {
                    let _client = HANDOVER.local_clients.guard();
                    // Do not let a slow upstream delay shutdown.
                    let resolving = inner.resolve_datagram(&request, path.client, action);
                    if let Some(Some(reply)) = inner.tasks.shutdown().run_until_triggered(resolving).await {
                        udp::send_response(&socket, &reply, path);
                    }
                    drop(permit);
                });
            }
        }
    }
}

async fn serve_tcp(listener: TcpListener, shared: Arc<DnsServerState>, connections_max: usize) {
    let mut listener = SharedListener::new(listener);
    let connections = Arc::new(Semaphore::new(connections_max));
    let mut backoff = ExponentialBackoff::new(Duration::from_millis(10), Duration::from_secs(1));
    // The permit comes first, so that excess clients queue in the kernel.
    while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
        let (stream, peer) = match listener.receive(|it| async move { it.accept().await }).await {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "DNS cannot accept connections");
                tokio::time::sleep(backoff.next_wait()).await;
                continue;
            }
        };
        backoff.reset();
        let (inner, tasks) = (Arc::clone(&shared), &shared.tasks);
        tasks.spawn_until_shutdown("dns-connection", ExitPolicy::Ignore, async move {
            let _client = HANDOVER.local_clients.guard();
            if let Err(error) = serve_connection(stream, peer.ip(), &inner).await {
                debug!(%error, "dns connection ended");
            }
            drop(permit);
        });
    }
}

async fn serve_connection(mut stream: TcpStream, from: IpAddr, shared: &DnsServerState) -> io::Result<()> {
    let Some(_client_permit) = shared.count_if_permit_denied(shared.limiter.try_acquire_connection(from)) else {
        return Ok(());
    };
    let original = shared.is_captured().then(|| original_destination(&stream)).flatten();
    let original = original.filter(|server| server.port() == DNS_PORT);
    loop {
        let request = timeout(shared.idle, read_tcp_message(&mut stream)).await??;
        if !shared.allow_query(from) {
            return Ok(());
        }
        let reply = match shared.handle_query(&request, DnsTransport::Tcp) {
            DnsAction::Drop => return Ok(()),
            DnsAction::Send(reply, _) => Some(reply),
            action @ (DnsAction::Forward | DnsAction::ForwardFirst | DnsAction::Fetch(_)) => {
                let Some(_client_permit) = shared.count_if_permit_denied(shared.limiter.try_acquire_forward(from))
                else {
                    return Ok(());
                };
                let _permit = shared.in_flight.acquire().await.map_err(io::Error::other)?;
                // Check each query, because the rules can change while the connection is open.
                let original = shared.filter_original_server(original).await;
                if answer::is_zone_transfer(&request) {
                    shared
                        .forwarder
                        .relay_zone_transfer(&request, original, &mut stream)
                        .await?;
                    continue;
                }
                shared
                    .resolve_deferred(&request, DnsTransport::Tcp, original, action)
                    .await
            }
        };
        let Some(reply) = reply else { return Ok(()) };
        timeout(shared.idle, write_tcp_message(&mut stream, &reply)).await??;
    }
}
