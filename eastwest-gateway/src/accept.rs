//! Drives a connection through the gateway: accept, read the ClientHello, admit, resolve, dial, relay. Any step may
//! refuse it; refusals are counted and, where possible, reported to the client as a TLS alert.

use std::{future::poll_fn, net::SocketAddr, pin::pin, sync::Arc};

use mesh::{
    net::listen::{AcceptedConnection, BoundedAcceptor, reset_on_close},
    runtime::{ExitPolicy, TaskSupervisor, clock},
    telemetry::{ConnectionEnd, ConnectionLog},
};
use tokio::net::TcpStream;

use crate::{
    admit::{AdmissionDecision, admit_hello},
    dial::dial_endpoint,
    hello::{read_hello, refuse_connection},
    probe,
    refusal::RefusalReason,
    relay::{DialedEndpoint, OpenTunnel},
    report::{TunnelLogEntry, find_source_region},
    state::{ConnectionPermit, GatewayState},
};

/// Accepts connections until shutdown, then closes the listener so that clients fail over to another gateway.
pub(crate) async fn run(mut acceptor: BoundedAcceptor, gateway: Arc<GatewayState>, tasks: TaskSupervisor) {
    let mut stop = pin!(gateway.stop.triggered());
    loop {
        let AcceptedConnection { stream, peer, slot } = tokio::select! {
            biased; // Shutdown takes priority over new connections.
            () = &mut stop => break,
            accepted = acceptor.accept() => accepted,
        };
        let Some(permit) = ConnectionPermit::try_acquire(&gateway, peer.ip(), slot) else {
            gateway.metrics.record_refusal(RefusalReason::SourceFull, peer, &"");
            gateway
                .log_connection(peer)
                .refuse(RefusalReason::SourceFull.as_str(), &"");
            reset_on_close(&stream);
            continue;
        };
        // The setup future is large and short-lived. Boxed, it leaves the task about as large as its `OpenTunnel`.
        let opening = Box::pin(serve_connection(stream, peer, permit));
        tasks.spawn("connection", ExitPolicy::Ignore, async move {
            let Some(mut tunnel) = opening.await else { return };
            poll_fn(|cx| tunnel.poll(cx)).await;
        });
    }
    drop(acceptor);
    // This is a critical task, so it must not exit before the process does.
    tasks.shutdown().triggered().await;
}

/// Handles a connection until its tunnel is open. Returns `None` if it was refused or was a probe.
async fn serve_connection(mut stream: TcpStream, peer: SocketAddr, mut permit: ConnectionPermit) -> Option<OpenTunnel> {
    let gateway = Arc::clone(&permit.gateway);
    let (began, log) = (clock::now(), gateway.log_connection(peer));
    let opened = tokio::select! {
        opened = open_connection(&gateway, &mut stream, &log) => opened,
        // This pending handshake was evicted to make room for a newer one.
        () = permit.slot.evicted() => Err((RefusalReason::HandshakesFull, String::new())),
        () = gateway.cut.triggered() => return None,
    };
    match opened {
        Ok(TunnelOrProbe::Tunnel(mut endpoint)) => {
            if let Some(report) = &mut endpoint.report {
                log.update(|record| record.upstream = endpoint.stream.peer_addr().ok());
                log.set_end(ConnectionEnd::Cut);
                report.log = Some(log);
            }
            permit.slot.mark_authenticated();
            gateway.metrics.open_seconds.record(began.elapsed().as_secs_f64());
            return Some(OpenTunnel::new(stream, permit, endpoint));
        }
        Ok(TunnelOrProbe::Probe(hello)) => tokio::select! {
            // Box the rare probe path to keep this future small.
            () = Box::pin(serve_probe(&gateway, stream, hello, peer)) => {}
            () = permit.slot.evicted() => gateway.metrics.record_refusal(RefusalReason::HandshakesFull, peer, &""),
        },
        Ok(TunnelOrProbe::TcpCheck) => gateway.metrics.record_tcp_check(peer),
        Err((refusal, server_name)) => {
            gateway.metrics.record_refusal(refusal, peer, &server_name);
            log.refuse(refusal.as_str(), &"");
            refuse_connection(stream, refusal).await;
        }
    }
    None
}

enum TunnelOrProbe {
    Tunnel(DialedEndpoint),
    /// A health probe, with its ClientHello.
    Probe(Vec<u8>),
    /// A connection that was closed without data, as by `isthmus doctor` or a load balancer's health check.
    TcpCheck,
}

/// Why a connection was refused, and the requested SNI, which is empty if no ClientHello was read.
type RefusedConnection = (RefusalReason, String);

/// Reads the ClientHello, admits the connection and dials an endpoint.
async fn open_connection(
    gateway: &GatewayState,
    stream: &mut TcpStream,
    log: &ConnectionLog,
) -> Result<TunnelOrProbe, RefusedConnection> {
    let config = &gateway.config;
    let read = read_hello(stream, config.limits.hello_bytes, config.timeouts.hello);
    let Some((hello, bytes)) = read.await.map_err(|refusal| (refusal, String::new()))? else {
        return Ok(TunnelOrProbe::TcpCheck);
    };
    let refused = |refusal| (refusal, hello.server_name.clone());
    let view = gateway.views.load();
    log.update(|record| {
        record.server_name = Some(hello.server_name.clone());
        record.source_region = find_source_region(&hello, &view);
    });
    let sni = match admit_hello(&hello, &view, &config.cluster).map_err(refused)? {
        AdmissionDecision::Probe => return Ok(TunnelOrProbe::Probe(bytes)),
        AdmissionDecision::Tunnel(sni) => sni,
    };
    log.update(|record| record.service = format!("{}:{}", sni.service, sni.port));
    if view
        .gateways()
        .any(|it| it.id == config.id && view.is_gateway_out(it, clock::wall()))
    {
        return Err(refused(RefusalReason::Drill));
    }
    let permit = gateway.loads.try_acquire(&sni.service, &view);
    let mut permit = permit.map_err(|_| refused(RefusalReason::ServiceFull))?;
    let report = TunnelLogEntry::begin(&sni, &hello, bytes.len(), &view, log);
    drop(view);
    let stream = dial_endpoint(gateway, &sni, &mut permit, &bytes)
        .await
        .map_err(refused)?;
    Ok(TunnelOrProbe::Tunnel(DialedEndpoint {
        stream,
        permit,
        hello_bytes: bytes.len(),
        carries_http: hello.alpn.iter().any(|token| token == b"istio-h2"),
        report,
    }))
}

async fn serve_probe(gateway: &GatewayState, stream: TcpStream, hello: Vec<u8>, peer: SocketAddr) {
    let metrics = &gateway.metrics;
    match probe::serve_health_probe(gateway, stream, hello).await {
        Ok(()) => metrics.probes.increment(1),
        Err(error) => metrics.record_refusal(RefusalReason::Probe, peer, &format_args!("(own name: {error})")),
    }
}
