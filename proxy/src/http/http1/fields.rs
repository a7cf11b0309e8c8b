//! Parses the field lines that heads and trailers have in common. Deterministic, no I/O.

use bytes::{Bytes, BytesMut};
use http::{HeaderName, HeaderValue};

use super::{HEAD_BYTES_MAX, HEADERS_MAX, Http1ParseError};
use crate::http::{
    body::Trailers,
    headers::sanitize_trailers,
    original::{HeaderNames, OriginalHead},
};

/// Requests are parsed strictly, because a proxy in front of this one may have read them differently. Responses are
/// accepted as long as they are unambiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageKind {
    Request,
    Response,
}

/// Byte offsets of one header's name and value.
#[derive(Clone, Copy, Default)]
pub(super) struct HeaderSpan {
    name: usize,
    name_bytes: usize,
    value: usize,
    value_bytes: usize,
}

/// Records header offsets, so that values can later be sliced from the shared buffer.
pub(super) fn record_header_spans(base: &[u8], headers: &[httparse::Header<'_>], spans: &mut [HeaderSpan]) {
    let offset = |part: &[u8]| part.as_ptr() as usize - base.as_ptr() as usize;
    for (header, span) in headers.iter().zip(spans) {
        *span = HeaderSpan {
            name: offset(header.name.as_bytes()),
            name_bytes: header.name.len(),
            value: offset(header.value),
            value_bytes: header.value.len(),
        };
    }
}

pub(super) fn lenient_response_parser() -> httparse::ParserConfig {
    let mut config = httparse::ParserConfig::default();
    config
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_multiple_spaces_in_response_status_delimiters(true);
    config
}

/// Converts one header, and adds the spelling of its name to `names`.
#[inline]
pub(super) fn parse_header(
    head: &Bytes,
    span: &HeaderSpan,
    names: &mut HeaderNames,
) -> Result<(HeaderName, HeaderValue), Http1ParseError> {
    let name = &head[span.name..span.name + span.name_bytes];
    names.push(name);
    let name = HeaderName::from_bytes(name).map_err(|_| Http1ParseError::Syntax(httparse::Error::HeaderName))?;
    Ok((name, parse_header_value(head, span)?))
}

/// Converts a value that `httparse` has accepted. The lines of a folded one are joined with spaces (RFC 9112, 5.2).
fn parse_header_value(head: &Bytes, span: &HeaderSpan) -> Result<HeaderValue, Http1ParseError> {
    let range = span.value..span.value + span.value_bytes;
    HeaderValue::from_maybe_shared(head.slice(range.clone())).or_else(|_| {
        let lines = head[range].split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        let lines: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
        HeaderValue::from_bytes(&lines.join(&b' ')).map_err(|_| Http1ParseError::Syntax(httparse::Error::HeaderValue))
    })
}

/// Returns the length of a complete head, or `None` if more of it may follow the `buffered` bytes.
pub(super) fn check_head_length(
    parsed: httparse::Status<usize>,
    buffered: usize,
) -> Result<Option<usize>, Http1ParseError> {
    match parsed {
        httparse::Status::Complete(head_bytes) if head_bytes <= HEAD_BYTES_MAX => Ok(Some(head_bytes)),
        httparse::Status::Partial if buffered <= HEAD_BYTES_MAX => Ok(None),
        _ => Err(Http1ParseError::HeadTooLong),
    }
}

fn has_bare_line_feed(block: &[u8]) -> bool {
    let mut lines = block.split_inclusive(|byte| *byte == b'\n');
    lines.any(|line| !line.ends_with(b"\r\n"))
}

/// Parses and consumes trailers and the empty line that ends them. Returns `None` if they are incomplete.
pub(super) fn parse_trailers(bytes: &mut BytesMut, side: MessageKind) -> Result<Option<Trailers>, Http1ParseError> {
    const STATUS_LINE: &[u8] = b"HTTP/1.1 200\r\n";
    // `httparse` is lenient only with a whole response.
    let prefixed;
    let lines = bytes.iter().filter(|byte| **byte == b'\n').take(HEADERS_MAX).count();
    let mut headers = vec![httparse::EMPTY_HEADER; lines];
    let (text, used, parsed): (&[u8], _, &[_]) = if side == MessageKind::Response {
        prefixed = [STATUS_LINE, &bytes[..]].concat();
        let mut response = httparse::Response::new(&mut headers);
        let used = match lenient_response_parser().parse_response(&mut response, &prefixed)? {
            httparse::Status::Complete(used) => httparse::Status::Complete(used - STATUS_LINE.len()),
            httparse::Status::Partial => httparse::Status::Partial,
        };
        (&prefixed[STATUS_LINE.len()..], used, response.headers)
    } else {
        match httparse::parse_headers(bytes, &mut headers)? {
            httparse::Status::Complete((used, parsed)) => (bytes, httparse::Status::Complete(used), parsed),
            httparse::Status::Partial => (bytes, httparse::Status::Partial, &[]),
        }
    };
    let Some(used) = check_head_length(used, text.len())? else {
        return Ok(None);
    };
    if side == MessageKind::Request && has_bare_line_feed(&text[..used]) {
        // A proxy in front of this one may not take it for a line end, and would then see the body end elsewhere.
        return Err(Http1ParseError::Chunk);
    }
    let mut spans = vec![HeaderSpan::default(); parsed.len()];
    record_header_spans(text, parsed, &mut spans);
    let (block, mut trailers) = (bytes.split_to(used).freeze(), Trailers::default());
    let names = &mut OriginalHead::attach(&mut trailers.extensions).names;
    for span in &spans {
        let (name, value) = parse_header(&block, span, names)?;
        trailers.headers.append(name, value);
    }
    trailers.headers = sanitize_trailers(trailers.headers);
    Ok(Some(trailers))
}
