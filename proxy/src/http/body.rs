//! Streams HTTP bodies frame by frame with backpressure. Bodies are never buffered whole, and the data from one read is
//! sent in one write.

use std::{
    io,
    ops::Deref,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use h2::Reason;
use http::{Extensions, HeaderMap, response};
use thiserror::Error;

use super::error::{self, ResetCode};

/// One frame of an HTTP body.
#[derive(Clone, Debug)]
pub(crate) enum BodyFrame {
    /// Body data; never empty.
    Data(Bytes),
    Trailers(Trailers),
}

/// The fields that follow a body.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trailers {
    pub(crate) headers: HeaderMap,
    /// Holds an `OriginalHead` if the trailers were first received as HTTP/1.
    pub(crate) extensions: Extensions,
}

impl From<HeaderMap> for Trailers {
    fn from(headers: HeaderMap) -> Self {
        let extensions = Extensions::new();
        Self { headers, extensions }
    }
}

impl Deref for Trailers {
    type Target = HeaderMap;

    fn deref(&self) -> &HeaderMap {
        &self.headers
    }
}

impl BodyFrame {
    /// The number of body bytes; 0 for trailers.
    pub(crate) fn data_len(&self) -> usize {
        match self {
            Self::Data(data) => data.len(),
            Self::Trailers(_) => 0,
        }
    }
}

