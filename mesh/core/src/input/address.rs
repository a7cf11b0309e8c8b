//! Addresses of the form `host:port`. Deterministic, no I/O.

use std::{fmt::Display, net::SocketAddr};

/// The longest DNS name, a colon and a port.
const ADDRESS_BYTES_MAX: usize = 261;

/// Splits an address that another process sent. Any host passes, because earlier releases may have accepted it.
#[must_use]
pub fn split_host_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    (!host.is_empty() && text.len() <= ADDRESS_BYTES_MAX).then_some((host, port.parse().ok()?))
}

/// Checks an address to dial. Its host is a name, an IPv4 address, or an IPv6 address in brackets.
pub fn check_host_port(text: &str) -> Result<(), &'static str> {
    if text.contains(['/', '@']) {
        return Err("is not host:port; leave out the scheme, path and user");
    }
    let Some((host, 1..)) = split_host_port(text) else {
        return Err("is not host:port with a port from 1 to 65535");
    };

    let is_name = host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    if !is_name && text.parse::<SocketAddr>().is_err() {
        return Err("is not host:port; the host must be a name, an IPv4 address, or an IPv6 address in brackets");
    }
    Ok(())
}

/// Formats `host:port`, with brackets around an IPv6 address that has none.
#[must_use]
pub fn format_host_port(host: &str, port: impl Display) -> String {
    match host.contains(':') && !host.starts_with('[') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_addresses_are_valid() {
        for host in ["r_1.EU-west.", "10.0.0.1", "fd00::1", "[fd00::1]", "fe80::1%2"] {
            assert_eq!(check_host_port(&format_host_port(host, 15012)), Ok(()), "{host}");
        }
    }

    #[test]
    fn error_names_the_fix() {
        for (text, fix) in [
            ("https://127.0.0.1:15012", "scheme"),
            ("r1:15012/", "path"),
            ("me@r1:15012", "user"),
            ("r1", "65535"),
            ("r1:0", "65535"),
            ("r1:70000", "65535"),
            (":15012", "host:port"),
            ("fd00::1:15012", "brackets"),
            ("r1:15012,r2:15012", "a name"),
            (" r1:15012", "a name"),
        ] {
            assert!(check_host_port(text).unwrap_err().contains(fix), "{text}");
        }
    }

    #[test]
    fn received_addresses_may_have_any_host_of_limited_length() {
        assert_eq!(split_host_port("fd00::1:15443"), Some(("fd00::1", 15443)));
        assert_eq!(split_host_port(&format!("{}:1", "a".repeat(260))), None);
    }
}
