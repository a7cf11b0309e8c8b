//! Encodes and decodes the payloads of REQUEST, RESPONSE and TRAILERS frames. Deterministic, no I/O.

use bytes::{Buf, Bytes};
use http::{
    HeaderMap, HeaderValue, Method, StatusCode, Uri, Version,
    header::{CONTENT_LENGTH, TE},
    request, response,
    uri::{Authority, PathAndQuery, Scheme},
};

use crate::http::{
    body::Trailers,
    headers,
    http1::HEADERS_MAX,
    mux::{MuxError, MuxVersion},
    original::OriginalHead,
};

const TRUNCATED: MuxError = MuxError::Protocol("header block is truncated");
const MALFORMED_HEADER: MuxError = MuxError::Protocol("malformed header");

/// Maximum payload size. Covers the largest HTTP/1 head, with its names twice and the headers that proxies add.
pub(super) const HEAD_PAYLOAD_BYTES_MAX: usize = 144 * 1024;
/// Maximum number of headers. Covers the most that HTTP/1 or HTTP/2 accepts, and those that proxies add.
const HEAD_HEADERS_MAX: usize = 2 * HEADERS_MAX + 100;
/// A longer header list grows as it is decoded, so that dropped headers take no memory.
const PRESIZED_HEADERS_MAX: usize = 32;
/// An `isthmus/1` peer closes the connection above these limits.
const V1_PAYLOAD_BYTES_MAX: usize = 64 * 1024;
const V1_HEADERS_MAX: usize = 200;

/// The pseudo-headers that carry an [`OriginalHead`] on `isthmus/2`.
const NAMES: &[u8] = b":names";
const REASON: &[u8] = b":reason";
const TARGET: &[u8] = b":target";

/// Checks that the peer accepts `headers` after `prefix_bytes` of other fields, and that every value fits a string.
fn check_limits(version: MuxVersion, prefix_bytes: usize, headers: &HeaderMap) -> Result<(), MuxError> {
    let (bytes_max, headers_max) = match version {
        MuxVersion::V1 => (V1_PAYLOAD_BYTES_MAX, V1_HEADERS_MAX),
        MuxVersion::V2 => (HEAD_PAYLOAD_BYTES_MAX, HEAD_HEADERS_MAX),
    };
    let (mut bytes, mut longest) = (prefix_bytes, 0);
    for (name, value) in headers {
        bytes += 4 + name.as_str().len() + value.len();
        longest = longest.max(value.len());
    }
    let fits = bytes <= bytes_max && headers.len() <= headers_max && longest <= usize::from(u16::MAX);
    fits.then_some(()).ok_or(MuxError::HeadTooLarge)
}

/// Checks that [`write_request`] produces a request that the peer accepts.
pub(in crate::http::mux) fn check_request(
    version: MuxVersion,
    head: &request::Parts,
    upgrade: Option<&HeaderValue>,
) -> Result<(), MuxError> {
    let lengths = request_strings(head, upgrade).map(<[u8]>::len);
    if lengths.iter().any(|length| *length > usize::from(u16::MAX)) {
        return Err(MuxError::HeadTooLarge);
    }
    check_limits(version, lengths.iter().map(|length| 2 + length).sum(), &head.headers)
}

/// Checks that [`write_response`] produces a response that the peer accepts.
pub(in crate::http::mux) fn check_response(version: MuxVersion, head: &response::Parts) -> Result<(), MuxError> {
    check_limits(version, 2, &head.headers)
}

/// Checks that [`write_trailers`] produces trailers that the peer accepts.
pub(in crate::http::mux) fn check_trailers(version: MuxVersion, trailers: &Trailers) -> Result<(), MuxError> {
    check_limits(version, 0, trailers)
}

fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    // Never saturates: heads are checked first, and an `OriginalHead` is part of a head of at most 64 KiB.
    let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&text[..usize::from(length)]);
}

fn write_header_list(out: &mut Vec<u8>, version: MuxVersion, original: Option<&OriginalHead>, headers: &HeaderMap) {
    if let Some(original) = original.filter(|_| version != MuxVersion::V1) {
        for (name, value) in [
            (NAMES, Some(original.names.as_encoded())),
            (REASON, original.reason.as_deref()),
            (TARGET, original.target.as_deref()),
        ] {
            if let Some(value) = value {
                write_string(out, name);
                write_string(out, value);
            }
        }
    }
    for (name, value) in headers {
        write_string(out, name.as_str().as_bytes());
        write_string(out, value.as_bytes());
    }
}

