//! Reads HTTP/1 messages from one connection. Holds a buffer only while it has unconsumed bytes.

use std::{
    future::poll_fn,
    io,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Chain, Join};

use super::{
    Http1ParseError, RequestHead, ResponseHead,
    framing::{BodyFraming, DecodeStep},
    head,
};
use crate::http::{
    body::{BodyError, BodyFrame, ReadBody},
    buffers::{self, READS_MAX},
    relay::is_reset_before_fin,
};

/// Maximum unread body bytes to discard in order to reuse the connection. With more, it is closed.
const DISCARD_BYTES_MAX: usize = 256 * 1024;
/// Time limit for discarding an unread body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum pipelined bytes to buffer while a request awaits its response.
const READ_AHEAD_BYTES_MAX: usize = 64 * 1024;

/// How long to keep discarding a client's input before closing.
const LINGER: Duration = Duration::from_secs(10);

/// The read half of an HTTP/1 connection.
#[derive(Debug)]
pub(crate) struct Http1Reader<R> {
    io: R,
    bytes: BytesMut,
    closed: bool,
    /// The connection was reset and the error has been taken, so its EOF is not a clean one.
    was_reset: bool,
    /// Pipelined input was dropped, so no further message can be parsed.
    has_dropped_input: bool,
}

impl<R: AsyncRead + Unpin + Send> Http1Reader<R> {
    pub(crate) fn new(io: R) -> Self {
        Self {
            io,
            bytes: BytesMut::new(),
            closed: false,
            was_reset: false,
            has_dropped_input: false,
        }
    }

    /// Joins both halves into one stream, which starts with the unconsumed bytes.
    pub(crate) fn join_with_writer<W: AsyncWrite>(self, write: W) -> Join<Chain<io::Cursor<BytesMut>, R>, W> {
        tokio::io::join(io::Cursor::new(self.bytes).chain(self.io), write)
    }

    /// Reads from the socket once, and sets `closed` at end of stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, bytes, closed, .. } = self;
        buffers::poll_read_buffered(io, cx, |read| {
            *closed |= read.is_empty();
            bytes.extend_from_slice(read);
        })
    }

    /// Polls for the next request. Returns `None` if the connection closed between requests.
    pub(crate) fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<RequestHead>, BodyError>> {
        loop {
            if !self.bytes.is_empty()
                && let Some(request) = head::parse_request(&mut self.bytes)?
            {
                return Poll::Ready(Ok(Some(request)));
            }
            if self.closed {
                return Poll::Ready(self.bytes.is_empty().then_some(None).ok_or(BodyError::Closed));
            }
            self.release_empty_buffer();
            ready!(self.poll_fill(cx))?;
        }
    }

    /// Polls for the next informational or final response.
    pub(crate) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<ResponseHead, BodyError>> {
        loop {
            if !self.bytes.is_empty()
                && let Some(response) = head::parse_response(&mut self.bytes)?
            {
                return Poll::Ready(Ok(response));
            }
            let filled = match self.closed {
                true => Err(BodyError::Closed),
                false => ready!(self.poll_fill(cx)).map_err(BodyError::Io),
            };
            // A server that has begun to respond has processed the request.
            if filled.is_err() && !self.bytes.trim_ascii().is_empty() {
                return Poll::Ready(Err(Http1ParseError::Truncated.into()));
            }
            filled?;
        }
    }

    /// Waits for more input. Returns `false` once the connection is closed.
    pub(crate) async fn read_more(&mut self) -> bool {
        self.release_empty_buffer();
        self.was_reset |= poll_fn(|cx| self.poll_fill(cx)).await.is_err();
        self.closed |= self.was_reset;
        !self.closed
    }

    /// Whether [`Self::read_more`] has ended with an error.
    pub(crate) fn was_reset(&self) -> bool {
        self.was_reset
    }

    /// Whether another message can be read.
    pub(crate) fn can_read_next(&self) -> bool {
        !self.has_dropped_input
    }

    /// Returns the buffered, unconsumed bytes.
    pub(crate) fn peek(&self) -> &[u8] {
        &self.bytes
    }

    /// Frees the buffer if it is empty, so that an idle connection holds no memory.
    fn release_empty_buffer(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = BytesMut::new();
        }
    }

    /// Whether an idle connection has closed or received unexpected data. Only reads if the reactor has reported
    /// readiness.
    pub(crate) fn is_stale(&mut self) -> bool {
        let mut cx = Context::from_waker(std::task::Waker::noop());
        self.closed || !self.bytes.is_empty() || self.poll_fill(&mut cx).is_ready()
    }

    /// Discards input until the peer closes. Closing while a client is still sending would reset the connection and
    /// could destroy the unread response.
    pub(crate) async fn discard_until_closed(&mut self) {
        let reading = async {
            self.bytes = BytesMut::new();
            while self.read_more().await {
                self.bytes.clear();
            }
        };
        // On timeout, close anyway.
        let _ = tokio::time::timeout(LINGER, reading).await;
    }

    /// Returns a reader for the body that follows the headers.
    pub(crate) fn body(&mut self, framing: BodyFraming) -> Http1Body<'_, R> {
        Http1Body { reader: self, framing }
    }
}

