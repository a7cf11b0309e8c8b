//! Parses the PROXY protocol header, versions 1 and 2, in which a load balancer names the client of a connection.
//! Deterministic, no I/O.

use std::net::{IpAddr, SocketAddr};

use thiserror::Error;

const V1_PREFIX: &[u8] = b"PROXY ";
/// The longest line of version 1, with its CRLF.
const V1_BYTES_MAX: usize = 107;
const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
/// The signature, command, address family and length.
const V2_FIXED_BYTES: usize = 16;
/// Leaves room for the TLVs that cloud load balancers add, which are skipped.
const V2_BYTES_MAX: usize = 4096;
const V2_COMMAND_LOCAL: u8 = 0x20;
const V2_COMMAND_PROXY: u8 = 0x21;
const V2_UNSPECIFIED: u8 = 0x00;
const V2_TCP4: u8 = 0x11;
const V2_TCP6: u8 = 0x21;
const V2_UNIX_STREAM: u8 = 0x31;

/// A complete PROXY protocol header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProxyHeader {
    /// Its size in bytes. The client's data follows.
    pub(crate) length: usize,
    /// The source and the destination. `None` for the load balancer's own connections, such as health checks.
    pub(super) addresses: Option<(SocketAddr, SocketAddr)>,
}

#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum ProxyHeaderError {
    #[error("missing PROXY protocol header; enable it in the load balancer")]
    Missing,
    #[error("PROXY protocol header is too long")]
    TooLong,
    #[error("malformed PROXY protocol header")]
    Malformed,
}

/// Parses the header at the start of `bytes`. Returns `None` if it is incomplete.
pub(crate) fn parse_proxy_header(bytes: &[u8]) -> Result<Option<ProxyHeader>, ProxyHeaderError> {
    if bytes.starts_with(V1_PREFIX) {
        parse_v1(bytes)
    } else if bytes.starts_with(V2_SIGNATURE) {
        parse_v2(bytes)
    } else if V1_PREFIX.starts_with(bytes) || V2_SIGNATURE.starts_with(bytes) {
        Ok(None)
    } else {
        Err(ProxyHeaderError::Missing)
    }
}

fn parse_v1(bytes: &[u8]) -> Result<Option<ProxyHeader>, ProxyHeaderError> {
    let searched = &bytes[..bytes.len().min(V1_BYTES_MAX)];
    let Some(end) = searched.windows(2).position(|pair| pair == b"\r\n") else {
        return match searched.len() {
            V1_BYTES_MAX => Err(ProxyHeaderError::TooLong),
            _ => Ok(None),
        };
    };
    let line = String::from_utf8_lossy(&bytes[V1_PREFIX.len()..end]);
    let fields: Vec<_> = line.split(' ').collect();
    let addresses = match fields[..] {
        ["UNKNOWN", ..] => None,
        [family @ ("TCP4" | "TCP6"), from, to, from_port, to_port] => {
            let both = parse_v1_address(family, from, from_port).zip(parse_v1_address(family, to, to_port));
            Some(both.ok_or(ProxyHeaderError::Malformed)?)
        }
        _ => return Err(ProxyHeaderError::Malformed),
    };
    let length = end + 2;
    Ok(Some(ProxyHeader { length, addresses }))
}

fn parse_v1_address(family: &str, address: &str, port: &str) -> Option<SocketAddr> {
    let (address, number): (IpAddr, u16) = (address.parse().ok()?, port.parse().ok()?);
    // The protocol allows no sign and no leading zeros.
    let is_valid = address.is_ipv4() == (family == "TCP4") && number.to_string() == port;
    is_valid.then(|| SocketAddr::new(address.to_canonical(), number))
}

fn parse_v2(bytes: &[u8]) -> Result<Option<ProxyHeader>, ProxyHeaderError> {
    let Some(&[.., command, family, high, low]) = bytes.first_chunk::<V2_FIXED_BYTES>() else {
        return Ok(None);
    };
    let length = V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if length > V2_BYTES_MAX {
        return Err(ProxyHeaderError::TooLong);
    }
    let Some(block) = bytes.get(V2_FIXED_BYTES..length) else {
        return Ok(None);
    };
    let addresses = match (command, family) {
        (V2_COMMAND_LOCAL, _) | (V2_COMMAND_PROXY, V2_UNSPECIFIED | V2_UNIX_STREAM) => None,
        (V2_COMMAND_PROXY, V2_TCP4) => Some(parse_v2_addresses::<4>(block).ok_or(ProxyHeaderError::Malformed)?),
        (V2_COMMAND_PROXY, V2_TCP6) => Some(parse_v2_addresses::<16>(block).ok_or(ProxyHeaderError::Malformed)?),
        _ => return Err(ProxyHeaderError::Malformed),
    };
    Ok(Some(ProxyHeader { length, addresses }))
}

