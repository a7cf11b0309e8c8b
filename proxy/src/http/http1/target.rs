//! Request targets as clients send them. `Uri` rejects a few bytes that clients leave unescaped, so routing and policies
//! see those percent-encoded, and an HTTP/1 application gets the original. Deterministic, no I/O.

use bytes::Bytes;
use http::{Method, Uri, request, uri::PathAndQuery};

use super::Http1ParseError;
use crate::http::original::OriginalHead;

/// Parses a request target. Also returns its path and query as sent, if they had to be escaped.
pub(super) fn parse_target(method: &Method, target: Bytes) -> Result<(Uri, Option<Bytes>), Http1ParseError> {
    if *method == Method::OPTIONS
        && find_path(&target) == Some(target.len())
        && let Ok(uri) = Uri::from_maybe_shared(target.clone())
    {
        // This is how a client asks its proxy to send `OPTIONS *` (RFC 9112, 3.2.4).
        let mut uri = uri.into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static("*"));
        return Ok((Uri::from_parts(uri).map_err(|_| Http1ParseError::Target)?, None));
    }
    if let Ok(uri) = Uri::from_maybe_shared(target.clone()) {
        return Ok((uri, None));
    }
    let start = find_path(&target).ok_or(Http1ParseError::Target)?;
    let end = target.iter().position(|byte| *byte == b'#').unwrap_or(target.len());
    let path = target.slice(start..end);
    let escaped = [&target[..start], &escape_path(&path)].concat();
    if escaped.len() >= usize::from(u16::MAX) {
        return Err(Http1ParseError::HeadTooLong);
    }
    let uri = Uri::try_from(escaped).map_err(|_| Http1ParseError::Target)?;
    Ok((uri, Some(path)))
}

/// Returns where the path starts in an origin-form or absolute-form target. No `#` precedes that offset.
fn find_path(target: &[u8]) -> Option<usize> {
    let is_delimiter = |byte: &u8| b"/?#".contains(byte);
    let first = target.iter().position(is_delimiter)?;
    if first == 0 {
        return Some(0);
    }
    let authority = target[first - 1..].strip_prefix(b"://")?;
    Some(first + 2 + authority.iter().position(is_delimiter).unwrap_or(authority.len()))
}

/// Percent-encodes the visible bytes of a path and query that `Uri` rejects.
fn escape_path(path: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(path.len());
    let mut is_query = false;
    for chunk in path.utf8_chunks() {
        for byte in chunk.valid().bytes() {
            is_query |= byte == b'?';
            match (byte, is_query) {
                (b'<' | b'>', _) | (b'`', false) | (b'"', true) => push_escape(&mut escaped, byte),
                _ => escaped.push(byte),
            }
        }
        chunk.invalid().iter().for_each(|byte| push_escape(&mut escaped, *byte));
    }
    escaped
}

fn push_escape(out: &mut Vec<u8>, byte: u8) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    out.extend_from_slice(&[b'%', DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 0xf)]]);
}

/// Whether a byte that is not part of a UTF-8 character is white space in Latin-1. Python and Node.js servers trim those,
/// so they would serve `/admin` where policies saw `/admin%A0`.
fn has_latin1_space(target: &[u8]) -> bool {
    let mut invalid = target.utf8_chunks().flat_map(|chunk| chunk.invalid());
    invalid.any(|byte| char::from(*byte).is_whitespace())
}

/// Writes the origin-form target. The original is used only while it stands for the path and query that policies saw,
/// so neither a rewrite nor a peer can make the two differ.
pub(super) fn write_target(out: &mut Vec<u8>, head: &request::Parts, original: Option<&OriginalHead>) {
    let current = head.uri.path_and_query().map_or("", PathAndQuery::as_str).as_bytes();
    let sent = original.and_then(|original| original.target.as_deref());
    let sent = sent.filter(|sent| escape_path(sent) == current && !has_latin1_space(sent));
    let target = sent.unwrap_or(current);
    if target.is_empty() || target.starts_with(b"?") {
        out.push(b'/');
    }
    out.extend_from_slice(target);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_with_original(uri: Uri, target: Option<Bytes>) -> Vec<u8> {
        let (mut head, ()) = http::Request::new(()).into_parts();
        head.uri = uri;
        let (mut original, mut out) = (OriginalHead::default(), Vec::new());
        original.target = target;
        write_target(&mut out, &head, Some(&original));
        out
    }

    fn forward_target(method: &Method, target: &[u8]) -> Vec<u8> {
        let (uri, original) = parse_target(method, Bytes::copy_from_slice(target)).unwrap();
        write_with_original(uri, original)
    }

    #[test]
    fn every_visible_byte_is_forwarded_in_path_and_query() {
        for byte in (b'!'..=0xff).filter(|byte| ![b'#', 0x7f, 0x85, 0xa0].contains(byte)) {
            for path in [vec![b'/', byte, b'a'], vec![b'/', b'<', b'?', byte, 0xc3, 0xa9]] {
                assert_eq!(forward_target(&Method::GET, &path), path);
                let absolute = [b"http://pay.shop", &path[..]].concat();
                assert_eq!(forward_target(&Method::GET, &absolute), path);
            }
        }
    }

    #[test]
    fn bytes_that_a_server_would_trim_stay_escaped() {
        for (sent, forwarded) in [
            (&b"/admin\xa0"[..], &b"/admin%A0"[..]),
            (b"/admin\x85?a=<", b"/admin%85?a=%3C"),
            (b"/?role=admin\xa0", b"/?role=admin%A0"),
            (b"/<voil\xc3\xa0", b"/<voil\xc3\xa0"),
        ] {
            assert_eq!(forward_target(&Method::GET, sent), forwarded);
        }
    }

    #[test]
    fn special_targets_keep_their_meaning() {
        for (method, sent, forwarded) in [
            (Method::OPTIONS, "*", "*"),
            (Method::OPTIONS, "http://pay.shop:80", "*"),
            (Method::OPTIONS, "http://pay.shop/", "/"),
            (Method::GET, "http://pay.shop", "/"),
            (Method::GET, "http://pay.shop?<", "/?<"),
            (Method::GET, "//a//", "//a//"),
            (Method::GET, "/a?", "/a?"),
            (Method::GET, "/<#/../b", "/<"),
        ] {
            assert_eq!(forward_target(&method, sent.as_bytes()), forwarded.as_bytes(), "{sent}");
        }
        for sent in ["http://pay<shop/", "a/<", "a#://<", "<"] {
            assert!(parse_target(&Method::GET, sent.into()).is_err(), "{sent}");
        }
    }

    #[test]
    fn original_target_is_ignored_unless_it_matches_the_uri() {
        for original in ["/admin<", "/a< HTTP/1.1\r\n"] {
            let written = write_with_original(Uri::from_static("/a%3C"), Some(original.into()));
            assert_eq!(written, b"/a%3C");
        }
    }
}
