//! A minimal HTTP/1.1 client for the admin endpoints of daemons.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use mesh::net::http_client::send_http1;
use tokio::net::TcpStream;

use crate::failure::{CliError, CliExitCode, CliResult};

/// Size limit for a response from a daemon's admin endpoint.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Sends one plaintext HTTP request. Fails if there is no response within `timeout`.
pub async fn http_request(
    method: Method,
    address: SocketAddr,
    path: &str,
    timeout: Duration,
) -> CliResult<(StatusCode, Bytes)> {
    let exchange = async {
        let stream = TcpStream::connect(address).await?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, address.to_string())
            .header(header::CONNECTION, "close")
            .body(Full::default())?;
        send_http1(stream, request, |response| async {
            let status = response.status();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
            anyhow::Ok((status, body))
        })
        .await
    };
    let Ok(result) = tokio::time::timeout(timeout, exchange).await else {
        let text = format!("no response from {address} within {timeout:?}");
        return Err(CliError::unreachable(text));
    };
    result.map_err(|error: anyhow::Error| CliError::new(CliExitCode::Unreachable, error))
}
