//! Accepts mesh connections: reads the ClientHello, finds the service or pod port, completes mutual TLS, authorizes the client,
//! then serves requests or relays bytes. An HTTP port is always parsed as HTTP, whatever ALPN the client offers,
//! because opaque bytes could forge the client identity header. A connection is closed when its client is no longer
//! trusted, and stops taking new requests at its maximum age.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{
        self, ALPN_H2, ALPN_HTTP1, ALPN_MUX, ALPN_NONE, Alpn, ClientAuth, PeerSide, PodSni, SpiffeId, VerifiedPeer,
        leaf_dns_name,
    },
    model::{Protocol, infer_pod_owner},
    net::{
        close::reset_after_delivery,
        listen::{BoundedAcceptor, ConnectionSlot, original_destination},
        service_dialer::ByteStream,
    },
    runtime::clock,
    telemetry::ConnectionLog,
};
use rustls_pki_types::CertificateDer;
use tokio::{io::AsyncWriteExt, net::TcpStream, sync::watch};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use tracing::{debug, info};

use super::{
    InboundState, InboundWorker,
    access::ConnectionAttributes,
    admit::{self, AdmissionError},
    connection::{
        InboundConnectionError, detect_and_serve_http, log_service, serve_http2, wait_until_reconfigured,
        wait_until_retired,
    },
    default_endpoint,
    deliver::InboundHandler,
    plain, pod_port,
    settings::{InboundService, ServedPort},
    terminate,
    tunnel::{TunnelRequest, is_called_by_name, refuse_tunnel, serve_tunnel},
};
use crate::{
    http::{
        call::{ProxyRequest, ResponseOutcome},
        either::EitherProtocol,
        http1::Http1Writer,
        http2::ReadAheadSocket,
        memory::FlowControlWindows,
        mux,
        rarely_ready::RarelyReady,
        tunnel::{ALPN_TUNNEL, ReturnConditions},
    },
    telemetry::{DEPLOYMENT_LABEL, EdgeMetrics, InboundLoadCounter, WorkloadLabels},
};

/// The fatal TLS alert `unrecognized_name` as a plaintext record. It lets a client with a stale view retry without an
/// endpoint ID.
const UNRECOGNIZED_NAME_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// Longer than a round trip between regions.
const ALERT_DELIVERY_TIME: Duration = Duration::from_millis(500);

/// A rejected client may be sending its request. Closing now would reset the connection before it has read the alert,
/// which tells it that the request is safe to send elsewhere.
async fn wait_for_close(mut socket: impl tokio::io::AsyncRead + Unpin) {
    // The connection ends whatever the result.
    let _ = tokio::time::timeout(
        ALERT_DELIVERY_TIME,
        tokio::io::copy(&mut socket, &mut tokio::io::sink()),
    )
    .await;
}

/// Accepts connections until shutdown.
pub(crate) async fn accept_inbound_connections(locals: Arc<[Arc<InboundWorker>]>, mut acceptor: BoundedAcceptor) {
    let shared = Arc::clone(&locals[0].shared);
    while let Some(accepted) = shared.accept.run_until_triggered(acceptor.accept()).await {
        let (slot, guard, peer) = (accepted.slot, shared.drain.guard(), accepted.peer);
        // Deregister the socket here; the worker registers it with its own reactor.
        let Ok(socket) = accepted.stream.into_std() else {
            continue;
        };
        shared.workers.spawn("inbound-connection", |at| {
            let (local, stream) = (Arc::clone(&locals[at]), TcpStream::from_std(socket));
            async move {
                let _guard = guard;
                let Ok(stream) = stream else { return };
                let log = local.shared.telemetry.log_inbound(peer);
                let served = serve_inbound_connection(&local, stream, slot, &log).await;
                match served.inspect_err(|error| error.log_refusal(&log)) {
                    Ok(()) => {}
                    Err(InboundConnectionError::Denied(fault)) => {
                        local.shared.metrics.record_denied(&fault);
                        info!(%peer, %fault, "connection refused");
                    }
                    Err(fault @ InboundConnectionError::Injected) => info!(%peer, %fault, "connection refused"),
                    Err(InboundConnectionError::Tls(error)) if find_certificate_error(&error).is_some() => {
                        info!(%peer, fault = find_certificate_error(&error), "connection refused");
                    }
                    Err(fault) => debug!(%peer, %fault, "connection ended"),
                }
            }
        });
    }
    drop(acceptor);
    // This is a critical task, so it must not exit before the process does.
    shared.tasks.shutdown().triggered().await;
}

