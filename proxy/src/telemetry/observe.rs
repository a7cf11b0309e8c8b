//! Wrappers that observe a request body and its response for telemetry, without changing them.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use http::{header::CONTENT_LENGTH, response};
use mesh::traffic::{Reason, RequestResult};
use tokio::time::Instant;

use super::{AbortingPeer, outcome::RequestOutcome, waiting::WaitingTable};
use crate::http::{
    body::{BodyError, BodyFrame, BodyObserver, ObservedBody, ReadBody, ResponseWriter, WriteBody},
    error::ResetCode,
    grpc,
    headers::read_result,
};

/// The gRPC status recorded when a response ends without one.
const GRPC_UNKNOWN: u8 = 2;
/// The gRPC status recorded when the client cancels.
const GRPC_CANCELLED: u8 = 1;
/// A response of unknown length that stays open for this long is a stream.
pub(super) const STREAM_MIN: Duration = Duration::from_secs(1);

/// A request body whose bytes are counted as they are read.
pub(crate) type CountingBody<B> = ObservedBody<B, ByteCounter>;

#[derive(Default)]
pub(crate) struct ByteCounter(pub(crate) u64);

impl BodyObserver for ByteCounter {
    fn on_frame(&mut self, frame: Option<&BodyFrame>, _: &impl ReadBody) {
        self.0 += frame.map_or(0, BodyFrame::data_len) as u64;
    }
}

/// The status and size of a response, as observed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ResponseSummary {
    code: u16,
    grpc: Option<u8>,
    /// Set for a proxy-generated response.
    reason: Option<Reason>,
    injected: Option<InjectedFault>,
    pub(super) bytes: u64,
    /// The request is known not to be gRPC.
    pub(crate) is_plain_http: bool,
    has_length: bool,
    /// The client left after the endpoint had been silent in the middle of the response for unusually long.
    pub(crate) is_body_abandoned: bool,
    /// The server's proxy sent the request again, because the application closed a reused connection.
    pub(crate) is_resent: bool,
    /// How often the application closed a connection without reading the request.
    pub(crate) unread_sends: u8,
    /// It was returned only to save it a short wait, and is recorded by the endpoint that serves it.
    pub(crate) is_redirected: bool,
    /// The request is no evidence about the service, so the registry does not get it.
    pub(crate) is_unreported: bool,
    /// When the headers arrived, as an origin and an offset. Only the client's proxy knows it.
    pub(crate) headers_at: Option<(Instant, Duration)>,
    pub(super) closed_by: Option<DrillClose>,
}

/// Why a drill closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DrillClose {
    Drained,
    LinkCut,
}

/// What a drill did to a request. Only telemetry tells it from the application's own behavior.
#[derive(Clone, Copy, Debug)]
enum InjectedFault {
    Delay,
    Error,
}

impl ResponseSummary {
    /// How often the application may have read a request that its proxy has sent to it.
    pub(crate) fn count_reads(&self) -> u8 {
        1 + u8::from(self.is_resent) - self.unread_sends
    }

    /// Attributes a broken response to a drill. A drain that left a request without any response has still failed it.
    pub(crate) fn mark_closed_by(&mut self, cause: DrillClose) {
        let has_begun = self.code != 0 && self.reason.is_none();
        let reason = match cause {
            DrillClose::Drained if has_begun => Reason::Drained,
            DrillClose::LinkCut if has_begun || self.reason == Some(Reason::BrokenOff) => Reason::LinkCut,
            _ => return,
        };
        (self.reason, self.closed_by) = (Some(reason), Some(cause));
    }

    /// The latency for traffic reports, which for a stream is the time to its headers. `None` if the request does not count.
    pub(super) fn latency(&self, began: Instant, duration: Duration, is_unary: bool) -> Option<Duration> {
        let start = self
            .headers_at
            .map(|(origin, at)| (origin + at).saturating_duration_since(began));
        let may_be_stream = !self.has_length && !is_unary && !self.is_body_abandoned && (101..300).contains(&self.code);
        match self.closed_by {
            _ if self.is_unreported => None,
            Some(DrillClose::Drained) => None,
            Some(DrillClose::LinkCut) => Some(start.unwrap_or_default()),
            None => Some(
                start
                    .filter(|start| may_be_stream && duration >= *start + STREAM_MIN)
                    .unwrap_or(duration),
            ),
        }
    }

    pub(crate) fn mark_injected_delay(&mut self) {
        self.injected = Some(InjectedFault::Delay);
    }

    pub(crate) fn mark_injected_error(&mut self) {
        self.injected = Some(InjectedFault::Error);
    }

    /// The request's outcome. `is_grpc` means that a gRPC status was expected.
    pub(super) fn outcome(&self, is_grpc: bool, aborted_by: Option<AbortingPeer>) -> RequestOutcome {
        let (flags, missing) = match aborted_by {
            Some(AbortingPeer::Client) => ("DC", GRPC_CANCELLED),
            Some(AbortingPeer::Upstream) => ("UC", GRPC_UNKNOWN),
            None => match self.injected {
                Some(InjectedFault::Delay) => ("DI", GRPC_UNKNOWN),
                Some(InjectedFault::Error) => ("FI", GRPC_UNKNOWN),
                None => ("-", GRPC_UNKNOWN),
            },
        };
        RequestOutcome {
            code: self.code,
            grpc: is_grpc.then(|| self.grpc.unwrap_or(missing)),
            flags: self.reason.map_or(flags, Reason::response_flags),
        }
    }

