//! Terminates the TLS of a Sidecar's listener. Whatever its certificate says, the client has no mesh identity.

use std::{net::SocketAddr, sync::Arc};

use mesh::{
    model::ServiceName,
    net::{close::reset_after_delivery, service_dialer::ByteStream},
    rules::SidecarListener,
    telemetry::ConnectionLog,
};
use tokio::{io::AsyncWriteExt, net::TcpStream};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tracing::{debug, info};

use super::{
    InboundState, InboundWorker,
    access::ConnectionAttributes,
    admit::AdmissionError,
    connection::{InboundConnectionError, detect_and_serve_http, log_service, wait_until_retired},
    default_endpoint::{find_endpoint, find_listener, wait_until_outdated},
    deliver::InboundHandler,
    pod_port::find_declared_port,
    tunnel::{is_called_by_name, refuse_tunnel},
};
use crate::http::{
    call::ResponseOutcome,
    http1::Http1Writer,
    http2::ReadAheadSocket,
    memory::FlowControlWindows,
    relay::{RelayStream, relay_streams},
    tunnel::{TunnelStatus, TunnelStream},
};

pub(super) fn has_tls_listener(shared: &InboundState, to: SocketAddr) -> bool {
    find_listener(shared, to).is_some_and(|listener| listener.tls.is_some())
}

/// Serves a connection from outside the mesh.
pub(super) async fn serve_captured(
    local: &Arc<InboundWorker>,
    stream: TcpStream,
    to: SocketAddr,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    let service_port = find_declared_port(&local.shared.served.load(), to.port()).map_or(to.port(), |(_, it)| it.port);
    let origin = ConnectionAttributes {
        caller: None,
        is_foreign: false,
        from: stream.peer_addr().ok().map(|peer| peer.ip().to_canonical()),
        to,
        service_port,
        server_name: None,
        ingress: None,
    };
    Box::pin(serve_tls(local, stream, origin, log)).await
}

/// Serves an application in the mesh, whose own TLS arrives inside its proxy's tunnel.
pub(super) async fn serve_tunneled(
    local: &Arc<InboundWorker>,
    mut stream: TlsStream<ReadAheadSocket>,
    mut origin: ConnectionAttributes,
    service: Option<&ServiceName>,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    let shared = &local.shared;
    let called = service.filter(|_| is_called_by_name(shared, &stream));
    if called.is_some_and(|service| shared.service_gate.is_blocked(service)) {
        refuse_tunnel(&mut stream, &InboundConnectionError::Blocked).await;
        return Err(InboundConnectionError::Blocked);
    }
    let mut stream = TunnelStream::new(stream, shared.settings.tunnel_silence_max, shared.settings.tunnel_idle);
    if stream.has_status() {
        stream
            .write_u8(TunnelStatus::Accepted as u8)
            .await
            .map_err(InboundConnectionError::Tls)?;
        stream.flush().await.map_err(InboundConnectionError::Tls)?;
    }
    (origin.caller, origin.is_foreign) = (None, false);
    tokio::select! {
        () = shared.service_gate.wait_until_inactive(called) => Err(InboundConnectionError::Blocked),
        served = Box::pin(serve_tls(local, stream, origin, log)) => served,
    }
}

/// The service at the listener's port, or else at its endpoint. Fails if either lists its clients.
fn find_service(shared: &InboundState, listener: &SidecarListener) -> Result<Option<ServiceName>, AdmissionError> {
    let served = shared.served.load();
    let found = [listener.port, listener.endpoint_port].map(|port| find_declared_port(&served, port));
    if found.iter().flatten().any(|(service, _)| service.allow.is_some()) {
        return Err(AdmissionError::Anonymous);
    }
    Ok(found[0].or(found[1]).map(|(it, _)| it.service.clone()))
}

async fn serve_tls(
    local: &Arc<InboundWorker>,
    io: impl RelayStream,
    mut origin: ConnectionAttributes,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    let (shared, to) = (&*local.shared, origin.to);
    let closed = move |reason: &str| AdmissionError::ListenerClosed(to.port(), reason.to_owned());
    let listener = find_listener(shared, to).ok_or_else(|| closed("it was removed"))?;
    let settings = listener.tls.clone().ok_or_else(|| closed("its TLS was removed"))?;
    let settings = settings.map_err(|error| closed(&error))?;
    let endpoint = find_endpoint(shared, &listener, to)
        .ok_or_else(|| closed("its defaultEndpoint must be the port of a service without `allow`"))?;
    let service = find_service(shared, &listener)?;
    log_service(log, service.as_ref(), origin.service_port);
    let handshake = Box::pin(async {
        let mut config = shared.tls_files.load(&settings).await.map_err(|error| closed(&error))?;
        if endpoint.protocol.is_http() {
            config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        }
        TlsAcceptor::from(Arc::new(config))
            .accept(io)
            .await
            .map_err(InboundConnectionError::Tls)
    });
    let stream = tokio::time::timeout(shared.settings.handshake_timeout, handshake).await;
    let mut stream = stream.map_err(|_| InboundConnectionError::HandshakeTimeout)??;
    origin.server_name = stream.get_ref().1.server_name().map(Box::from);
    let edge = shared
        .telemetry
        .plaintext_client_metrics(service.as_ref(), endpoint.protocol);
    let replaced = wait_until_outdated(shared, || find_listener(shared, to).as_ref() == Some(&listener));
    let (read, write) = tokio::io::split(&mut stream as &mut dyn ByteStream);
    let is_aborted = if endpoint.protocol.is_http() {
        log.discard();
        let caller = Arc::new(InboundHandler::new(local, service.as_ref(), &endpoint, origin, edge));
        let (writer, retire) = (Http1Writer::new(write), wait_until_retired(shared, replaced));
        let served = detect_and_serve_http(&caller, read, writer, FlowControlWindows::default(), retire);
        Box::pin(served).await? == ResponseOutcome::Aborted
    } else {
        shared
            .authorizer
            .authorize_connection(&origin)
            .await
            .map_err(AdmissionError::PlaintextDenied)?;
        let upstream = shared.connect_application(&origin, endpoint.application).await;
        let upstream = upstream.map_err(InboundConnectionError::Application)?;
        let (client, idle) = (tokio::io::join(read, write), shared.settings.tunnel_idle);
        tokio::select! {
            ended = Box::pin(relay_streams(client, upstream, idle, &edge.flow, log)) => {
                debug!(?ended, "TLS connection ended");
                ended.is_err()
            }
            because = shared.authorizer.wait_until_revoked(&origin, None) => {
                info!(from = ?origin.from, %because, "connection closed");
                true
            }
            () = replaced => true,
        }
    };
    let socket = stream.get_ref().0.socket().filter(|_| is_aborted);
    if let Some(socket) = socket {
        reset_after_delivery(socket).await;
    }
    Ok(())
}
