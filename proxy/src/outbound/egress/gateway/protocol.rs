//! The HTTP/1.1 CONNECT exchange that starts a tunnel to an egress gateway. See docs/guides/egress-gateway.md.

use std::io;

use mesh::{input::format_host_port, model::Protocol, route::EgressGatewayTarget, rules::unreadable::sanitize_reason};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};

use crate::outbound::{egress::connection::DirectStream, local_reply::OutboundError};

const HEAD_BYTES_MAX: u64 = 2048;
const HEADERS_MAX: usize = 8;
/// The longest DNS name.
const HOST_BYTES_MAX: usize = 253;

/// The SNI or Host header that came with a dialed address.
const SERVER_NAME: &str = "x-isthmus-server-name";
/// Present if the gateway must originate TLS. The value is the ALPN protocol to offer.
const ORIGINATE_TLS: &str = "x-isthmus-originate-tls";
/// Why the gateway opened no connection.
const ERROR: &str = "x-isthmus-error";

const ALPN_NAMES: [(Protocol, &str); 4] = [
    (Protocol::Tcp, "none"),
    (Protocol::Http, "http/1.1"),
    (Protocol::Http2, "h2"),
    (Protocol::Grpc, "h2"),
];

/// A client's request to a gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectRequest {
    pub(super) target: EgressGatewayTarget,
    /// Set if the client sends plain text that the gateway must encrypt.
    pub(super) tls: Option<Protocol>,
}

impl ConnectRequest {
    /// Returns `None` if a name is no valid host. Names come from the application, and must not add headers.
    pub(crate) fn encode(&self) -> Option<String> {
        let target = Some(&self.target).filter(|target| is_valid_target(target))?;
        let authority = format_host_port(&target.host, target.port);
        let alpn = ALPN_NAMES.iter().find(|(alpn, _)| Some(*alpn) == self.tls);
        let headers = [
            Some(format!("host: {authority}\r\n")),
            (target.server_name.as_ref()).map(|name| format!("{SERVER_NAME}: {name}\r\n")),
            alpn.map(|(_, name)| format!("{ORIGINATE_TLS}: {name}\r\n")),
        ];
        let headers: String = headers.into_iter().flatten().collect();
        Some(format!("CONNECT {authority} HTTP/1.1\r\n{headers}\r\n"))
    }

    pub(crate) fn parse(head: &[u8]) -> Option<Self> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        if request.parse(head).ok()?.is_partial() || request.method != Some("CONNECT") {
            return None;
        }
        let (host, port) = request.path?.rsplit_once(':')?;
        let target = EgressGatewayTarget {
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: port.parse().ok()?,
            server_name: find_header(request.headers, SERVER_NAME),
        };
        let tls = match find_header(request.headers, ORIGINATE_TLS) {
            Some(value) => Some(ALPN_NAMES.iter().find(|(_, name)| *name == value)?.0),
            None => None,
        };
        is_valid_target(&target).then_some(Self { target, tls })
    }
}

fn is_valid_target(target: &EgressGatewayTarget) -> bool {
    let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    let mut names = target.server_name.iter().chain([&target.host]);
    names.all(|name| (1..=HOST_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_host_byte))
}

fn find_header(headers: &[httparse::Header<'_>], name: &str) -> Option<String> {
    let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    Some(String::from_utf8_lossy(header.value).into_owned())
}

/// Encodes the gateway's response: 200, 403 with what denies the connection, or 502 with why it failed.
pub(super) fn encode_response(error: Option<&OutboundError>) -> String {
    let (status, text) = match error {
        None => return "HTTP/1.1 200 OK\r\n\r\n".to_owned(),
        Some(OutboundError::EgressDenied { by, .. }) => ("403 Forbidden", by.clone()),
        Some(OutboundError::ExternalFailed { reason, .. }) => ("502 Bad Gateway", reason.clone()),
        Some(other) => ("400 Bad Request", other.to_string()),
    };
    format!("HTTP/1.1 {status}\r\n{ERROR}: {}\r\n\r\n", sanitize_reason(&text))
}

/// Parses the gateway's response. `target` names the host in errors.
pub(crate) fn parse_response(head: &[u8], target: &str) -> Result<(), OutboundError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let is_complete = response.parse(head).is_ok_and(|status| status.is_complete());
    let text = find_header(response.headers, ERROR).unwrap_or_else(|| "invalid response".to_owned());
    match response.code.filter(|_| is_complete) {
        Some(200) => Ok(()),
        Some(403) => Err(OutboundError::egress_denied(target, text)),
        _ => Err(OutboundError::external_failed(
            target,
            format!("egress gateway: {text}"),
        )),
    }
}

/// Reads a request or response head, and leaves the bytes after it in the stream.
pub(super) async fn read_head(stream: &mut DirectStream) -> io::Result<Vec<u8>> {
    let (mut limited, mut head) = (stream.take(HEAD_BYTES_MAX), Vec::new());
    while !head.ends_with(b"\r\n\r\n") {
        if limited.read_until(b'\n', &mut head).await? == 0 {
            return Err(io::Error::other("the CONNECT head is incomplete or too long"));
        }
    }
    Ok(head)
}

pub(super) async fn write_head(stream: &mut DirectStream, head: &str) -> io::Result<()> {
    stream.write_all(head.as_bytes()).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_request(host: &str, server_name: Option<&str>, tls: Option<Protocol>) -> ConnectRequest {
        let target = EgressGatewayTarget {
            host: host.to_owned(),
            port: 443,
            server_name: server_name.map(str::to_owned),
        };
        ConnectRequest { target, tls }
    }

    #[test]
    fn requests_round_trip_and_invalid_names_are_rejected() {
        for request in [
            build_request("api.example.com", None, None),
            build_request("api.example.com", None, Some(Protocol::Tcp)),
            build_request("2001:db8::1", Some("api.example.com"), Some(Protocol::Http2)),
        ] {
            let head = request.encode().unwrap();
            assert_eq!(ConnectRequest::parse(head.as_bytes()), Some(request));
        }
        assert_eq!(build_request("192.0.2.1", Some("a\r\nb: c"), None).encode(), None);
        for head in [
            "GET a.test:80 HTTP/1.1\r\n\r\n",
            "CONNECT a.test HTTP/1.1\r\n\r\n",
            "CONNECT a.test/b:80 HTTP/1.1\r\n\r\n",
            "CONNECT a.test:80 HTTP/1.1\r\nx-isthmus-originate-tls: h3\r\n\r\n",
        ] {
            assert_eq!(ConnectRequest::parse(head.as_bytes()), None, "{head}");
        }
    }

    #[test]
    fn denial_reaches_the_client_with_its_cause() {
        let denied = OutboundError::EgressDenied {
            target: "a.test:80".to_owned(),
            by: "EgressPolicy shop/default".to_owned(),
        };
        let round_trip = |error| parse_response(encode_response(error).as_bytes(), "a.test:80");
        assert_eq!(round_trip(None), Ok(()));
        assert_eq!(round_trip(Some(&denied)), Err(denied.clone()));
        assert!(parse_response(b"HTTP/1.1 200", "a.test:80").is_err());
    }
}
