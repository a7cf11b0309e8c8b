//! Fuzz entry points for this crate's private parsers of untrusted input. Does no I/O.

use std::{
    slice::Chunks,
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use http::{
    HeaderMap, HeaderValue, Method, Version,
    header::{CONTENT_TYPE, HOST},
};
use mesh::identity::jwt::KeySet;

use crate::{
    edge::{grpc_web::GrpcWebBody, proxy_protocol::parse_proxy_header},
    http::{
        authority_header::AuthorityRewriter,
        body::{BodyError, BodyFrame, ReadBody},
        http1::{
            BodyFraming,
            framing::DecodeStep,
            head::{parse_request, parse_response},
        },
        mux,
    },
    outbound::{
        egress::gateway::protocol::{self, ConnectRequest},
        routing::request_target,
    },
    telemetry::context::TraceContext,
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
    headers: &HeaderMap,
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

/// Returns the length of the PROXY protocol header that starts `bytes`: 0 if it is incomplete, `None` if it is rejected.
#[doc(hidden)]
#[must_use]
pub fn proxy_header_length(bytes: &[u8]) -> Option<usize> {
    Some(parse_proxy_header(bytes).ok()?.map_or(0, |header| header.length))
}

struct ChunkedInput<'a>(Chunks<'a, u8>);

impl ReadBody for ChunkedInput<'_> {
    fn poll_frame(&mut self, _cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        Poll::Ready(Ok(self.0.next().map(Bytes::copy_from_slice).map(BodyFrame::Data)))
    }

    fn is_end_stream(&self) -> bool {
        false
    }
}

/// Decodes the body of a gRPC-Web request, which arrives `chunk_bytes` at a time.
#[doc(hidden)]
#[must_use]
pub fn grpc_web_body(content_type: &[u8], body: &[u8], chunk_bytes: usize) -> Option<Vec<u8>> {
    let mut headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_bytes(content_type).ok()?)]);
    let mut body = GrpcWebBody::translate_request(&mut headers, ChunkedInput(body.chunks(chunk_bytes)));

    let mut decoded = Vec::new();
    while let Poll::Ready(frame) = body.poll_frame(&mut Context::from_waker(Waker::noop()))
        && let Some(BodyFrame::Data(data)) = frame.ok()?
    {
        decoded.extend_from_slice(&data);
    }
    Some(decoded)
}

/// Whether the next hop gets the trace context of an HTTP/1 request unchanged. `None` if the request has none.
#[doc(hidden)]
#[must_use]
pub fn trace_context_round_trips(request: &[u8]) -> Option<bool> {
    let mut headers = parse_request(&mut BytesMut::from(request)).ok()??.parts.headers;
    let mut context = TraceContext::extract(&headers)?;
    context.is_sampled = context.is_sampled.or(Some(false));
    context.inject(&mut headers);
    Some(TraceContext::extract(&headers) == Some(context))
}

/// Whether a request to an egress gateway means the same after it is encoded again. `None` if it is rejected.
#[doc(hidden)]
#[must_use]
pub fn egress_request_round_trips(head: &[u8]) -> Option<bool> {
    let request = ConnectRequest::parse(head)?;
    let again = request.encode().and_then(|text| ConnectRequest::parse(text.as_bytes()));
    Some(again == Some(request))
}

/// Whether an egress gateway's response opens the tunnel.
#[doc(hidden)]
#[must_use]
pub fn egress_response_opens_tunnel(head: &[u8]) -> bool {
    protocol::parse_response(head, "example.com:443").is_ok()
}
