//! Deadlines for a client that is not trusted to make progress: for the request headers, the request body, reading the
//! response, and the time between requests. They wrap the HTTP/1 and HTTP/2 servers, so a sidecar pays nothing for them.

mod connection;
mod request;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub(crate) use self::{
    connection::{ActivityReader, ConnectionActivity, ConnectionDeadline},
    request::handle_with_deadlines,
};

/// How long a client may take in each phase.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientTimeouts {
    /// For the headers of a connection's first request, and in HTTP/1 for later ones from their first byte.
    pub(crate) head: Duration,
    /// For each KiB of a request body. Only the time spent waiting for the client counts.
    pub(crate) body: Duration,
    /// For accepting the next part of a response.
    pub(crate) write: Duration,
    /// For a connection without requests.
    pub(crate) idle: Duration,
    /// Replaces `body` for a gRPC call, which may pause between messages. Data in either direction restarts it.
    pub(crate) stream_idle: Duration,
}

/// The deadline that a client missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientTimeout {
    Head,
    Body,
    Write,
    Idle,
}
