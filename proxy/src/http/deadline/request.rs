//! The deadlines of one request: for sending its body and for reading its response.

use std::{
    io,
    pin::Pin,
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use http::{StatusCode, response};
use mesh::runtime::clock;
use tokio::time::Sleep;

use super::{ClientTimeout, ClientTimeouts};
use crate::http::{
    body::{BodyError, BodyFrame, ReadBody, ResponseWriter, WriteBody},
    call::{ProxyRequest, RequestHandler, ResponseOutcome},
    error::ResetCode,
    exchange,
};

/// This much of a request body restarts its deadline. If every byte did, a trickle could hold a request open forever.
const BODY_PROGRESS_BYTES: usize = 1024;

/// Runs `handler` under the body and write deadlines, and returns the one that the client missed, if any. The protocol
/// is erased, so that the handler is compiled once for HTTP/1 and HTTP/2.
pub(crate) async fn handle_with_deadlines(
    handler: &impl RequestHandler,
    timeouts: &ClientTimeouts,
    call: ProxyRequest,
    body: &mut dyn ReadBody,
    respond: &mut dyn ResponseWriter,
) -> (ResponseOutcome, Option<ClientTimeout>) {
    let has_written = AtomicBool::new(false);
    let limit = if call.is_grpc {
        timeouts.stream_idle
    } else {
        timeouts.body
    };
    let mut body = TimedBody {
        body,
        // The relay of an upgraded connection has its own idle timeout.
        wait: call.upgrade.is_none().then(|| WaitBudget::new(limit)),
        received: 0,
        stream_activity: call.is_grpc.then_some(&has_written),
    };
    let mut respond = TimedWriter {
        respond,
        wait: WaitBudget::new(timeouts.write),
        has_head: false,
        has_written: &has_written,
    };
    let mut outcome = handler.handle(call, &mut body, &mut respond).await;
    if !body.wait.as_ref().is_some_and(|wait| wait.is_spent) {
        return (outcome, respond.wait.is_spent.then_some(ClientTimeout::Write));
    }
    if !respond.has_head {
        respond.close_after_response();
        let head = exchange::new_response_head(StatusCode::REQUEST_TIMEOUT);
        let sent = exchange::send_local_reply(&mut respond, head, String::new()).await;
        outcome = sent.map_or(ResponseOutcome::Aborted, |()| ResponseOutcome::Complete);
    }
    (outcome, Some(ClientTimeout::Body))
}

/// The time that a client may still keep the proxy waiting. Has no timer unless it is waiting.
struct WaitBudget {
    limit: Duration,
    left: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    is_spent: bool,
}

impl WaitBudget {
    fn new(limit: Duration) -> Self {
        Self {
            limit,
            left: limit,
            timer: None,
            is_spent: false,
        }
    }

    /// Starts or continues a wait. Ready when the budget is spent.
    fn poll_spent(&mut self, cx: &mut Context<'_>) -> Poll<BodyError> {
        let left = self.left;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(left)));
        ready!(timer.as_mut().poll(cx));
        self.is_spent = true;
        Poll::Ready(BodyError::Io(io::ErrorKind::TimedOut.into()))
    }

    /// Ends a wait and keeps what is left.
    fn pause(&mut self) {
        if let Some(timer) = self.timer.take() {
            self.left = timer.deadline().saturating_duration_since(clock::now());
        }
    }

    fn refill(&mut self) {
        (self.timer, self.left) = (None, self.limit);
    }
}

struct TimedBody<'a> {
    body: &'a mut dyn ReadBody,
    wait: Option<WaitBudget>,
    /// Bytes since the budget was last refilled.
    received: usize,
    /// For a gRPC call, whether response data has been written since the last check.
    stream_activity: Option<&'a AtomicBool>,
}

impl ReadBody for TimedBody<'_> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        let polled = self.body.poll_frame(cx);
        let Some(wait) = &mut self.wait else {
            return polled;
        };
        let Poll::Ready(frame) = polled else {
            let has_written = |flag: &AtomicBool| flag.swap(false, Ordering::Relaxed);
            loop {
                let error = ready!(wait.poll_spent(cx));
                if !self.stream_activity.is_some_and(has_written) {
                    return Poll::Ready(Err(error));
                }
                *wait = WaitBudget::new(wait.limit);
            }
        };
        let frame = frame?;
        self.received += frame.as_ref().map_or(0, BodyFrame::data_len);
        if self.received >= BODY_PROGRESS_BYTES || self.stream_activity.is_some() {
            self.received = 0;
            wait.refill();
        } else {
            wait.pause();
        }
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

/// Fails if the client accepts no data, be it through the TCP window or an HTTP/2 window.
struct TimedWriter<'a> {
    respond: &'a mut dyn ResponseWriter,
    wait: WaitBudget,
    has_head: bool,
    has_written: &'a AtomicBool,
}

impl WriteBody for TimedWriter<'_> {
    /// Room in the buffer is no progress: the client may still be taking nothing out of it.
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        match self.respond.poll_ready(cx) {
            Poll::Pending => self.wait.poll_spent(cx).map(Err),
            ready => ready,
        }
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        self.wait.refill();
        self.has_written.store(true, Ordering::Relaxed);
        self.respond.write_frame(frame, last)
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        self.wait.refill();
        self.respond.finish()
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        let Poll::Ready(flushed) = self.respond.poll_flush(cx) else {
            return self.wait.poll_spent(cx).map(Err);
        };
        self.wait.refill();
        Poll::Ready(flushed)
    }
}

impl ResponseWriter for TimedWriter<'_> {
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError> {
        self.respond.send_informational(head)
    }

    fn send_head(&mut self, head: response::Parts, end_of_stream: bool) -> Result<(), BodyError> {
        self.wait.refill();
        self.has_head = true;
        self.respond.send_head(head, end_of_stream)
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.respond.poll_disconnected(cx)
    }

    fn close_after_response(&mut self) {
        self.respond.close_after_response();
    }

    fn set_reset_code(&mut self, code: ResetCode) {
        self.respond.set_reset_code(code);
    }

    fn abort(&mut self) {
        self.respond.abort();
    }
}
