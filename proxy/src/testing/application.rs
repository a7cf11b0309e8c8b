//! The HTTP handlers of the test application, and simple TCP applications.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody, combinators::BoxBody};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use mesh::runtime::{ExitPolicy, HyperExecutor, TaskSupervisor};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{ProxyTestMesh, TestApplication};

type AppBody = BoxBody<Bytes, hyper::Error>;

fn full_body(text: impl Into<Bytes>) -> AppBody {
    Full::new(text.into()).map_err(|never| match never {}).boxed()
}

pub(super) async fn serve_application(stream: TcpStream, name: &'static str, application: TestApplication) {
    let mut first = [0; 3];
    stream.peek(&mut first).await.unwrap();
    let tasks = TaskSupervisor::default();
    let exec = HyperExecutor("health-check", tasks);
    let service = service_fn(move |request| handle_request(name, application.clone(), request));
    let io = TokioIo::new(stream);
    // Ignore connection errors; tests assert on what the client sees.
    if first == *b"PRI" {
        let _ = hyper::server::conn::http2::Builder::new(exec)
            .serve_connection(io, service)
            .await;
    } else {
        let connection = hyper::server::conn::http1::Builder::new().serve_connection(io, service);
        let _ = connection.with_upgrades().await;
    }
}

/// A gRPC response with one message and `status` in its trailers.
fn build_grpc_response(status: &'static str) -> Response<AppBody> {
    let trailers = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), status.parse().unwrap())]);
    let frames = [
        http_body::Frame::data(Bytes::from_static(b"message")),
        http_body::Frame::trailers(trailers),
    ];
    let mut response = Response::new(BodyExt::boxed(StreamBody::new(futures_util::stream::iter(
        frames.map(Ok),
    ))));
    let headers = response.headers_mut();
    headers.insert("content-type", "application/grpc".parse().unwrap());
    headers.insert("trailer", "grpc-status".parse().unwrap());
    response
}

async fn handle_request(
    name: &'static str,
    application: TestApplication,
    mut request: Request<Incoming>,
) -> Result<Response<AppBody>, hyper::Error> {
    application.requests.fetch_add(1, Ordering::Relaxed);
    let is_failing = application.is_failing.load(Ordering::Relaxed);
    if request.uri().path() == "/grpc" {
        return Ok(build_grpc_response(if is_failing { "14" } else { "0" }));
    }
    if is_failing {
        let mut response = Response::new(full_body("sick"));
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        return Ok(response);
    }
    let path = request.uri().path().to_owned();
    match path.as_str() {
        // Streams the request body back, followed by trailers.
        "/echo" => {
            let body = request.into_body();
            let mut trailers = http::HeaderMap::new();
            trailers.insert("x-sum", "42".parse().unwrap());
            trailers.insert("grpc-status", "0".parse().unwrap());
            let end =
                http_body_util::StreamBody::new(futures_util::stream::iter([Ok(http_body::Frame::trailers(trailers))]));
            let frames = futures_util::StreamExt::chain(
                http_body_util::BodyStream::new(body),
                http_body_util::BodyStream::new(end),
            );
            let mut response = Response::new(BodyExt::boxed(StreamBody::new(frames)));
            response
                .headers_mut()
                .insert("content-type", "application/grpc".parse().unwrap());
            response
                .headers_mut()
                .insert("trailer", "x-sum, grpc-status".parse().unwrap());
            Ok(response)
        }
        // Echoes the request line and headers.
        "/headers" => {
            let mut lines = vec![format!("{} {}", request.method(), request.uri())];
            for (header, value) in request.headers() {
                lines.push(format!("{header}: {}", String::from_utf8_lossy(value.as_bytes())));
            }
            Ok(Response::new(full_body(lines.join("\n"))))
        }
        // Responds with the length of the request body.
        "/count" => {
            let body = request.into_body().collect().await?;
            Ok(Response::new(full_body(body.to_bytes().len().to_string())))
        }
        "/large" => Ok(Response::new(full_body(vec![b'x'; 8 << 20]))),
        "/ws" => {
            let upgrade = hyper::upgrade::on(&mut request);
            TaskSupervisor::default().spawn("websocket", ExitPolicy::Ignore, async move {
                let (mut reader, mut writer) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
                tokio::io::copy(&mut reader, &mut writer).await.unwrap();
                writer.shutdown().await.unwrap();
            });
            let mut response = Response::new(full_body(""));
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
            response.headers_mut().insert("connection", "upgrade".parse().unwrap());
            response.headers_mut().insert("upgrade", "websocket".parse().unwrap());
            response
                .headers_mut()
                .insert("sec-websocket-accept", "yes".parse().unwrap());
            Ok(response)
        }
        _ => Ok(Response::new(full_body(name))),
    }
}

impl ProxyTestMesh {
    /// Starts an application that sends `response` to every request, up to `requests_max` per connection, and closes on
    /// the next one.
    pub(crate) async fn start_scripted_application(
        &self,
        response: &'static str,
        requests_max: u64,
    ) -> TestApplication {
        self.start_custom_application(move |mut stream, requests| async move {
            let mut head = Vec::new();
            for _ in 0..requests_max {
                head.clear();
                while !head.ends_with(b"\r\n\r\n") {
                    let Ok(byte) = stream.read_u8().await else { return };
                    head.push(byte);
                }
                requests.fetch_add(1, Ordering::Relaxed);
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            // Wait for the next request, then close without responding.
            let _ = stream.read_u8().await;
        })
        .await
    }

    /// Starts a TCP application that reads to the end and echoes the text in uppercase.
    pub(crate) async fn start_uppercase_echo(&self) -> TestApplication {
        self.start_custom_application(|mut stream, _| async move {
            let mut text = String::new();
            if stream.read_to_string(&mut text).await.is_err() {
                return;
            }
            stream.write_all(text.to_uppercase().as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
        })
        .await
    }
}
