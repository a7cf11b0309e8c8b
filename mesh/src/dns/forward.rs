//! Forwards queries for non-mesh names to upstream servers. Only the ID is rewritten, no record is parsed, and nothing
//! is cached.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use hickory_proto::op::ResponseCode;
use thiserror::Error;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::{sleep, timeout},
};

use super::{
    answer::{DnsTransport, HEADER_BYTES, is_response, parse_first_question},
    resolv_conf::ResolvConf,
};
use crate::{
    model::{Timestamp, is_virtual_address},
    route::EgressRoutes,
};

/// Maximum servers to try per query, as in the system's resolver.
const ATTEMPTS_MAX: usize = 3;
/// How long to wait for a server before querying the next one too. Three attempts fit in a typical 5 s client timeout.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(1);

/// Where to forward queries for names outside the mesh zones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum DnsUpstreams {
    /// Do not forward; such queries are refused.
    #[default]
    None,
    /// Forward a captured query to the server that it was sent to, if egress rules allow it, and others to the current
    /// servers of `/etc/resolv.conf`.
    System,
    /// Forward to these servers, in order.
    Servers(Vec<SocketAddr>),
}

/// Why no upstream returned a response.
#[derive(Debug, Error)]
pub(super) enum ForwardError {
    #[error("no upstream DNS server configured")]
    NoUpstream,
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("cannot send to the upstream server")]
    Socket(#[from] io::Error),
    #[error("upstream response does not match the query")]
    Mismatch,
}

/// The source of a forwarder's servers.
#[derive(Debug)]
pub(super) enum UpstreamServers {
    Fixed(Vec<SocketAddr>),
    System(ResolvConf),
}

/// Chooses the upstream servers for a query, and queries them.
#[derive(Debug)]
pub(super) struct DnsForwarder {
    pub(super) servers: UpstreamServers,
    /// This server's address, which is never an upstream, to avoid a loop.
    pub(super) own: SocketAddr,
    /// Timeout per server.
    pub(super) server_timeout: Duration,
}

impl DnsForwarder {
    pub(super) fn is_enabled(&self) -> bool {
        match &self.servers {
            UpstreamServers::Fixed(servers) => servers.iter().any(|server| !self.is_own(*server)),
            UpstreamServers::System(_) => true,
        }
    }

    /// Whether a captured query goes to the server that it was sent to. Servers that the operator listed override it.
    pub(super) fn uses_original_server(&self) -> bool {
        matches!(self.servers, UpstreamServers::System(_))
    }

    /// Whether the application may choose `server`: its egress rules allow the address, or the system names it.
    pub(super) async fn allows_original_server(
        &self,
        server: SocketAddr,
        egress: &EgressRoutes,
        now: Timestamp,
    ) -> bool {
        let UpstreamServers::System(system) = &self.servers else {
            return false;
        };
        let (address, port) = (server.ip().to_canonical(), server.port());
        // No network routes a virtual address.
        // An egress gateway carries no DNS queries, and they must not bypass it.
        let is_allowed = !is_virtual_address(address)
            && egress.gateway().is_none()
            && egress.check_allowed(&address.to_string(), port, now).is_ok();
        is_allowed || system.servers().await.contains(&SocketAddr::new(address, port))
    }

    fn is_own(&self, server: SocketAddr) -> bool {
        let own = self.own;
        let same_host = server.ip() == own.ip() || (own.ip().is_unspecified() && server.ip().is_loopback());
        server.port() == own.port() && same_host
    }

    async fn select_servers(&self, original: Option<SocketAddr>) -> Vec<SocketAddr> {
        let mut servers = match (&self.servers, original) {
            (UpstreamServers::Fixed(servers), _) => servers.clone(),
            (UpstreamServers::System(_), Some(original)) if !self.is_own(original) => vec![original],
            (UpstreamServers::System(system), _) => system.servers().await,
        };
        servers.retain(|server| !self.is_own(*server));
        servers.truncate(ATTEMPTS_MAX);
        servers
    }

    /// Forwards a query that was sent to `original`, if that is known. Returns the response with the request's ID.
    pub(super) async fn forward(
        &self,
        request: &[u8],
        transport: DnsTransport,
        original: Option<SocketAddr>,
    ) -> Result<Vec<u8>, ForwardError> {
        let query = |server| async move {
            match transport {
                DnsTransport::Udp => query_udp(server, request).await,
                DnsTransport::Tcp => query_tcp(server, request).await,
            }
        };
        query_in_turn(self.select_servers(original).await, self.server_timeout, query).await
    }

