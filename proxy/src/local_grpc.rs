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
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::{Status, body::Body};

use crate::http::authority_header::AuthorityRewritingReader;

/// Serves one connection with the limits in `builder`. `handle` returns a call's response.
pub(crate) async fn serve_local_grpc<F>(
    builder: &http2::Builder<HyperExecutor>,
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    handle: impl Fn(Request<Incoming>) -> F,
) -> hyper::Result<()>
where
    F: Future<Output = Result<Response<Body>, Status>> + Send + 'static,
{
    let io = TokioIo::new(tokio::io::join(AuthorityRewritingReader::new(reader), writer));
    let respond =
        |result: Result<Response<Body>, Status>| Ok::<_, Infallible>(result.unwrap_or_else(Status::into_http));
    let mut serving = Box::pin(builder.serve_connection(io, service_fn(move |request| handle(request).map(respond))));
    if let Some(ended) = HANDOVER.replaced.run_until_triggered(&mut serving).await {
        return ended;
    }
    serving.as_mut().graceful_shutdown();
    serving.await
}

/// Decodes the body of a unary call.
pub(crate) fn decode_unary_request<M: Message + Default>(body: &[u8]) -> Result<M, Status> {
    match body.split_first_chunk::<5>() {
        Some((&[0, length @ ..], message)) if u32::from_be_bytes(length) as usize == message.len() => {
            M::decode(message).map_err(|error| Status::invalid_argument(error.to_string()))
        }
        Some((&[1, ..], _)) => Err(Status::unimplemented("compressed messages are not supported")),
        _ => Err(Status::invalid_argument("the body is not one gRPC message")),
    }
}

pub(crate) fn build_grpc_response(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> Response<Body> {
    let mut response = Response::new(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}
