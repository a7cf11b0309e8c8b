//! The listener of the rate limit service: unary gRPC over HTTP/2 without TLS.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use hyper::{body::Incoming, server::conn::http2};
use mesh::{
    net::{
        http_client::read_limited_body,
        listen::{AcceptedConnection, BoundedAcceptor, ListenError, listen_tcp},
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, HyperExecutor, TaskSupervisor},
    subscribe::ViewReader,
};
use tonic::{Status, body::Body};
use tracing::{debug, info};

use super::{
    decision::RateLimitService,
    messages::{decode_request, encode_frame},
    stats::warn_throttled,
};
use crate::{
    http::grpc,
    local_grpc::{build_grpc_response, serve_local_grpc},
};

const NAME: &str = "rate-limit-service";
const SHOULD_RATE_LIMIT: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// `SERVING`. A health check response is encoded like a wrapped integer.
const HEALTH_SERVING: u32 = 1;
/// Envoy opens one connection for each worker thread, and more when their streams run out.
const CONNECTIONS_MAX: usize = 8_192;
/// Envoy's default limit of concurrent requests to a cluster.
const STREAMS_MAX: u32 = 1_024;
/// The usual limit of gRPC servers. Far above Envoy's limit for headers, so that a long one cannot fail the call.
const BODY_BYTES_MAX: usize = 4 << 20;
/// Envoy gives up after 20 ms by default.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

struct RateLimitServer {
    service: RateLimitService,
    views: ViewReader,
    tasks: TaskSupervisor,
}

/// Serves until `tasks` shut down, which is after the application has drained.
pub(crate) fn start_server(
    listen: SocketAddr,
    service: RateLimitService,
    views: ViewReader,
    tasks: &TaskSupervisor,
    metrics: &MetricsRegistry,
) -> Result<(), ListenError> {
    let mut acceptor = BoundedAcceptor::new(listen_tcp(listen)?, NAME, CONNECTIONS_MAX, metrics);
    let address = acceptor.local_addr().unwrap_or(listen);
    info!(%address, "serving the rate limit service");
    let server = Arc::new(RateLimitServer {
        service,
        views,
        tasks: tasks.clone(),
    });
    tasks.spawn_until_shutdown(NAME, ExitPolicy::StopProcess, async move {
        loop {
            let serving = Arc::clone(&server).serve_connection(acceptor.accept().await);
            server.tasks.spawn_until_shutdown(NAME, ExitPolicy::Ignore, serving);
        }
    });
    Ok(())
}

impl RateLimitServer {
    async fn serve_connection(self: Arc<Self>, accepted: AcceptedConnection) {
        let mut builder = http2::Builder::new(HyperExecutor(NAME, self.tasks.clone()));
        builder.max_concurrent_streams(STREAMS_MAX);
        // Envoy resets each call that times out, and a pause of this process makes many do so at once.
        builder.max_pending_accept_reset_streams(STREAMS_MAX as usize);
        let (reader, writer) = accepted.stream.into_split();
        let respond = move |request| Arc::clone(&self).respond(request);
        if let Err(error) = serve_local_grpc(&builder, reader, writer, respond).await {
            debug!(peer = %accepted.peer, %error, "rate limit service connection ended");
        }
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Body>, Status> {
        let frame = self.call(request).await.inspect_err(|status| {
            self.service.stats.failed.increment(1);
            warn_throttled(&self.service.stats.error_warning, status.message());
        })?;
        let trailers = HeaderMap::from_iter([(grpc::STATUS, HeaderValue::from_static("0"))]);
        Ok(build_grpc_response(stream::iter([
            Frame::data(frame),
            Frame::trailers(trailers),
        ])))
    }

    async fn call(&self, request: Request<Incoming>) -> Result<Bytes, Status> {
        let (head, body) = request.into_parts();
        // Checked first, because the body of a streaming method may never end.
        if ![SHOULD_RATE_LIMIT, HEALTH_CHECK].contains(&head.uri.path()) {
            return Err(Status::unimplemented(format!(
                "unknown method; call {SHOULD_RATE_LIMIT}"
            )));
        }
        let body = tokio::time::timeout(BODY_TIMEOUT, read_limited_body(body, BODY_BYTES_MAX))
            .await
            .map_err(|_| Status::deadline_exceeded("reading the call timed out"))?
            .ok_or_else(|| Status::invalid_argument("the call is incomplete or too large"))?;
        if head.uri.path() == HEALTH_CHECK {
            return Ok(encode_frame(&HEALTH_SERVING));
        }
        let request = decode_request(&body.to_bytes())?;
        Ok(encode_frame(&self.service.decide(&self.views.load(), &request)?))
    }
}