/// Why the client's certificate was rejected. The client gets only an alert.
fn find_certificate_error(error: &std::io::Error) -> Option<String> {
    identity::CertVerifyError::from_io_error(error).map(ToString::to_string)
}

/// An admitted client, with the data needed to recheck it later.
struct AdmittedCaller {
    caller: SpiffeId,
    chain: Vec<CertificateDer<'static>>,
    /// `None` for a port of the pod that belongs to no service.
    service: Option<InboundService>,
}

/// What is known about a connection that has completed mutual TLS and admission.
struct AdmittedConnection {
    client: AdmittedCaller,
    port: ServedPort,
    origin: ConnectionAttributes,
    windows: FlowControlWindows,
    /// Only for a TCP port.
    return_if: ReturnConditions,
}

async fn serve_inbound_connection(
    local: &Arc<InboundWorker>,
    stream: TcpStream,
    mut slot: ConnectionSlot,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    let shared = &local.shared;
    let mut captured = None;
    if shared.settings.capture
        && let Some(to) = original_destination(&stream)
    {
        let known = tokio::time::timeout(shared.settings.handshake_timeout, shared.authorizer.wait_for_policies());
        known.await.map_err(|_| InboundConnectionError::HandshakeTimeout)?;
        if terminate::has_tls_listener(shared, to) {
            return tokio::select! {
                served = Box::pin(terminate::serve_captured(local, stream, to, log)) => served,
                () = slot.evicted() => Err(InboundConnectionError::Evicted),
            };
        }
        captured = tokio::select! {
            found = plain::detect_mutual_tls(shared, &stream, to) => found,
            () = slot.evicted() => return Err(InboundConnectionError::Evicted),
        };
        if captured.is_none() {
            return Box::pin(plain::serve_plaintext_connection(local, stream, to, slot, log)).await;
        }
    }
    let limit = shared.settings.handshake_timeout;
    // Subscribe before the handshake, so that no trust change after its check is missed.
    let changed = shared.identity.changed();
    let (mut stream, admission) = tokio::select! {
        admitted = tokio::time::timeout(limit, handshake_and_admit(shared, stream, captured.as_ref(), log)) => admitted.map_err(|_| InboundConnectionError::HandshakeTimeout)??,
        () = slot.evicted() => return Err(InboundConnectionError::Evicted),
    };
    let with_permit = |admitted: AdmittedConnection| match shared.callers.try_acquire(admitted.client.caller.clone()) {
        Some(permit) => Ok((permit, admitted)),
        None => Err(AdmissionError::TooManyConnections(admitted.client.caller)),
    };
    let (_permit, admitted) = match admission.and_then(with_permit) {
        Ok(admitted) => admitted,
        Err(denied) => {
            let error = match denied {
                // The proxy of another endpoint must learn of a block, although it may not call the service.
                AdmissionError::NotAllowed(_, service) if shared.service_gate.is_blocked(&service) => {
                    InboundConnectionError::Blocked
                }
                denied => denied.into(),
            };
            // A refused client stays evictable, so it cannot hold slots beyond its limit.
            tokio::select! {
                () = refuse_tunnel(&mut stream, &error) => {}
                () = slot.evicted() => {}
            }
            return Err(error);
        }
    };
    slot.mark_authenticated();
    serve_admitted_connection(local, stream, admitted, changed, log).await
}

