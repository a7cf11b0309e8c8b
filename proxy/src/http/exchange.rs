//! A full-duplex request/response exchange, driven by one future. The response may start before the request ends, as in
//! gRPC streaming.

use std::{
    future::poll_fn,
    io,
    task::{Context, Poll},
    time::Duration,
};

use http::{
    HeaderValue, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE},
    response,
};
use mesh::runtime::clock;

use super::{
    body::{BodyError, BodyFrame, BodyTransfer, ReadBody, ResponseWriter, TransferError, WriteBody},
    relay::{DeferredWriteError, IDLE_CHECKS},
};

/// Maximum 1xx responses forwarded per request; the rest are dropped.
pub(crate) const INFORMATIONAL_MAX: usize = 16;

/// Response headers received from the upstream.
pub(crate) enum UpstreamResponseHead<B> {
    /// An informational (1xx) response; another response follows.
    Informational(response::Parts),
    /// The final response and its body.
    Final(response::Parts, B),
}

impl<B> UpstreamResponseHead<B> {
    /// Maps the body of a final response.
    pub(crate) fn map<C>(self, body: impl FnOnce(B) -> C) -> UpstreamResponseHead<C> {
        match self {
            Self::Informational(head) => UpstreamResponseHead::Informational(head),
            Self::Final(head, own) => UpstreamResponseHead::Final(head, body(own)),
        }
    }
}

/// The pending response to a request that has been sent.
pub(crate) trait PendingResponse: Send {
    type Body: ReadBody;

    /// Polls for the next informational or final response headers.
    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<UpstreamResponseHead<Self::Body>, BodyError>>;
}

/// Why an exchange ended without a response.
#[derive(Debug)]
pub(crate) enum ExchangeError<S> {
    /// The client disconnected, or its request body was truncated or malformed.
    Client(BodyError),
    /// The upstream failed or closed the connection.
    Upstream(BodyError),
    /// The `stop` callback ended the wait.
    Stopped(S),
}

