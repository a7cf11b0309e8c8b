//! Probes the node's DNS server over UDP and TCP, and its upstreams through it. Implements only enough DNS to send a
//! query and read the response code.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use mesh::dns::{DnsConfig, DnsUpstreams};
use proto::admin::v1 as pb;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
};

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a forwarded DNS query. Longer than for a local name, because upstreams are tried in sequence, each with
/// its own timeout.
const UPSTREAM_WAIT: Duration = Duration::from_secs(4);
/// A name in a mesh zone, answered locally.
const MESH_NAME: &str = "isthmus-doctor.svc.clusterset.local";
/// A name that must be forwarded. Any response except SERVFAIL and REFUSED counts as success.
const FORWARDED_NAME: &str = "isthmus-doctor.invalid";
/// DNS response code for a server failure.
const SERVFAIL: u8 = 2;
const REFUSED: u8 = 5;

pub(super) async fn probe_dns(listener: Option<SocketAddr>, settings: &DnsConfig) -> pb::Dns {
    let Some(listener) = listener else {
        return pb::Dns::default();
    };
    let at = local_dial_address(listener);
    let upstream = async {
        if matches!(settings.upstreams, DnsUpstreams::None) {
            return Ok(());
        }
        match query_dns_tcp(at, FORWARDED_NAME, UPSTREAM_WAIT).await? {
            SERVFAIL => Err(io::Error::other("no upstream responded (SERVFAIL)")),
            REFUSED => Err(io::Error::other("the upstream refused the query (REFUSED)")),
            _ => Ok(()),
        }
    };
    let (udp, tcp) = (
        query_dns_udp(at, MESH_NAME),
        query_dns_tcp(at, MESH_NAME, QUERY_TIMEOUT),
    );
    let (udp, tcp, upstream) = tokio::join!(udp, tcp, upstream);
    let error_text = |error: Option<io::Error>| error.map_or_else(String::new, |error| error.to_string());
    pb::Dns {
        address: listener.to_string(),
        udp_error: error_text(udp.err()),
        tcp_error: error_text(tcp.err()),
        upstream_error: error_text(upstream.err()),
    }
}

/// The address to connect to for a local listener: loopback if it is bound to a wildcard address.
pub(super) fn local_dial_address(listener: SocketAddr) -> SocketAddr {
    let ip = match listener.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listener.port())
}

async fn query_dns_udp(at: SocketAddr, name: &str) -> io::Result<u8> {
    let any: SocketAddr = match at {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let exchange = async {
        let socket = UdpSocket::bind(any).await?;
        socket.connect(at).await?;
        let question = encode_dns_query(name);
        socket.send(&question).await?;
        let mut response = [0; 1500];
        let len = socket.recv(&mut response).await?;
        parse_response_code(&question, &response[..len])
    };
    await_dns_response(QUERY_TIMEOUT, exchange).await
}

async fn query_dns_tcp(at: SocketAddr, name: &str, wait: Duration) -> io::Result<u8> {
    let exchange = async {
        let mut stream = TcpStream::connect(at).await?;
        let question = encode_dns_query(name);
        // The probe names are only a few dozen bytes, so this cannot fail.
        let len = u16::try_from(question.len()).map_err(io::Error::other)?;
        stream.write_all(&[&len.to_be_bytes()[..], &question].concat()).await?;
        let len = stream.read_u16().await?;
        let mut response = vec![0; len.into()];
        stream.read_exact(&mut response).await?;
        parse_response_code(&question, &response)
    };
    await_dns_response(wait, exchange).await
}

async fn await_dns_response(wait: Duration, exchange: impl Future<Output = io::Result<u8>>) -> io::Result<u8> {
    let silent = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {wait:?}"));
    tokio::time::timeout(wait, exchange).await.map_err(silent)?
}

/// Encodes an A query with recursion desired.
fn encode_dns_query(name: &str) -> Vec<u8> {
    let id = fastrand::u16(..).to_be_bytes();
    let mut bytes = vec![id[0], id[1], 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        // The probe names are constants with short labels, so encoding cannot fail.
        bytes.push(u8::try_from(label.len()).unwrap_or(0));
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.extend_from_slice(&[0, 0, 1, 0, 1]);
    bytes
}

/// Checks that the message is a response to `question` and returns its response code.
fn parse_response_code(question: &[u8], response: &[u8]) -> io::Result<u8> {
    let is_answer = response.len() >= 12 && response[..2] == question[..2] && response[2] & 0x80 != 0;
    if !is_answer {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid answer"));
    }
    Ok(response[3] & 0x0f)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_matching_responses_are_accepted() {
        let question = encode_dns_query("a.invalid");
        assert_eq!(question.len(), 12 + 2 + 8 + 1 + 4);
        let mut response = question.clone();
        assert!(
            parse_response_code(&question, &response).is_err(),
            "a query is not a response"
        );
        response[2] |= 0x80;
        response[3] = 3;
        assert_eq!(parse_response_code(&question, &response).expect("an answer"), 3);
        response[0] ^= 1;
        assert!(
            parse_response_code(&question, &response).is_err(),
            "mismatched query ID"
        );
        assert!(parse_response_code(&question, &[]).is_err());
    }

    #[tokio::test]
    async fn unreachable_server_fails_over_udp_and_tcp() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = free.local_addr().expect("bound");
        drop(free);
        let seen = probe_dns(Some(address), &DnsConfig::default()).await;
        assert!(!seen.udp_error.is_empty() && !seen.tcp_error.is_empty(), "{seen:?}");
        assert!(seen.upstream_error.is_empty(), "no upstream is configured");
    }
}