/// Serves a connection until it ends or its client loses access. `changed` reports changes of the trust bundles.
async fn serve_admitted_connection(
    local: &Arc<InboundWorker>,
    mut stream: TlsStream<ReadAheadSocket>,
    admitted: AdmittedConnection,
    changed: watch::Receiver<u64>,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    let shared = &local.shared;
    let (id, declared) = (admitted.client.caller.clone(), admitted.client.service.clone());
    let edge = find_client_metrics(shared, &admitted.client, admitted.port.protocol);
    let origin = admitted.origin;
    let revoked = std::pin::pin!(wait_until_untrusted(Arc::clone(shared), changed, admitted.client));
    let served = async {
        if !admitted.port.protocol.is_http() && terminate::has_tls_listener(shared, origin.to) {
            let service = declared.as_ref().map(|it| &it.service);
            return Box::pin(terminate::serve_tunneled(local, stream, origin, service, log)).await;
        }
        let Some(declared) = declared else {
            return Box::pin(serve_undeclared_port(shared, stream, &id, &origin, &edge, log)).await;
        };
        let service = declared.service.clone();
        if admitted.port.protocol.is_http() {
            if stream.get_ref().1.alpn_protocol() == Some(ALPN_TUNNEL[0]) {
                Box::pin(refuse_tunnel(&mut stream, &InboundConnectionError::Blocked)).await;
                return Err(InboundConnectionError::Blocked);
            }
            let application = default_endpoint::resolve(shared, origin.to, admitted.port.protocol)?;
            let replaced = wait_until_reconfigured(Arc::clone(shared), declared, admitted.port.clone(), application);
            let endpoint = ServedPort {
                application,
                ..admitted.port
            };
            let mut caller = InboundHandler::new(local, Some(&service), &endpoint, origin, edge);
            caller.is_from_proxy = mux::MuxVersion::from_alpn(stream.get_ref().1.alpn_protocol()).is_some();
            let caller = Arc::new(caller);
            let called = is_called_by_name(shared, &stream).then_some(&service);
            if !called.is_some_and(|it| shared.service_gate.is_blocked(it)) {
                log.discard();
            }
            let inactive = std::pin::pin!(shared.service_gate.wait_until_inactive(called));
            return tokio::select! {
                biased; // no request reaches an endpoint that is not active
                () = RarelyReady::new(inactive) => Err(InboundConnectionError::Blocked),
                served = Box::pin(serve_mesh_http(caller, stream, admitted.windows, replaced)) => served,
            };
        }
        let (load, service) = (shared.telemetry.inbound_load(&service), Some(&service));
        let request = TunnelRequest {
            caller: &id,
            service,
            origin: &origin,
            return_if: admitted.return_if,
            log,
        };
        Box::pin(serve_tunnel(shared, stream, request, &edge.flow, &load)).await
    };
    tokio::select! {
        biased; // a client that was revoked during admission gets no request through
        () = RarelyReady::new(revoked) => {
            info!(caller = %id, "connection closed: the caller is no longer trusted, or the service is no longer exported to its region");
            Ok(())
        }
        served = served => served,
    }
}

/// Relays a connection to a port that belongs to no service, until a service declares the port as HTTP.
async fn serve_undeclared_port(
    shared: &InboundState,
    stream: TlsStream<ReadAheadSocket>,
    caller: &SpiffeId,
    origin: &ConnectionAttributes,
    edge: &EdgeMetrics,
    log: &ConnectionLog,
) -> Result<(), InboundConnectionError> {
    let (load, port) = (InboundLoadCounter::default(), origin.to.port());
    let request = TunnelRequest {
        caller,
        service: None,
        origin,
        return_if: ReturnConditions::default(),
        log,
    };
    tokio::select! {
        biased; // no bytes are relayed to an HTTP port
        () = pod_port::wait_until_declared_http(shared, port) => {
            info!(%caller, port, "connection closed: a service now declares the port as HTTP");
            Ok(())
        }
        served = serve_tunnel(shared, stream, request, &edge.flow, &load) => served,
    }
}

/// Returns the metrics for traffic from a client to this workload. The client's certificate gives its workload, and its
/// trust domain gives its region.
fn find_client_metrics(shared: &InboundState, admitted: &AdmittedCaller, protocol: Protocol) -> Arc<EdgeMetrics> {
    let (caller, name) = (&admitted.caller, admitted.chain.first().and_then(leaf_dns_name));
    // The certificate's DNS name is the pod name followed by a hash, so strip the hash.
    let pod = name.as_deref().and_then(|name| name.rsplit_once('-'));
    let workload = pod.and_then(|(pod, _)| infer_pod_owner(pod));
    let bundle = shared.identity.bundle(&caller.trust_domain());
    let remote_caller = match bundle.is_some() {
        true => (caller.trust_domain() != shared.identity.trust_domain()).then(|| caller.clone()),
        // The clients of a foreign trust domain share their metrics, so they are reported together.
        false => Some(caller.trust_domain().id()),
    };
    let party = bundle.map_or_else(
        || WorkloadLabels::foreign(caller),
        |bundle| {
            WorkloadLabels::new(caller, bundle.region(), |key| {
                workload.filter(|_| key == DEPLOYMENT_LABEL)
            })
        },
    );

    let telemetry = &shared.telemetry;
    match &admitted.service {
        Some(served) => telemetry.inbound_metrics(&party, remote_caller, &served.service, protocol),
        None => telemetry.inbound_pod_metrics(&party),
    }
}

