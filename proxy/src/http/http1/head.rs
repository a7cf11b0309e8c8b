//! Zero-copy parsing of HTTP/1 request and response headers. Hop-by-hop headers are interpreted here and removed.
//! Deterministic, no I/O.

use std::mem::MaybeUninit;

use bytes::{Bytes, BytesMut};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version,
    header::{CONNECTION, CONTENT_LENGTH, HOST, PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING, UPGRADE},
    request, response,
};

use super::{
    BodyFraming, HEADERS_MAX, Http1ParseError,
    fields::{HeaderSpan, MessageKind, check_head_length, lenient_response_parser, parse_header, record_header_spans},
    target,
};
use crate::http::{
    headers::{is_legacy_connection_header, parse_decimal, split_header_tokens},
    original::{HeaderNames, OriginalHead},
};

/// A head is first parsed with room for this many headers, which keeps the usual case cheap.
const USUAL_HEADERS_MAX: usize = 64;

/// A parsed request line and headers.
#[derive(Debug)]
pub(crate) struct RequestHead {
    /// The request, without hop-by-hop headers.
    pub(crate) parts: request::Parts,
    pub(crate) framing: BodyFraming,
    /// Whether the connection may be used again.
    pub(crate) keep_alive: bool,
    /// The `Upgrade` header, if `Connection` also lists `upgrade`.
    pub(crate) upgrade: Option<HeaderValue>,
}

/// A parsed status line and headers.
#[derive(Debug)]
pub(crate) struct ResponseHead {
    /// The response, without hop-by-hop headers.
    pub(crate) parts: response::Parts,
    /// The body's framing, if the status and request method allow a body.
    pub(crate) framing: BodyFraming,
    /// Whether the connection may be used again.
    pub(crate) keep_alive: bool,
}

/// Framing and connection options extracted from the headers.
#[derive(Default)]
struct FramingHeaders {
    length: Option<u64>,
    /// How often `Transfer-Encoding` lists `chunked`.
    chunked: usize,
    other_coding: bool,
    close: bool,
    keep_alive: bool,
    upgrade_named: bool,
    upgrade: Option<HeaderValue>,
    trailers: bool,
}

/// Parses a `Content-Length` that lists one number several times (RFC 9110, 8.6).
fn parse_repeated_length(text: &[u8]) -> Option<u64> {
    let mut lengths = text
        .split(|byte| *byte == b',')
        .map(|part| parse_decimal(part.trim_ascii()));
    let first = lengths.next()??;
    lengths.all(|other| other == Some(first)).then_some(first)
}

fn parse_transfer_encoding(text: &[u8], side: MessageKind, options: &mut FramingHeaders) {
    if text.eq_ignore_ascii_case(b"chunked") {
        options.chunked += 1;
    } else if side == MessageKind::Request {
        options.other_coding = true;
    } else {
        for coding in split_header_tokens(text) {
            let is_chunked = coding.eq_ignore_ascii_case(b"chunked");
            options.chunked += usize::from(is_chunked);
            options.other_coding |= !is_chunked && !coding.eq_ignore_ascii_case(b"identity");
        }
    }
}

