//! Serves gRPC without TLS to programs on this host. Callers accept the connections and decide who may call.

use std::convert::Infallible;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use http::{HeaderValue, Request, Response, header::CONTENT_TYPE};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::TokioIo;
use mesh::runtime::{HyperExecutor, handover::HANDOVER};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::{Status, body::Body};

use crate::http::authority_header::AuthorityRewritingReader;

/// Serves one connection with the limits in `builder`. `handle` returns the frames of a call's response.
pub(crate) async fn serve_local_grpc<F, S>(
    builder: &http2::Builder<HyperExecutor>,
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    handle: impl Fn(Request<Incoming>) -> F,
) -> hyper::Result<()>
where
    F: Future<Output = Result<S, Status>> + Send + 'static,
    S: Stream<Item = Frame<Bytes>> + Send + 'static,
{
    let io = TokioIo::new(tokio::io::join(AuthorityRewritingReader::new(reader), writer));
    let respond =
        |result: Result<S, Status>| Ok::<_, Infallible>(result.map_or_else(Status::into_http, build_response));
    let mut serving = Box::pin(builder.serve_connection(io, service_fn(move |request| handle(request).map(respond))));
    if let Some(ended) = HANDOVER.replaced.run_until_triggered(&mut serving).await {
        return ended;
    }
    serving.as_mut().graceful_shutdown();
    serving.await
}

fn build_response(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> Response<Body> {
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}
