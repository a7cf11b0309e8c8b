//! Fuzz entry points for this crate's private parsers of untrusted input. Does no I/O.

use bytes::BytesMut;
use http::{HeaderValue, Method, Version, header::HOST};
use mesh::identity::jwt::KeySet;

use crate::{
    http::{
        authority_header::AuthorityRewriter,
        body::BodyFrame,
        http1::{
            BodyFraming,
            framing::DecodeStep,
            head::{parse_request, parse_response},
        },
        mux,
    },
    outbound::routing::request_target,
};

/// Rewrites `:authority` in the bytes of a Workload API client, which arrive `chunk_bytes` at a time.
#[must_use]
pub fn rewrite_authority(data: &[u8], chunk_bytes: usize) -> Vec<u8> {
    let (mut bytes, mut rewriter) = (data.to_vec(), AuthorityRewriter::default());
    bytes.chunks_mut(chunk_bytes).for_each(|chunk| rewriter.rewrite(chunk));
    bytes
}

/// Decodes a JWT request of the Workload API, and returns the length of its known fields.
#[doc(hidden)]
#[must_use]
pub fn jwt_request_length(message: &[u8]) -> Option<usize> {
    crate::spiffe::jwt::decoded_request_length(&crate::http::grpc::encode_grpc_frame(message))
}

/// Returns a request's authority from its target and `Host` header, or `None` if it is rejected.
///
/// # Panics
/// Panics if an accepted authority is empty or has userinfo.
#[must_use]
pub fn parse_authority(method: &[u8], uri: &[u8], host: &[u8], version_2: bool) -> Option<String> {
    let version = if version_2 { Version::HTTP_2 } else { Version::HTTP_11 };
    let method = Method::from_bytes(method).ok()?;
    let is_tunnel = method == Method::CONNECT;
    let request = http::Request::builder()
        .method(method)
        .uri(uri)
        .version(version)
        .header(HOST, HeaderValue::from_bytes(host).ok()?)
        .body(());
    let head = request.ok()?.into_parts().0;
    let authority = request_target::parse_request_authority(&head, is_tunnel, None);
    let authority = authority.ok()?.to_string();
    assert!(!authority.is_empty() && !authority.contains('@'), "{authority:?}");
    Some(authority)
}

/// Whether `token` verifies against the JWKS `keys`, with the clock fixed at zero.
#[must_use]
pub fn accepts_token(keys: &[u8], token: &str) -> bool {
    KeySet::parse(keys).is_some_and(|keys| keys.verify(token, 0.0).is_ok())
}

/// Decodes the body of a call to the rate limit service, and returns the length of its known fields.
#[must_use]
pub fn rate_limit_call_length(body: &[u8]) -> Option<usize> {
    let request = crate::rate_limit_service::messages::decode_request(body).ok()?;
    Some(prost::Message::encoded_len(&request))
}

/// Parses `text` as each part of a request to Consul's or Eureka's API, and returns how many parsers accept it.
#[must_use]
pub fn consul_request(text: &str) -> usize {
    crate::consul::count_accepting_parsers(text)
}

/// Returns the fields of OPA's input for a request made of `text`, and whether `text` allows as OPA's response.
#[doc(hidden)]
#[must_use]
pub fn opa_check(text: &str) -> (Option<String>, bool) {
    crate::inbound::access::opa::parse_as_request_and_response(text)
}

/// An HTTP/1 message as parsed by the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParsedHttp1Message {
    /// A request's method and target, or a response's status.
    pub start: String,
    /// The end-to-end headers, with lowercase names, sorted.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body bytes decoded so far.
    pub body: Vec<u8>,
    /// Whether the body is complete.
    pub is_whole: bool,
    /// Number of unconsumed bytes after the message.
    pub rest: usize,
}

fn decode_message(
    start: String,
    headers: &http::HeaderMap,
    mut framing: BodyFraming,
    mut bytes: BytesMut,
) -> Option<ParsedHttp1Message> {
    let mut message = ParsedHttp1Message {
        start,
        ..ParsedHttp1Message::default()
    };
    for (name, value) in headers {
        message.headers.push((name.to_string(), value.as_bytes().to_vec()));
    }
    message.headers.sort();
    loop {
        match framing.decode(&mut bytes).ok()? {
            DecodeStep::Frame(BodyFrame::Data(data)) => message.body.extend_from_slice(&data),
            DecodeStep::Frame(BodyFrame::Trailers(_)) => {}
            DecodeStep::NeedMore | DecodeStep::Done => break,
        }
    }
    message.is_whole = framing.is_complete();
    message.rest = bytes.len();
    Some(message)
}

/// Parses the first request in `bytes`. Returns `None` if its headers are incomplete or it is rejected.
#[must_use]
pub fn http1_request(bytes: &[u8]) -> Option<ParsedHttp1Message> {
    let mut bytes = BytesMut::from(bytes);
    let head = parse_request(&mut bytes).ok()??;
    let mut start = format!("{} {}", head.parts.method, head.parts.uri);
    if head.parts.uri.scheme().is_some() && head.parts.uri.path() == "*" {
        // The target was absolute and had no path, which other parsers report as `/`.
        start.replace_range(start.len() - 1.., "/");
    }
    decode_message(start, &head.parts.headers, head.framing, bytes)
}

/// Feeds `bytes`, in two parts split at `cut`, to a connection of the proxy-to-proxy multiplexing protocol, and
/// summarizes the result.
#[must_use]
pub fn mux_frames(bytes: &[u8], cut: usize, is_server: bool) -> String {
    mux::fuzz_connection(bytes, cut, is_server)
}

/// Parses the first response in `bytes`. Returns `None` if its headers are incomplete or it is rejected.
#[must_use]
pub fn http1_response(bytes: &[u8]) -> Option<ParsedHttp1Message> {
    let mut bytes = BytesMut::from(bytes);
    let head = parse_response(&mut bytes).ok()??;
    let start = head.parts.status.as_str().to_owned();
    decode_message(start, &head.parts.headers, head.framing, bytes)
}
