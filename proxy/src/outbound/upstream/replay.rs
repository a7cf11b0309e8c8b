//! Buffers a request body as it is sent, up to a limit, so that a retry can replay it.

use std::task::{Context, Poll, ready};

use crate::http::body::{BodyError, BodyFrame, ReadBody};

/// Larger bodies cannot be replayed.
pub(crate) const REPLAY_BYTES_MAX: usize = 64 * 1024;

/// A request body that can be replayed. Buffered frames are shared, not copied.
pub(crate) struct ReplayBody<B> {
    body: B,
    buffered: Vec<BodyFrame>,
    buffered_bytes: usize,
    bytes_max: usize,
    /// Index of the next buffered frame to return. After the last, reading continues from `body`.
    next: usize,
    /// The body exceeded the buffer limit.
    has_overflowed: bool,
    /// The client has not sent the next part yet.
    pub(super) awaits_client: bool,
}

impl<B: ReadBody> ReplayBody<B> {
    pub(crate) fn new(body: B) -> Self {
        Self {
            body,
            buffered: Vec::new(),
            buffered_bytes: 0,
            bytes_max: REPLAY_BYTES_MAX,
            next: 0,
            has_overflowed: false,
            awaits_client: false,
        }
    }

    /// Passes the body through without buffering, for a request that is never retried.
    pub(crate) fn unbuffered(body: B) -> Self {
        Self {
            has_overflowed: true,
            ..Self::new(body)
        }
    }

    /// Whether the body can be replayed from the start.
    pub(crate) fn can_replay(&self) -> bool {
        !self.has_overflowed
    }

    /// Changes how much is buffered. Frames that are still being replayed are dropped with the next new one.
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.bytes_max = bytes;
        if self.buffered_bytes > bytes && self.next == self.buffered.len() {
            (self.has_overflowed, self.buffered, self.next) = (true, Vec::new(), 0);
        }
    }

    pub(crate) fn rewind(&mut self) {
        self.next = 0;
    }

    fn buffer_frame(&mut self, frame: &BodyFrame) {
        self.buffered_bytes += frame.data_len();
        self.buffered.push(frame.clone());
        self.next = self.buffered.len();
        self.set_limit(self.bytes_max);
    }
}

impl<B: ReadBody> ReadBody for ReplayBody<B> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        if let Some(frame) = self.buffered.get(self.next) {
            (self.next, self.awaits_client) = (self.next + 1, false);
            return Poll::Ready(Ok(Some(frame.clone())));
        }
        let polled = self.body.poll_frame(cx);
        self.awaits_client = polled.is_pending();
        let frame = ready!(polled)?;
        if let Some(frame) = frame.as_ref().filter(|_| !self.has_overflowed) {
            self.buffer_frame(frame);
        }
        Poll::Ready(Ok(frame))
    }

    fn is_end_stream(&self) -> bool {
        self.next == self.buffered.len() && self.body.is_end_stream()
    }

    fn is_cheap_to_discard(&self) -> bool {
        self.next == self.buffered.len() && self.body.is_cheap_to_discard()
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.body.poll_disconnected(cx)
    }

    fn on_write_error(&mut self, error: &BodyError) {
        self.body.on_write_error(error);
    }
}
