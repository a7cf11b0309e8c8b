//! Decodes and escapes user-supplied text, and defines the limits on input files. Deterministic, no I/O.

mod address;
mod limit;

#[doc(hidden)]
pub use address::{check_host_port, format_host_port, split_host_port};
pub use limit::*;

#[doc(hidden)]
pub use crate::compat::input::*;

/// The byte order mark, which Windows programs write at the start of a file.
pub const BOM: char = '\u{feff}';

/// Decodes UTF-8, or UTF-16 with a byte order mark, and removes the mark. Invalid bytes become U+FFFD, as in kubectl, so that a comment
/// in a legacy encoding does no harm.
#[must_use]
pub fn decode_text(bytes: Vec<u8>) -> String {
    let mut text = match bytes.as_slice() {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8(bytes).unwrap_or_else(|error| replace_invalid_utf8(error.as_bytes())),
    };
    text.drain(..text.len() - text.trim_start_matches(BOM).len());
    text
}

/// Like `String::from_utf8_lossy`, with one allocation: the text can be three times as large as the file.
fn replace_invalid_utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(3 * bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        if !chunk.invalid().is_empty() {
            text.push(char::REPLACEMENT_CHARACTER);
        }
    }
    text
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let (pairs, odd) = bytes.as_chunks();
    let chars = char::decode_utf16(pairs.iter().copied().map(unit));
    let chars = chars.map(|char| char.unwrap_or(char::REPLACEMENT_CHARACTER));
    chars.chain(odd.iter().map(|_| char::REPLACEMENT_CHARACTER)).collect()
}

/// Starts each PEM section on a line of its own. `cat` joins two of them if a file lacks its last line end, and parsers
/// then skip the second in silence.
#[must_use]
pub fn separate_pem_sections(text: &str) -> String {
    let mut parts = text.split("-----BEGIN ");
    let first = parts.next().unwrap_or_default().to_owned();
    let joined = parts.fold(first, |joined, part| {
        let follows_section = joined.trim_end_matches([' ', BOM]).ends_with("-----");
        joined
            + if follows_section {
                "\n-----BEGIN "
            } else {
                "-----BEGIN "
            }
            + part
    });
    // Each file can also begin with a byte order mark.
    joined.replace(BOM, "")
}

/// The error for a value in which [`decode_text`] replaced bytes.
pub const NOT_UTF8: &str = "has bytes that are not UTF-8; save the file as UTF-8";

/// Makes user-supplied text safe to print as a part of one line: line breaks, control characters and text direction overrides are
/// written as escapes.
#[must_use]
pub fn one_line(text: &str) -> String {
    escape_chars(text, is_unprintable)
}

/// Whether a character breaks a line, controls a terminal or overrides the text direction.
#[must_use]
pub fn is_unprintable(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Writes the selected characters as escapes that are also valid in a JSON string.
#[must_use]
pub fn escape_chars(text: &str, is_selected: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for char in text.chars() {
        match char {
            _ if !is_selected(char) => escaped.push(char),
            '\n' => escaped.push_str("\\n"),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(char))),
        }
    }
    escaped
}

/// Quotes one word for a POSIX shell, if it needs quotes.
#[doc(hidden)]
#[must_use]
pub fn shell_quote(word: &str) -> String {
    let is_safe = |char: char| char.is_ascii_alphanumeric() || "_-.,:/@".contains(char);
    if !word.is_empty() && word.chars().all(is_safe) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_encodings_decode_to_the_same_text() {
        let text = "name: caf\u{e9} \u{1f600}\r\n";
        let marked = format!("{BOM}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            format!("{BOM}{marked}").into_bytes(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(decode_text(bytes), text);
        }
        assert_eq!(decode_text(b"# caf\xe9".to_vec()), "# caf\u{fffd}");
    }

    #[test]
    fn user_text_cannot_start_a_line_or_control_a_terminal() {
        assert_eq!(
            one_line("a\nb\r\u{1b}[2J\u{9b}\u{202e}\u{e9}"),
            "a\\nb\\u000d\\u001b[2J\\u009b\\u202e\u{e9}"
        );
    }
}
