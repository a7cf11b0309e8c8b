//! Server-side body wrappers. Request bodies are size-limited. Response bodies hold the call's permit and end cleanly
//! when the connection reaches its maximum age.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::body::Incoming;
use tonic::{Code, Status, body::Body};

use super::AdmissionPermit;

/// Clients recognize this exact text, also from older servers.
const MAX_AGE_MESSAGE: &str = "connection reached its maximum age; retry";

/// Whether a stream ended only because its connection reached the server's maximum age, which is routine.
#[must_use]
pub fn is_max_age_status(status: &Status) -> bool {
    status.code() == Code::Unavailable && status.message() == MAX_AGE_MESSAGE
}

/// A request body with an optional size limit.
pub(super) struct LimitedRequestBody {
    pub(super) body: Incoming,
    pub(super) bytes_remaining: Option<u64>,
}

impl HttpBody for LimitedRequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Poll::Ready(Some(Err(Status::from_error(error.into())))),
            None => return Poll::Ready(None),
        };
        if let (Some(left), Some(data)) = (self.bytes_remaining, frame.data_ref()) {
            let Some(left) = left.checked_sub(data.len() as u64) else {
                let text = "request too long for a client without a certificate";
                return Poll::Ready(Some(Err(Status::resource_exhausted(text))));
            };
            self.bytes_remaining = Some(left);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that holds the call's concurrency permit and ends with `UNAVAILABLE` when the connection reaches its
/// maximum age.
pub(super) struct PermitHoldingResponseBody {
    pub(super) body: Body,
    pub(super) _permit: AdmissionPermit,
    /// Resolves when the connection reaches its maximum age. `None` once it has.
    pub(super) retired: Option<BoxFuture<'static, ()>>,
}

impl HttpBody for PermitHoldingResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            return Poll::Ready(frame);
        }
        let Some(retired) = &mut self.retired else {
            return Poll::Pending;
        };
        ready!(retired.as_mut().poll(cx));
        self.retired = None;
        // Dropping the body tells its producer to stop.
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        let status = Status::unavailable(MAX_AGE_MESSAGE);
        // Cannot fail: the message is a valid header value.
        let _ = status.add_header(&mut trailers);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
