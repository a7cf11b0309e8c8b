//! HTTP client for a daemon's own requests: health checks, JWKS, external authorization and trace export. Callers open the
//! connection, because each has its own rules for addresses and TLS. Proxied traffic does not pass here.

use std::{net::IpAddr, pin::pin};

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderValue, Request, Response, Uri, header};
use http_body_util::{BodyExt, Collected, Full, Limited};
use hyper::{body::Incoming, client::conn};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::runtime::HyperExecutor;

/// Web application firewalls reject requests without one.
#[doc(hidden)]
pub static USER_AGENT: HeaderValue = HeaderValue::from_static(concat!("isthmus/", env!("CARGO_PKG_VERSION")));

/// Sends one HTTP/1.1 request and passes the response to `read`. The connection closes when `read` completes.
pub async fn send_http1<T, E: From<hyper::Error>, F: Future<Output = Result<T, E>>>(
    io: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> Result<T, E> {
    let (mut sender, connection) = conn::http1::handshake(TokioIo::new(io)).await?;
    drive_connection(async { read(sender.send_request(request).await?).await }, connection).await
}

/// Sends one unary gRPC call over HTTP/2 and passes the response to `read`. The connection closes when `read` completes.
pub async fn send_grpc<T, E: From<hyper::Error>, F: Future<Output = Result<T, E>>>(
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    executor: HyperExecutor,
    request: Request<Full<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> Result<T, E> {
    let (mut sender, connection) = conn::http2::handshake(executor, TokioIo::new(io)).await?;
    let request = with_grpc_headers(request);
    drive_connection(async { read(sender.send_request(request).await?).await }, connection).await
}

/// Moves the authority of an absolute URL to the `Host` header, as HTTP/1.1 requires.
#[doc(hidden)]
pub fn with_origin_form<B>(mut request: Request<B>) -> Request<B> {
    let uri = std::mem::take(request.uri_mut()).into_parts();
    if let Some(host) = uri
        .authority
        .and_then(|host| HeaderValue::from_bytes(host.as_str().as_bytes()).ok())
    {
        request.headers_mut().insert(header::HOST, host);
    }
    *request.uri_mut() = uri.path_and_query.map(Uri::from).unwrap_or_default();
    request
}

/// Frames a gRPC message: a zero compression flag, a 4-byte length, then the message.
#[doc(hidden)]
pub fn encode_grpc_frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(message.len() + 5);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    frame.extend_from_slice(message);
    frame.freeze()
}

/// Adds the request headers that gRPC requires.
pub fn with_grpc_headers<B>(mut request: Request<B>) -> Request<B> {
    let headers = request.headers_mut();
    headers.append(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.append(header::TE, HeaderValue::from_static("trailers"));
    request
}

/// Reads a whole body with its trailers. Returns `None` if it fails or exceeds `bytes_max`.
pub async fn read_limited_body(body: Incoming, bytes_max: usize) -> Option<Collected<Bytes>> {
    Limited::new(body, bytes_max).collect().await.ok()
}

pub fn is_https(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
}

/// The port of a URI, or the default port of its scheme.
pub fn port_or_default(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if is_https(uri) { 443 } else { 80 })
}

pub(super) fn is_link_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local(),
        // `fd00:ec2::/32` holds the EC2 IPv6 metadata service.
        IpAddr::V6(address) => address.is_unicast_link_local() || address.segments()[..2] == [0xfd00, 0x0ec2],
    }
}

/// Polls `connection` until `exchange` completes, so that no background task is needed. Many applications close the
/// connection right after responding, so the result always comes from `exchange`.
async fn drive_connection<T>(exchange: impl Future<Output = T>, connection: impl Future) -> T {
    let mut exchange = pin!(exchange);
    tokio::select! {
        result = &mut exchange => result,
        _ = connection => exchange.await,
    }
}

/// Resolves a URL that may be relative (RFC 3986, 5.2).
pub fn resolve_reference(base: &Uri, reference: &str) -> Option<Uri> {
    let reference = reference.split('#').next()?;
    let (scheme, authority, path) = (base.scheme_str()?, base.authority()?, base.path());
    let absolute = if reference.split(['/', '?']).next()?.contains(':') {
        reference.to_owned()
    } else if reference.starts_with("//") {
        format!("{scheme}:{reference}")
    } else if reference.starts_with('/') {
        format!("{scheme}://{authority}{reference}")
    } else if reference.starts_with('?') {
        format!("{scheme}://{authority}{path}{reference}")
    } else if reference.is_empty() {
        base.to_string()
    } else {
        format!("{scheme}://{authority}{}/{reference}", path.rsplit_once('/')?.0)
    };
    let uri: Uri = absolute.parse().ok()?;
    let scheme = uri.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https"))?;
    // Credentials in a URL can disguise its host (RFC 9110, 4.2.4).
    let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'))?;
    let path = remove_dot_segments(uri.path());
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("{scheme}://{authority}{path}{query}").parse().ok()
}

fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => kept.truncate(kept.len().saturating_sub(1)),
            name => kept.push(name),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}