fn read_headers(
    head: &Bytes,
    spans: &[HeaderSpan],
    side: MessageKind,
    names: &mut HeaderNames,
) -> Result<(HeaderMap, FramingHeaders), Http1ParseError> {
    let mut headers = HeaderMap::with_capacity(spans.len() + 3);
    let mut options = FramingHeaders::default();
    let mut named: Vec<HeaderName> = Vec::new();
    for span in spans {
        let (name, mut value) = parse_header(head, span, names)?;
        let text = value.as_bytes();
        match name {
            CONTENT_LENGTH => {
                let length = match parse_decimal(text) {
                    Some(length) => length,
                    None => {
                        let length = parse_repeated_length(text).ok_or(Http1ParseError::Length)?;
                        value = HeaderValue::from(length);
                        length
                    }
                };
                match options.length.replace(length) {
                    Some(other) if other != length => return Err(Http1ParseError::Length),
                    Some(_) => continue,
                    None => {}
                }
            }
            TRANSFER_ENCODING => {
                parse_transfer_encoding(text, side, &mut options);
                continue;
            }
            CONNECTION => {
                parse_connection_header(text, &mut options, &mut named);
                continue;
            }
            TE => {
                options.trailers |= split_header_tokens(text).any(|coding| coding.eq_ignore_ascii_case(b"trailers"));
                continue;
            }
            UPGRADE => {
                options.upgrade = Some(value);
                continue;
            }
            ref name if is_legacy_connection_header(name) => continue,
            _ => {}
        }
        headers.append(name, value);
    }
    for name in named {
        headers.remove(name);
    }
    if options.trailers {
        // Keep `TE: trailers` although it is hop-by-hop, because every hop in the mesh supports trailers.
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if !options.upgrade_named {
        options.upgrade = None;
    }
    Ok((headers, options))
}

/// Parses a `Connection` header. Other headers that it lists are hop-by-hop and are added to `named`.
fn parse_connection_header(text: &[u8], options: &mut FramingHeaders, named: &mut Vec<HeaderName>) {
    for option in split_header_tokens(text) {
        if option.eq_ignore_ascii_case(b"close") {
            options.close = true;
        } else if option.eq_ignore_ascii_case(b"keep-alive") {
            options.keep_alive = true;
        } else if option.eq_ignore_ascii_case(b"upgrade") {
            options.upgrade_named = true;
        } else if let Ok(name) = HeaderName::from_bytes(option) {
            // `Connection` must not be able to remove routing or framing headers.
            if name != HOST && name != CONTENT_LENGTH && name != TE && named.len() < HEADERS_MAX {
                named.push(name);
            }
        }
    }
}

fn version_from_minor(minor: Option<u8>) -> Version {
    match minor {
        Some(0) => Version::HTTP_10,
        _ => Version::HTTP_11,
    }
}

/// Parses and consumes a request head. Returns `None` if it is incomplete.
pub(crate) fn parse_request(bytes: &mut BytesMut) -> Result<Option<RequestHead>, Http1ParseError> {
    match parse_request_up_to::<USUAL_HEADERS_MAX>(bytes, None) {
        Err(Http1ParseError::TooManyHeaders | Http1ParseError::Syntax(httparse::Error::Token)) => {
            let masked = mask_target(bytes);
            parse_request_up_to::<HEADERS_MAX>(bytes, Some(&masked))
        }
        parsed => parsed,
    }
}

/// Returns a copy in which the target has only ASCII, because `httparse` rejects one that is not UTF-8.
fn mask_target(bytes: &[u8]) -> Vec<u8> {
    let mut masked = bytes.to_vec();
    let target = masked.iter_mut().skip_while(|byte| **byte != b' ').skip(1);
    let target = target.take_while(|byte| **byte != b' ');
    target.filter(|byte| !byte.is_ascii()).for_each(|byte| *byte = b'x');
    masked
}

/// Parses a request with at most `N` headers. If given, `masked` stands in for `bytes` to find the offsets.
#[inline(never)] // Keeps the large arrays out of the caller's stack frame.
fn parse_request_up_to<const N: usize>(
    bytes: &mut BytesMut,
    masked: Option<&[u8]>,
) -> Result<Option<RequestHead>, Http1ParseError> {
    let text = masked.unwrap_or(bytes);
    let mut headers = [const { MaybeUninit::uninit() }; N];
    let mut parsed = httparse::Request::new(&mut []);
    let Some(head_bytes) = check_head_length(parsed.parse_with_uninit_headers(text, &mut headers)?, text.len())? else {
        return Ok(None);
    };
    let mut found = [HeaderSpan::default(); N];
    record_header_spans(text, parsed.headers, &mut found);
    let found = &found[..parsed.headers.len()];
    let (mut parts, ()) = http::Request::new(()).into_parts();
    parts.method =
        Method::from_bytes(parsed.method.unwrap_or_default().as_bytes()).map_err(|_| Http1ParseError::Target)?;
    let target = parsed.path.unwrap_or_default();
    let start = target.as_ptr() as usize - text.as_ptr() as usize;
    let target = start..start + target.len();
    let version = version_from_minor(parsed.version);
    let head = bytes.split_to(head_bytes).freeze();
    let original = OriginalHead::attach(&mut parts.extensions);
    let (headers, options) = read_headers(&head, found, MessageKind::Request, &mut original.names)?;
    let is_chunked = options.chunked > 0;
    if is_chunked && options.length.is_some() {
        return Err(Http1ParseError::AmbiguousFraming);
    }
    if options.other_coding || options.chunked > 1 || is_chunked && version == Version::HTTP_10 {
        return Err(Http1ParseError::Coding);
    }
    (parts.uri, original.target) = target::parse_target(&parts.method, head.slice(target))?;
    parts.version = version;
    parts.headers = headers;
    if parts.uri.authority().is_some() {
        // The client knows that it talks to a proxy, so these credentials are not for the application.
        parts.headers.remove(PROXY_AUTHORIZATION);
    }
    Ok(Some(RequestHead {
        parts,
        framing: if is_chunked {
            BodyFraming::chunked(MessageKind::Request)
        } else {
            BodyFraming::Length(options.length.unwrap_or(0))
        },
        keep_alive: !options.close && (options.keep_alive || version == Version::HTTP_11),
        upgrade: options.upgrade.filter(|_| version == Version::HTTP_11),
    }))
}

/// Parses and consumes a response head. Returns `None` if it is incomplete.
pub(crate) fn parse_response(bytes: &mut BytesMut) -> Result<Option<ResponseHead>, Http1ParseError> {
    let mut parser = lenient_response_parser();
    let parsed = match parse_response_up_to::<USUAL_HEADERS_MAX>(bytes, &parser) {
        Err(Http1ParseError::TooManyHeaders) => parse_response_up_to::<HEADERS_MAX>(bytes, &parser),
        parsed => parsed,
    };
    match parsed {
        // Drop lines that are not headers, as clients do. Control characters could disguise a framing header.
        Err(Http1ParseError::Syntax(httparse::Error::HeaderName)) if !has_control_characters(bytes) => {
            let head = parse_response_up_to::<HEADERS_MAX>(bytes, parser.ignore_invalid_headers_in_responses(true))?;
            // The server may have meant a dropped line to frame the body, so do not reuse the connection.
            Ok(head.map(|head| ResponseHead {
                keep_alive: false,
                ..head
            }))
        }
        parsed => parsed,
    }
}

/// Whether a head has control characters other than tabs and line ends.
fn has_control_characters(bytes: &[u8]) -> bool {
    let lines = bytes.trim_ascii_start().split(|byte| *byte == b'\n');
    let lines = lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line));
    let mut head = lines.take_while(|line| !line.is_empty()).flatten();
    head.any(|byte| byte.is_ascii_control() && *byte != b'\t')
}

