//! The benchmark's backend: serves 1 KB responses over HTTP/1.1 and HTTP/2 at minimal cost. `/head` echoes the request
//! headers, and `/large` returns 50 MB.

use std::{future::Future, net::SocketAddr};

use bytes::Bytes;
use h2::{RecvStream, server::SendResponse};
use http::{HeaderMap, HeaderValue, Request, Response, header};
use mesh::runtime::{ExitPolicy, TaskSupervisor};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

/// Body size of the default response.
pub(crate) const BODY_BYTES: usize = 1024;
/// The body of every HTTP/1.1 POST, by which the backend recognizes its end.
pub(crate) const POSTED_BODY: &str = r#"{"account": "4711", "amount": 1250, "currency": "EUR"}"#;
/// Body size of `/large`.
const LARGE_BYTES: usize = 50_000_000;
/// Limits how much of an unread large response the kernel buffers.
const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum size of the request headers.
const HEAD_BYTES_MAX: usize = 4096;

static BODY: [u8; BODY_BYTES] = [b'x'; BODY_BYTES];
/// One chunk of the 50 MB response body.
static PART: [u8; SEND_BUFFER_BYTES] = [b'x'; SEND_BUFFER_BYTES];
/// A gRPC message: the compression flag (0), a 4-byte length and the payload.
static MESSAGE: [u8; BODY_BYTES] = {
    let mut message = BODY;
    let length = (BODY_BYTES as u32 - 5).to_be_bytes();
    message[0] = 0;
    let mut at = 0;
    while at < 4 {
        message[at + 1] = length[at];
        at += 1;
    }
    message
};

/// The listen addresses of the benchmark's backend.
#[derive(Clone, Copy)]
pub(crate) struct BenchBackend {
    /// The HTTP/1.1 listener.
    pub(crate) http: SocketAddr,
    /// The listener for HTTP/2 without TLS.
    pub(crate) grpc: SocketAddr,
}

impl BenchBackend {
    pub(crate) async fn start(tasks: &TaskSupervisor) -> anyhow::Result<Self> {
        let response_tasks = tasks.clone();
        Ok(Self {
            http: spawn_listener(tasks, serve_http1).await?,
            grpc: spawn_listener(tasks, move |stream| serve_http2(response_tasks.clone(), stream)).await?,
        })
    }
}

/// Listens on a free port and serves each connection in its own task.
pub(crate) async fn spawn_listener<F>(
    tasks: &TaskSupervisor,
    serve: impl Fn(TcpStream) -> F + Send + 'static,
) -> anyhow::Result<SocketAddr>
where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, connections) = (listener.local_addr()?, tasks.clone());
    tasks.spawn("listener", ExitPolicy::Ignore, async move {
        while let Ok((stream, _)) = listener.accept().await {
            // Disable Nagle's algorithm, so that small responses do not wait for the peer's ACK.
            let _ = stream.set_nodelay(true);
            let serving = serve(stream);
            connections.spawn("connection", ExitPolicy::Ignore, async move {
                // The client checks its responses, so it will notice any error.
                let _ = serving.await;
            });
        }
    });
    Ok(address)
}

async fn serve_http1(mut stream: TcpStream) -> anyhow::Result<()> {
    let mut response = format!("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: {BODY_BYTES}\r\n\r\n");
    response += std::str::from_utf8(&BODY)?;
    let mut buffer = [0; HEAD_BYTES_MAX];
    let mut held = 0;
    loop {
        let count = stream.read(&mut buffer[held..]).await?;
        if count == 0 {
            return Ok(());
        }
        held += count;
        let request = &buffer[..held];
        let is_post = request.starts_with(b"POST ");
        if !request.ends_with(if is_post { POSTED_BODY.as_bytes() } else { b"\r\n\r\n" }) {
            continue;
        }
        held = 0;
        if is_post || request.starts_with(b"GET / ") || request.starts_with(b"GET /api/") {
            stream.write_all(response.as_bytes()).await?;
        } else if request.starts_with(b"GET /large ") {
            send_large_response(&mut stream).await?;
        } else {
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", request.len());
            stream.write_all(&[head.as_bytes(), request].concat()).await?;
        }
    }
}

async fn send_large_response(stream: &mut TcpStream) -> anyhow::Result<()> {
    rustix::net::sockopt::set_socket_send_buffer_size(&*stream, SEND_BUFFER_BYTES)?;
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {LARGE_BYTES}\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let mut left = LARGE_BYTES;
    while left > 0 {
        let count = stream.write(&PART[..left.min(PART.len())]).await?;
        left -= count;
    }
    Ok(())
}

/// Serves plain requests and unary gRPC calls on an HTTP/2 connection.
pub(crate) async fn serve_http2(tasks: TaskSupervisor, io: impl AsyncRead + AsyncWrite + Unpin) -> anyhow::Result<()> {
    let mut connection = h2::server::handshake(io).await?;
    while let Some(accepted) = connection.accept().await {
        let (request, respond) = accepted?;
        tasks.spawn("answer", ExitPolicy::Ignore, async move {
            // Ignore errors: the load generator fails on a missing response.
            let _ = handle_http2_request(request, respond).await;
        });
    }
    Ok(())
}

async fn handle_http2_request(
    mut request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) -> anyhow::Result<()> {
    let kind = request.headers().get(header::CONTENT_TYPE).cloned();
    let body = request.body_mut();
    while let Some(data) = body.data().await {
        let count = data?.len();
        body.flow_control().release_capacity(count)?;
    }
    let is_grpc = kind.as_ref().is_some_and(|kind| kind == "application/grpc");
    if is_grpc {
        let response = Response::builder().header(header::CONTENT_TYPE, "application/grpc");
        let mut stream = respond.send_response(response.body(())?, false)?;
        stream.send_data(Bytes::from_static(&MESSAGE), false)?;
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        stream.send_trailers(trailers)?;
    } else {
        let response = Response::builder().header(header::CONTENT_LENGTH, BODY_BYTES);
        let mut stream = respond.send_response(response.body(())?, false)?;
        stream.send_data(Bytes::from_static(&BODY), true)?;
    }
    Ok(())
}
