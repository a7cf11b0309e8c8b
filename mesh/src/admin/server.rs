//! The admin HTTP server. Limits connections, header read time and connection lifetime. New connections evict idle
//! ones.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    extract::Request,
    http::{HeaderName, Method, StatusCode, header},
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream::FuturesUnordered};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tower::ServiceExt;
use tracing::debug;

use crate::{
    net::{
        listen::{AcceptedConnection, BoundedAcceptor},
        pending_handshakes::HandshakeLimits,
    },
    ops::MetricsRegistry,
    runtime::{Shutdown, handover::HANDOVER},
};

/// The log target. Differs from the module path so that existing log filters keep working.
const LOG_TARGET: &str = "mesh::ops::admin::server";
/// Connection limit of the admin listener. Only a quarter is usable: that is the cap for unauthenticated connections,
/// and admin clients never authenticate.
const CONNECTIONS_MAX: usize = 512;
const HANDSHAKE_LIMITS: HandshakeLimits = HandshakeLimits {
    total_max: CONNECTIONS_MAX / 4,
    source_max: CONNECTIONS_MAX / 8,
};
/// Time allowed for the request headers, from the connect or the previous response.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the request headers.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Maximum connection lifetime. Bounds how long a response is held for a client that does not read. Prometheus
/// reconnects automatically.
const CONNECTION_MAX_AGE: Duration = Duration::from_secs(60);

/// Serves until `stop` is triggered. Trigger it after draining, so that operators can watch the drain.
pub async fn serve_admin(listener: TcpListener, routes: Router, stop: Shutdown) {
    accept_connections(listener, None, routes, stop).await;
}

/// Like [`serve_admin`], over TLS.
pub async fn serve_https(listener: TcpListener, tls: Arc<rustls::ServerConfig>, routes: Router, stop: Shutdown) {
    accept_connections(listener, Some(tls.into()), routes, stop).await;
}

async fn accept_connections(listener: TcpListener, tls: Option<TlsAcceptor>, routes: Router, stop: Shutdown) {
    // The admin listener's own metrics are not exported.
    let acceptor = BoundedAcceptor::new(listener, "admin", CONNECTIONS_MAX, &MetricsRegistry::default());
    let mut acceptor = acceptor.with_handshake_limits(HANDSHAKE_LIMITS);
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = stop.triggered() => break,
            accepted = acceptor.accept() => connections.push(serve_connection(accepted, tls.clone(), routes.clone(), stop.clone())),
            Some(()) = connections.next() => {}
        }
    }
    drop(acceptor);
    while connections.next().await.is_some() {}
}

/// Whether this is a mutating cross-origin request from a browser (CSRF). Web pages can reach loopback, where only
/// local users are expected.
fn is_cross_origin_write(request: &Request<Incoming>) -> bool {
    let headers = request.headers();
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_own = |origin: &str| {
        let host = origin.split_once("://").map(|(_, host)| host);
        host.is_some() && host == text(header::HOST)
    };
    let only_reads = [Method::GET, Method::HEAD].contains(request.method());
    // Only browsers send `Origin`.
    !only_reads && !text(header::ORIGIN).is_none_or(is_own)
}

/// Sends the client to the new process. A change made here would have no effect.
async fn respond_as_replaced(routes: Router, request: Request<Incoming>) -> Response {
    let response = match request.method().is_safe() {
        true => routes.oneshot(request).await.into_response(),
        false => (StatusCode::SERVICE_UNAVAILABLE, "the daemon has restarted; try again\n").into_response(),
    };
    ([(header::CONNECTION, "close")], response).into_response()
}

async fn serve_connection(accepted: AcceptedConnection, tls: Option<TlsAcceptor>, routes: Router, stop: Shutdown) {
    let AcceptedConnection { stream, peer, mut slot } = accepted;
    let _client = HANDOVER.local_clients.guard();
    let stream = match tls {
        None => Either::Left(stream),
        Some(tls) => tokio::select! {
            handshake = slot.run_handshake(HEADER_READ_TIMEOUT, Box::pin(tls.accept(stream))) => match handshake {
                Some(Ok(stream)) => Either::Right(Box::new(stream)),
                Some(Err(error)) => return debug!(target: LOG_TARGET, %peer, %error, "TLS handshake failed"),
                None => return,
            },
            () = stop.triggered() => return,
        },
    };
    let service = service_fn(move |request: Request<Incoming>| {
        let routes = routes.clone();
        async move {
            if is_cross_origin_write(&request) {
                return Ok((StatusCode::FORBIDDEN, "cross-site requests cannot make changes\n").into_response());
            }
            if HANDOVER.replaced.is_triggered() {
                return Ok(respond_as_replaced(routes, request).await);
            }
            routes.oneshot(request).await
        }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).max_buf_size(HEAD_BYTES_MAX);
    builder.header_read_timeout(HEADER_READ_TIMEOUT);
    let mut serving = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    let life = tokio::time::timeout(CONNECTION_MAX_AGE, slot.evicted());
    let served = async {
        tokio::select! {
            ended = serving.as_mut() => return ended,
            () = stop.triggered() => {}
        }
        serving.as_mut().graceful_shutdown();
        serving.await
    };
    tokio::select! {
        ended = served => {
            if let Err(error) = ended {
                debug!(target: LOG_TARGET, %peer, %error, "admin connection ended");
            }
        }
        _ = life => debug!(target: LOG_TARGET, %peer, "admin connection evicted or expired"),
    }
}