/// An error while reading or writing an HTTP message.
#[derive(Debug, Error)]
pub(crate) enum BodyError {
    /// The peer closed the connection mid-message.
    #[error("connection closed early")]
    Closed,
    #[error("body length does not match content-length")]
    Length,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http2(#[from] h2::Error),
    #[error(transparent)]
    Mux(#[from] error::MuxError),
    #[error(transparent)]
    Http1(#[from] error::Http1ParseError),
}

impl BodyError {
    /// Whether this proxy rejected what the peer sent, as malformed or too large.
    pub(crate) fn is_malformed(&self) -> bool {
        match self {
            Self::Http1(_) => true,
            Self::Http2(error) => error.is_library() && is_protocol_violation(error),
            _ => false,
        }
    }

    /// Whether the peer reset the TCP connection, as its kernel does when a socket is closed with unread data.
    pub(crate) fn is_connection_reset(&self) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        matches!(self, Self::Io(error) if matches!(error.kind(), ConnectionReset | BrokenPipe))
    }

    /// Whether an HTTP/2 peer closed the connection over something that it was sent.
    pub(crate) fn is_connection_rejected(&self) -> bool {
        matches!(self, Self::Http2(error) if error.is_go_away() && error.is_remote() && is_protocol_violation(error))
    }

    /// Whether a message was not sent because the next proxy would not accept its header section.
    pub(crate) fn is_head_too_large(&self) -> bool {
        matches!(self, Self::Mux(error::MuxError::HeadTooLarge))
    }

    /// The code to pass on, if the sender reset its HTTP/2 stream.
    pub(crate) fn reset_code(&self) -> Option<ResetCode> {
        match self {
            Self::Http2(error) if error.is_reset() && error.is_remote() => error.reason().map(ResetCode::from_peer),
            Self::Mux(error::MuxError::ResetByApplication(code)) => Some(*code),
            _ => None,
        }
    }

    /// Whether an application reset its HTTP/2 stream. `INTERNAL_ERROR` from an HTTP/2 peer does not count, because
    /// proxies also send it when their application dies.
    pub(crate) fn is_reset_by_application(&self) -> bool {
        let is_certain = |code| code != ResetCode::INTERNAL_ERROR || matches!(self, Self::Mux(_));
        self.reset_code().is_some_and(is_certain)
    }

    /// Whether the peer is known not to have processed the request, which makes a retry safe.
    pub(crate) fn is_unprocessed(&self) -> bool {
        match self {
            // Streams above a GOAWAY's last stream ID were not processed.
            Self::Http2(error) => {
                error.reason() == Some(Reason::REFUSED_STREAM) || error.is_go_away() && error.is_remote()
            }
            Self::Mux(error) => *error == error::MuxError::Refused,
            _ => false,
        }
    }
}

/// Whether the error has a code that HTTP/2 implementations use for malformed or oversized headers.
fn is_protocol_violation(error: &h2::Error) -> bool {
    const CODES: [Reason; 4] = [
        Reason::PROTOCOL_ERROR,
        Reason::COMPRESSION_ERROR,
        Reason::FRAME_SIZE_ERROR,
        Reason::ENHANCE_YOUR_CALM,
    ];
    error.reason().is_some_and(|reason| CODES.contains(&reason))
}

/// The source of an HTTP body.
pub(crate) trait ReadBody: Send {
    /// Polls for the next frame; `None` at the end of the body.
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>>;

    /// Whether the body is complete. May return `false` until the end has been read.
    fn is_end_stream(&self) -> bool;

    /// Whether the rest of the body is small enough to read and discard.
    fn is_cheap_to_discard(&self) -> bool {
        self.is_end_stream()
    }

    /// Ready when the sender has disconnected, as far as the read side can detect.
    fn poll_disconnected(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    /// Reports that a write to the body's connection has failed. That write may have taken the reset that would have
    /// told the reader that the body is truncated.
    fn on_write_error(&mut self, _error: &BodyError) {}
}

impl<T: ReadBody> ReadBody for &mut T {
    fn on_write_error(&mut self, error: &BodyError) {
        (**self).on_write_error(error);
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        (**self).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        (**self).is_end_stream()
    }

    fn is_cheap_to_discard(&self) -> bool {
        (**self).is_cheap_to_discard()
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        (**self).poll_disconnected(cx)
    }
}

/// Receives each frame that is read from an [`ObservedBody`].
pub(crate) trait BodyObserver: Send {
    /// `frame` was just read from `body`; `None` marks the end.
    fn on_frame(&mut self, frame: Option<&BodyFrame>, body: &impl ReadBody);
}

/// Passes a body through unchanged and shows its frames to an observer.
pub(crate) struct ObservedBody<B, O> {
    pub(crate) body: B,
    pub(crate) observer: O,
}

impl<B: ReadBody, O: BodyObserver> ReadBody for ObservedBody<B, O> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        let frame = ready!(self.body.poll_frame(cx))?;
        self.observer.on_frame(frame.as_ref(), &self.body);
        Poll::Ready(Ok(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn is_cheap_to_discard(&self) -> bool {
        self.body.is_cheap_to_discard()
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.body.poll_disconnected(cx)
    }

    fn on_write_error(&mut self, error: &BodyError) {
        self.body.on_write_error(error);
    }
}

impl<B, O: Default> ObservedBody<B, O> {
    pub(crate) fn new(body: B) -> Self {
        let observer = O::default();
        Self { body, observer }
    }
}

pub(crate) struct EmptyBody;

impl ReadBody for EmptyBody {
    fn poll_frame(&mut self, _cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        Poll::Ready(Ok(None))
    }

    fn is_end_stream(&self) -> bool {
        true
    }
}

/// The sink for an HTTP body.
pub(crate) trait WriteBody: Send {
    /// Ready when another frame can be written.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>>;

    /// Writes a frame; call only after `poll_ready`. `last` ends the body.
    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError>;

    /// Ends a body whose final frame was written without `last`.
    fn finish(&mut self) -> Result<(), BodyError>;

    /// Flushes buffered frames.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>>;
}

/// Sends a response to the client: headers first, then the body.
pub(crate) trait ResponseWriter: WriteBody {
    /// Sends an informational (1xx) response.
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError>;

    /// Sends the response headers. `end_of_stream` means that there is no body. Status 101 accepts an upgrade, whatever
    /// the connection's protocol.
    fn send_head(&mut self, head: response::Parts, end_of_stream: bool) -> Result<(), BodyError>;

    /// Ready when the client has canceled the request or disconnected.
    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Disables HTTP/1 keep-alive, because the request's framing is unreliable or the next request should go elsewhere.
    fn close_after_response(&mut self) {}

    /// Sets the code that the client gets if the response is aborted and its protocol has reset codes.
    fn set_reset_code(&mut self, _code: ResetCode) {}

    /// Aborts the response so that the client cannot mistake it for complete.
    fn abort(&mut self) {}
}

/// Keeps a response in memory, and fails if its body is too large. The default discards the body.
#[derive(Default)]
pub(crate) struct CollectedResponse {
    pub(crate) head: Option<response::Parts>,
    pub(crate) body: Vec<u8>,
    pub(crate) trailers: HeaderMap,
    bytes_max: Option<usize>,
}

impl CollectedResponse {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max: Some(bytes_max),
            ..Self::default()
        }
    }
}

impl WriteBody for CollectedResponse {
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        Poll::Ready(Ok(()))
    }

    fn write_frame(&mut self, frame: BodyFrame, _last: bool) -> Result<(), BodyError> {
        let Some(bytes_max) = self.bytes_max else { return Ok(()) };
        match frame {
            BodyFrame::Data(data) if self.body.len() + data.len() > bytes_max => return Err(BodyError::Length),
            BodyFrame::Data(data) => self.body.extend_from_slice(&data),
            BodyFrame::Trailers(trailers) => self.trailers = trailers.headers,
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        Ok(())
    }

    fn poll_flush(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        Poll::Ready(Ok(()))
    }
}

impl ResponseWriter for CollectedResponse {
    fn send_informational(&mut self, _: response::Parts) -> Result<(), BodyError> {
        Ok(())
    }

    fn send_head(&mut self, head: response::Parts, _end_of_stream: bool) -> Result<(), BodyError> {
        self.head = self.bytes_max.map(|_| head);
        Ok(())
    }

    fn poll_disconnected(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

/// A transfer error, by the side that failed.
#[derive(Debug)]
pub(crate) enum TransferError<E = BodyError> {
    Read(E),
    Write(E),
}

/// State of copying one body from a reader to a writer. Polling can be paused and resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyTransfer {
    /// Frames are being copied.
    Copying,
    /// All frames were read; the writer is being flushed.
    Flushing,
    Done,
}

impl BodyTransfer {
    /// The initial state for `body`. An empty body starts in `Flushing` because its headers must still be sent.
    pub(crate) fn for_body(body: &impl ReadBody) -> Self {
        if body.is_end_stream() {
            Self::Flushing
        } else {
            Self::Copying
        }
    }

    pub(crate) fn is_done(self) -> bool {
        self == Self::Done
    }

    /// Copies frames until either side would block.
    pub(crate) fn poll(
        &mut self,
        from: &mut impl ReadBody,
        to: &mut impl WriteBody,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), TransferError>> {
        while *self == Self::Copying {
            ready!(to.poll_ready(cx)).map_err(TransferError::Write)?;
            let Poll::Ready(frame) = from.poll_frame(cx) else {
                // No more input for now, so flush. A pending flush continues on the next poll.
                let _ = to.poll_flush(cx).map_err(TransferError::Write)?;
                return Poll::Pending;
            };
            let frame = frame.map_err(TransferError::Read)?;
            let last = frame.is_none() || from.is_end_stream();
            match frame {
                Some(frame) => to.write_frame(frame, last).map_err(TransferError::Write)?,
                None => to.finish().map_err(TransferError::Write)?,
            }
            if last {
                *self = Self::Flushing;
            }
        }
        if *self == Self::Flushing {
            ready!(to.poll_flush(cx)).map_err(TransferError::Write)?;
            *self = Self::Done;
        }
        Poll::Ready(Ok(()))
    }
}
