//! Watches the body of an endpoint's response, because an attempt's outcome is its end: a body can hang, be cut off,
//! or end with a gRPC error.

use std::task::{Context, Poll};

use mesh::{
    route::{
        eject::STALL_TIME_MIN,
        outcome::{AttemptOutcome, AttemptPhase},
    },
    runtime::clock,
};
use tokio::time::Instant;

use super::sampler::SampledAttempt;
use crate::{
    http::{
        body::{BodyError, BodyFrame, ReadBody},
        call::ProxyRequest,
        grpc,
        multiplexed::MultiplexedRecvBody,
    },
    telemetry::{EdgeMetrics, WaitingGuard},
};

/// A response body that reports when the proxy waits for the endpoint. One that arrives at once costs nothing.
pub(super) struct WatchedResponseBody<'a> {
    pub(super) body: MultiplexedRecvBody,
    pub(super) sample: Option<Box<SampledAttempt>>,
    pub(super) waiting: &'a WaitingGuard<'a>,
    pub(super) edge: &'a EdgeMetrics,
    pub(super) call: &'a ProxyRequest,
    /// [`AttemptPhase::Stream`] unless the length is known.
    pub(super) phase: AttemptPhase,
    /// Since when the proxy has waited for the next part.
    pub(super) pending_since: Option<Instant>,
    /// It has continued after a long pause, so its pauses mean nothing.
    pub(super) is_stream: bool,
    pub(super) grpc_status: Option<u8>,
}

impl WatchedResponseBody<'_> {
    #[cold]
    fn begin_wait(&mut self) {
        let now = clock::now();
        self.pending_since = Some(now);
        self.waiting.await_body(self.edge, self.call, now);
        self.sample.iter_mut().for_each(|it| it.record_progress(self.phase));
    }

    #[cold]
    fn end_wait(&mut self, since: Instant, has_more: bool) {
        self.waiting.pause();
        if has_more && self.phase == AttemptPhase::Stream && since.elapsed() >= STALL_TIME_MIN {
            self.is_stream = true;
            self.sample.iter_mut().for_each(|it| it.id.exclude_from_usual_latency());
            SampledAttempt::finish(&mut self.sample, AttemptOutcome::Succeeded);
            self.waiting.finish();
        }
        self.sample
            .iter_mut()
            .for_each(|it| it.record_progress(AttemptPhase::Client));
    }
}

impl ReadBody for WatchedResponseBody<'_> {
    #[inline]
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        let polled = self.body.poll_frame(cx);
        match (&polled, self.pending_since) {
            (Poll::Pending, None) => self.begin_wait(),
            (Poll::Ready(frame), Some(since)) => {
                self.pending_since = None;
                self.end_wait(since, matches!(frame, Ok(Some(BodyFrame::Data(_)))));
            }
            _ => {}
        }
        if let Poll::Ready(Ok(Some(BodyFrame::Trailers(trailers)))) = &polled {
            self.grpc_status = grpc::parse_grpc_status(trailers);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn on_write_error(&mut self, error: &BodyError) {
        self.body.on_write_error(error);
    }
}