/// Completes mutual TLS. Also returns the stream of a client that is not admitted, so that it can be told.
async fn handshake_and_admit(
    shared: &InboundState,
    stream: TcpStream,
    captured: Option<&(InboundService, ServedPort)>,
    log: &ConnectionLog,
) -> Result<(TlsStream<ReadAheadSocket>, Result<AdmittedConnection, AdmissionError>), InboundConnectionError> {
    let from = stream.peer_addr().ok().map(|peer| peer.ip().to_canonical());
    let start = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), ReadAheadSocket::new(stream));
    let mut start = start.await.map_err(InboundConnectionError::Tls)?;
    let served = shared.served.load();
    log.update(|record| record.server_name = start.client_hello().server_name().map(str::to_owned));
    let pod_name = start.client_hello().server_name().and_then(PodSni::parse);
    let found = match (captured, pod_name) {
        (Some((service, port)), _) => {
            // Several services can share the application's port, and a sidecar names the one that it calls.
            let named = admit::find_service(&served, start.client_hello().server_name()).ok();
            let named = named.filter(|(_, it)| (it.application, it.protocol) == (port.application, port.protocol));
            let (service, port) = named.unwrap_or((service, port));
            Ok((Some(service), port.clone()))
        }
        (None, Some(PodSni { port })) => {
            let listener = start.io.socket.local_addr().map_err(InboundConnectionError::Tls)?;
            match pod_port::find_pod_port(&shared.settings, &served, listener, port) {
                Ok((None, _)) if !shared.open_ports.contains(port).await => Err(AdmissionError::PortNotOpen(port)),
                found => found,
            }
        }
        (None, None) => admit::find_service(&served, start.client_hello().server_name())
            .map(|(service, port)| (Some(service), port.clone())),
    };
    if found.is_err() {
        // The connection closes either way.
        let _ = start.io.write_all(&UNRECOGNIZED_NAME_ALERT).await;
    }
    let (service, port) = found?;
    log_service(log, service.map(|it| &it.service), port.port);
    let hello = start.client_hello();
    let server_name = hello.server_name().map(Box::from);
    let is_blocked = || service.is_some_and(|it| shared.service_gate.is_blocked(&it.service));
    let alpn = select_alpn(&hello, port.protocol, is_blocked);
    let return_if = ReturnConditions::from_hello(&hello);
    let requires_tls13 = || shared.authorizer.transport.load().requires_tls13;
    let config = match requires_tls13() {
        true => shared.identity.tls13_server_config(ClientAuth::Required, alpn),
        false => shared.identity.server_config(ClientAuth::Required, alpn),
    };
    let began = clock::now();
    let stream = match start.into_stream(config).into_fallible().await {
        Ok(stream) => stream,
        Err((error, socket)) => {
            if find_certificate_error(&error).is_some() {
                Box::pin(wait_for_close(socket)).await;
            }
            return Err(InboundConnectionError::Tls(error));
        }
    };
    let windows = FlowControlWindows::for_round_trip(began.elapsed());
    let session = stream.get_ref().1;
    let caller = identity::peer_spiffe_id(session)?;
    log.update(|record| {
        let bundle = caller
            .as_ref()
            .and_then(|id| shared.identity.bundle(&id.trust_domain()));
        record.source_region = bundle.map(|bundle| bundle.region().clone());
        record.caller = caller.as_ref().map(ToString::to_string);
    });
    shared.authorizer.wait_for_policies().await;
    // The handshake may have begun before the first policies arrived.
    if session.protocol_version() != Some(rustls::ProtocolVersion::TLSv1_3) && requires_tls13() {
        return Ok((stream, Err(AdmissionError::TlsVersion)));
    }
    let own = shared.identity.trust_domain();
    let view = shared.views.load();
    let caller = match admit::check_caller(caller.as_ref(), &own, &view, service) {
        Ok(caller) => caller,
        Err(denied) => return Ok((stream, Err(denied))),
    };
    let chain = session.peer_certificates().unwrap_or_default();
    let origin = ConnectionAttributes {
        ingress: None,
        caller: Some(caller.clone()),
        is_foreign: view.foreign_domains().contains_key(&caller.trust_domain()),
        from,
        to: port.application,
        service_port: port.port,
        server_name,
    };
    let client = AdmittedCaller {
        caller,
        chain: chain.to_vec(),
        service: service.cloned(),
    };
    let connection = AdmittedConnection {
        client,
        port,
        origin,
        windows,
        return_if,
    };
    Ok((stream, Ok(connection)))
}