    /// Forwards a zone transfer, whose response has any number of messages. Returns when the client sends its next
    /// request, or either side closes.
    pub(super) async fn relay_zone_transfer(
        &self,
        request: &[u8],
        original: Option<SocketAddr>,
        client: &mut TcpStream,
    ) -> io::Result<()> {
        let server = self.select_servers(original).await.into_iter().next();
        let server = server.ok_or(io::ErrorKind::NotConnected)?;
        let mut upstream = timeout(self.server_timeout, TcpStream::connect(server)).await??;
        timeout(self.server_timeout, write_tcp_message(&mut upstream, request)).await??;
        let mut next_request = [0];
        loop {
            let message = tokio::select! {
                message = timeout(self.server_timeout, read_tcp_message(&mut upstream)) => message??,
                // A client that half-closed still reads the response.
                Ok(1) = client.peek(&mut next_request) => return Ok(()),
            };
            timeout(self.server_timeout, write_tcp_message(client, &message)).await??;
        }
    }
}

/// Queries the next server whenever one fails or is slow, and keeps waiting for the slow ones. If all fail, the last
/// error response is the result.
async fn query_in_turn<F: Future<Output = Result<Vec<u8>, ForwardError>>>(
    servers: Vec<SocketAddr>,
    server_timeout: Duration,
    query: impl Fn(SocketAddr) -> F,
) -> Result<Vec<u8>, ForwardError> {
    let (mut servers, mut attempts) = (servers.into_iter(), FuturesUnordered::new());
    let mut result = Err(ForwardError::NoUpstream);
    loop {
        attempts.extend(servers.next().map(|server| timeout(server_timeout, query(server))));
        let finished = tokio::select! {
            finished = attempts.next() => finished,
            () = sleep(NEXT_SERVER_DELAY), if servers.len() > 0 => continue,
        };
        let Some(finished) = finished else { return result };
        match finished.unwrap_or(Err(ForwardError::Timeout(server_timeout))) {
            Ok(response) if !is_server_failure(&response) => return Ok(response),
            Err(_) if result.is_ok() => {}
            failure => result = failure,
        }
    }
}

/// Whether a resolver would try another server after this response.
fn is_server_failure(response: &[u8]) -> bool {
    let failures = [ResponseCode::ServFail, ResponseCode::Refused, ResponseCode::NotImp];
    failures.iter().any(|code| code.low() == response[3] & 0x0f)
}

/// Gives a request a random ID. Together with the random source port, it protects against spoofed responses.
fn with_random_id(request: &[u8]) -> io::Result<Vec<u8>> {
    let mut query = request.to_vec();
    getrandom::fill(&mut query[..2]).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(query)
}

/// Converts an upstream response for the client, accepting any ID. Returns `None` if it does not match the request.
#[must_use]
pub fn match_upstream_response(response: &[u8], request: &[u8]) -> Option<Vec<u8>> {
    if response.len() < HEADER_BYTES || request.len() < HEADER_BYTES || !is_response(response) {
        return None;
    }
    // Servers omit the question from some errors, such as FORMERR, and from some truncated responses.
    let is_match =
        parse_first_question(response).is_none_or(|question| Some(question) == parse_first_question(request));
    is_match.then(|| [&request[..2], &response[2..]].concat())
}

pub(super) async fn query_udp(server: SocketAddr, request: &[u8]) -> Result<Vec<u8>, ForwardError> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    // Connect the socket so that the kernel drops datagrams from other sources.
    socket.connect(server).await?;
    let query = with_random_id(request)?;
    socket.send(&query).await?;
    loop {
        let mut datagram = Vec::with_capacity(usize::from(u16::MAX));
        socket.recv_buf(&mut datagram).await?;
        // Any other datagram is late or spoofed; keep waiting.
        if datagram.starts_with(&query[..2])
            && let Some(response) = match_upstream_response(&datagram, request)
        {
            return Ok(response);
        }
    }
}

pub(super) async fn query_tcp(server: SocketAddr, request: &[u8]) -> Result<Vec<u8>, ForwardError> {
    let mut stream = TcpStream::connect(server).await?;
    write_tcp_message(&mut stream, request).await?;
    let response = read_tcp_message(&mut stream).await?;
    match_upstream_response(&response, request).ok_or(ForwardError::Mismatch)
}

