//! The mesh-unaware application behind a test workload. Serves HTTP/1.1 and HTTP/2, and raw TCP on a separate port.

use std::{
    convert::Infallible,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context;
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh::runtime::{ExitPolicy, TaskSupervisor};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::{component::TestComponent, test_body};

type AppBody = BoxBody<Bytes, Infallible>;

/// A test application that can be started and stopped.
pub struct TestApplication {
    pub(crate) part: TestComponent,
    /// The HTTP listen address.
    pub http: SocketAddr,
    /// The TCP listen address. The server reads until EOF and echoes the input in uppercase.
    pub tcp: SocketAddr,
    state: Arc<ApplicationState>,
}

/// The request count and the injected faults, which outlive a restart.
#[derive(Default)]
struct ApplicationState {
    requests: AtomicU64,
    /// Every nth request gets a 500; 0 disables failures.
    fails_every: AtomicU64,
    is_hung: AtomicBool,
}

impl TestApplication {
    pub(crate) fn new(name: &str, http: SocketAddr, tcp: SocketAddr) -> Self {
        let state = Arc::new(ApplicationState::default());
        let name_body: Arc<str> = name.into();
        let shared = Arc::clone(&state);
        let part = TestComponent::new(format!("{name}-app"), (http, "/"), move |_stop| {
            let (name_body, state) = (Arc::clone(&name_body), Arc::clone(&shared));
            async move {
                let (http, tcp) = (bind_listener(http).await?, bind_listener(tcp).await?);
                let tasks = TaskSupervisor::default();
                tasks.spawn(
                    "http",
                    ExitPolicy::Ignore,
                    serve_http(http, name_body, state, tasks.clone()),
                );
                let life = async move {
                    serve_tcp(tcp, tasks).await;
                    Ok(())
                };
                Ok(Box::pin(life) as _)
            }
        });
        Self { part, http, tcp, state }
    }

    /// Makes the application fail every `n`th request from now on.
    pub fn fail_every_nth(&self, n: u64) {
        self.state.fails_every.store(n, Ordering::Relaxed);
    }

    /// Sets whether new HTTP requests never get a response. The application still accepts connections.
    pub fn set_hung(&self, is_hung: bool) {
        self.state.is_hung.store(is_hung, Ordering::Relaxed);
    }

    /// The number of requests served, including health and readiness checks.
    #[must_use]
    pub fn request_count(&self) -> u64 {
        self.state.requests.load(Ordering::Relaxed)
    }
}

async fn bind_listener(address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.with_context(|| format!("{address}"))
}

async fn serve_http(listener: TcpListener, name_body: Arc<str>, state: Arc<ApplicationState>, tasks: TaskSupervisor) {
    while let Ok((stream, _)) = listener.accept().await {
        let (name_body, state) = (Arc::clone(&name_body), Arc::clone(&state));
        tasks.spawn("connection", ExitPolicy::Ignore, async move {
            // Disable Nagle's algorithm, so that small responses do not wait for the peer's ACK.
            let _ = stream.set_nodelay(true);
            let mut first = [0; 3];
            if stream.peek(&mut first).await.is_err() {
                return;
            }
            let service = service_fn(move |request| {
                let number = state.requests.fetch_add(1, Ordering::Relaxed) + 1;
                let is_failing = number.checked_rem(state.fails_every.load(Ordering::Relaxed)) == Some(0);
                let is_hung = state.is_hung.load(Ordering::Relaxed);
                let name_body = Arc::clone(&name_body);
                async move {
                    if is_hung {
                        std::future::pending::<()>().await;
                    }
                    let mut response = handle_request(&name_body, request).await;
                    if is_failing {
                        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
                    }
                    Ok::<_, Infallible>(response)
                }
            });
            let io = TokioIo::new(stream);
            // Ignore clients that disconnect mid-request.
            if first == *b"PRI" {
                let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                let _ = builder.serve_connection(io, service).await;
            } else {
                let builder = hyper::server::conn::http1::Builder::new();
                let _ = builder.serve_connection(io, service).with_upgrades().await;
            }
        });
    }
}

fn build_text_body(text: impl Into<Bytes>) -> AppBody {
    BodyExt::boxed(Full::new(text.into()))
}

/// Serves the paths that the end-to-end tests use.
async fn handle_request(name_body: &str, request: Request<Incoming>) -> Response<AppBody> {
    let path = request.uri().path().to_owned();
    if let Some(bytes) = path.strip_prefix("/bytes/") {
        return Response::new(test_body::build_test_body(bytes.parse().unwrap_or(0)));
    }
    if let Some(seconds) = path.strip_prefix("/after/") {
        tokio::time::sleep(Duration::from_secs(seconds.parse().unwrap_or(0))).await;
        return Response::new(build_text_body(name_body.to_owned()));
    }
    if let Some(status) = path.strip_prefix("/status/") {
        let mut response = Response::new(build_text_body(name_body.to_owned()));
        *response.status_mut() = status.parse().unwrap_or_default();
        return response;
    }
    match path.as_str() {
        "/sum" => match test_body::BodyChecksum::from_body(request.into_body()).await {
            Ok(sum) => Response::new(build_text_body(sum.to_string())),
            Err(_) => build_bad_request("broken body"),
        },
        "/headers" => {
            let lines = request.headers().iter();
            let lines = lines.map(|(name, value)| format!("{name}: {}\n", String::from_utf8_lossy(value.as_bytes())));
            Response::new(build_text_body(lines.collect::<String>()))
        }
        "/trailers" => respond_with_trailers(request).await,
        "/echo" => accept_upgrade(request),
        _ => Response::new(build_text_body(name_body.to_owned())),
    }
}

fn build_bad_request(why: &'static str) -> Response<AppBody> {
    let mut response = Response::new(build_text_body(why));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response
}

/// Responds like a gRPC server: reads the request, then sends a message and trailers with the status.
async fn respond_with_trailers(request: Request<Incoming>) -> Response<AppBody> {
    let sum = test_body::BodyChecksum::from_body(request.into_body())
        .await
        .unwrap_or_default();
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    trailers.insert("x-bytes", HeaderValue::from(sum.bytes));
    let frames = [
        Ok(Frame::data(Bytes::from_static(b"message"))),
        Ok(Frame::trailers(trailers)),
    ];
    let mut response = Response::new(BodyExt::boxed(StreamBody::new(stream::iter(frames))));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, grpc);
    response
}

