//! Records the outcome of an attempt in its endpoint's health state and in the metrics.

use std::time::Duration;

use http::{StatusCode, response};
use mesh::route::{
    eject::{FailureKind, MonotonicTime},
    outcome::AttemptOutcome,
};

use super::{
    endpoint::RouteEndpoint,
    health::HealthTracker,
    outlier_detection::{self, OutlierDetector, ResponseClass},
    pool::ConnectionLease,
};
use crate::{
    http::{
        headers::{BAD_RESPONSE, REASON, find_header},
        http1,
    },
    outbound::local_reply::OutboundError,
};

/// `x-isthmus-reason` values that mean the application never saw the request. Applications cannot forge them, because
/// their proxy strips the header.
const UNPROCESSED_REASONS: [&str; 4] = ["application-down", "not-served", NEUTRAL_REASONS[0], NEUTRAL_REASONS[1]];
/// `x-isthmus-reason` values that do not count as a failure of the endpoint: a graceful connection close, or load
/// shedding.
const NEUTRAL_REASONS: [&str; 2] = ["application-closing", SHED_REASON];
const SHED_REASON: &str = "over-capacity";

/// `x-isthmus-reason` values that mean the client was denied. These responses are fast and would skew the endpoint's
/// latency.
const CLIENT_DENIED_REASONS: [&str; 4] = ["access-denied", "bad-token", "over-limit", "refused-by-provider"];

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

fn get_reason_code(head: &response::Parts) -> &str {
    find_header(&head.headers, &REASON).map_or("", |reason| reason.to_str().unwrap_or_default())
}

/// Whether the upstream proxy responded without the application having processed the request.
pub(crate) fn is_unprocessed(head: &response::Parts) -> bool {
    UNPROCESSED_REASONS.contains(&get_reason_code(head))
}

/// Whether the upstream proxy responded in place of an application whose own response it could not forward.
pub(crate) fn is_bad_response(head: &response::Parts) -> bool {
    head.status == StatusCode::BAD_GATEWAY && matches!(get_reason_code(head), BAD_RESPONSE | "no-upgrade")
}

/// Whether the upstream proxy returned the request because its application is at capacity.
pub(crate) fn is_shed(head: &response::Parts) -> bool {
    head.status == StatusCode::SERVICE_UNAVAILABLE && get_reason_code(head) == SHED_REASON
}

/// Classifies a response for outcome-based failover. Returns `None` if the outcome depends on the gRPC trailers.
pub(crate) fn classify_outcome(head: &response::Parts) -> Option<AttemptOutcome> {
    Some(match outlier_detection::classify_response(head) {
        _ if is_shed(head) => AttemptOutcome::Shed,
        // Ejection deals with an application that cannot be reached.
        _ if is_unprocessed(head) || CLIENT_DENIED_REASONS.contains(&get_reason_code(head)) => AttemptOutcome::Ignored,
        ResponseClass::Success => AttemptOutcome::Succeeded,
        ResponseClass::Failure(_) => AttemptOutcome::Failed,
        ResponseClass::AwaitingTrailers => return None,
    })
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
}

/// Whether a status indicates a failure that another endpoint may not have.
pub(crate) fn is_transient_failure(status: StatusCode) -> bool {
    matches!(status.as_u16(), 502..=504)
}

/// Records the response to an attempt that started at `began`. Returns `true` if the outcome depends on the trailers;
/// see [`record_grpc_status`].
pub(crate) fn record_response(
    health: &HealthTracker,
    member: &RouteEndpoint,
    lease: &ConnectionLease,
    head: &response::Parts,
    began: MonotonicTime,
) -> bool {
    let upstream = &member.upstream;
    member.metrics.classes.count(head.status);
    if let Some(gateway) = lease.gateway() {
        health.record_success(&gateway.stats, began);
    }
    let reason = get_reason_code(head);
    // Even a denial shows that an ejected endpoint has recovered.
    if NEUTRAL_REASONS.contains(&reason) || CLIENT_DENIED_REASONS.contains(&reason) && !upstream.stats.is_ejected() {
        return false;
    }
    if UNPROCESSED_REASONS.contains(&reason) {
        health.record_failure(&upstream.stats, FailureKind::Connect, upstream.has_others);
    } else if let Some(outliers) = &upstream.outliers {
        let verdict = outlier_detection::classify_response(head);
        match verdict {
            ResponseClass::Success => health.record_success(&upstream.stats, began),
            ResponseClass::Failure(fault) => outliers.record_failure(health, &upstream.stats, fault),
            ResponseClass::AwaitingTrailers => upstream.stats.record_response(began, health.started.elapsed()),
        }
        return verdict == ResponseClass::AwaitingTrailers;
    } else if head.status == StatusCode::INTERNAL_SERVER_ERROR || is_transient_failure(head.status) {
        if member.ejects_for_errors {
            health.record_failure(&upstream.stats, FailureKind::Errors, upstream.has_others);
        }
    } else {
        health.record_success(&upstream.stats, began);
    }
    false
}

/// Records the final gRPC status of an attempt that started at `began`. `status` is `None` if the response was cut off.
pub(crate) fn record_grpc_status(
    health: &HealthTracker,
    member: &RouteEndpoint,
    outliers: &OutlierDetector,
    status: Option<u8>,
    began: MonotonicTime,
) {
    match status.map(outlier_detection::classify_grpc_status) {
        Some(None) => health.record_success(&member.upstream.stats, began),
        Some(Some(fault)) => outliers.record_failure(health, &member.upstream.stats, fault),
        None => {}
    }
}

/// Records an attempt that got no response. Connect and keepalive failures were already recorded by the connection, and
/// timeouts count only in comparison with other endpoints.
pub(crate) fn record_failed_attempt(health: &HealthTracker, member: &RouteEndpoint, failed: &AttemptError) {
    match failed {
        AttemptError::ClientDisconnected
        | AttemptError::Malformed(_)
        | AttemptError::HeadersTooLarge
        | AttemptError::Injected(_) => return,
        AttemptError::Reset(_) | AttemptError::ConnectionLost(_) | AttemptError::BadResponse(_) => {
            let upstream = &member.upstream;
            let kind = match failed {
                AttemptError::BadResponse(_) => FailureKind::Errors,
                _ => FailureKind::Unavailable,
            };
            match &upstream.outliers {
                Some(outliers) => outliers.record_failure(health, &upstream.stats, kind),
                None if member.ejects_for_errors => {
                    health.record_failure(&upstream.stats, FailureKind::Errors, upstream.has_others)
                }
                None => {}
            }
        }
        AttemptError::Unprocessed(_)
        | AttemptError::Refused(_)
        | AttemptError::Unresponsive(_)
        | AttemptError::TimedOut(_)
        | AttemptError::PerTryTimeout(_) => {}
    }
    member.metrics.failed.increment(1);
}
