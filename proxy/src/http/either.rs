//! Static dispatch over two protocols, so that request handling is written once for both.

use std::task::{Context, Poll};

use http::response;

use super::{
    body::{BodyError, BodyFrame, ReadBody, ResponseWriter, WriteBody},
    error::ResetCode,
    exchange::{PendingResponse, UpstreamResponseHead},
};

/// A value from one of two protocols, chosen per connection.
pub(crate) enum EitherProtocol<A, B> {
    Left(A),
    Right(B),
}

/// Evaluates the same expression for either variant.
macro_rules! with {
    ($either:expr, $it:ident => $does:expr) => {
        match $either {
            EitherProtocol::Left($it) => $does,
            EitherProtocol::Right($it) => $does,
        }
    };
}

impl<A: ReadBody, B: ReadBody> ReadBody for EitherProtocol<A, B> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        with!(self, it => it.poll_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        with!(self, it => it.is_end_stream())
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with!(self, it => it.poll_disconnected(cx))
    }
}

impl<A: WriteBody, B: WriteBody> WriteBody for EitherProtocol<A, B> {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        with!(self, it => it.poll_ready(cx))
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        with!(self, it => it.write_frame(frame, last))
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        with!(self, it => it.finish())
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        with!(self, it => it.poll_flush(cx))
    }
}

impl<A: ResponseWriter, B: ResponseWriter> ResponseWriter for EitherProtocol<A, B> {
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError> {
        with!(self, it => it.send_informational(head))
    }

    fn send_head(&mut self, head: response::Parts, end_of_stream: bool) -> Result<(), BodyError> {
        with!(self, it => it.send_head(head, end_of_stream))
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        with!(self, it => it.poll_disconnected(cx))
    }

    fn close_after_response(&mut self) {
        with!(self, it => it.close_after_response());
    }

    fn set_reset_code(&mut self, code: ResetCode) {
        with!(self, it => it.set_reset_code(code));
    }

    fn abort(&mut self) {
        with!(self, it => it.abort());
    }
}

impl<A: PendingResponse, B: PendingResponse> PendingResponse for EitherProtocol<A, B> {
    type Body = EitherProtocol<A::Body, B::Body>;

    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<UpstreamResponseHead<Self::Body>, BodyError>> {
        match self {
            Self::Left(one) => one.poll_head(cx).map_ok(|head| head.map(EitherProtocol::Left)),
            Self::Right(other) => other.poll_head(cx).map_ok(|head| head.map(EitherProtocol::Right)),
        }
    }
}
