//! Checks once, at startup, that the command speaks the protocol that `--port` declares. An open port alone would make
//! a gRPC or database server look like a healthy HTTP one.

use std::{net::Ipv4Addr, pin::pin, time::Duration};

use mesh::model::Protocol;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::{
    args::HealthArg,
    cmd::setup::ports::ServedPort,
    failure::{CliError, CliResult},
    render::print_stderr,
};

const CONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after a server closed both attempts without a response, as a port forwarder does until its target listens.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long an open port may stay silent before the user gets a hint. The check continues, since it may be starting.
const HINT_AFTER: Duration = Duration::from_secs(5);
/// The client preface and an empty SETTINGS frame (RFC 9113, 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const STATUS_LINE_START: &[u8] = b"HTTP/1.";
const FRAME_HEADER_BYTES: usize = 9;

/// Waits until the command responds on `port`. Fails if it responds in another protocol.
pub(super) async fn verify_protocol(port: &ServedPort) -> CliResult {
    let (app_port, declared) = (port.given.app_port, port.given.protocol);
    let expected = match declared {
        Protocol::Tcp => return Ok(()),
        Protocol::Http => Protocol::Http,
        Protocol::Http2 | Protocol::Grpc => Protocol::Http2,
    };
    drop(connect_when_listening(app_port).await);
    let mut detecting = pin!(detect_protocol(port, expected));
    let found = match timeout(HINT_AFTER, &mut detecting).await {
        Ok(found) => found,
        Err(_) => {
            print_stderr(&format!(
                "isthmus: not ready: port {app_port} is open but does not respond to {declared}; \
                 if it serves another protocol, use {}",
                port.flag_for(Protocol::Tcp)
            ));
            detecting.await
        }
    };
    if found == expected {
        return Ok(());
    }
    let flag = port.flag_for(found);
    let (spoken, hint) = match found {
        Protocol::Http => ("HTTP/1", format!("use {flag}")),
        Protocol::Http2 | Protocol::Grpc => ("HTTP/2", format!("use {} or {flag}", port.flag_for(Protocol::Grpc))),
        Protocol::Tcp => (
            "another protocol",
            format!("use {flag}, also for a server with its own TLS"),
        ),
    };
    let text = format!("port {app_port} is declared as {declared}, but the command speaks {spoken} there");
    Err(CliError::usage(text).with_hint(hint))
}

/// Tries `expected` first, because a server may speak both versions of HTTP.
async fn detect_protocol(port: &ServedPort, expected: Protocol) -> Protocol {
    let app_port = port.given.app_port;
    let path = match &port.health {
        Some(HealthArg::Http { path }) => path,
        _ => "/",
    };
    let http1 = format!(
        "HEAD {path} HTTP/1.1\r\nHost: 127.0.0.1:{app_port}\r\nUser-Agent: isthmus-health\r\nConnection: close\r\n\r\n"
    );
    let (first, second) = match expected {
        Protocol::Http => (http1.as_bytes(), HTTP2_PREFACE),
        _ => (HTTP2_PREFACE, http1.as_bytes()),
    };
    loop {
        let found = exchange(app_port, first).await;
        if let Some(found @ (Protocol::Http | Protocol::Http2)) = found {
            return found;
        }
        // Not every server rejects the other version of HTTP with a well-formed message.
        let other = timeout(HINT_AFTER, exchange(app_port, second)).await.unwrap_or(None);
        match (found, other) {
            (_, Some(other @ (Protocol::Http | Protocol::Http2))) => return other,
            (Some(found), _) => return found,
            (None, _) => sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn connect_when_listening(port: u16) -> TcpStream {
    loop {
        match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
            Ok(stream) => return stream,
            Err(_) => sleep(CONNECT_INTERVAL).await,
        }
    }
}

async fn exchange(port: u16, request: &[u8]) -> Option<Protocol> {
    let mut stream = connect_when_listening(port).await;
    // A server that has already closed may still have sent a greeting.
    let _ = stream.write_all(request).await;
    let found = classify_response(&mut stream).await;
    // Read the rest, since closing with unread data resets the connection, which some servers log as an error.
    let _ = stream.shutdown().await;
    let _ = timeout(RETRY_INTERVAL, tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
    found
}

/// The protocol of a server's first bytes: `Http`, `Http2`, or `Tcp` for any other. `None` if it sent nothing.
async fn classify_response(stream: &mut (impl AsyncRead + Unpin)) -> Option<Protocol> {
    let mut start = Vec::new();
    while let Ok(byte) = stream.read_u8().await {
        start.push(byte);
        match start[..] {
            _ if start == STATUS_LINE_START => return Some(Protocol::Http),
            // SETTINGS or GOAWAY on stream 0.
            [0, _, _, 4 | 7, 0, 0, 0, 0, 0] => return Some(Protocol::Http2),
            [0, ..] if start.len() < FRAME_HEADER_BYTES => {}
            _ if STATUS_LINE_START.starts_with(&start) => {}
            _ => break,
        }
    }
    (!start.is_empty()).then_some(Protocol::Tcp)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::cmd::setup::ports::plan_served_ports;

    const HTTP1: &[u8] = b"HTTP/1.1 404 Not Found\r\n\r\n";
    const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";

    /// Verifies a server that sends the first response to HTTP/1 and the second to HTTP/2.
    async fn verify_against(declared: &str, responses: [&[u8]; 2]) -> CliResult {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let flag = format!("{}/{declared}", listener.local_addr().unwrap().port());
        let ports = plan_served_ports(&[flag.parse().unwrap()], &[]).unwrap();
        let serve = async {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 512];
                if stream.read(&mut request).await.unwrap() > 0 {
                    let response = responses[usize::from(request.starts_with(b"PRI"))];
                    stream.write_all(response).await.unwrap();
                }
            }
        };
        tokio::select! {
            verified = verify_protocol(&ports[0]) => verified,
            () = serve => unreachable!("the server never stops"),
        }
    }

    #[tokio::test]
    async fn server_of_another_protocol_is_rejected_with_the_flag_to_use() {
        let greeting: &[u8] = b"220 mail\r\n";
        for (declared, responses, hint) in [
            ("http", [SETTINGS, SETTINGS], "/grpc or --port"),
            ("http", [b"", SETTINGS], "/http2"),
            ("http", [greeting, greeting], "/tcp"),
            ("grpc", [HTTP1, HTTP1], "/http"),
            ("http2", [HTTP1, b"<!DOCTYPE HTML>"], "/http"),
        ] {
            let failure = verify_against(declared, responses).await.unwrap_err().to_string();
            assert!(failure.contains(hint), "{declared}: {failure}");
        }
    }

    #[tokio::test]
    async fn server_of_both_http_versions_passes_as_any_protocol() {
        for declared in ["http", "http2", "grpc", "tcp"] {
            assert!(verify_against(declared, [HTTP1, SETTINGS]).await.is_ok(), "{declared}");
        }
    }
}
