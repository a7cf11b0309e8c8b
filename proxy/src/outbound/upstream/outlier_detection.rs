//! Outlier detection using a DestinationRule's thresholds instead of the proxy's defaults. Connect failures are still
//! handled by the default rules, since nothing can be sent to such an endpoint.

use std::{sync::Arc, time::Duration};

use http::response;
use mesh::{
    route::{
        FailoverPlan, RankReason, RouteCandidate,
        eject::{EjectionConfig, FailureKind},
    },
    rules::{BasisPoints, OutlierDetectionSettings},
};

use super::health::{EndpointStats, HealthTracker};
use crate::http::{
    body::{BodyFrame, BodyObserver, ReadBody},
    grpc, headers,
};

/// Maximum ejection time, as in Envoy.
const EJECTION_TIME_MAX: Duration = Duration::from_secs(300);

/// Applies a DestinationRule's outlier detection to a service's endpoints.
pub(crate) struct OutlierDetector {
    limits: EjectionConfig,
    share_max: Option<BasisPoints>,
    /// All candidate endpoints, for enforcing the maximum ejected share.
    group: Box<[Arc<EndpointStats>]>,
    /// Panic mode: too few endpoints remain, so ejections for error responses are ignored.
    pub(crate) is_panic_mode: bool,
}

/// Whether so few endpoints remain that those ejected for error responses should get requests again.
pub(crate) fn is_below_panic_threshold(rule: &OutlierDetectionSettings, plan: &FailoverPlan) -> bool {
    let is_out = |candidate: &&RouteCandidate| matches!(candidate.reason, RankReason::Ejected(..));
    let (all, ejected) = (plan.candidates().count(), plan.candidates().filter(is_out).count());
    rule.left_min
        .is_some_and(|least| ejected > 0 && (all - ejected) * 10_000 < all * least.0 as usize)
}

/// How a response counts toward its endpoint's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseClass {
    Success,
    Failure(FailureKind),
    /// Depends on the gRPC status in the trailers.
    AwaitingTrailers,
}

impl OutlierDetector {
    pub(crate) fn new(rule: &OutlierDetectionSettings, group: Box<[Arc<EndpointStats>]>, is_panic_mode: bool) -> Self {
        let limits = EjectionConfig {
            base: rule.base,
            max: EJECTION_TIME_MAX.max(rule.base),
            consecutive: rule.errors.unwrap_or(u32::MAX),
            unavailable: rule.gateway_errors.unwrap_or(u32::MAX),
        };
        Self {
            limits,
            share_max: rule.share_max,
            group,
            is_panic_mode,
        }
    }

    /// Records a failed response, unless the maximum share of endpoints is already ejected.
    pub(crate) fn record_failure(&self, health: &HealthTracker, stats: &EndpointStats, fault: FailureKind) {
        let ejected = self.group.iter().filter(|stats| stats.is_ejected()).count();
        if may_eject(ejected, self.group.len(), self.share_max) {
            health.record_failure_with_limits(stats, fault, true, &self.limits);
        }
    }
}

/// Whether one more endpoint may be ejected. The default limit is 10%, but at least one, provided that another endpoint
/// remains.
fn may_eject(ejected: usize, all: usize, share_max: Option<BasisPoints>) -> bool {
    match share_max {
        Some(share) => (ejected + 1) * 10_000 <= all * share.0 as usize,
        None => ejected + 1 < all && (ejected == 0 || (ejected + 1) * 10 <= all),
    }
}

/// Classifies a response by its headers.
pub(crate) fn classify_response(head: &response::Parts) -> ResponseClass {
    match head.status.as_u16() {
        // The application did respond, so this counts like a 500.
        502 if super::outcome::is_bad_response(head) => ResponseClass::Failure(FailureKind::Errors),
        502..=504 => ResponseClass::Failure(FailureKind::Unavailable),
        500..=599 => ResponseClass::Failure(FailureKind::Errors),
        _ if !headers::is_grpc(&head.headers) => ResponseClass::Success,
        _ => match grpc::parse_grpc_status(&head.headers) {
            Some(status) => classify_grpc_status(status).map_or(ResponseClass::Success, ResponseClass::Failure),
            None => ResponseClass::AwaitingTrailers,
        },
    }
}

/// Classifies a gRPC status like its HTTP equivalent, except that UNIMPLEMENTED counts as a client error.
pub(crate) fn classify_grpc_status(status: u8) -> Option<FailureKind> {
    match status {
        4 | 14 => Some(FailureKind::Unavailable),
        2 | 13 | 15 => Some(FailureKind::Errors),
        _ => None,
    }
}

/// Captures the gRPC status from the trailers of a response.
#[derive(Default)]
pub(crate) struct GrpcStatusObserver(pub(crate) Option<u8>);

impl BodyObserver for GrpcStatusObserver {
    fn on_frame(&mut self, frame: Option<&BodyFrame>, _: &impl ReadBody) {
        if let Some(BodyFrame::Trailers(trailers)) = frame {
            self.0 = grpc::parse_grpc_status(trailers);
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, Response, StatusCode};

    use super::*;

    #[test]
    fn ejections_respect_max_ejection_percent() {
        let most = |all, share| (0..all).take_while(|ejected| may_eject(*ejected, all, share)).count();
        for (all, share, expected) in [
            (1, Some(50), 0),
            (2, Some(50), 1),
            (3, Some(50), 1),
            (3, Some(100), 3),
            (9, Some(10), 0),
            (10, Some(10), 1),
            (1, None, 0),
            (2, None, 1),
            (3, None, 1),
            (19, None, 1),
            (30, None, 3),
        ] {
            assert_eq!(
                most(all, share.map(|share| BasisPoints(share * 100))),
                expected,
                "{share:?} % of {all}"
            );
        }
    }

    #[test]
    fn responses_are_classified_by_http_and_grpc_status() {
        for (status, grpc, expected) in [
            (200, None, ResponseClass::Success),
            (404, None, ResponseClass::Success),
            (500, None, ResponseClass::Failure(FailureKind::Errors)),
            (503, None, ResponseClass::Failure(FailureKind::Unavailable)),
            (200, Some("14"), ResponseClass::Failure(FailureKind::Unavailable)),
            (200, Some("13"), ResponseClass::Failure(FailureKind::Errors)),
            (200, Some("5"), ResponseClass::Success),
            (200, Some("12"), ResponseClass::Success),
            (200, Some(""), ResponseClass::AwaitingTrailers),
        ] {
            let mut head = Response::new(()).into_parts().0;
            head.status = StatusCode::from_u16(status).unwrap();
            if let Some(grpc) = grpc {
                head.headers
                    .insert("content-type", HeaderValue::from_static("application/grpc"));
                head.headers.insert("grpc-status", HeaderValue::from_static(grpc));
            }
            assert_eq!(classify_response(&head), expected, "{status} {grpc:?}");
        }
    }
}
