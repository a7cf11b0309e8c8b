//! The start of a connection: the PROXY protocol header, the limit for its source, the ClientHello that selects a
//! listener, and the TLS handshake. The caller sets the deadline for all of it.

use std::{future::poll_fn, net::SocketAddr, sync::Arc};

use mesh::{
    edge::{EdgeListener, PortProtocol},
    net::{
        hello::{ClientHelloError, HELLO_BYTES_MAX, HelloProgress, HelloReader},
        listen::reset_on_close,
    },
    telemetry::ConnectionLog,
};
use rustls::HandshakeKind;
use tokio::{io::AsyncRead, net::TcpStream};
use tracing::debug;

use super::{
    context::ListenerContext,
    limits::ConnectionPermit,
    mesh_tls::{ClientTrustLoss, accept_mesh_client},
    metrics::ConnectionRefusal,
    stream::ClientStream,
};
use crate::{
    edge::{
        certificates::CertificateSnapshot,
        connection::EdgeConnection,
        proxy_protocol::parse_proxy_header,
        state::EdgeState,
        tcp::has_only_http2_backends,
        tls::{ALPN_HTTP, ClientRequirements},
    },
    http::{buffers::poll_read_buffered, http2::ReadAheadSocket},
};

/// The error is `None` if the client disconnected first, as a TCP health check does.
type HandshakeResult<T> = Result<T, Option<ConnectionRefusal>>;

pub(super) struct EstablishedConnection {
    pub(super) connection: EdgeConnection,
    pub(super) stream: ClientStream,
    /// Whether it carries requests, as opposed to bytes to relay.
    pub(super) is_http: bool,
    pub(super) trust_loss: Option<ClientTrustLoss>,
}

pub(super) async fn establish_connection(
    context: &ListenerContext,
    port: u16,
    mut socket: TcpStream,
    peer: SocketAddr,
    permit: &mut ConnectionPermit,
    log: &ConnectionLog,
) -> HandshakeResult<EstablishedConnection> {
    let config = &context.state.config;
    let [peer, local]: [SocketAddr; 2] =
        [peer, socket.local_addr().map_err(|_| None)?].map(|it| (it.ip().to_canonical(), it.port()).into());
    let mut connection = EdgeConnection {
        port,
        local,
        client: peer,
        is_tls: false,
        server_name: None,
        listener: None,
        client_certificate: None,
        caller: None,
    };
    let mut buffered = Vec::new();
    if config.proxy_protocol_ports.contains(&port) {
        if !config.is_trusted(peer.ip()) {
            return Err(Some(ConnectionRefusal::UntrustedPeer));
        }
        let addresses = read_proxy_header(&mut socket, &mut buffered).await?;
        (connection.client, connection.local) = addresses.unwrap_or((peer, local));
        log.update(|record| record.client = Some(connection.client));
    }
    // A load balancer that does not name its clients would be one source for all of them.
    if connection.client != peer || !config.is_trusted(peer.ip()) {
        let charged = context.limits.charge_source(permit, connection.client.ip());
        charged.inspect_err(|_| reset_on_close(&socket))?;
    }
    let protocol = context.state.gateway.load().port(port).map(|port| port.protocol);
    let protocol = protocol.ok_or(ConnectionRefusal::NoListener)?;
    if protocol == PortProtocol::Tls {
        connection.server_name = read_server_name(&mut socket, &mut buffered).await?;
        log.update(|record| record.server_name = connection.server_name.as_deref().map(str::to_owned));
    }
    let io = ReadAheadSocket::with_buffered(socket, buffered);
    if protocol == PortProtocol::Tls {
        return establish_tls(context, connection, io, log).await;
    }
    Ok(EstablishedConnection {
        connection,
        stream: ClientStream::Plain(io),
        is_http: protocol == PortProtocol::Http,
        trust_loss: None,
    })
}