    /// Why the application did not complete the response, if it did not.
    pub(super) fn reason(&self, aborted_by: Option<AbortingPeer>) -> Option<Reason> {
        self.reason.or(aborted_by.map(|peer| match peer {
            AbortingPeer::Client => Reason::ClientLeft,
            AbortingPeer::Upstream => Reason::BrokenOff,
        }))
    }

    /// The code of [`Self::reason`], or what a drill injected.
    pub(super) fn details(&self, aborted_by: Option<AbortingPeer>) -> Option<&'static str> {
        match (self.reason, self.injected) {
            (None, Some(InjectedFault::Error)) => Some(Reason::FaultInjected.code()),
            (None, Some(InjectedFault::Delay)) => Some("delay-injected"),
            _ => self.reason(aborted_by).map(Reason::code),
        }
    }

    /// The name of the failure in traffic reports, or `None` if the request did not fail.
    pub(super) fn failure_name(&self, grpc: Option<u8>, aborted_by: Option<AbortingPeer>) -> Option<&'static str> {
        self.result(grpc, aborted_by).failure_name()
    }

    pub(super) fn result(&self, grpc: Option<u8>, aborted_by: Option<AbortingPeer>) -> RequestResult {
        let reason = self.reason(aborted_by);
        // Without its body, the response is of no use.
        let is_incomplete = self.is_body_abandoned && reason == Some(Reason::ClientLeft);
        let status = if is_incomplete { 0 } else { self.code };
        RequestResult { status, grpc, reason }
    }

    /// Whether the status is 2xx.
    pub(super) fn is_success(&self) -> bool {
        self.code / 100 == 2
    }

    /// Notes that the request has waited at a full endpoint. If its client left meanwhile, that is why it failed.
    pub(crate) fn mark_queued(&mut self) {
        if self.code == 0 {
            self.reason.get_or_insert(Reason::OverCapacity);
        }
    }

    /// Whether the response is one of unknown length that is not gRPC.
    pub(super) fn is_unsized_http(&self) -> bool {
        self.is_plain_http && !self.has_length
    }
}

/// Wraps a `ResponseWriter` and records a `ResponseSummary`.
pub(crate) struct ObservedResponder<'a, R> {
    respond: &'a mut R,
    pub(crate) summary: ResponseSummary,
    /// At a sidecar's outbound side, where failures are noted before the application can react to them.
    pub(super) failures: Option<&'a WaitingTable>,
}

impl<'a, R: ResponseWriter> ObservedResponder<'a, R> {
    pub(crate) fn new(respond: &'a mut R) -> Self {
        let summary = ResponseSummary::default();
        Self {
            respond,
            summary,
            failures: None,
        }
    }

    fn note_failure(&self) {
        if let Some(table) = self.failures
            && self.summary.failure_name(self.summary.grpc, None).is_some()
        {
            table.record_failure();
        }
    }

    pub(crate) fn inner_mut(&mut self) -> &mut R {
        self.respond
    }
}

impl<R: ResponseWriter> ResponseWriter for ObservedResponder<'_, R> {
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError> {
        self.respond.send_informational(head)
    }

    fn send_head(&mut self, head: response::Parts, end_of_stream: bool) -> Result<(), BodyError> {
        let result = read_result(&head, !self.summary.is_plain_http);
        (self.summary.code, self.summary.grpc, self.summary.reason) = (result.status, result.grpc, result.reason);
        self.summary.has_length = self.summary.is_plain_http && head.headers.contains_key(CONTENT_LENGTH);
        self.note_failure();
        let sent = self.respond.send_head(head, end_of_stream);
        if sent.is_err() {
            // The client left before the response.
            self.summary = ResponseSummary::default();
        }
        sent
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

impl<R: ResponseWriter> WriteBody for ObservedResponder<'_, R> {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.respond.poll_ready(cx)
    }

    fn write_frame(&mut self, frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        if let BodyFrame::Trailers(trailers) = &frame {
            self.summary.grpc = grpc::parse_grpc_status(trailers).or(self.summary.grpc);
            self.note_failure();
        }
        self.summary.bytes += frame.data_len() as u64;
        self.respond.write_frame(frame, last)
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        self.respond.finish()
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.respond.poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn injected_fault_is_logged_but_counts_as_the_applications_response() {
        let mut summary = ResponseSummary::default();
        let describe = |it: &ResponseSummary| (it.outcome(false, None).flags, it.details(None), it.reason(None));
        summary.mark_injected_delay();
        assert_eq!(describe(&summary), ("DI", Some("delay-injected"), None));
        summary.mark_injected_error();
        assert_eq!(describe(&summary), ("FI", Some("fault-injected"), None));
    }

    #[test]
    fn age_of_a_stream_is_no_latency_and_a_drain_is_no_failure() {
        let (began, start, age) = (
            mesh::runtime::clock::now(),
            Duration::from_millis(5),
            Duration::from_secs(36),
        );
        let stream = ResponseSummary {
            code: 200,
            headers_at: Some((began, start)),
            ..ResponseSummary::default()
        };
        let download = ResponseSummary {
            has_length: true,
            ..stream
        };
        assert_eq!(stream.latency(began, age, false), Some(start));
        assert_eq!(
            [stream.latency(began, age, true), download.latency(began, age, false)],
            [Some(age); 2]
        );
        let close = |cause| {
            let (mut summary, aborted_by) = (stream, Some(AbortingPeer::Upstream));
            summary.mark_closed_by(cause);
            let failure = summary.failure_name(None, aborted_by);
            (summary.details(aborted_by), failure, summary.latency(began, age, false))
        };
        assert_eq!(close(DrillClose::Drained), (Some("drained"), None, None));
        assert_eq!(
            close(DrillClose::LinkCut),
            (Some("link-cut"), Some("unreachable"), Some(start))
        );
    }
}
