//! Writes HTTP/1 messages to one connection. Headers and any available body data are sent in one write.

use std::{
    future::poll_fn,
    io::Write,
    pin::Pin,
    task::{Context, Poll, ready},
};

use http::{
    HeaderMap, HeaderValue, Method, StatusCode, Version,
    header::{COOKIE, TE},
    request, response,
};
use mesh::net::close::deliver_on_close;
use tokio::{io::AsyncWrite, net::TcpStream};

use crate::http::{
    body::{BodyError, BodyFrame, WriteBody},
    buffers::WriteBuffer,
    headers,
    headers::parse_content_length,
    http1::target,
    original::OriginalHead,
    relay::begin_relay,
    upgrade::UpgradeBody,
};

/// Buffered bytes at which `poll_ready` applies backpressure.
const BUFFERED_BYTES_MAX: usize = 16 * 1024;
/// Digits of the largest `u64`.
const DECIMAL_DIGITS_MAX: usize = 20;

/// A header's lower-case name and its value.
type HeaderLine<'a> = (&'a str, &'a [u8]);

/// How the body being written is delimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyEncoding {
    /// `Content-Length`, with the number of bytes left.
    Length(u64),
    Chunked,
    /// The body ends when the write half is shut down.
    Close,
}

/// The write half of an HTTP/1 connection.
#[derive(Debug)]
pub(crate) struct Http1Writer<W> {
    io: W,
    out: WriteBuffer,
    ending: BodyEncoding,
    /// Shut down the write half after the next flush.
    shutdown_pending: bool,
    /// Finds the socket beneath `io`. Set if the peer could mistake the death of this process for a clean close.
    find_socket: Option<fn(&W) -> &TcpStream>,
}

impl<W: AsyncWrite + Unpin + Send> Http1Writer<W> {
    pub(crate) fn new(io: W) -> Self {
        Self {
            io,
            out: WriteBuffer::default(),
            ending: BodyEncoding::Length(0),
            shutdown_pending: false,
            find_socket: None,
        }
    }

    pub(crate) fn get_ref(&self) -> &W {
        &self.io
    }

    /// A writer for a plaintext socket. While data that ends with the connection is unfinished, closing resets it.
    pub(crate) fn for_socket(io: W) -> Self
    where
        W: AsRef<TcpStream>,
    {
        Self {
            find_socket: Some(<W as AsRef<TcpStream>>::as_ref),
            ..Self::new(io)
        }
    }

    /// The socket of a writer that was created with [`Self::for_socket`].
    pub(crate) fn socket(&self) -> Option<&TcpStream> {
        self.find_socket.map(|find| find(&self.io))
    }

    pub(crate) fn io_mut(&mut self) -> &mut W {
        &mut self.io
    }

    pub(crate) fn into_io(self) -> W {
        self.io
    }

    /// Shuts down the write half.
    pub(crate) async fn close(&mut self) {
        // Ignore the error: the peer may already have disconnected.
        let _ = poll_fn(|cx| Pin::new(&mut self.io).poll_shutdown(cx)).await;
        self.socket().into_iter().for_each(deliver_on_close);
    }

    /// Switches to writing raw bytes until the connection closes.
    pub(crate) fn start_tunnel(&mut self) {
        self.ending = BodyEncoding::Close;
        begin_relay(self.socket());
    }

