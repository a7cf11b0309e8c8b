//! HTTP/2, used with applications and third-party proxies. Batches writes once per poll, exposes streams as bodies and
//! checks liveness with pings.

mod client;
mod pool;
mod server;
mod stream;
mod window;
mod wire;

use tokio::io::AsyncRead;

pub(crate) use self::{
    client::{Http2Connection, Http2ResponseFuture, open_http2_connection},
    pool::{Http2ConnectionPool, Http2SendError, register_queued_counter},
    server::{Http2Responder, serve_http2_connection},
    stream::{Http2RecvBody, Http2SendBody},
    wire::{BatchedIo, ReadAheadSocket},
};
use super::http1::Http1Reader;

/// Maximum header list size.
const HEAD_BYTES_MAX: u32 = super::http1::HEAD_BYTES_MAX as u32;
/// The HTTP/2 client connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Reads the first bytes of a connection and returns whether they are the HTTP/2 preface.
pub(crate) async fn detect_http2_preface(reader: &mut Http1Reader<impl AsyncRead + Unpin + Send>) -> bool {
    while PREFACE.starts_with(reader.peek()) {
        if reader.peek().len() == PREFACE.len() || !reader.read_more().await {
            break;
        }
    }
    reader.peek().starts_with(PREFACE)
}
