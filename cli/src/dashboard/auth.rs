//! Dashboard access control by a secret key in the URL. The pages act with the operator's certificate, so other local
//! users and other websites must not reach them. Cookies are not used, because browsers send them to every port of a
//! host.

use axum::{
    Router,
    http::{HeaderValue, StatusCode, header},
    middleware,
    response::Response,
};
use mesh::identity::TokenSecret;

use super::page;
use crate::failure::{CliResult, OrFail};

/// Content Security Policy: no third-party content and no framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; frame-ancestors 'none'; base-uri 'self'";

pub(super) fn generate_access_key() -> CliResult<String> {
    let secret = TokenSecret::generate().or_fail()?;
    Ok(secret.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Rejects unknown paths with 403. All valid routes contain the key.
pub(super) fn require_access_key(pages: Router) -> Router {
    let refused = async || {
        let text = "open the address that `isthmus dashboard` printed";
        (StatusCode::FORBIDDEN, page::render_plain_page("Not allowed", text))
    };
    let add_headers = middleware::map_response(add_security_headers);
    pages.fallback(refused).layer(add_headers)
}

async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        // A drill's report has its own policy.
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}
