//! Records the result of an attempt in its endpoint's health state and in the metrics.

use std::time::Duration;

use mesh::{
    route::eject::{FailureKind, MonotonicTime},
    traffic::{AttemptOutcome, Reason, RequestResult},
};

use super::{endpoint::RouteEndpoint, health::HealthTracker};
use crate::{http::http1, outbound::local_reply::OutboundError};

/// Why an attempt got no response.
#[derive(Debug)]
pub(crate) enum AttemptError {
    /// The client disconnected or aborted its request.
    ClientDisconnected,
    /// The client's request body is malformed.
    Malformed(http1::Http1ParseError),
    /// The request's headers are too large for the endpoint's proxy.
    HeadersTooLarge,
    /// The endpoint's response is malformed or too large.
    BadResponse(String),
    /// The endpoint did not process the request.
    Unprocessed(String),
    /// The endpoint's proxy refused the stream, usually because the request crossed the connection's retirement.
    Refused(String),
    /// The endpoint reset the stream, and may have processed the request.
    Reset(String),
    /// The connection was lost.
    ConnectionLost(String),
    /// The connection or the application became unresponsive, and the request is safe to retry elsewhere.
    Unresponsive(String),
    /// The request deadline passed.
    TimedOut(Duration),
    /// The per-try timeout expired before the request deadline.
    PerTryTimeout(Duration),
    /// A route rule injected this error.
    Injected(Box<OutboundError>),
}

impl AttemptError {
    /// Classifies the error for outcome-based failover. Ejection deals with failed connections.
    pub(crate) fn outcome(&self) -> AttemptOutcome {
        match self {
            Self::Reset(_) | Self::BadResponse(_) => AttemptOutcome::Failed,
            Self::ClientDisconnected | Self::TimedOut(_) | Self::PerTryTimeout(_) => AttemptOutcome::Abandoned,
            Self::Malformed(_) | Self::HeadersTooLarge | Self::Injected(_) => AttemptOutcome::Ignored,
            Self::Unprocessed(_) | Self::Refused(_) => AttemptOutcome::Ignored,
            Self::ConnectionLost(_) | Self::Unresponsive(_) => AttemptOutcome::Ignored,
        }
    }

    /// Whether the request is known not to have reached an application.
    pub(crate) fn is_unprocessed(&self) -> bool {
        matches!(self, Self::Unprocessed(_) | Self::Refused(_) | Self::Injected(_))
    }
}

/// Records the final result of an attempt that started at `began`.
pub(crate) fn record_result(
    health: &HealthTracker,
    endpoint: &RouteEndpoint,
    result: RequestResult,
    began: MonotonicTime,
) {
    let upstream = &endpoint.upstream;
    match (result.outcome(), result.reason) {
        (AttemptOutcome::Failed | AttemptOutcome::Rejected, _) => match failure_kind(result) {
            Some(kind) => record_failure(health, endpoint, kind),
            None => health.clear_errors(&upstream.stats, began),
        },
        // A client that gives up shows no recovery.
        (AttemptOutcome::Abandoned, _) => {}
        (_, Some(Reason::ApplicationDown | Reason::NotServed)) => {
            health.record_failure(&upstream.stats, FailureKind::Connect, upstream.has_others);
        }
        (_, Some(reason)) if reason.is_unprocessed() => {}
        // Even a denial shows that an ejected endpoint has recovered.
        (_, Some(reason)) if reason.is_denial() && !upstream.stats.is_ejected() => {}
        _ => health.clear_errors(&upstream.stats, began),
    }
}

/// How a failure counts toward ejection. `RESOURCE_EXHAUSTED` does not, as in Envoy: it may be the client's quota.
fn failure_kind(result: RequestResult) -> Option<FailureKind> {
    match result.grpc {
        Some(8) => None,
        Some(4 | 14) => Some(FailureKind::Unavailable),
        _ if result.is_gateway_error() => Some(FailureKind::Unavailable),
        _ => Some(FailureKind::Errors),
    }
}

fn record_failure(health: &HealthTracker, endpoint: &RouteEndpoint, kind: FailureKind) {
    let upstream = &endpoint.upstream;
    match &upstream.outliers {
        Some(outliers) => outliers.record_failure(health, &upstream.stats, kind),
        None if endpoint.ejects_for_errors => {
            health.record_failure(&upstream.stats, FailureKind::Errors, upstream.has_others)
        }
        None => {}
    }
}

/// Records an attempt that got no response. Connect and keepalive failures were already recorded by the connection, and
/// timeouts count only in comparison with other endpoints.
pub(crate) fn record_failed_attempt(health: &HealthTracker, endpoint: &RouteEndpoint, failed: &AttemptError) {
    match failed {
        AttemptError::ClientDisconnected
        | AttemptError::Malformed(_)
        | AttemptError::HeadersTooLarge
        | AttemptError::Injected(_) => return,
        AttemptError::BadResponse(_) => record_failure(health, endpoint, FailureKind::Errors),
        AttemptError::Reset(_) | AttemptError::ConnectionLost(_) => {
            record_failure(health, endpoint, FailureKind::Unavailable);
        }
        AttemptError::Unprocessed(_)
        | AttemptError::Refused(_)
        | AttemptError::Unresponsive(_)
        | AttemptError::TimedOut(_)
        | AttemptError::PerTryTimeout(_) => {}
    }
    endpoint.metrics.count_failure();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_classified_by_http_and_grpc_status() {
        use AttemptOutcome::{Failed, Rejected, Succeeded};
        for (status, grpc, outcome, kind) in [
            (200, None, Succeeded, None),
            (404, None, Succeeded, None),
            (500, None, Failed, Some(FailureKind::Errors)),
            (502, None, Failed, Some(FailureKind::Unavailable)),
            (503, None, Rejected, Some(FailureKind::Unavailable)),
            (200, Some(14), Rejected, Some(FailureKind::Unavailable)),
            (200, Some(13), Failed, Some(FailureKind::Errors)),
            (200, Some(8), Rejected, None),
            (200, Some(5), Succeeded, None),
            (200, Some(12), Succeeded, None),
        ] {
            let result = RequestResult {
                status,
                grpc,
                reason: None,
            };
            let counted = failure_kind(result).filter(|_| outcome != Succeeded);
            assert_eq!((result.outcome(), counted), (outcome, kind), "{result:?}");
        }
    }
}