/// Returns the reason phrase of a valid head. `httparse` drops one that is not ASCII.
fn find_reason_phrase(head: &[u8]) -> &[u8] {
    let line = head.trim_ascii_start().split(|byte| b"\r\n".contains(byte)).next();
    let after_version = line.and_then(|line| line.get("HTTP/1.1".len()..)).unwrap_or_default();
    after_version.trim_ascii_start().get("200 ".len()..).unwrap_or_default()
}

#[inline(never)] // Keeps the large arrays out of the caller's stack frame.
fn parse_response_up_to<const N: usize>(
    bytes: &mut BytesMut,
    parser: &httparse::ParserConfig,
) -> Result<Option<ResponseHead>, Http1ParseError> {
    let mut headers = [const { MaybeUninit::uninit() }; N];
    let mut parsed = httparse::Response::new(&mut []);
    let progress = parser.parse_response_with_uninit_headers(&mut parsed, bytes, &mut headers)?;
    let Some(head_bytes) = check_head_length(progress, bytes.len())? else {
        return Ok(None);
    };
    let mut found = [HeaderSpan::default(); N];
    record_header_spans(bytes, parsed.headers, &mut found);
    let found = &found[..parsed.headers.len()];
    let (mut parts, ()) = http::Response::new(()).into_parts();
    let status = StatusCode::from_u16(parsed.code.unwrap_or_default());
    parts.status = status.map_err(|_| Http1ParseError::Syntax(httparse::Error::Status))?;
    let version = version_from_minor(parsed.version);
    let head = bytes.split_to(head_bytes).freeze();
    let original = OriginalHead::attach(&mut parts.extensions);
    let reason = find_reason_phrase(&head);
    if reason != parts.status.canonical_reason().unwrap_or_default().as_bytes() {
        original.reason = Some(head.slice_ref(reason));
    }
    let (mut headers, options) = read_headers(&head, found, MessageKind::Response, &mut original.names)?;
    if options.other_coding {
        return Err(Http1ParseError::Coding);
    }
    // Servers that list `chunked` twice have copied the header, and encode the body once.
    let is_chunked = options.chunked > 0;
    if is_chunked {
        // Chunked encoding overrides the length (RFC 9112, 6.3), and the connection is not reused.
        headers.remove(CONTENT_LENGTH);
    }
    parts.version = version;
    parts.headers = headers;
    let framing = match options.length {
        _ if is_chunked => BodyFraming::chunked(MessageKind::Response),
        Some(length) => BodyFraming::Length(length),
        None => BodyFraming::Close,
    };
    let ambiguous = is_chunked && (options.length.is_some() || version == Version::HTTP_10);
    Ok(Some(ResponseHead {
        parts,
        framing,
        keep_alive: !options.close && !ambiguous && (options.keep_alive || version == Version::HTTP_11),
    }))
}
