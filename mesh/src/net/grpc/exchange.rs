//! Serves HTTP/2 on one connection, with explicit protocol limits, per-call admission, and graceful shutdown at the
//! maximum connection age or on process shutdown.

use std::{convert::Infallible, future::Future, pin::pin, sync::Arc, time::Duration};

use http::{Request, Response};
use http_body_util::Either;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tonic::{body::Body, service::Routes};
use tower::ServiceExt;
use tracing::debug;

use super::{
    CallInterceptor, CertificateExpiry, CertificateStart, GrpcCaller,
    body::{LimitedRequestBody, PermitHoldingResponseBody},
    connection::GrpcConnection,
};
use crate::runtime::{ExitPolicy, Shutdown, TaskSupervisor};

/// Maximum streams reset by the client before they are accepted. Exceeding it closes the connection (rapid reset
/// defense).
const RESET_PENDING_MAX: usize = 20;
/// HTTP/2 keepalive interval and timeout.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(5));

/// Maximum streams reset because of client errors. Exceeding it closes the connection.
const RESET_LOCAL_MAX: usize = 64;
/// Maximum total header size per call. Also limits CONTINUATION frames.
const HEADERS_BYTES_MAX: u32 = 16 * 1024;
const FRAME_BYTES_MAX: u32 = 16 * 1024;
/// Maximum response data buffered for a slow client.
const SEND_BYTES_MAX: usize = 256 * 1024;
/// HTTP/2 flow control windows.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// Time that calls get to finish after a connection reaches its maximum age.
const MAX_AGE_GRACE: Duration = Duration::from_secs(10);

tokio::task_local! {
    /// Aborts the call that the current task is serving.
    static CALL_ABORT: Shutdown;
}

/// Lets a handler abort its own call, even if the response is blocked on a client that does not read. Stored in the
/// request's extensions.
#[derive(Clone, Debug, Default)]
pub struct CallAbortHandle(Shutdown);

impl CallAbortHandle {
    /// Returns the request's handle, or a no-op one if the request did not come through [`super::serve_grpc`].
    #[must_use]
    pub fn from_request<T>(request: &tonic::Request<T>) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Aborts the call by resetting its stream.
    pub fn abort(&self) {
        self.0.trigger();
    }
}

/// Triggering it ends the call's connection as its maximum age would. Stored in the request's extensions.
#[derive(Clone, Debug, Default)]
pub struct ConnectionRetirement(pub Shutdown);

/// Dispatches the calls of a connection to the gRPC routes.
#[derive(Clone)]
pub(super) struct CallDispatcher {
    pub(super) routes: Routes,
    pub(super) gate: Arc<dyn CallInterceptor>,
    pub(super) streams_max: u32,
    pub(super) tasks: TaskSupervisor,
}

/// A hyper executor that spawns supervised tasks.
#[derive(Clone)]
struct SupervisedExecutor(TaskSupervisor);

impl<F> hyper::rt::Executor<F> for SupervisedExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, future: F) {
        let abort = Shutdown::default();
        // Boxed, or the task would hold several copies of it.
        let (cut, future) = (abort.clone(), Box::pin(future));
        self.0.spawn("grpc-call", ExitPolicy::Ignore, async move {
            tokio::select! {
                // The future's output is ignored: errors are reported on the HTTP/2 stream.
                _ = CALL_ABORT.scope(abort, future) => {}
                () = cut.triggered() => {}
            }
        });
    }
}

impl CallDispatcher {
    /// Serves until the client disconnects. Shuts down gracefully after `age` or when `stop` is triggered. Dropping the
    /// future aborts running calls.
    pub(super) async fn serve(&self, connection: GrpcConnection, caller: GrpcCaller, age: Duration, stop: &Shutdown) {
        let retired = Shutdown::default();
        let validity = connection.peer_validity();
        let service = {
            let (dispatcher, caller, retired) = (self.clone(), caller.clone(), retired.clone());
            service_fn(move |mut request: Request<Incoming>| {
                if let Some([start, expiry]) = validity {
                    request.extensions_mut().insert(CertificateStart(start));
                    request.extensions_mut().insert(CertificateExpiry(expiry));
                }
                let (dispatcher, caller, retired) = (dispatcher.clone(), caller.clone(), retired.clone());
                async move { Ok::<_, Infallible>(Box::pin(dispatcher.handle_call(caller, request, retired)).await) }
            })
        };
        let mut builder = http2::Builder::new(SupervisedExecutor(self.tasks.clone()));
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.streams_max)
            .max_pending_accept_reset_streams(RESET_PENDING_MAX)
            .max_local_error_reset_streams(RESET_LOCAL_MAX)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_send_buf_size(SEND_BYTES_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .keep_alive_interval(KEEPALIVE.0)
            .keep_alive_timeout(KEEPALIVE.1);
        let mut serving = pin!(builder.serve_connection(TokioIo::new(connection), service));
        let is_old = tokio::select! {
            ended = serving.as_mut() => return log_connection_end(&caller, ended),
            () = stop.triggered() => false,
            () = tokio::time::sleep(age) => true,
            () = retired.triggered() => true,
        };
        serving.as_mut().graceful_shutdown();
        if !is_old {
            // No timeout is needed on shutdown: the listener aborts calls that outlive the drain deadline.
            return log_connection_end(&caller, serving.await);
        }
        retired.trigger();
        match tokio::time::timeout(MAX_AGE_GRACE, serving).await {
            Ok(ended) => log_connection_end(&caller, ended),
            Err(_) => debug!(peer = %caller.address, "connection closed after reaching its maximum age"),
        }
    }

    async fn handle_call(
        &self,
        caller: GrpcCaller,
        request: Request<Incoming>,
        retired: Shutdown,
    ) -> Response<Either<Body, PermitHoldingResponseBody>> {
        let permit = match self.gate.call(&caller, request.uri().path()) {
            Ok(permit) => permit,
            Err(status) => return status.into_http::<Body>().map(Either::Left),
        };
        let (mut parts, body) = request.into_parts();
        parts.extensions.insert(caller);
        parts.extensions.insert(ConnectionRetirement(retired.clone()));
        if let Ok(abort) = CALL_ABORT.try_with(Shutdown::clone) {
            parts.extensions.insert(CallAbortHandle(abort));
        }
        let bytes_remaining = permit.request_bytes_max;
        let body = LimitedRequestBody { body, bytes_remaining };
        let Ok(response) = self.routes.clone().oneshot(Request::from_parts(parts, body)).await;
        response.map(|body| {
            Either::Right(PermitHoldingResponseBody {
                body,
                _permit: permit,
                retired: Some(Box::pin(async move { retired.triggered().await })),
            })
        })
    }
}

fn log_connection_end(caller: &GrpcCaller, ended: Result<(), hyper::Error>) {
    if let Err(error) = ended {
        debug!(peer = %caller.address, %error, "connection ended");
    }
}
