//! Serves captured plaintext connections from outside the mesh. They are unauthenticated: policies see no principal, a
//! PeerAuthentication may reject them, and client identity headers are stripped. They count as pending handshakes and
//! can be evicted, so they never crowd out mesh traffic.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use mesh::{
    model::Protocol,
    net::{
        close::reset_after_delivery,
        listen::{ConnectionSlot, reset_on_close},
    },
    telemetry::ConnectionLog,
};
use tokio::net::TcpStream;
use tracing::{debug, info};

use super::{
    InboundState, InboundWorker,
    access::ConnectionAttributes,
    admit::AdmissionError,
    connection::{self, InboundConnectionError},
    default_endpoint,
    deliver::InboundHandler,
    pod_port,
    settings::{InboundService, ServedPort},
};
use crate::http::{
    call::ResponseOutcome, http1::Http1Writer, memory::FlowControlWindows, relay::relay_streams, tunnel::ALPN_TUNNEL,
};

/// The first byte of a TLS handshake. No HTTP request starts with it.
const TLS_HANDSHAKE: u8 = 22;

/// How long a `STRICT` TCP port waits for a sidecar's ClientHello. It delays the refusal of a silent client.
const HELLO_WAIT: Duration = Duration::from_millis(500);

/// Returns the port at `to` if the client starts mutual TLS there, as a SPIFFE client without a proxy does, or a sidecar
/// that calls a cluster IP. On a TCP port that admits plain text, TLS is the application's own.
pub(super) async fn detect_mutual_tls(
    shared: &InboundState,
    stream: &TcpStream,
    to: SocketAddr,
) -> Option<(InboundService, ServedPort)> {
    if !find_captured_port(shared, to)?.1.protocol.is_http() {
        let is_sidecar = shared.authorizer.is_strict(to.port())
            && tokio::time::timeout(HELLO_WAIT, offers_tunnel(stream)).await == Ok(true);
        return find_captured_port(shared, to).filter(|_| is_sidecar);
    }
    let find = || find_captured_port(shared, to).filter(|(_, port)| port.protocol.is_http());
    let mut first = [0];
    // A silent client counts as plaintext.
    let peek = tokio::time::timeout(shared.settings.handshake_timeout, stream.peek(&mut first));
    shared.accept.run_until_triggered(peek).await?.ok()?.ok()?;
    // The services may have changed during the wait.
    (first == [TLS_HANDSHAKE]).then(find)?
}

/// Whether the client starts TLS with the ALPN token of sidecars. Consumes nothing, and needs a timeout.
async fn offers_tunnel(stream: &TcpStream) -> bool {
    let (mut buffer, token) = (vec![0; 4096], ALPN_TUNNEL[0]);
    while let Ok(length @ 1..) = stream.peek(&mut buffer).await
        && buffer[0] == TLS_HANDSHAKE
    {
        if buffer[..length].windows(token.len()).any(|bytes| bytes == token) {
            return true;
        }
        // A peek does not wait for the next segment.
        tokio::time::sleep(HELLO_WAIT / 20).await;
    }
    false
}

/// Serves a connection whose original destination is `to`. The policies must have been loaded.
pub(super) async fn serve_plaintext_connection(
    local: &Arc<InboundWorker>,
    stream: TcpStream,
    to: SocketAddr,
    mut slot: ConnectionSlot,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    let shared = &local.shared;
    let served = find_captured_port(shared, to);
    let number = served.as_ref().map_or(to.port(), |(_, port)| port.port);
    connection::log_service(log, served.as_ref().map(|(it, _)| &it.service), number);
    if served.as_ref().is_some_and(|(service, _)| service.allow.is_some()) {
        return Err(AdmissionError::Anonymous.into());
    }
    let serving = async {
        let unknown_port = ServedPort {
            port: to.port(),
            protocol: Protocol::Tcp,
            application: to,
        };
        let port = served.as_ref().map_or(unknown_port, |(_, port)| port.clone());
        if port.protocol.is_http() {
            // Some clients connect long before sending a request; they must not delay shutdown.
            tokio::select! {
                ready = stream.readable() => ready.map_err(InboundConnectionError::Tls)?,
                () = mesh::runtime::handover::wait_until_unused(&shared.accept) => return Ok(()),
            }
        }
        let origin = ConnectionAttributes {
            is_foreign: false,
            ingress: None,
            caller: None,
            from: stream.peer_addr().ok().map(|peer| peer.ip().to_canonical()),
            to: port.application,
            service_port: port.port,
            server_name: None,
        };
        match served {
            Some((service, _)) if port.protocol.is_http() => {
                serve_plaintext_http(local, stream, origin, port, service).await
            }
            served => relay_plaintext(shared, stream, &origin, served.map(|(service, _)| service), log).await,
        }
    };
    // Eviction takes the oldest connection of the busiest source, so that no source can crowd out the others.
    tokio::select! {
        served = serving => served,
        () = slot.evicted() => Err(InboundConnectionError::Evicted),
    }
}