/// Selects the listener by SNI, and runs the handshake unless the listener passes TLS through.
async fn establish_tls(
    context: &ListenerContext,
    mut connection: EdgeConnection,
    io: ReadAheadSocket,
    log: &ConnectionLog,
) -> HandshakeResult<EstablishedConnection> {
    let (listener, loaded) = select_listener(&context.state, &connection).await?;
    let is_http = listener.protocol.is_http();
    let stream = if listener.protocol.terminates_tls() {
        let requirements = ClientRequirements {
            validation: listener.client_validation.clone(),
            requires_tls13: listener.requires_tls13,
        };
        let offers_http = is_http || {
            let gateway = context.state.gateway.load();
            let rule = gateway.route_connection(connection.port, connection.server_name.as_deref());
            rule.is_some_and(|rule| has_only_http2_backends(rule))
        };
        let alpn = if offers_http { ALPN_HTTP } else { &[] };
        let refuse = |error: std::io::Error| {
            debug!(client = %connection.client, listener = &*listener.name, %error, "TLS handshake failed");
            log.update(|record| record.error = Some(error.to_string()));
            ConnectionRefusal::TlsHandshake
        };
        if listener.uses_mesh_identity {
            let (identity, filter) = (&context.state.runtime.identity, &context.state.filter);
            let accepted = Box::pin(accept_mesh_client(identity, &listener, filter, alpn, io)).await;
            let (stream, caller, loss) = accepted.map_err(refuse)?;
            log.update(|record| record.caller = Some(caller.to_string()));
            context.metrics.full_handshakes.increment(1);
            (connection.is_tls, connection.caller, connection.listener) = (true, Some(caller), Some(listener));
            return Ok(EstablishedConnection {
                connection,
                stream,
                is_http,
                trust_loss: Some(loss),
            });
        }
        let prepared = context.tls.prepare(&loaded, &listener.certificates, requirements, alpn);
        let accepted = prepared.ok_or(ConnectionRefusal::NoCertificate)?.accept(io).await;
        let (tls, client_certificate) = accepted.map_err(refuse)?;
        match tls.get_ref().1.handshake_kind() {
            Some(HandshakeKind::Resumed) => context.metrics.resumed_handshakes.increment(1),
            _ => context.metrics.full_handshakes.increment(1),
        }
        (connection.is_tls, connection.client_certificate) = (true, client_certificate);
        ClientStream::from_tls(tls)
    } else {
        ClientStream::Plain(io)
    };
    connection.listener = Some(listener);
    Ok(EstablishedConnection {
        connection,
        stream,
        is_http,
        trust_loss: None,
    })
}

/// Waits if the listener is newer than the loaded certificates, so that naming another Secret fails no handshake.
async fn select_listener(
    state: &EdgeState,
    connection: &EdgeConnection,
) -> Result<(Arc<EdgeListener>, Arc<CertificateSnapshot>), ConnectionRefusal> {
    loop {
        let changed = state.certificates.changed();
        let listener = {
            let gateway = state.gateway.load();
            let port = gateway
                .port(connection.port)
                .filter(|port| port.protocol == PortProtocol::Tls);
            port.and_then(|port| port.listener_for(connection.server_name.as_deref()))
                .cloned()
        };
        let (listener, loaded) = (
            listener.ok_or(ConnectionRefusal::NoListener)?,
            state.certificates.snapshot(),
        );
        if loaded.covers(&listener) {
            return Ok((listener, loaded));
        }
        changed.await;
    }
}

/// Appends the client's next bytes. Holds no buffer while it waits.
async fn read_more(io: &mut (impl AsyncRead + Unpin), buffered: &mut Vec<u8>) -> HandshakeResult<()> {
    let before = buffered.len();
    let read = poll_fn(|cx| poll_read_buffered(io, cx, |bytes| buffered.extend_from_slice(bytes))).await;
    read.ok().filter(|()| buffered.len() > before).ok_or(None)
}