/// Accepts a protocol upgrade and echoes every byte, like a WebSocket echo server.
fn accept_upgrade(mut request: Request<Incoming>) -> Response<AppBody> {
    let wanted = request.headers().get(header::UPGRADE).cloned();
    let Some(wanted) = wanted else {
        return build_bad_request("no upgrade");
    };
    let upgraded = hyper::upgrade::on(&mut request);
    TaskSupervisor::default().spawn("upgraded", ExitPolicy::Ignore, async move {
        if let Ok(upgraded) = upgraded.await {
            let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgraded));
            // The client closes the connection and checks for missing data.
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
            let _ = writer.shutdown().await;
        }
    });
    let mut response = Response::new(build_text_body(""));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, wanted);
    response
}

async fn serve_tcp(listener: TcpListener, tasks: TaskSupervisor) {
    while let Ok((stream, _)) = listener.accept().await {
        tasks.spawn("connection", ExitPolicy::Ignore, async move {
            // Ignore errors: the client sees them as a missing response.
            let _ = echo_uppercase(stream).await;
        });
    }
}

/// Echoes the input in uppercase after EOF, so the client must half-close to get a response.
async fn echo_uppercase(mut stream: TcpStream) -> std::io::Result<()> {
    let mut received = Vec::new();
    stream.read_to_end(&mut received).await?;
    received.make_ascii_uppercase();
    stream.write_all(&received).await?;
    stream.shutdown().await
}