fn find_captured_port(shared: &InboundState, to: SocketAddr) -> Option<(InboundService, ServedPort)> {
    // A dual-stack pod has the same HTTP ports at its second address.
    let find_in_pod = || pod_port::find_http_port(&shared.served.load(), to.port());
    let served = find_served_port(&shared.served.load(), to);
    served.or_else(|| shared.settings.pod_address.and_then(|_| find_in_pod()))
}

/// Finds the service whose application listens at `to`. A loopback application matches by port alone. So does one in
/// the other address family, or a dual-stack pod's second address would bypass HTTP parsing and its policies.
fn find_served_port(served: &[InboundService], to: SocketAddr) -> Option<(InboundService, ServedPort)> {
    let is_match = |application: SocketAddr| {
        application == to || application.ip().is_loopback() && application.port() == to.port()
    };
    let is_other_family =
        |application: SocketAddr| application.port() == to.port() && application.is_ipv4() != to.is_ipv4();
    let find = |is_match: &dyn Fn(SocketAddr) -> bool| {
        served.iter().find_map(|service| {
            let port = service.ports.iter().find(|port| is_match(port.application))?;
            Some((service.clone(), port.clone()))
        })
    };
    find(&is_match).or_else(|| find(&is_other_family))
}

async fn serve_plaintext_http(
    local: &Arc<InboundWorker>,
    mut stream: TcpStream,
    origin: ConnectionAttributes,
    port: ServedPort,
    service: InboundService,
) -> Result<(), InboundConnectionError> {
    let shared = &local.shared;
    let name = &service.service;
    let edge = shared.telemetry.plaintext_client_metrics(Some(name), port.protocol);
    let application = default_endpoint::resolve(shared, port.application, port.protocol)?;
    let endpoint = ServedPort { application, ..port };
    let caller = Arc::new(InboundHandler::new(local, Some(name), &endpoint, origin, edge));
    let replaced = connection::wait_until_reconfigured(Arc::clone(shared), service, port, application);
    let retire = connection::wait_until_retired(shared, replaced);
    let (read, write) = stream.split();
    let (writer, windows) = (Http1Writer::for_socket(write), FlowControlWindows::default());
    if connection::detect_and_serve_http(&caller, read, writer, windows, retire).await? == ResponseOutcome::Aborted {
        reset_after_delivery(&stream).await;
    }
    Ok(())
}

/// Relays opaque TCP, unless a policy denies the unauthenticated client.
async fn relay_plaintext(
    shared: &InboundState,
    stream: TcpStream,
    origin: &ConnectionAttributes,
    service: Option<InboundService>,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    if let Err(because) = shared.authorizer.authorize_connection(origin).await {
        reset_on_close(&stream);
        return Err(AdmissionError::PlaintextDenied(because).into());
    }
    let service = service.as_ref().map(|service| &service.service);
    let edge = shared.telemetry.plaintext_client_metrics(service, Protocol::Tcp);
    let to = default_endpoint::resolve(shared, origin.to, Protocol::Tcp)?;
    let upstream = shared.connect_application(origin, to).await;
    // On failure, reset the connection, as the client would see without a proxy.
    let upstream = upstream.inspect_err(|_| reset_on_close(&stream));
    let upstream = upstream.map_err(InboundConnectionError::Application)?;
    if let Some(service) = service {
        let load = shared.telemetry.inbound_load(service);
        load.count_request();
        load.add_plaintext(1);
    }
    tokio::select! {
        ended = relay_streams(stream, upstream, shared.settings.tunnel_idle, &edge.flow, log) => debug!(?ended, "connection from outside the mesh ended"),
        because = shared.authorizer.wait_until_revoked(origin, None) => info!(from = ?origin.from, %because, "connection closed"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_sidecars_hello_starts_mutual_tls_on_a_tcp_port() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (sent, expected) in [
            ("\x16..isthmus-tcp/1", true),
            ("\x16..h2", false),
            ("SET isthmus-tcp/1", false),
        ] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            tokio::io::AsyncWriteExt::write_all(&mut client, sent.as_bytes())
                .await
                .unwrap();
            let (server, _) = listener.accept().await.unwrap();
            server.readable().await.unwrap();
            let offered = tokio::time::timeout(HELLO_WAIT, offers_tunnel(&server)).await;
            assert_eq!(offered == Ok(true), expected, "{sent:?}");
        }
    }

    #[test]
    fn a_dual_stack_pods_second_address_reaches_the_declared_port() {
        let port = ServedPort {
            port: 80,
            protocol: Protocol::Http,
            application: ([10, 0, 0, 5], 8080).into(),
        };
        let served = [InboundService {
            service: "pay.shop".parse().unwrap(),
            endpoint: None,
            ports: vec![port],
            allow: None,
        }];
        for (to, is_served) in [
            ("10.0.0.5:8080", true),
            ("[fd00::5]:8080", true),
            ("[fd00::5]:9090", false),
            ("10.0.0.6:8080", false),
        ] {
            assert_eq!(
                find_served_port(&served, to.parse().unwrap()).is_some(),
                is_served,
                "{to}"
            );
        }
    }
}