fn select_alpn(hello: &rustls::server::ClientHello<'_>, protocol: Protocol, is_blocked: impl FnOnce() -> bool) -> Alpn {
    let offered = |token: &[u8]| hello.alpn().into_iter().flatten().any(|other| other == token);
    match protocol.is_http() {
        true if ALPN_MUX.iter().any(|token| offered(token)) => ALPN_MUX,
        true if offered(b"h2") => ALPN_H2,
        true if offered(b"http/1.1") => ALPN_HTTP1,
        // The proxy of another endpoint probes with a tunnel, whose status tells it of the block.
        true if offered(ALPN_TUNNEL[0]) && is_blocked() => ALPN_TUNNEL,
        false if offered(ALPN_TUNNEL[0]) => ALPN_TUNNEL,
        _ => ALPN_NONE,
    }
}

/// Waits until the client loses access: it is revoked, its trust anchors are removed, or the service is no longer
/// exported to its region.
async fn wait_until_untrusted(shared: Arc<InboundState>, mut trust: watch::Receiver<u64>, admitted: AdmittedCaller) {
    let mut client = VerifiedPeer::new(shared.identity.clone(), PeerSide::Client, admitted.chain, &trust);
    let mut views = shared.views.clone();
    let own = shared.identity.trust_domain();
    loop {
        let is_watching = tokio::select! {
            changed = trust.changed() => changed.is_ok(),
            // Exports only affect clients in other trust domains, so the rest need not wake up for each view.
            changed = views.changed(), if admitted.caller.trust_domain() != own => changed.is_ok(),
        };
        let trusted = client.recheck();
        let service = admitted.service.as_ref();
        let authorized = admit::check_caller(Some(&admitted.caller), &own, &shared.views.load(), service);
        if trusted.is_err() || authorized.is_err() {
            return;
        }
        if !is_watching {
            // The sender was dropped, so nothing can change anymore.
            std::future::pending::<()>().await;
        }
    }
}

async fn serve_mesh_http(
    caller: Arc<InboundHandler>,
    mut stream: TlsStream<ReadAheadSocket>,
    windows: FlowControlWindows,
    replaced: impl Future<Output = ()>,
) -> Result<(), InboundConnectionError> {
    let shared = &caller.local.shared;
    let retire = wait_until_retired(shared, replaced);
    let negotiated = stream.get_ref().1.alpn_protocol();
    if let Some(version) = mux::MuxVersion::from_alpn(negotiated) {
        let on_request = |head, upgrade, body, reply| {
            let call = ProxyRequest::new(head, upgrade);
            caller.spawn_request(call, EitherProtocol::Right(body), EitherProtocol::Right(reply));
        };
        let streams_max = shared.settings.streams_max;
        let memory = &shared.memory;
        return Ok(mux::serve_mux_connection(stream, version, windows, streams_max, memory, retire, on_request).await?);
    }
    if negotiated == ALPN_H2.first().copied() {
        return serve_http2(&caller, stream, windows, retire).await;
    }
    let (read, write) = tokio::io::split(&mut stream as &mut dyn ByteStream);
    if detect_and_serve_http(&caller, read, Http1Writer::new(write), windows, retire).await? == ResponseOutcome::Aborted
    {
        reset_after_delivery(&stream.get_ref().0.socket).await;
    }
    Ok(())
}