/// Sends the request body while waiting for the final response headers. `stop` is polled on every wakeup, with whether
/// the request is fully sent; if it is ready, the wait ends with its value.
pub(crate) async fn await_response<A: PendingResponse, B: ReadBody, S>(
    upload: &mut BodyTransfer,
    request: &mut B,
    to: &mut impl WriteBody,
    response: &mut A,
    respond: &mut impl ResponseWriter,
    mut stop: impl FnMut(&mut Context<'_>, &B, bool) -> Poll<S>,
) -> Result<(response::Parts, A::Body), ExchangeError<S>> {
    let (mut upload_error, mut interims) = (None, 0);
    poll_fn(|cx| {
        loop {
            match response.poll_head(cx) {
                Poll::Ready(Ok(UpstreamResponseHead::Informational(_))) if interims >= INFORMATIONAL_MAX => {}
                Poll::Ready(Ok(UpstreamResponseHead::Informational(head))) => {
                    interims += 1;
                    respond.send_informational(head).map_err(ExchangeError::Client)?;
                    // If this flush of a 1xx response cannot finish now, it completes when the final response is sent.
                    let _ = respond.poll_flush(cx).map_err(ExchangeError::Client)?;
                }
                Poll::Ready(Ok(UpstreamResponseHead::Final(head, mut body))) => {
                    upload_error.iter().for_each(|error| body.on_write_error(error));
                    return Poll::Ready(Ok((head, body)));
                }
                // Prefer the earlier upload error, which may carry the upstream's reason.
                Poll::Ready(Err(error)) => {
                    return Poll::Ready(Err(ExchangeError::Upstream(upload_error.take().unwrap_or(error))));
                }
                Poll::Pending => break,
            }
        }
        if !upload.is_done() && upload_error.is_none() {
            match upload.poll(request, to, cx) {
                Poll::Ready(Err(TransferError::Read(error))) => return Poll::Ready(Err(ExchangeError::Client(error))),
                Poll::Ready(Err(TransferError::Write(error))) => upload_error = Some(error),
                Poll::Ready(Ok(())) | Poll::Pending => {}
            }
        }
        if request.poll_disconnected(cx).is_ready() || respond.poll_disconnected(cx).is_ready() {
            return Poll::Ready(Err(ExchangeError::Client(BodyError::Closed)));
        }
        stop(cx, request, upload.is_done()).map(|stopped| Err(ExchangeError::Stopped(stopped)))
    })
    .await
}

/// Sends the response headers. If too much of the request body is still unread, also disables keep-alive.
pub(crate) fn start_response(
    respond: &mut impl ResponseWriter,
    request: &impl ReadBody,
    head: response::Parts,
    end_of_stream: bool,
) -> Result<(), BodyError> {
    if !request.is_cheap_to_discard() {
        respond.close_after_response();
    }
    respond.send_head(head, end_of_stream)
}

/// Forwards the response body while still sending the request body. The exchange ends with the response; any unsent
/// request data is dropped.
pub(crate) async fn forward_response(
    upload: &mut BodyTransfer,
    request: &mut impl ReadBody,
    to: &mut impl WriteBody,
    response: &mut impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), TransferError> {
    let mut download = BodyTransfer::for_body(response);
    let mut uploading = !upload.is_done();
    poll_fn(|cx| {
        if uploading && let Poll::Ready(sent) = upload.poll(request, to, cx) {
            uploading = false;
            match sent {
                Err(TransferError::Read(error)) => return Poll::Ready(Err(TransferError::Write(error))),
                Err(TransferError::Write(error)) => response.on_write_error(&error),
                Ok(()) => {}
            }
        }
        if let Poll::Ready(done) = download.poll(response, respond, cx) {
            if let Err(TransferError::Read(error)) = &done {
                if let Some(code) = error.reset_code() {
                    respond.set_reset_code(code);
                }
                // The client gets the part that arrived, if it can take it now.
                let _ = respond.poll_flush(cx);
            }
            return Poll::Ready(done);
        }
        if respond.poll_disconnected(cx).is_ready() || !uploading && request.poll_disconnected(cx).is_ready() {
            return Poll::Ready(Err(TransferError::Write(BodyError::Closed)));
        }
        Poll::Pending
    })
    .await
}

/// Creates the head of a locally generated response, without headers.
pub(crate) fn new_response_head(status: StatusCode) -> response::Parts {
    let (mut head, ()) = http::Response::new(()).into_parts();
    head.status = status;
    head
}

/// Sends a locally generated response with a plain text body.
pub(crate) async fn send_local_reply(
    respond: &mut impl ResponseWriter,
    mut head: response::Parts,
    text: String,
) -> Result<(), BodyError> {
    if text.is_empty() {
        respond.send_head(head, true)?;
    } else {
        let plain = HeaderValue::from_static("text/plain; charset=utf-8");
        head.headers.insert(CONTENT_TYPE, plain);
        head.headers.insert(CONTENT_LENGTH, HeaderValue::from(text.len()));
        respond.send_head(head, false)?;
        poll_fn(|cx| respond.poll_ready(cx)).await?;
        respond.write_frame(BodyFrame::Data(text.into()), true)?;
    }
    poll_fn(|cx| respond.poll_flush(cx)).await
}

/// Copies one direction of a tunnel until either side would block. Fails if the source fails. Returns the target's
/// error, once.
fn advance_tunnel(
    transfer: &mut BodyTransfer,
    from: &mut impl ReadBody,
    to: &mut impl WriteBody,
    cx: &mut Context<'_>,
) -> Result<Option<BodyError>, TransferError> {
    match transfer.poll(from, to, cx) {
        Poll::Ready(Err(TransferError::Write(error))) => {
            *transfer = BodyTransfer::Done;
            Ok(Some(error))
        }
        Poll::Ready(Err(error)) => {
            // The target gets the data that came before the reset, if it can take it now.
            let _ = to.poll_flush(cx);
            Err(error)
        }
        Poll::Ready(Ok(())) | Poll::Pending => Ok(None),
    }
}

/// Relays a tunnel until both directions have ended. Fails if no data moves for `idle`.
pub(crate) async fn relay_tunnel(
    client_in: &mut impl ReadBody,
    upstream_out: &mut impl WriteBody,
    upstream_in: &mut impl ReadBody,
    client_out: &mut impl WriteBody,
    idle: Duration,
) -> Result<(), TransferError> {
    let (mut upload, mut download) = (BodyTransfer::Copying, BodyTransfer::Copying);
    let mut timer = std::pin::pin!(tokio::time::sleep(idle / IDLE_CHECKS));
    let (mut idle_checks, mut failure) = (0, DeferredWriteError::new());
    poll_fn(|cx| {
        // Any wakeup other than the timer counts as activity.
        let was_idle = timer.as_mut().poll(cx).is_ready();
        idle_checks = if was_idle { idle_checks + 1 } else { 0 };
        while timer.is_elapsed() {
            if idle_checks >= IDLE_CHECKS {
                return Poll::Ready(Err(TransferError::Write(BodyError::Io(io::ErrorKind::TimedOut.into()))));
            }
            timer.as_mut().reset(clock::now() + idle / IDLE_CHECKS);
            let _ = timer.as_mut().poll(cx);
        }
        if let Some(error) = advance_tunnel(&mut upload, client_in, upstream_out, cx)? {
            upstream_in.on_write_error(&error);
            failure.defer(error);
        }
        if let Some(error) = advance_tunnel(&mut download, upstream_in, client_out, cx)? {
            client_in.on_write_error(&error);
            failure.defer(error);
        }
        let is_done = upload.is_done() && download.is_done();
        failure.poll_result(cx, is_done).map_err(TransferError::Write)
    })
    .await
}
