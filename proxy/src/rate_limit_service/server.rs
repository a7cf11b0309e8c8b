//! The listener of the rate limit service: unary gRPC over HTTP/2 without TLS.

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::TokioIo;
use mesh::{
    net::{
        http_client::read_limited_body,
        listen::{AcceptedConnection, BoundedAcceptor, ListenError, listen_tcp},
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, HyperExecutor, TaskSupervisor},
    subscribe::ViewReader,
};
use tonic::Status;
use tracing::{debug, info};

use super::{
    decision::RateLimitService,
    messages::{decode_request, encode_frame},
};
use crate::http::authority_header::AuthorityRewritingReader;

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
    tasks.spawn(NAME, ExitPolicy::StopProcess, async move {
        let tasks = &server.tasks;
        while let Some(accepted) = tasks.shutdown().run_until_triggered(acceptor.accept()).await {
            tasks.spawn(NAME, ExitPolicy::Ignore, Arc::clone(&server).serve_connection(accepted));
        }
    });
    Ok(())
}

impl RateLimitServer {
    async fn serve_connection(self: Arc<Self>, accepted: AcceptedConnection) {
        let AcceptedConnection {
            stream,
            peer,
            slot: _slot,
        } = accepted;
        let stop = self.tasks.shutdown().clone();
        let mut builder = http2::Builder::new(HyperExecutor(NAME, self.tasks.clone()));
        builder.max_concurrent_streams(STREAMS_MAX);
        // Envoy resets each call that times out, and a pause of this process makes many do so at once.
        builder.max_pending_accept_reset_streams(STREAMS_MAX as usize);
        let service = service_fn(move |request: Request<Incoming>| Arc::clone(&self).respond(request));
        let (reader, writer) = stream.into_split();
        let io = TokioIo::new(tokio::io::join(AuthorityRewritingReader::new(reader), writer));
        let serving = Box::pin(builder.serve_connection(io, service));
        if let Some(Err(error)) = stop.run_until_triggered(serving).await {
            debug!(%peer, %error, "rate limit service connection ended");
        }
    }

    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        Ok(match self.call(request).await {
            Ok(frame) => build_response(frame),
            Err(status) => {
                self.service.stats.failed.increment(1);
                self.service.stats.error_warning.log(status.message());
                status.into_http()
            }
        })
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

fn build_response(frame: Bytes) -> Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let frames = [Frame::data(frame), Frame::trailers(trailers)].map(Ok::<_, Infallible>);
    let mut response = Response::new(Body::new(StreamBody::new(futures_util::stream::iter(frames))));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