/// Reads two addresses of `N` bytes and then their ports.
fn parse_v2_addresses<const N: usize>(block: &[u8]) -> Option<(SocketAddr, SocketAddr)>
where
    IpAddr: From<[u8; N]>,
{
    let (from, rest) = block.split_first_chunk::<N>()?;
    let (to, rest) = rest.split_first_chunk::<N>()?;
    let (from_port, rest) = rest.split_first_chunk::<2>()?;
    let join =
        |ip: &[u8; N], port: &[u8; 2]| SocketAddr::new(IpAddr::from(*ip).to_canonical(), u16::from_be_bytes(*port));
    Some((join(from, from_port), join(to, rest.first_chunk::<2>()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v2(command: u8, family: u8, block: &[u8]) -> Vec<u8> {
        let length = u16::try_from(block.len()).unwrap().to_be_bytes();
        [V2_SIGNATURE, &[command, family], &length, block].concat()
    }

    #[test]
    fn a_header_is_incomplete_until_its_last_byte_and_leaves_the_rest() {
        let v4 = Some(("192.0.2.1:1000", "192.0.2.2:443"));
        let v6 = Some(("[::1]:1000", "[::2]:443"));
        let block4 = [192, 0, 2, 1, 192, 0, 2, 2, 3, 232, 1, 187];
        let block6 = [&1_u128.to_be_bytes()[..], &2_u128.to_be_bytes(), &block4[8..]].concat();
        for (header, expected) in [
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 443\r\n".to_vec(), v4),
            (
                b"PROXY TCP6 ::ffff:192.0.2.1 ::ffff:192.0.2.2 1000 443\r\n".to_vec(),
                v4,
            ),
            (b"PROXY TCP6 ::1 ::2 1000 443\r\n".to_vec(), v6),
            (b"PROXY UNKNOWN anything\r\n".to_vec(), None),
            (v2(0x21, 0x11, &block4), v4),
            (v2(0x21, 0x11, &[&block4[..], &[4, 0, 1, 0]].concat()), v4),
            (v2(0x21, 0x21, &block6), v6),
            (v2(0x20, 0x11, &block4), None),
            (v2(0x20, 0, &[]), None),
        ] {
            let length = header.len();
            assert!((0..length).all(|end| parse_proxy_header(&header[..end]) == Ok(None)));
            let addresses = expected.map(|(from, to)| (from.parse().unwrap(), to.parse().unwrap()));
            let parsed = parse_proxy_header(&[&header[..], b"GET / HTTP/1.1\r\n"].concat());
            assert_eq!(parsed, Ok(Some(ProxyHeader { length, addresses })), "{header:?}");
        }
    }

    #[test]
    fn anything_else_is_rejected() {
        use ProxyHeaderError::{Malformed, Missing, TooLong};
        for (bytes, expected) in [
            (b"GET".to_vec(), Missing),
            (vec![22, 3, 1], Missing),
            (b"PROXY \r\n".to_vec(), Malformed),
            (b"PROXY TCP4 ::1 ::2 1 2\r\n".to_vec(), Malformed),
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 01 2\r\n".to_vec(), Malformed),
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 65536\r\n".to_vec(), Malformed),
            (b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2 3\r\n".to_vec(), Malformed),
            ([V1_PREFIX, &[b'a'; 101]].concat(), TooLong),
            (v2(0x21, 0x11, &[0; 11]), Malformed),
            (v2(0x21, 0x12, &[0; 12]), Malformed),
            (v2(0x11, 0x11, &[0; 12]), Malformed),
            (v2(0x21, 0x11, &[0; 5000]), TooLong),
        ] {
            assert_eq!(parse_proxy_header(&bytes), Err(expected), "{bytes:?}");
        }
    }
}