fn request_strings<'a>(head: &'a request::Parts, upgrade: Option<&'a HeaderValue>) -> [&'a [u8]; 4] {
    [
        head.method.as_str().as_bytes(),
        head.uri.authority().map_or("", Authority::as_str).as_bytes(),
        head.uri.path_and_query().map_or("/", PathAndQuery::as_str).as_bytes(),
        upgrade.map_or(&[], HeaderValue::as_bytes),
    ]
}

pub(in crate::http::mux) fn write_request(
    out: &mut Vec<u8>,
    version: MuxVersion,
    head: &request::Parts,
    upgrade: Option<&HeaderValue>,
) {
    for text in request_strings(head, upgrade) {
        write_string(out, text);
    }
    write_header_list(out, version, head.extensions.get(), &head.headers);
}

pub(in crate::http::mux) fn write_response(out: &mut Vec<u8>, version: MuxVersion, head: &response::Parts) {
    out.extend_from_slice(&head.status.as_u16().to_be_bytes());
    write_header_list(out, version, head.extensions.get(), &head.headers);
}

pub(in crate::http::mux) fn write_trailers(out: &mut Vec<u8>, version: MuxVersion, trailers: &Trailers) {
    write_header_list(out, version, trailers.extensions.get(), trailers);
}

/// A cursor that decodes fields from a frame payload.
struct PayloadReader<'a> {
    payload: &'a Bytes,
    rest: &'a [u8],
}

impl<'a> PayloadReader<'a> {
    fn new(payload: &'a Bytes) -> Self {
        Self { payload, rest: payload }
    }

    fn read_u16(&mut self) -> Result<u16, MuxError> {
        self.rest.try_get_u16().map_err(|_| TRUNCATED)
    }

    fn read_status(&mut self) -> Result<StatusCode, MuxError> {
        StatusCode::from_u16(self.read_u16()?).map_err(|_| MuxError::Protocol("malformed status"))
    }

    /// Counts the remaining headers and pseudo-headers, up to `PRESIZED_HEADERS_MAX`.
    fn count_headers(&self) -> usize {
        let mut rest = Self { ..*self };
        let strings = std::iter::from_fn(|| rest.read_string().ok());
        strings.step_by(2).take(PRESIZED_HEADERS_MAX).count()
    }

    fn read_string(&mut self) -> Result<&'a [u8], MuxError> {
        let length = usize::from(self.read_u16()?);
        self.rest.split_off(..length).ok_or(TRUNCATED)
    }

    /// Reads a string that outlives the reader, and shares the payload's memory.
    fn read_shared_string(&mut self) -> Result<Bytes, MuxError> {
        Ok(self.payload.slice_ref(self.read_string()?))
    }

    /// Reads the rest of the payload. Pseudo-headers go to `extensions`.
    fn read_header_list(mut self, extensions: &mut http::Extensions) -> Result<HeaderMap, MuxError> {
        // One more for a request's `x-forwarded-client-cert`.
        let mut headers = HeaderMap::with_capacity(self.count_headers() + 1);
        while !self.rest.is_empty() {
            let name = self.read_string()?;
            if name.starts_with(b":") {
                read_pseudo_header(name, self.read_string()?, OriginalHead::attach(extensions))?;
                continue;
            }
            let value = self.read_shared_string()?;
            let (Some(name), Ok(value)) = (headers::parse_header_name(name), HeaderValue::from_maybe_shared(value))
            else {
                return Err(MALFORMED_HEADER);
            };
            if headers.len() >= HEAD_HEADERS_MAX {
                return Err(MuxError::Protocol("too many headers"));
            }
            // Drop connection-specific headers from a nonconforming peer; an HTTP/2 hop would reject the whole request
            // because of them.
            let is_hop_by_hop =
                headers::is_connection_header(&name) && name != CONTENT_LENGTH || name == TE && value != "trailers";
            if !is_hop_by_hop {
                headers.append(name, value);
            }
        }
        Ok(headers)
    }
}

fn read_pseudo_header(name: &[u8], value: &[u8], original: &mut OriginalHead) -> Result<(), MuxError> {
    match name {
        NAMES => original.names.set_encoded(value),
        REASON if value.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') => return Err(MALFORMED_HEADER),
        REASON => original.reason = Some(Bytes::copy_from_slice(value)),
        // The HTTP/1 writer compares it with the path.
        TARGET => original.target = Some(Bytes::copy_from_slice(value)),
        // A later release may add others.
        _ => {}
    }
    Ok(())
}