#[derive(Debug)]
pub(crate) struct Http1Body<'a, R> {
    reader: &'a mut Http1Reader<R>,
    framing: BodyFraming,
}

impl<R: AsyncRead + Unpin + Send> Http1Body<'_, R> {
    /// Discards the rest of the body, within size and time limits. Returns whether the connection can be reused.
    pub(crate) async fn discard(&mut self) -> bool {
        if self.is_end_stream() {
            return true;
        }
        let mut left = DISCARD_BYTES_MAX;
        let reading = async {
            while !self.is_end_stream() {
                match poll_fn(|cx| self.poll_frame(cx)).await {
                    Ok(Some(BodyFrame::Data(data))) if data.len() <= left => left -= data.len(),
                    Ok(Some(BodyFrame::Trailers(_)) | None) => {}
                    _ => return false,
                }
            }
            true
        };
        tokio::time::timeout(DISCARD_TIMEOUT, reading).await.unwrap_or(false)
    }
}

impl<R: AsyncRead + Unpin + Send> ReadBody for Http1Body<'_, R> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        loop {
            match self.framing.decode(&mut self.reader.bytes)? {
                DecodeStep::Frame(piece) => return Poll::Ready(Ok(Some(piece))),
                DecodeStep::Done => return Poll::Ready(Ok(None)),
                DecodeStep::NeedMore if !self.reader.closed => ready!(self.reader.poll_fill(cx))?,
                DecodeStep::NeedMore if matches!(self.framing, BodyFraming::Close) && !self.reader.was_reset => {
                    self.framing = BodyFraming::Length(0);
                    return Poll::Ready(Ok(None));
                }
                DecodeStep::NeedMore => return Poll::Ready(Err(BodyError::Closed)),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.framing.is_complete()
    }

    fn on_write_error(&mut self, error: &BodyError) {
        self.reader.was_reset |= matches!(error, BodyError::Io(error) if is_reset_before_fin(error));
    }

    fn is_cheap_to_discard(&self) -> bool {
        match self.framing {
            _ if self.reader.has_dropped_input => false,
            BodyFraming::Length(left) => left <= DISCARD_BYTES_MAX as u64,
            _ => self.is_end_stream(),
        }
    }

    /// Reads ahead to detect a client that disconnects while waiting. Input is kept for the next request; above
    /// `READ_AHEAD_BYTES_MAX` it is dropped and the connection closes after this response.
    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.framing.is_complete() {
            return Poll::Pending;
        }
        let reader = &mut *self.reader;
        for _ in 0..READS_MAX {
            if reader.closed {
                return Poll::Ready(());
            }
            if reader.has_dropped_input || reader.bytes.len() > READ_AHEAD_BYTES_MAX {
                reader.has_dropped_input = true;
                reader.bytes = BytesMut::new();
            }
            reader.closed |= ready!(reader.poll_fill(cx)).is_err();
        }
        // Yield to other tasks on this thread.
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}
