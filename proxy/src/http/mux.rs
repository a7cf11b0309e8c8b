//! The multiplexing protocol that Isthmus proxies use with each other inside TLS (see [`MuxVersion`]); all other
//! peers use HTTP/2. It does what a proxy needs from HTTP/2 at half the cost: headers are not compressed, and a short
//! exchange needs no control frames.
//!
//! A frame starts with its type (1 byte; the high bit marks end of stream), length (3 bytes) and stream ID (4 bytes),
//! in network byte order:
//!
//! | type | payload |
//! |---|---|
//! | 1 request | method, authority, path, upgrade protocol; then headers |
//! | 2 response | status (2 bytes); then headers. 1xx responses precede the final one |
//! | 3 data | bytes |
//! | 4 trailers | headers |
//! | 5 reset | a reason (1 byte), and optionally the application's HTTP/2 error code (4 bytes); ends the stream in both directions |
//! | 6 credit | additional data bytes that may be sent on the stream (4 bytes); on stream 0, in burst frames |
//! | 7 ping, 8 pong | empty |
//! | 9 retire | empty; the connection accepts no new requests |
//! | 10 burst | bytes, counted against the connection's burst window instead of the stream's window |
//!
//! A string is a 2-byte length followed by its bytes; a header is two strings. The client opens streams, numbered from
//! 1.

mod bulk;
mod drive;
mod frame;
mod slot;
mod state;
mod stream;
#[cfg(test)]
mod tests;
mod window;

pub(crate) use self::{
    drive::{MuxClientConnection, open_mux_connection, serve_mux_connection},
    stream::{MuxRecvBody, MuxResponseFuture, MuxSendBody},
};
pub(crate) use super::error::MuxError;
use super::memory::{FlowControlWindows, MemoryBudget};

/// Initial flow control window of a stream. It grows as data is read.
const WINDOW_BYTES: u32 = 32 * 1024;
/// Bytes that one stream may send in burst frames during its life.
const BURST_BYTES_MAX: u32 = 1 << 20;
/// Maximum frame payload size.
const PAYLOAD_BYTES_MAX: usize = 64 * 1024;
/// How much of a body can have been taken for a stream that its receiver has not begun to read.
pub(crate) const UNREAD_BYTES_MAX: usize = (WINDOW_BYTES + BURST_BYTES_MAX) as usize + PAYLOAD_BYTES_MAX;

/// The protocol version of a connection, selected by ALPN. Anything that a released proxy would reject, or would pass to
/// its application, is sent only on `V2`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MuxVersion {
    /// `isthmus/1`
    V1,
    /// `isthmus/2`
    V2,
}

impl MuxVersion {
    /// Returns `None` if ALPN selected another protocol, or none.
    pub(crate) fn from_alpn(negotiated: Option<&[u8]>) -> Option<Self> {
        match negotiated? {
            b"isthmus/1" => Some(Self::V1),
            b"isthmus/2" => Some(Self::V2),
            _ => None,
        }
    }
}

/// Fuzz entry point. Feeds `bytes`, split at `cut`, to a connection and summarizes the parsed requests, the output size
/// and the result.
pub(crate) fn fuzz_connection(bytes: &[u8], cut: usize, is_server: bool) -> String {
    use std::fmt::Write;

    let memory = MemoryBudget::default();
    // A long round trip, so that burst frames are allowed.
    let path = FlowControlWindows::for_round_trip(std::time::Duration::from_millis(100));
    let mut state = state::MuxConnectionState::new(MuxVersion::V2, is_server.then_some(4), path, &memory);
    if !is_server {
        let (head, ()) = http::Request::new(()).into_parts();
        // Cannot fail on a new connection.
        let _ = state.open_stream(&head, None, false);
    }
    let (mut requests, mut text) = (Vec::new(), String::new());
    let (begin, rest) = bytes.split_at(cut.min(bytes.len()));
    let fed = state.feed(begin, &mut requests);
    let fed = fed.and_then(|()| state.feed(rest, &mut requests));
    if !is_server {
        // A response is decoded when it is taken.
        let cx = std::task::Context::from_waker(std::task::Waker::noop());
        while let std::task::Poll::Ready(Ok(_)) = state.poll_response(1, &cx) {}
    }
    let fed = fed.and(state.closed.map_or(Ok(()), Err));
    for request in requests {
        let head = &request.head;
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{} {} {:?}; ", head.method, head.uri, head.headers);
    }
    text + &format!("{} {fed:?}", state.out.len())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ResetReason {
    /// The sender no longer needs the stream or cannot continue.
    Cancelled = 1,
    /// The request was not processed.
    Refused = 2,
}