/// Decodes request headers and the upgrade protocol, if any.
pub(in crate::http::mux) fn read_request(payload: Bytes) -> Result<(request::Parts, Option<HeaderValue>), MuxError> {
    let mut payload = PayloadReader::new(&payload);
    let (mut head, ()) = http::Request::new(()).into_parts();
    head.method = Method::from_bytes(payload.read_string()?).map_err(|_| MuxError::Protocol("malformed method"))?;
    let mut uri = http::uri::Parts::default();
    let authority = payload.read_shared_string()?;
    if !authority.is_empty() {
        let authority = Authority::from_maybe_shared(authority);
        uri.authority = Some(authority.map_err(|_| MuxError::Protocol("malformed authority"))?);
        uri.scheme = Some(Scheme::HTTP);
    }
    let path = PathAndQuery::from_maybe_shared(payload.read_shared_string()?);
    uri.path_and_query = Some(path.map_err(|_| MuxError::Protocol("malformed path"))?);
    head.uri = Uri::from_parts(uri).map_err(|_| MuxError::Protocol("malformed target"))?;
    head.version = Version::HTTP_2;
    let upgrade = payload.read_string()?;
    let upgrade = (!upgrade.is_empty()).then(|| HeaderValue::from_bytes(upgrade));
    let upgrade = upgrade
        .transpose()
        .map_err(|_| MuxError::Protocol("malformed protocol"))?;
    head.headers = payload.read_header_list(&mut head.extensions)?;
    Ok((head, upgrade))
}

pub(in crate::http::mux) fn read_status(payload: &Bytes) -> Result<StatusCode, MuxError> {
    PayloadReader::new(payload).read_status()
}

pub(in crate::http::mux) fn read_response(payload: Bytes) -> Result<response::Parts, MuxError> {
    let mut payload = PayloadReader::new(&payload);
    let (mut head, ()) = http::Response::new(()).into_parts();
    head.status = payload.read_status()?;
    head.version = Version::HTTP_2;
    head.headers = payload.read_header_list(&mut head.extensions)?;
    Ok(head)
}

pub(in crate::http::mux) fn read_trailers(payload: Bytes) -> Result<Trailers, MuxError> {
    let mut extensions = http::Extensions::new();
    let headers = headers::sanitize_trailers(PayloadReader::new(&payload).read_header_list(&mut extensions)?);
    Ok(Trailers { headers, extensions })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::http::http1::head::{parse_request, parse_response};

    fn parse_test_request(text: &str) -> request::Parts {
        parse_request(&mut BytesMut::from(text)).unwrap().unwrap().parts
    }

    #[test]
    fn version_1_peer_gets_no_pseudo_headers() {
        let text = "HTTP/1.1 498 Token expired\r\nX-A: b\r\n\r\n";
        let head = parse_response(&mut BytesMut::from(text)).unwrap().unwrap().parts;
        let mut out = Vec::new();
        write_response(&mut out, MuxVersion::V1, &head);
        assert_eq!(out, b"\x01\xf2\0\x03x-a\0\x01b");
    }

    #[test]
    fn version_1_peer_gets_nothing_that_it_would_reject() {
        let with_headers = |lines: String| parse_test_request(&format!("POST / HTTP/1.1\r\n{lines}\r\n"));
        let too_large = Err(MuxError::HeadTooLarge);
        let mut long = with_headers(format!("a: {}\r\n", "x".repeat(65_000)));
        long.headers.insert("added", "x".repeat(600).parse().unwrap());
        for (head, expected) in [
            (with_headers("a: b\r\n".repeat(200)), Ok(())),
            (with_headers("a: b\r\n".repeat(201)), too_large),
            (long, too_large),
        ] {
            assert_eq!(check_request(MuxVersion::V1, &head, None), expected);
            assert_eq!(check_request(MuxVersion::V2, &head, None), Ok(()));
        }
    }

    #[test]
    fn value_longer_than_a_string_is_too_large() {
        let mut head = parse_test_request("GET / HTTP/1.1\r\n\r\n");
        head.headers.insert("added", "x".repeat(65_536).parse().unwrap());
        assert_eq!(check_request(MuxVersion::V2, &head, None), Err(MuxError::HeadTooLarge));
    }

    #[test]
    fn reason_phrase_from_a_peer_cannot_split_the_response() {
        let read = read_response(Bytes::from_static(b"\0\xc8\0\x07:reason\0\x07OK\r\na:b"));
        assert_eq!(read.err(), Some(MALFORMED_HEADER));
    }
}
