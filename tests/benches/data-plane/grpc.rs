//! gRPC load: unary calls over one connection, directly on `h2`.

use std::net::SocketAddr;

use anyhow::Context as _;
use bytes::Bytes;
use h2::client::SendRequest;
use http::{Method, Request, StatusCode, header};
use mesh::runtime::clock;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{
    backend::BODY_BYTES,
    load::{MeasurementRecorder, connect_nodelay, run_clients},
};

/// A 64-byte message with its gRPC prefix.
static REQUEST_MESSAGE: [u8; 69] = {
    let mut message = [b'q'; 69];
    (message[0], message[1], message[2], message[3], message[4]) = (0, 0, 0, 0, 64);
    message
};

/// Runs `streams` concurrent closed loops of unary calls.
pub(crate) async fn run_grpc_load(
    tally: &MeasurementRecorder,
    to: SocketAddr,
    authority: &str,
    streams: usize,
) -> anyhow::Result<()> {
    let uri = format!("http://{authority}/bench.Pay/Ask");
    let call = async |sender| send_unary_call(sender, &uri).await;
    run_http2_load(tally, connect_nodelay(to).await?, streams, call).await
}

/// Runs `streams` concurrent closed loops of `call` on one connection.
pub(crate) async fn run_http2_load(
    tally: &MeasurementRecorder,
    io: impl AsyncRead + AsyncWrite + Unpin,
    streams: usize,
    call: impl AsyncFn(SendRequest<Bytes>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (sender, connection) = h2::client::handshake(io).await?;
    let client = async || loop {
        let began = clock::now();
        call(sender.clone()).await?;
        tally.record_response(began);
    };
    tokio::select! {
        failed = run_clients((0..streams).map(|_| client())) => failed,
        ended = connection => Err(ended.err().map_or_else(|| anyhow::anyhow!("the connection was closed"), Into::into)),
    }
}

pub(crate) async fn send_unary_call(sender: SendRequest<Bytes>, uri: &str) -> anyhow::Result<()> {
    let request = Request::builder()
        .method(Method::POST)
        .uri(uri)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .header(header::USER_AGENT, "bench")
        .body(())?;
    let (response, mut stream) = sender.ready().await?.send_request(request, false)?;
    stream.send_data(Bytes::from_static(&REQUEST_MESSAGE), true)?;
    let (head, mut body) = response.await?.into_parts();
    anyhow::ensure!(head.status == StatusCode::OK, "unexpected response: {head:?}");
    let mut bytes = 0;
    while let Some(data) = body.data().await {
        let count = data?.len();
        body.flow_control().release_capacity(count)?;
        bytes += count;
    }
    let trailers = body.trailers().await?;
    let trailers = trailers.with_context(|| format!("response has no trailers: {head:?}"))?;
    let is_good = trailers.get("grpc-status").is_some_and(|status| status == "0");
    anyhow::ensure!(
        bytes == BODY_BYTES && is_good,
        "unexpected response: {bytes} bytes, {trailers:?}"
    );
    Ok(())
}