/// Reads one message with its length prefix (RFC 1035, 4.2.2).
pub(super) async fn read_tcp_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_tcp_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes()[..], message].concat()).await
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        dns::tests::build_test_view,
        model::{CatalogResource, ConfigObject, ObjectId},
        route::ClientAttributes,
    };

    fn compile_egress(group: &str, kind: &str, spec: &Value) -> EgressRoutes {
        let metadata = json!({"name": "x", "namespace": "shop"});
        let body = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec});
        let view = build_test_view(vec![CatalogResource::Object(ConfigObject {
            id: ObjectId::new(kind, "shop".parse().unwrap(), "x", "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(0),
            generation: 1,
        })]);
        let client = ClientAttributes {
            namespace: "shop".parse().ok(),
            ..ClientAttributes::default()
        };
        EgressRoutes::compile(&view, &client)
    }

    fn build_forwarder(servers: UpstreamServers, own: &str) -> DnsForwarder {
        DnsForwarder {
            servers,
            own: own.parse().unwrap(),
            server_timeout: Duration::from_secs(1),
        }
    }

    #[tokio::test]
    async fn own_address_is_removed_from_upstreams() {
        let servers: Vec<SocketAddr> = ["127.0.0.1:53", "192.0.2.1:53"].map(|it| it.parse().unwrap()).to_vec();
        for (own, left) in [("127.0.0.1:53", 1), ("0.0.0.0:53", 1), ("127.0.0.1:15053", 2)] {
            let forwarder = build_forwarder(UpstreamServers::Fixed(servers.clone()), own);
            assert_eq!(forwarder.select_servers(None).await.len(), left, "{own}");
        }
    }

    #[tokio::test]
    async fn original_server_overrides_the_system_but_not_a_configured_list() {
        let [listed, original]: [SocketAddr; 2] = ["192.0.2.1:53", "192.0.2.2:53"].map(|it| it.parse().unwrap());
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
        let system = UpstreamServers::System(ResolvConf::open(file.path().to_owned()).await.unwrap());
        for (servers, expected) in [(system, original), (UpstreamServers::Fixed(vec![listed]), listed)] {
            let forwarder = build_forwarder(servers, "127.0.0.1:15053");
            assert_eq!(forwarder.select_servers(Some(original)).await, [expected]);
            assert_eq!(forwarder.select_servers(None).await, [listed]);
        }
    }

    #[tokio::test]
    async fn restricted_application_may_choose_only_system_and_allowed_servers() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "nameserver 192.0.2.1\n").unwrap();
        let system = UpstreamServers::System(ResolvConf::open(file.path().to_owned()).await.unwrap());
        let forwarder = build_forwarder(system, "127.0.0.1:15053");
        let policy = json!({"default": "deny", "allow": ["192.0.2.2:53", "192.0.2.3:443"]});
        let policy = compile_egress("isthmus.dev", "EgressPolicy", &policy);
        let sidecar = json!({"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}});
        let sidecar = compile_egress("networking.istio.io", "Sidecar", &sidecar);
        let unrestricted = EgressRoutes::default();
        for (server, expected) in [
            ("192.0.2.1:53", [true, true, true]),
            ("192.0.2.2:53", [true, true, false]),
            ("192.0.2.3:53", [true, false, false]),
            ("[2001:db8::1]:53", [true, false, false]),
            ("240.240.0.1:53", [false, false, false]),
        ] {
            let mut allowed = Vec::new();
            for egress in [&unrestricted, &policy, &sidecar] {
                let check = forwarder.allows_original_server(server.parse().unwrap(), egress, Timestamp(0));
                allowed.push(check.await);
            }
            assert_eq!(allowed, expected, "{server}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_server_is_awaited_and_error_response_is_the_last_resort() {
        const SILENT: (u64, u8) = (3600, 0);
        // Each server is its delay in seconds and its response code.
        for (servers, expected) in [
            (&[(2, 0)][..], Some(0)),
            (&[(4, 0), SILENT, SILENT], Some(0)),
            (&[SILENT, SILENT, (0, 0)], Some(2)),
            (&[(0, 2), (2, 3)], Some(1)),
            (&[(0, 5), SILENT], Some(0)),
            (&[SILENT], None),
        ] {
            let addresses = (0..servers.len() as u16).map(|index| SocketAddr::from(([192, 0, 2, 1], index)));
            let query = |server: SocketAddr| async move {
                let (seconds, code) = servers[usize::from(server.port())];
                sleep(Duration::from_secs(seconds)).await;
                Ok(vec![server.port() as u8, 0, 0x80, code])
            };
            let server_timeout = crate::dns::DnsConfig::default().upstream_timeout;
            let response = query_in_turn(addresses.collect(), server_timeout, query).await;
            assert_eq!(response.ok().map(|response| response[0]), expected, "{servers:?}");
        }
    }
}
