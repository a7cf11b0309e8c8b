//! Evaluates parts of a route rule: retry conditions, backoff, CORS and the header changes of local replies.
//! Deterministic, no I/O.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, HeaderValue, StatusCode, request, response};
use mesh::rules::{CorsPolicy, ExchangeInfo, RetryOn, RouteBackend, RouteRetryPolicy, RouteRule};

use crate::http::grpc;

/// The backoff is capped at this multiple of its base.
const BACKOFF_FACTOR_MAX: u32 = 10;

/// The header changes of a matched rule for a reply that the proxy generates, such as a timeout.
pub(crate) struct LocalReplyChanges {
    pub(crate) rule: Arc<RouteRule>,
    pub(crate) backend: Option<RouteBackend>,
    /// The request's `Origin`, if the reply gets CORS headers.
    pub(crate) origin: Option<HeaderValue>,
}

impl LocalReplyChanges {
    pub(crate) fn apply(&self, head: &mut response::Parts, request: &request::Parts, info: &ExchangeInfo) {
        let of_rule = &self.rule.headers;
        match &self.backend {
            Some(it) => it
                .header_order
                .apply_to_response([of_rule, &it.headers], head, request, info),
            None => of_rule.response.apply_to_response(head, request, info),
        }
        if let (Some(cors), Some(origin)) = (&self.rule.cors, &self.origin) {
            add_cors_headers(cors, origin, &mut head.headers);
        }
    }
}

/// Adds the CORS headers that allow `origin` to read the response.
pub(crate) fn add_cors_headers(cors: &CorsPolicy, origin: &HeaderValue, headers: &mut HeaderMap) {
    headers.insert(http::header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    if cors.credentials {
        let allowed = HeaderValue::from_static("true");
        headers.insert(http::header::ACCESS_CONTROL_ALLOW_CREDENTIALS, allowed);
    }
    if let Some(expose) = &cors.expose {
        headers.insert(http::header::ACCESS_CONTROL_EXPOSE_HEADERS, expose.clone());
    }
}

/// Whether the retry policy matches this response.
pub(crate) fn should_retry_response(retry: &RouteRetryPolicy, head: &response::Parts) -> bool {
    let grpc = grpc::parse_grpc_status(&head.headers);
    let status = head.status;
    retry.on.iter().any(|condition| match condition {
        RetryOn::Server => status.is_server_error(),
        RetryOn::Gateway => matches!(status.as_u16(), 502..=504),
        RetryOn::Conflict => status == StatusCode::CONFLICT,
        RetryOn::Status(wanted) => status == *wanted,
        RetryOn::Grpc(wanted) => grpc == Some(*wanted),
        RetryOn::ConnectFailure | RetryOn::Reset => false,
    })
}

/// Whether the policy retries an attempt that got no response but may have been processed.
pub(crate) fn should_retry_reset(retry: &RouteRetryPolicy) -> bool {
    let is_loss = |condition: &RetryOn| matches!(condition, RetryOn::Server | RetryOn::Gateway | RetryOn::Reset);
    retry.on.iter().any(is_loss)
}

/// Exponential backoff with full jitter before retry `number` (from 0). `draw` is a random value from 0 to 1.
pub(crate) fn backoff_delay(retry: &RouteRetryPolicy, number: u32, draw: f64) -> Duration {
    let factor = 2_u32.saturating_pow(number).min(BACKOFF_FACTOR_MAX);
    retry.backoff.saturating_mul(factor).mul_f64(draw)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_retry_policy(on: &[RetryOn]) -> RouteRetryPolicy {
        RouteRetryPolicy {
            attempts: 2,
            per_try: None,
            on: on.to_vec(),
            backoff: Duration::from_millis(25),
        }
    }

    #[test]
    fn retry_on_conditions_match_responses() {
        let response = |status: u16, grpc: Option<&'static str>| {
            let mut head = http::Response::new(()).into_parts().0;
            head.status = StatusCode::from_u16(status).unwrap();
            if let Some(grpc) = grpc {
                head.headers.insert(grpc::STATUS, HeaderValue::from_static(grpc));
            }
            head
        };
        for (on, status, grpc, expected) in [
            (RetryOn::Server, 500, None, true),
            (RetryOn::Server, 404, None, false),
            (RetryOn::Gateway, 500, None, false),
            (RetryOn::Gateway, 503, None, true),
            (RetryOn::Conflict, 409, None, true),
            (RetryOn::Status(StatusCode::TOO_EARLY), 425, None, true),
            (RetryOn::Grpc(14), 200, Some("14"), true),
            (RetryOn::Grpc(14), 200, Some("13"), false),
            (RetryOn::ConnectFailure, 503, None, false),
        ] {
            assert_eq!(
                should_retry_response(&build_retry_policy(&[on]), &response(status, grpc)),
                expected,
                "{on:?} {status}"
            );
        }
        assert!(should_retry_reset(&build_retry_policy(&[
            RetryOn::Conflict,
            RetryOn::Reset
        ])));
        assert!(!should_retry_reset(&build_retry_policy(&[RetryOn::ConnectFailure])));
    }

    #[test]
    fn backoff_doubles_up_to_cap() {
        let retry = build_retry_policy(&[]);
        let longest: Vec<_> = (0..6)
            .map(|number| backoff_delay(&retry, number, 1.0).as_millis())
            .collect();
        assert_eq!(longest, [25, 50, 100, 200, 250, 250]);
        assert_eq!(backoff_delay(&retry, 40, 0.5), Duration::from_millis(125));
    }
}
