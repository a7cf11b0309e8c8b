//! Responses to denied requests: a status, Envoy's message text and the deciding policy. gRPC clients get a gRPC
//! status.

use std::{fmt::Display, time::Duration};

use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{RETRY_AFTER, WWW_AUTHENTICATE},
    response,
};
use mesh::{rules::access::DecisionReason, traffic::Reason};

use crate::http::{
    exchange, grpc,
    headers::{REASON, reason_value},
};

/// The response to send for a denied request.
#[derive(Debug)]
pub(crate) struct DenialResponse {
    status: StatusCode,
    grpc_status: u16,
    /// The machine-readable `x-isthmus-reason` value.
    reason: Reason,
    text: String,
    headers: Box<HeaderMap>,
    /// The text is a provider's own, which is meant for the client.
    pub(crate) has_provider_text: bool,
}

impl DenialResponse {
    pub(crate) fn new(status: StatusCode, grpc_status: u16, reason: Reason, text: String) -> Self {
        Self {
            status,
            grpc_status,
            reason,
            text,
            headers: Box::default(),
            has_provider_text: false,
        }
    }

    pub(crate) fn denied_by_policy(reason: &DecisionReason) -> Self {
        let text = format!("RBAC: access denied\nisthmus: {reason}\n");
        Self::new(StatusCode::FORBIDDEN, 7, Reason::AccessDenied, text)
    }

    pub(super) fn invalid_token(error: &str) -> Self {
        let mut refused = Self::new(
            StatusCode::UNAUTHORIZED,
            16,
            Reason::BadToken,
            format!("isthmus: {error}\n"),
        );
        let challenge = HeaderValue::from_static("Bearer error=\"invalid_token\"");
        refused.headers.insert(WWW_AUTHENTICATE, challenge);
        refused
    }

    /// A provider's denial, passed to the client unchanged.
    pub(crate) fn denied_by_provider(
        reason: &dyn Display,
        status: StatusCode,
        headers: HeaderMap,
        text: String,
    ) -> Self {
        let own = || format!("RBAC: access denied\nisthmus: refused by the provider of {reason}\n");
        let has_provider_text = !text.is_empty();
        let text = if has_provider_text { text } else { own() };
        let grpc = if status == StatusCode::UNAUTHORIZED { 16 } else { 7 };
        Self {
            headers: headers.into(),
            has_provider_text,
            ..Self::new(status, grpc, Reason::RefusedByProvider, text)
        }
    }

    /// An endpoint picker's own response, such as 429 for a request that it sheds.
    pub(crate) fn from_picker(status: StatusCode, headers: HeaderMap, text: String) -> Self {
        Self {
            headers: headers.into(),
            has_provider_text: true,
            ..Self::new(status, 14, Reason::RefusedByProvider, text)
        }
    }

    /// A provider is missing or failed to respond.
    pub(crate) fn provider_failed(reason: &dyn Display, error: &str) -> Self {
        let text = format!("RBAC: access denied\nisthmus: the provider of {reason} did not decide: {error}\n");
        Self::new(StatusCode::FORBIDDEN, 7, Reason::ProviderDown, text)
    }

    /// A rate limit was exceeded. `headers` are those configured on the limit.
    pub(super) fn rate_limited(object: &str, headers: &HeaderMap, wait: Duration) -> Self {
        let seconds = wait.as_millis().div_ceil(1000).clamp(1, 86_400) as u64;
        let text = format!("isthmus: over the limit of {object}; try again in {seconds} s\n");
        let mut refused = Self::new(StatusCode::TOO_MANY_REQUESTS, 8, Reason::OverLimit, text);
        refused.headers = headers.clone().into();
        refused.headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        // Clients written for Envoy check this header.
        let limited = HeaderValue::from_static("true");
        refused.headers.insert("x-envoy-ratelimited", limited);
        refused
    }

    pub(crate) fn body_too_large(bytes_max: u64) -> Self {
        let text = format!("isthmus: the request body is larger than {bytes_max} bytes\n");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, 8, Reason::BadRequest, text)
    }

    /// The normalized path is not a valid URI.
    pub(crate) fn malformed_path() -> Self {
        let text = "isthmus: malformed path\n".to_owned();
        Self::new(StatusCode::BAD_REQUEST, 3, Reason::BadRequest, text)
    }

    /// Returns the response headers and body.
    pub(crate) fn into_response(self, is_grpc: bool) -> (response::Parts, String) {
        let mut head = exchange::new_response_head(if is_grpc { StatusCode::OK } else { self.status });
        head.headers = *self.headers;
        head.headers.insert(REASON, reason_value(self.reason));
        if !is_grpc {
            return (head, self.text);
        }
        grpc::set_trailers_only_error(&mut head.headers, self.grpc_status, &self.text);
        (head, String::new())
    }
}
