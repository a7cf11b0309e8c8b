//! Writes the JSON of access log lines.

use std::{
    cell::Cell,
    io::Write,
    net::{IpAddr, SocketAddr},
    time::{Duration, SystemTime},
};

use serde::Serialize;

use crate::runtime::clock;

/// Appends each key whose value is not `None`, with the named function of this module.
#[doc(hidden)]
#[macro_export]
macro_rules! write_log_fields {
    ($line:ident, $($key:literal: $write:ident($value:expr),)*) => {$(
        if let Some(value) = $value {
            $line.extend_from_slice(concat!(",\"", $key, "\":").as_bytes());
            $crate::telemetry::json::$write($line, value);
        }
    )*};
}

/// Opens the line of a request or connection that ends now.
pub fn begin_line(line: &mut Vec<u8>, duration_us: u64) {
    line.extend_from_slice(b"{\"start_time\":");
    write_timestamp(line, clock::wall_clock_micros().saturating_sub(duration_us) / 1_000);
}

#[inline]
pub fn write_json_value(line: &mut Vec<u8>, value: impl Serialize) {
    // Writing to a `Vec` cannot fail.
    let _ = serde_json::to_writer(line, &value);
}

/// Writes a JSON string that is known to need no escaping.
#[inline]
pub fn write_plain_string(line: &mut Vec<u8>, word: impl AsRef<[u8]>) {
    line.push(b'"');
    line.extend_from_slice(word.as_ref());
    line.push(b'"');
}

#[inline]
pub fn write_escaped_string(line: &mut Vec<u8>, text: impl AsRef<[u8]>) {
    let is_plain = |byte: u8| matches!(byte, b' '..=b'~') & (byte != b'"') & (byte != b'\\');
    // No early exit, so that the loop can be vectorized.
    if text.as_ref().iter().fold(true, |all, byte| all & is_plain(*byte)) {
        write_plain_string(line, text);
    } else {
        // Replace C1 controls and Unicode line separators. JSON allows them unescaped, but some readers treat them as
        // line breaks and terminals interpret them.
        let is_control = |char| matches!(char, '\u{80}'..='\u{9f}' | '\u{2028}' | '\u{2029}');
        write_json_value(line, String::from_utf8_lossy(text.as_ref()).replace(is_control, " "));
    }
}

fn write_decimal_fraction(line: &mut Vec<u8>, of: u64) {
    let digit = |unit: u64| b'0' + (of / unit % 10) as u8;
    line.extend_from_slice(&[b'.', digit(100), digit(10), digit(1)]);
}

#[inline]
pub fn write_milliseconds(line: &mut Vec<u8>, us: u64) {
    write_json_value(line, us / 1_000);
    write_decimal_fraction(line, us);
}

fn write_timestamp(line: &mut Vec<u8>, ms: u64) {
    thread_local! {
        /// Caches the formatted text of the last second.
        static LAST: Cell<(u64, [u8; 20])> = const { Cell::new((u64::MAX, [b' '; 20])) };
    }
    let (second, (last, mut text)) = (ms / 1_000, LAST.get());
    if second != last {
        let at = humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(second));
        // The buffer holds everything but the trailing `Z`.
        let _ = write!(&mut text[..], "\"{at}");
        LAST.set((second, text));
    }
    line.extend_from_slice(&text);
    write_decimal_fraction(line, ms);
    line.extend_from_slice(b"Z\"");
}

#[inline]
pub fn write_socket_address(line: &mut Vec<u8>, address: SocketAddr) {
    let IpAddr::V4(ip) = address.ip() else {
        return write_json_value(line, address);
    };
    line.push(b'"');
    for (octet, separator) in ip.octets().into_iter().zip(*b"...:") {
        write_json_value(line, octet);
        line.push(separator);
    }
    write_json_value(line, address.port());
    line.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_written_json<T>(write: fn(&mut Vec<u8>, T), value: T) -> serde_json::Value {
        let mut line = Vec::new();
        write(&mut line, value);
        serde_json::from_slice(&line).unwrap()
    }

    #[test]
    fn any_input_is_written_as_valid_json() {
        for bytes in (0..=u8::MAX).map(|byte| [b'a', byte]) {
            assert_eq!(
                parse_written_json(write_escaped_string, bytes),
                *String::from_utf8_lossy(&bytes)
            );
        }
        for written in ["10.0.200.7:15006", "[fd00::1]:80"] {
            assert_eq!(
                parse_written_json(write_socket_address, written.parse().unwrap()),
                written
            );
        }
        for (ms, written) in [(7, "00.007"), (999, "00.999"), (1_020, "01.020"), (0, "00.000")] {
            assert_eq!(
                parse_written_json(write_timestamp, ms),
                format!("1970-01-01T00:00:{written}Z")
            );
        }
        assert_eq!(parse_written_json(write_escaped_string, "é\u{85}\u{2028}"), "é  ");
        assert_eq!(parse_written_json(write_milliseconds, 12_050), 12.05);
    }
}
