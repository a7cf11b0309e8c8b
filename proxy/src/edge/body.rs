//! A client's request body: limited in size, and read ahead only for external authorization or an endpoint picker.

use std::{
    future::poll_fn,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};

use super::body_memory::BodyReservation;
use crate::http::body::{BodyError, BodyFrame, ReadBody, Trailers};

/// The most that is discarded of an unread body. It exceeds the flow control window, so by then the client has had the
/// response for a round trip.
const DISCARD_BYTES_MAX: usize = 2 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a body was not read ahead.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BufferError {
    /// It is larger than this many bytes.
    TooLarge(u64),
    /// The client has used up its share of the memory.
    MemoryExhausted,
    ClientDisconnected,
}

/// Fails once the client has sent more than its limit.
pub(super) struct LimitedBody<B> {
    body: B,
    pub(super) bytes_max: u64,
    /// The bytes that the client has sent so far.
    pub(super) received: u64,
    buffered: Option<Box<BufferedBody>>,
}

/// A whole body that has been read ahead.
struct BufferedBody {
    data: Bytes,
    trailers: Option<Trailers>,
    /// Held until the request ends.
    memory: BodyReservation,
}

impl<B: ReadBody> LimitedBody<B> {
    pub(super) fn new(body: B, bytes_max: u64) -> Self {
        Self {
            body,
            bytes_max,
            received: 0,
            buffered: None,
        }
    }

    pub(super) fn is_too_large(&self) -> bool {
        self.received > self.bytes_max
    }

    /// Replaces what [`Self::buffer`] has read.
    pub(super) fn replace_buffered(&mut self, data: Bytes) {
        if let Some(buffered) = &mut self.buffered {
            buffered.data = data;
        }
    }

    /// Reads the whole body and returns it, leaving it to be read again.
    pub(super) async fn buffer(&mut self, bytes_max: u64, memory: BodyReservation) -> Result<Bytes, BufferError> {
        if let Some(buffered) = &self.buffered {
            return Ok(buffered.data.clone());
        }
        let bytes_max = bytes_max.min(self.bytes_max);
        let mut buffered = Box::new(BufferedBody {
            data: Bytes::new(),
            trailers: None,
            memory,
        });
        let mut data = BytesMut::new();
        while !self.body.is_end_stream() {
            let frame = poll_fn(|cx| self.poll_frame(cx)).await;
            if self.received > bytes_max {
                return Err(BufferError::TooLarge(bytes_max));
            }
            match frame.map_err(|_| BufferError::ClientDisconnected)? {
                None => break,
                Some(BodyFrame::Trailers(trailers)) => buffered.trailers = Some(trailers),
                Some(BodyFrame::Data(part)) => {
                    if !buffered.memory.try_grow(part.len()) {
                        return Err(BufferError::MemoryExhausted);
                    }
                    data.extend_from_slice(&part);
                }
            }
        }
        buffered.data = data.freeze();
        Ok(self.buffered.insert(buffered).data.clone())
    }
}

impl<B: ReadBody> ReadBody for LimitedBody<B> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        if let Some(buffered) = &mut self.buffered {
            return Poll::Ready(Ok(match buffered.data.is_empty() {
                false => Some(BodyFrame::Data(std::mem::take(&mut buffered.data))),
                true => buffered.trailers.take().map(BodyFrame::Trailers),
            }));
        }
        let frame = ready!(self.body.poll_frame(cx))?;
        self.received += frame.as_ref().map_or(0, BodyFrame::data_len) as u64;
        Poll::Ready(if self.is_too_large() {
            Err(BodyError::Length)
        } else {
            Ok(frame)
        })
    }

    fn is_end_stream(&self) -> bool {
        match &self.buffered {
            Some(buffered) => buffered.data.is_empty() && buffered.trailers.is_none(),
            None => self.body.is_end_stream() && !self.is_too_large(),
        }
    }

    fn is_cheap_to_discard(&self) -> bool {
        self.buffered.is_some() || self.body.is_cheap_to_discard()
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.body.poll_disconnected(cx)
    }

    fn on_write_error(&mut self, error: &BodyError) {
        self.body.on_write_error(error);
    }
}

/// Gives an HTTP/2 client time to end its request after an early response. Dropping the body resets the stream with
/// `NO_ERROR`. RFC 9113 allows that, but curl 7.88 then reports an error in place of the response.
pub(super) async fn discard_unread_body(body: &mut impl ReadBody) {
    let reading = async {
        let mut discarded = 0;
        while discarded <= DISCARD_BYTES_MAX
            && let Ok(Some(frame)) = poll_fn(|cx| body.poll_frame(cx)).await
        {
            discarded += frame.data_len();
        }
    };
    // After the timeout, the stream is reset.
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, reading).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::body_memory::BodyMemory;

    struct Parts(Vec<&'static str>);

    impl ReadBody for Parts {
        fn poll_frame(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
            let next = (!self.0.is_empty()).then(|| self.0.remove(0));
            Poll::Ready(Ok(next.map(|part| BodyFrame::Data(part.into()))))
        }

        fn is_end_stream(&self) -> bool {
            self.0.is_empty()
        }
    }

    fn build_body(bytes_max: u64) -> LimitedBody<Parts> {
        LimitedBody::new(Parts(vec!["ab", "cd"]), bytes_max)
    }

    /// Sends this many KiB, and then nothing more.
    struct Unfinished(usize);

    impl ReadBody for Unfinished {
        fn poll_frame(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
            if self.0 == 0 {
                return Poll::Pending;
            }
            self.0 -= 1;
            Poll::Ready(Ok(Some(BodyFrame::Data(Bytes::from_static(&[0; 1024])))))
        }

        fn is_end_stream(&self) -> bool {
            false
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unread_body_is_discarded_until_its_end_or_a_limit() {
        let mut short = Parts(vec!["ab", "cd"]);
        discard_unread_body(&mut short).await;
        assert!(short.is_end_stream());
        for (sent, left) in [(3, 0), (DISCARD_BYTES_MAX / 1024 + 10, 9)] {
            let mut body = Unfinished(sent);
            discard_unread_body(&mut body).await;
            assert_eq!(body.0, left);
        }
    }

    #[tokio::test]
    async fn body_over_the_limit_fails_and_never_looks_complete() {
        let mut body = build_body(3);
        assert!(poll_fn(|cx| body.poll_frame(cx)).await.is_ok());
        assert!(poll_fn(|cx| body.poll_frame(cx)).await.is_err());
        assert!(body.is_too_large() && !body.is_end_stream());
    }

    #[tokio::test]
    async fn buffered_body_is_read_again_and_holds_its_memory() {
        let (mut body, memory) = (build_body(4), BodyMemory::new(20));
        let reserve = || memory.reserve_for([192, 0, 2, 1].into());
        assert_eq!(body.buffer(4, reserve()).await.unwrap(), "abcd");
        assert_eq!(
            build_body(4).buffer(4, reserve()).await,
            Err(BufferError::MemoryExhausted)
        );
        let frame = poll_fn(|cx| body.poll_frame(cx)).await.unwrap();
        assert!(matches!(frame, Some(BodyFrame::Data(data)) if data == "abcd"));
        assert!(body.is_end_stream());
        drop(body);
        assert_eq!(build_body(4).buffer(3, reserve()).await, Err(BufferError::TooLarge(3)));
        assert!(reserve().try_grow(4));
    }
}