/// Returns the source and destination in the header, and leaves what follows it in `buffered`.
async fn read_proxy_header(
    io: &mut (impl AsyncRead + Unpin),
    buffered: &mut Vec<u8>,
) -> HandshakeResult<Option<(SocketAddr, SocketAddr)>> {
    loop {
        read_more(io, buffered).await?;
        let header = parse_proxy_header(buffered).map_err(|error| {
            debug!(%error, "invalid PROXY protocol header");
            ConnectionRefusal::ProxyProtocol
        })?;
        if let Some(header) = header {
            *buffered = buffered.split_off(header.length);
            return Ok(header.addresses);
        }
    }
}

/// Reads until `buffered` has a whole ClientHello, and returns its SNI without trailing dots, so that policies see the
/// name that routes match.
async fn read_server_name(
    io: &mut (impl AsyncRead + Unpin),
    buffered: &mut Vec<u8>,
) -> HandshakeResult<Option<Arc<str>>> {
    let (mut hello, mut fed) = (HelloReader::new(HELLO_BYTES_MAX), 0);
    loop {
        match hello.feed(&buffered[fed..]) {
            Ok(HelloProgress::Done(hello)) => return Ok(Some(hello.server_name.trim_end_matches('.').into())),
            Ok(HelloProgress::NeedMore) => fed = buffered.len(),
            Err(ClientHelloError::NoServerName) => return Ok(None),
            Err(error) => {
                debug!(%error, "invalid ClientHello");
                return Err(Some(ConnectionRefusal::TlsHandshake));
            }
        }
        read_more(io, buffered).await?;
    }
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::edge::certificates::CRYPTO_PROVIDER;

    fn build_client_hello(host: &'static str) -> Vec<u8> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&CRYPTO_PROVIDER));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let config = builder
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let mut client = ClientConnection::new(Arc::new(config), host.try_into().unwrap()).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        hello
    }

    #[tokio::test]
    async fn the_client_hello_after_a_proxy_header_is_kept_whole_however_it_is_split() {
        for (segment_bytes, host, expected) in [
            (1, "shop.example", Some("shop.example")),
            (50, "shop.example", Some("shop.example")),
            (8192, "192.0.2.2", None),
        ] {
            let hello = build_client_hello(host);
            let sent = [&b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 443\r\n"[..], &hello].concat();
            let (mut client, mut server) = tokio::io::duplex(segment_bytes);
            let receive = async {
                let mut buffered = Vec::new();
                let (source, _) = read_proxy_header(&mut server, &mut buffered).await.unwrap().unwrap();
                assert_eq!(source.to_string(), "192.0.2.1:1000");
                let name = read_server_name(&mut server, &mut buffered).await.unwrap();
                assert_eq!((name.as_deref(), &buffered), (expected, &hello));
            };
            tokio::join!(client.write_all(&sent), receive).0.unwrap();
        }
    }

    #[tokio::test]
    async fn trailing_dots_are_no_part_of_the_server_name() {
        // rustls sends no trailing dot.
        let mut hello = build_client_hello("shop.examplezz");
        let at = hello.windows(9).position(|it| it == b"examplezz").unwrap();
        hello[at..at + 9].copy_from_slice(b"example..");
        let name = read_server_name(&mut tokio::io::empty(), &mut hello).await.unwrap();
        assert_eq!(name.as_deref(), Some("shop.example"));
    }

    #[tokio::test]
    async fn another_protocol_is_a_refusal_and_a_disconnect_is_not() {
        let request = &b"GET / HTTP/1.1\r\n"[..];
        let header = read_proxy_header(&mut &*request, &mut Vec::new()).await;
        assert_eq!(header, Err(Some(ConnectionRefusal::ProxyProtocol)));
        let name = read_server_name(&mut &*request, &mut Vec::new()).await;
        assert_eq!(name, Err(Some(ConnectionRefusal::TlsHandshake)));
        assert_eq!(
            read_server_name(&mut tokio::io::empty(), &mut Vec::new()).await,
            Err(None)
        );
    }
}
