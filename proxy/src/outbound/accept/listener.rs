//! The outbound listeners: one for HTTP/1 and HTTP/2, and one per configured upstream. Each connection is pinned to a
//! worker thread. On shutdown the listeners close and connections finish their requests.

use std::{net::SocketAddr, sync::Arc};

use mesh::{
    net::{
        close::reset_after_delivery,
        listen::{BoundedAcceptor, original_destination, reset_on_close},
    },
    telemetry::ConnectionLog,
};
use tokio::net::TcpStream;
use tracing::warn;

use super::{
    connection_manager::serve_client,
    destination::{self, ConnectionDestination},
    downstream::{OutboundHandler, OutboundListenerWorker},
};
use crate::{
    http::{
        call::ResponseOutcome,
        http1::{Http1Reader, Http1Writer},
    },
    outbound::{
        dispatch::tcp_proxy,
        egress::{connection::DirectConnection, http2_connections::ClientHttp2Connections},
    },
};

/// Accepts connections until shutdown. `upstream` is the fixed destination of an upstream's listener.
pub(crate) async fn accept_outbound_connections(
    workers: Arc<[Arc<OutboundListenerWorker>]>,
    mut acceptor: BoundedAcceptor,
    upstream: Option<Arc<str>>,
) {
    let shared = Arc::clone(&workers[0].local.shared);
    while let Some(accepted) = shared.accept.run_until_triggered(acceptor.accept()).await {
        dispatch_connection(&workers, accepted.stream, accepted.slot, upstream.clone(), None);
    }
    drop(acceptor);
    // This is a critical task, so it must not exit before the process does.
    shared.tasks.shutdown().triggered().await;
}

/// Hands a connection to a worker thread. `permit` is held until it closes; `upstream` is its fixed destination, if
/// any. `original` replaces the address that the firewall recorded.
pub(crate) fn dispatch_connection(
    workers: &[Arc<OutboundListenerWorker>],
    stream: TcpStream,
    permit: impl Send + 'static,
    upstream: Option<Arc<str>>,
    original: Option<SocketAddr>,
) {
    let shared = &workers[0].local.shared;
    let held = (permit, shared.drain.guard());
    // Deregister the socket here; the worker registers it with its own reactor.
    let Ok(socket) = stream.into_std() else {
        return;
    };
    shared.workers.spawn("outbound-client", |at| {
        let (worker, stream) = (Arc::clone(&workers[at]), TcpStream::from_std(socket));
        async move {
            let _held = held;
            if let Ok(stream) = stream {
                let may_be_captured = worker.local.shared.settings.load().capture && upstream.is_none();
                let captured = may_be_captured.then(|| original_destination(&stream)).flatten();
                serve_outbound_connection(worker, stream, upstream, original.or(captured)).await;
            }
        }
    });
}

/// Serves a connection. `captured` is its original destination, if the firewall redirected it.
pub(crate) async fn serve_outbound_connection(
    worker: Arc<OutboundListenerWorker>,
    mut stream: TcpStream,
    upstream: Option<Arc<str>>,
    captured: Option<SocketAddr>,
) {
    let log = worker.local.shared.telemetry.log_outbound(|| stream.peer_addr().ok());
    log.update(|record| {
        let address = || captured.map(|to| to.to_string()).unwrap_or_default();
        record.service = upstream.as_deref().map_or_else(address, str::to_owned);
    });
    let destination = match (upstream, captured) {
        (Some(authority), _) => destination::resolve_upstream(&worker, authority).await,
        (None, Some(to)) if worker.egress.passing.is_own_connection(&stream, to) => {
            warn!(%to, "the firewall redirects this proxy's own connections back to it; run the proxy and the application as different users");
            return reset_on_close(&stream);
        }
        (None, Some(to)) => destination::resolve_captured_destination(&worker, to).await,
        (None, None) => Ok(ConnectionDestination::PerRequest),
    };
    let (upstream, direct) = match destination {
        Err(refusal) => return tcp_proxy::refuse_connection(&worker.local, &stream, &refusal, &log),
        Ok(ConnectionDestination::PerRequest) => (None, None),
        Ok(ConnectionDestination::Connected(pod)) => return Box::pin(relay_to_pod(&worker, stream, *pod, &log)).await,
        Ok(ConnectionDestination::Direct(direct)) => (Some(direct.authority()), Some(direct)),
        // Traffic to an HTTP port is parsed as HTTP: raw bytes could forge the caller identity headers.
        Ok(ConnectionDestination::Service(authority, slot)) if slot.load().target.protocol.is_http() => {
            (Some(authority), None)
        }
        Ok(ConnectionDestination::Service(_, slot)) => {
            slot.record_request();
            return tcp_proxy::serve_tcp(worker.dispatcher(), stream, slot.load(), &log).await;
        }
    };
    drop(log);
    let ends = (stream.peer_addr(), stream.local_addr());
    let is_local = matches!(ends, (Ok(peer), Ok(own)) if peer.ip() == own.ip());
    let peer = ends.0.ok();
    let client = OutboundHandler {
        worker,
        upstream,
        direct,
        http2: ClientHttp2Connections::default(),
        is_local,
        caller: peer.map(|peer| peer.ip()).filter(|_| !is_local),
        peer,
    };
    let (read, write) = stream.split();
    if serve_client(Arc::new(client), read, Http1Writer::for_socket(write)).await == ResponseOutcome::Aborted {
        Box::pin(reset_after_delivery(&stream)).await;
    }
}

async fn relay_to_pod(
    worker: &OutboundListenerWorker,
    mut stream: TcpStream,
    pod: DirectConnection,
    log: &ConnectionLog,
) {
    let (read, write) = stream.split();
    let (reader, writer) = (Http1Reader::new(read), Http1Writer::for_socket(write));
    if pod.relay(&worker.local.shared, reader, writer, log).await == ResponseOutcome::Aborted {
        reset_after_delivery(&stream).await;
    }
}