    /// Writes the request headers in origin-form. `end_of_stream` means that there is no body; `upgrade` requests a
    /// protocol switch. Returns whether the connection can be reused.
    pub(crate) fn write_request_head(
        &mut self,
        head: &request::Parts,
        end_of_stream: bool,
        upgrade: Option<&HeaderValue>,
    ) -> bool {
        let original = head.extensions.get::<OriginalHead>();
        let method_has_body = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
        let declared = parse_content_length(&head.headers);
        // A request without a body must not keep another length, or the server would read the next request as its body.
        // Some servers require a length for these methods, so it is omitted only if an HTTP/1 client omitted it too.
        let is_unframed = || original.is_some_and(|original| !original.names.contains("transfer-encoding"));
        let upgrade_body = upgrade.and_then(|_| head.extensions.get::<UpgradeBody>());
        let length = if let Some(UpgradeBody(data)) = upgrade_body {
            Some(data.len() as u64)
        } else if end_of_stream {
            (declared.is_some() || method_has_body && !is_unframed()).then_some(0)
        } else {
            declared
        };
        self.ending = match length {
            Some(length) => BodyEncoding::Length(length),
            None if end_of_stream => BodyEncoding::Length(0),
            None => BodyEncoding::Chunked,
        };
        // Some servers ignore a body on other methods and would parse it as the next request, so do not reuse the
        // connection.
        let has_unexpected_body = !end_of_stream && !method_has_body;
        let connection = match upgrade {
            Some(_) => Some("Upgrade"),
            None => head.headers.contains_key(TE).then_some("te"),
        };
        // HTTP/2 may split `Cookie` into several headers; HTTP/1 needs them joined (RFC 9113, 8.2.3).
        let cookie = original.is_none().then(|| join_cookies(&head.headers)).flatten();
        let mut digits = [0; DECIMAL_DIGITS_MAX];
        let host = head.uri.authority().map(|host| ("host", host.as_str().as_bytes()));
        let added = [
            cookie.as_deref().map(|cookie| ("cookie", cookie)),
            connection.map(|option| ("connection", option.as_bytes())),
            upgrade.map(|protocol| ("upgrade", protocol.as_bytes())),
            has_unexpected_body.then_some(("connection", &b"close"[..])),
            framing_header(length, self.ending, &mut digits),
        ];
        let own = end_to_end_headers(&head.headers).filter(|(name, _)| cookie.is_none() || *name != "cookie");
        let out = self.out.bytes();
        out.extend_from_slice(head.method.as_str().as_bytes());
        out.push(b' ');
        target::write_target(out, head, original);
        out.extend_from_slice(b" HTTP/1.1\r\n");
        write_header_section(
            out,
            original,
            host.into_iter().chain(own).chain(added.into_iter().flatten()),
        );
        if let Some(UpgradeBody(data)) = upgrade_body {
            out.extend_from_slice(data);
            self.ending = BodyEncoding::Length(0);
        }
        !has_unexpected_body
    }

    /// Writes the headers of an informational or final response.
    pub(crate) fn write_response_head(&mut self, head: &response::Parts, framing: ResponseFraming) {
        let original = head.extensions.get::<OriginalHead>();
        let reason = original.and_then(|original| original.reason.as_deref());
        let out = self.out.bytes();
        out.extend_from_slice(b"HTTP/1.1 ");
        out.extend_from_slice(head.status.as_str().as_bytes());
        out.push(b' ');
        out.extend_from_slice(reason.unwrap_or(head.status.canonical_reason().unwrap_or_default().as_bytes()));
        out.extend_from_slice(b"\r\n");
        let mut digits = [0; DECIMAL_DIGITS_MAX];
        let added = [
            framing.connection.map(|option| ("connection", option.as_bytes())),
            framing.upgrade.map(|protocol| ("upgrade", protocol.as_bytes())),
            framing_header(framing.length, framing.ending, &mut digits),
        ];
        write_header_section(
            out,
            original,
            end_to_end_headers(&head.headers).chain(added.into_iter().flatten()),
        );
        self.ending = framing.ending;
        if self.ending == BodyEncoding::Close {
            begin_relay(self.socket());
        }
    }
}

/// The connection and framing headers to add to a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseFraming<'a> {
    /// The value of the `Connection` header.
    pub(crate) connection: Option<&'static str>,
    /// The protocol that the connection switches to.
    pub(crate) upgrade: Option<&'a HeaderValue>,
    pub(crate) ending: BodyEncoding,
    /// The `Content-Length` to declare, even if the body is omitted.
    pub(crate) length: Option<u64>,
}

impl ResponseFraming<'_> {
    /// Framing for a 1xx response.
    pub(crate) const INTERIM: Self = Self {
        connection: None,
        upgrade: None,
        ending: BodyEncoding::Length(0),
        length: None,
    };

    /// Chooses the framing for a final response. `end_of_stream` means that there is no body.
    pub(crate) fn for_response(head: &response::Parts, end_of_stream: bool, request: &Http1RequestInfo) -> Self {
        let bodiless = head.status.is_informational() || head.status == StatusCode::NO_CONTENT;
        let bare = bodiless || request.method_is_head || head.status == StatusCode::NOT_MODIFIED;
        let length = parse_content_length(&head.headers).filter(|length| !bodiless || *length == 0);
        let length = if end_of_stream && !bare { Some(0) } else { length };
        let ending = match length {
            _ if bare => BodyEncoding::Length(0),
            Some(length) => BodyEncoding::Length(length),
            None if request.version == Version::HTTP_10 => BodyEncoding::Close,
            None => BodyEncoding::Chunked,
        };
        let connection = match (request.keep_alive && ending != BodyEncoding::Close, request.version) {
            (false, _) => Some("close"),
            (true, Version::HTTP_10) => Some("keep-alive"),
            (true, _) => None,
        };
        Self {
            connection,
            upgrade: None,
            ending,
            length,
        }
    }
}

