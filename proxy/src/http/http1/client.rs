//! Reads the response to a request sent on an HTTP/1 connection.

use std::task::{Context, Poll, ready};

use http::StatusCode;
use tokio::io::AsyncRead;

use super::{BodyFraming, Http1Reader, reader::Http1Body};
use crate::http::{
    body::BodyError,
    exchange::{PendingResponse, UpstreamResponseHead},
    headers,
};

/// A pending response, with exclusive use of the connection's reader.
pub(crate) struct Http1ResponseFuture<'a, R> {
    reader: Option<&'a mut Http1Reader<R>>,
    is_head_request: bool,
    /// Whether the connection can be reused. Valid once the response headers are read.
    pub(crate) keep_alive: bool,
}

impl<'a, R> Http1ResponseFuture<'a, R> {
    /// A response to a HEAD request has no body, whatever its headers say.
    pub(crate) fn new(reader: &'a mut Http1Reader<R>, is_head_request: bool) -> Self {
        Self {
            reader: Some(reader),
            is_head_request,
            keep_alive: false,
        }
    }
}

impl<'a, R: AsyncRead + Unpin + Send> PendingResponse for Http1ResponseFuture<'a, R> {
    type Body = Http1Body<'a, R>;

    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<UpstreamResponseHead<Self::Body>, BodyError>> {
        let reader = self.reader.as_mut().ok_or(BodyError::Closed)?;
        let head = ready!(reader.poll_response(cx))?;
        if headers::is_interim_status(head.parts.status) {
            return Poll::Ready(Ok(UpstreamResponseHead::Informational(head.parts)));
        }
        // If a 204 announces a body, that body may still arrive and would be read as the next response.
        let has_stray_body = head.parts.status == StatusCode::NO_CONTENT
            && matches!(head.framing, BodyFraming::Length(1..) | BodyFraming::Chunked(..));
        let framing = match head.parts.status {
            StatusCode::SWITCHING_PROTOCOLS => BodyFraming::Close,
            StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => BodyFraming::Length(0),
            _ if self.is_head_request => BodyFraming::Length(0),
            _ => head.framing,
        };
        self.keep_alive = head.keep_alive && !has_stray_body && !matches!(framing, BodyFraming::Close);
        let reader = self.reader.take().ok_or(BodyError::Closed)?;
        Poll::Ready(Ok(UpstreamResponseHead::Final(head.parts, reader.body(framing))))
    }
}
