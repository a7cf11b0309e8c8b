//! Percent-decoding, and comparing paths that differ only in their escapes. Deterministic, no I/O.

use std::{borrow::Cow, fmt::Write};

/// The bytes that are syntax in a request target, and data once they are escaped.
const PATH_SYNTAX: &[u8] = b"/\\;?%";

/// Returns the first byte of `text`, decoded if it is an escape, and how many bytes spell it.
fn read_octet(text: &[u8]) -> Option<(u8, usize)> {
    let digit = |at: usize| char::from(*text.get(at)?).to_digit(16);
    let decode = || u8::try_from(digit(1)? * 16 + digit(2)?).ok();
    Some(match *text.first()? {
        b'%' => decode().map_or((b'%', 1), |byte| (byte, 3)),
        byte => (byte, 1),
    })
}

/// Iterates over the decoded bytes of `text`, each with its spelling.
fn split_octets(text: &str) -> impl Iterator<Item = (u8, &[u8])> {
    let mut rest = text.as_bytes();
    std::iter::from_fn(move || {
        let (byte, length) = read_octet(rest)?;
        let (spelling, after) = rest.split_at(length);
        rest = after;
        Some((byte, spelling))
    })
}

/// Decodes the percent-escapes of bytes that satisfy `should_decode`.
pub fn percent_decode(text: &str, should_decode: impl Fn(u8) -> bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for (byte, spelling) in split_octets(text) {
        match spelling.len() == 1 || should_decode(byte) {
            true => out.push(byte),
            false => out.extend_from_slice(spelling),
        }
    }
    out
}

/// Returns the form that all spellings of a path share: only path syntax stays escaped, in upper case.
pub(in crate::rules) fn fold_escapes(path: &str) -> Cow<'_, str> {
    if !path.contains('%') {
        return path.into();
    }
    let mut out = Vec::with_capacity(path.len());
    for (byte, spelling) in split_octets(path) {
        match PATH_SYNTAX.contains(&byte) {
            true => out.extend(spelling.iter().map(u8::to_ascii_uppercase)),
            false => out.push(byte),
        }
    }
    String::from_utf8_lossy(&out).into_owned().into()
}

/// Returns what follows any spelling of `prefix` in `path`. `is_same` compares two decoded bytes.
pub(super) fn strip_path_prefix<'a>(path: &'a str, prefix: &str, is_same: fn(&u8, &u8) -> bool) -> Option<&'a str> {
    let mut at = 0;
    for (wanted, spelling) in split_octets(prefix) {
        let (byte, length) = read_octet(&path.as_bytes()[at..])?;
        if !is_same(&byte, &wanted) || length != spelling.len() && PATH_SYNTAX.contains(&byte) {
            return None;
        }
        at += length;
    }
    path.get(at..)
}

/// How a pattern writes the characters that a client may spell in several ways.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EscapeStyle {
    UpperHex,
    LowerHex,
    RawUtf8,
}

impl EscapeStyle {
    /// Returns `None` for ASCII without escapes.
    pub(super) fn detect(pattern: &str) -> Option<Self> {
        let escapes = || split_octets(pattern).map(|(_, it)| it).filter(|it| it.len() > 1);
        if !pattern.is_ascii() {
            Some(Self::RawUtf8)
        } else if escapes().flatten().any(u8::is_ascii_lowercase) {
            Some(Self::LowerHex)
        } else {
            escapes().next().map(|_| Self::UpperHex)
        }
    }

    /// Rewrites `path` in this style.
    pub(super) fn apply(self, path: &str) -> Cow<'_, str> {
        if path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'%') {
            return path.into();
        }
        if self == Self::RawUtf8 {
            let decoded = percent_decode(path, |byte| !byte.is_ascii());
            let mut out = String::with_capacity(path.len());
            for chunk in decoded.utf8_chunks() {
                out.push_str(chunk.valid());
                out.extend(chunk.invalid().iter().map(|byte| format!("%{byte:02X}")));
            }
            return out.into();
        }
        let mut out = String::with_capacity(path.len());
        for (byte, spelling) in split_octets(path) {
            // Writing to a `String` cannot fail.
            let _ = match self {
                _ if spelling.len() == 1 && byte.is_ascii_graphic() => out.write_char(byte.into()),
                Self::LowerHex => write!(out, "%{byte:02x}"),
                _ => write!(out, "%{byte:02X}"),
            };
        }
        out.into()
    }
}
