//! The parts of gRPC that the proxy needs: message framing, status parsing and error responses.

use http::{HeaderMap, HeaderName, HeaderValue, header::CONTENT_TYPE};
pub(crate) use mesh::net::http_client::encode_grpc_frame;

pub(crate) use super::headers::{GRPC_STATUS as STATUS, parse_grpc_status};

pub(crate) const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Sets `grpc-status` and `grpc-message`.
pub(crate) fn set_grpc_status(headers: &mut HeaderMap, status: u16, text: &str) {
    headers.insert(STATUS, HeaderValue::from(status));
    headers.insert(MESSAGE, sanitize_grpc_message(text.trim_end()));
}

/// Sets the headers of a trailers-only error response.
pub(crate) fn set_trailers_only_error(headers: &mut HeaderMap, status: u16, text: &str) {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    set_grpc_status(headers, status, text);
}

/// Builds a `grpc-message` value, replacing characters that would need percent-encoding.
fn sanitize_grpc_message(text: &str) -> HeaderValue {
    let plain = |char| match char {
        '\n' => ';',
        '%' => ' ',
        ' '..='~' => char,
        _ => '?',
    };
    let text: String = text.chars().map(plain).collect();
    HeaderValue::from_bytes(text.as_bytes()).unwrap_or_else(|_| HeaderValue::from_static(""))
}