/// The properties of a request that affect the framing of its response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Http1RequestInfo {
    pub(crate) version: Version,
    pub(crate) method_is_head: bool,
    /// Whether the connection can be reused afterward.
    pub(crate) keep_alive: bool,
}

/// Returns `Content-Length` or `Transfer-Encoding`, if either applies. `digits` holds the formatted length.
fn framing_header(
    length: Option<u64>,
    ending: BodyEncoding,
    digits: &mut [u8; DECIMAL_DIGITS_MAX],
) -> Option<HeaderLine<'_>> {
    let Some(mut length) = length else {
        return (ending == BodyEncoding::Chunked).then_some(("transfer-encoding", b"chunked"));
    };
    let mut start = digits.len();
    loop {
        start -= 1;
        digits[start] = b'0' + (length % 10) as u8;
        length /= 10;
        if length == 0 {
            return Some(("content-length", &digits[start..]));
        }
    }
}

/// Returns the values of `Cookie` as one, if there are several.
fn join_cookies(map: &HeaderMap) -> Option<Vec<u8>> {
    let cookies = map.get_all(COOKIE);
    cookies.iter().nth(1)?;
    let parts: Vec<_> = cookies.iter().map(HeaderValue::as_bytes).collect();
    Some(parts.join(&b"; "[..]))
}

/// Skips connection-specific headers from another hop, so that they cannot affect framing here.
fn end_to_end_headers(map: &HeaderMap) -> impl Iterator<Item = HeaderLine<'_>> {
    let kept = map.iter().filter(|(name, _)| !headers::is_connection_header(name));
    kept.map(|(name, value)| (name.as_str(), value.as_bytes()))
}

/// Writes headers in their sender's case and order, if known, and the empty line that ends them.
fn write_header_section<'a>(
    out: &mut Vec<u8>,
    original: Option<&OriginalHead>,
    lines: impl Iterator<Item = HeaderLine<'a>>,
) {
    let mut write_line = |name: &[u8], value: &[u8]| {
        out.extend_from_slice(name);
        out.extend_from_slice(b": ");
        out.extend_from_slice(value);
        out.extend_from_slice(b"\r\n");
    };
    match original {
        Some(original) => original.names.restore(lines, write_line),
        None => lines.for_each(|(name, value)| write_line(name.as_bytes(), value)),
    }
    out.extend_from_slice(b"\r\n");
}

impl<W: AsyncWrite + Unpin + Send> WriteBody for Http1Writer<W> {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        if self.out.len() >= BUFFERED_BYTES_MAX {
            ready!(self.out.poll_drain(&mut self.io, cx))?;
        }
        Poll::Ready(Ok(()))
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        let out = self.out.bytes();
        match (frame, &mut self.ending) {
            (BodyFrame::Data(data), BodyEncoding::Length(left)) => {
                *left = left.checked_sub(data.len() as u64).ok_or(BodyError::Length)?;
                out.extend_from_slice(&data);
            }
            (BodyFrame::Data(data), BodyEncoding::Chunked) => {
                // Writing to a `Vec` cannot fail.
                let _ = write!(out, "{:x}\r\n", data.len());
                out.extend_from_slice(&data);
                out.extend_from_slice(b"\r\n");
            }
            (BodyFrame::Data(data), BodyEncoding::Close) => out.extend_from_slice(&data),
            (BodyFrame::Trailers(trailers), BodyEncoding::Chunked) => {
                out.extend_from_slice(b"0\r\n");
                write_header_section(out, trailers.extensions.get(), end_to_end_headers(&trailers));
                self.ending = BodyEncoding::Length(0);
            }
            // Only chunked bodies can carry trailers.
            (BodyFrame::Trailers(_), BodyEncoding::Length(_) | BodyEncoding::Close) => {}
        }
        if last { self.finish() } else { Ok(()) }
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        match self.ending {
            BodyEncoding::Length(0) => {}
            BodyEncoding::Length(_) => return Err(BodyError::Length),
            BodyEncoding::Chunked => self.out.bytes().extend_from_slice(b"0\r\n\r\n"),
            BodyEncoding::Close => self.shutdown_pending = true,
        }
        self.ending = BodyEncoding::Length(0);
        Ok(())
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        if self.out.len() > 0 {
            ready!(self.out.poll_drain(&mut self.io, cx))?;
        }
        if self.shutdown_pending {
            ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
            self.shutdown_pending = false;
            self.socket().into_iter().for_each(deliver_on_close);
        }
        Poll::Ready(Ok(()))
    }
}
