//! The public zone's sockets. They have a thread of their own, so a flood takes at most one core from the process.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use metrics::Counter;
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tracing::{debug, info};

use super::{
    config::PublicDnsConfig,
    query::{PublicQuery, ResponseCode},
    zone::PublicZone,
};
use crate::{
    dns::{
        client_limits::{DnsClientLimiter, DnsClientLimits},
        forward::{read_tcp_message, write_tcp_message},
        server::{REQUEST_BYTES_MAX, bind_udp_and_tcp, udp},
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, TaskSupervisor, WorkerPool, clock},
};

/// Each may hold a request of 64 KiB.
const CONNECTIONS_MAX: usize = 512;
const CONNECTIONS_PER_SOURCE: u32 = 32;
/// The time for one request and its response over TCP. Resolvers reconnect when they have more.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Ends a connection's hold on its slot.
const QUERIES_PER_CONNECTION: usize = 100;
/// Keeps a persistent socket error from spinning.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// Handle to the server of a public zone.
#[derive(Clone)]
pub struct PublicDnsServer(Arc<PublicDnsState>);

struct PublicDnsState {
    zone: ArcSwap<PublicZone>,
    limiter: DnsClientLimiter,
    /// Indexed by the response code, with BADVERS last.
    responses: [Counter; 7],
    truncated: Counter,
    dropped: Counter,
    disconnected: Counter,
}

/// Listens until `tasks` stop. Responds with SERVFAIL until [`PublicDnsServer::publish`] is called.
///
/// # Errors
/// Fails if the port cannot be bound.
pub async fn start_public_dns_server(
    config: &PublicDnsConfig,
    tasks: &TaskSupervisor,
    metrics: &MetricsRegistry,
) -> io::Result<PublicDnsServer> {
    let responses = |code: &str| {
        let help = "responses for the public zone";
        metrics.counter("isthmus_public_dns_responses_total", help, &[("code", code)])
    };
    let limited = |action: &str| {
        let help = "queries and connections for the public zone that exceeded a limit";
        metrics.counter("isthmus_public_dns_limited_total", help, &[("action", action)])
    };
    let state = Arc::new(PublicDnsState {
        zone: ArcSwap::default(),
        limiter: DnsClientLimiter::new(DnsClientLimits {
            per_second: config.responses_per_source,
            connections_max: CONNECTIONS_PER_SOURCE,
            forwards_max: 0,
        }),
        responses: [
            "NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED", "BADVERS",
        ]
        .map(responses),
        truncated: limited("truncated"),
        dropped: limited("dropped"),
        disconnected: limited("disconnected"),
    });

    let (listen, served, own_tasks) = (config.listen, Arc::clone(&state), tasks.clone());
    let start = async move {
        let (udp, tcp) = bind_udp_and_tcp(listen).await?;
        let (address, critical) = (udp.local_addr(), ExitPolicy::StopProcess);
        own_tasks.spawn_until_shutdown("public-dns-udp", critical, serve_udp(udp, Arc::clone(&served)));
        own_tasks.spawn_until_shutdown("public-dns-tcp", critical, serve_tcp(tcp, served, own_tasks.clone()));
        address
    };
    let address = WorkerPool::start_on_own_thread(tasks, start).await??;
    info!(%address, zone = config.zone, "public DNS started");
    Ok(PublicDnsServer(state))
}

impl PublicDnsServer {
    /// Replaces the zone.
    pub fn publish(&self, zone: PublicZone) {
        self.0.zone.store(Arc::new(zone));
    }
}

impl PublicDnsState {
    fn write_response(&self, query: &PublicQuery<'_>, is_tcp: bool, sequence: u32, response: &mut Vec<u8>) {
        let code = self.zone.load().write_response(query, is_tcp, sequence, response);
        self.responses[(code as usize).min(self.responses.len() - 1)].increment(1);
    }
}

/// A forged source can be any address in the victim's network.
fn to_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(v4) => Ipv4Addr::from_bits(v4.to_bits() & !0xff).into(),
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 72 << 72).into(),
    }
}

async fn serve_udp(socket: UdpSocket, state: Arc<PublicDnsState>) {
    let (mut request, mut response) = (vec![0; REQUEST_BYTES_MAX], Vec::new());
    let (began, mut sequence) = (clock::now(), fastrand::u32(..));
    loop {
        // Lets TCP and shutdown run during a flood.
        tokio::task::consume_budget().await;
        let Ok((length, path)) = udp::receive_query(&socket, &mut request).await else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        let Some(query) = PublicQuery::parse(&request[..length]) else {
            continue;
        };
        sequence = sequence.wrapping_add(1);
        if state.limiter.allow_query(to_network(path.client.ip()), began.elapsed()) {
            state.write_response(&query, false, sequence, &mut response);
        } else if fastrand::bool() {
            // No longer than the query, and a real resolver asks again over TCP.
            query.begin_response(&mut response);
            query.truncate_response(&mut response);
            query.finish_response(&mut response, ResponseCode::NoError);
            state.truncated.increment(1);
        } else {
            state.dropped.increment(1);
            continue;
        }
        udp::send_response(&socket, &response, path);
    }
}

async fn serve_tcp(listener: TcpListener, state: Arc<PublicDnsState>, tasks: TaskSupervisor) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&connections).try_acquire_owned() else {
            state.disconnected.increment(1);
            continue;
        };
        let state = Arc::clone(&state);
        tasks.spawn_until_shutdown("public-dns-connection", ExitPolicy::Ignore, async move {
            if let Err(error) = serve_connection(stream, client.ip(), &state).await {
                debug!(%error, "public DNS connection ended");
            }
            drop(permit);
        });
    }
}

async fn serve_connection(mut stream: TcpStream, client: IpAddr, state: &PublicDnsState) -> io::Result<()> {
    let Some(_permit) = state.limiter.try_acquire_connection(to_network(client)) else {
        state.disconnected.increment(1);
        return Ok(());
    };
    stream.set_nodelay(true)?;
    let mut response = Vec::new();
    for _ in 0..QUERIES_PER_CONNECTION {
        let exchange = async {
            let request = read_tcp_message(&mut stream).await?;
            let query = PublicQuery::parse(&request).ok_or(io::ErrorKind::InvalidData)?;
            state.write_response(&query, true, fastrand::u32(..), &mut response);
            write_tcp_message(&mut stream, &response).await
        };
        timeout(EXCHANGE_TIMEOUT, exchange).await??;
    }
    Ok(())
}
