//! HTTP/1. Requests that two parsers could frame differently are rejected to prevent request smuggling; everything else
//! is accepted. Forwarded messages are always re-serialized, never copied, but keep their sender's spelling.

mod client;
mod fields;
pub(crate) mod framing;
pub(crate) mod head;
pub(crate) mod reader;
mod server;
mod target;
#[cfg(test)]
mod tests;
pub(crate) mod writer;

pub(crate) use self::{
    client::Http1ResponseFuture,
    framing::BodyFraming,
    head::{RequestHead, ResponseHead},
    reader::Http1Reader,
    server::serve_http1_connection,
    writer::Http1Writer,
};
pub(crate) use super::{error::Http1ParseError, headers::HEADERS_MAX};

/// Maximum size of a message's header section, and of its trailers.
pub(crate) const HEAD_BYTES_MAX: usize = 64 * 1024;
