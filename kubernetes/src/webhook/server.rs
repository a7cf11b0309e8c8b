//! The webhook's HTTPS server, over HTTP/1.1 and HTTP/2. Connections, sizes and times are limited, because anything in
//! the cluster can reach it.

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Version, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use mesh::{
    net::{
        listen::{AcceptedConnection, BoundedAcceptor},
        pending_handshakes::HandshakeLimits,
    },
    ops::{MetricsRegistry, format_error_chain},
    runtime::{ExitPolicy, HyperExecutor, Shutdown, TaskSupervisor, clock},
};
use rustls::ServerConfig;
use tokio::{net::TcpListener, sync::Semaphore};
use tokio_rustls::TlsAcceptor;
use tracing::{debug, warn};

use super::{
    AdmissionRequestError, AdmissionResult, review_admission,
    validate::{NamespaceOwner, review_rule},
};
use crate::inject::InjectionConfig;

/// Maximum open connections; an API server needs only one. Clients are unauthenticated, so at the limit the oldest
/// connection is evicted.
pub(super) const CONNECTIONS_MAX: usize = 256;
const UNAUTHENTICATED_LIMITS: HandshakeLimits = HandshakeLimits {
    total_max: CONNECTIONS_MAX / 4,
    source_max: CONNECTIONS_MAX / 8,
};
/// Maximum request body: an AdmissionReview may hold two objects of up to 3 MiB of JSON.
const BODY_BYTES_MAX: usize = 7 << 20;
const HEAD_BYTES_MAX: usize = 16 * 1024;
const STREAMS_MAX: u32 = 100;
/// Timeout for the TLS handshake and the body. Matches the API server's webhook timeout.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for the next HTTP/1.1 request. The API server does not retry a review that crosses our close, so it must
/// close an idle connection first, which it does after 90 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Connections are closed after this long, so they rebalance across controller replicas.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(600);
/// Time for in-flight requests to finish when a connection or the server closes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the admission webhooks until shutdown. Each request uses the current injection configuration in `mesh`.
pub async fn serve_webhook(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    mesh: Arc<ArcSwap<InjectionConfig>>,
    metrics: MetricsRegistry,
    stop: Shutdown,
) {
    let mut acceptor = BoundedAcceptor::new(listener, "webhook", CONNECTIONS_MAX, &metrics)
        .with_handshake_limits(UNAUTHENTICATED_LIMITS);
    let server = Arc::new(WebhookServer {
        tls: TlsAcceptor::from(tls),
        mesh,
        metrics,
        validation: Arc::new(Semaphore::new(1)),
        tasks: TaskSupervisor::new(stop.clone()),
    });
    while let Some(accepted) = stop.run_until_triggered(acceptor.accept()).await {
        let serving = Arc::clone(&server).serve_connection(accepted);
        server.tasks.spawn("webhook", ExitPolicy::Ignore, serving);
    }
    drop(acceptor);
    // Ignore the result: a failed connection task does not matter at shutdown.
    let _ = server.tasks.join(DRAIN_TIMEOUT).await;
}

struct WebhookServer {
    tls: TlsAcceptor,
    mesh: Arc<ArcSwap<InjectionConfig>>,
    metrics: MetricsRegistry,
    /// Lets one rule object be validated at a time, so that large ones cannot delay the injection of sidecars.
    validation: Arc<Semaphore>,
    tasks: TaskSupervisor,
}

impl WebhookServer {
    async fn serve_connection(self: Arc<Self>, accepted: AcceptedConnection) {
        let AcceptedConnection { stream, peer, mut slot } = accepted;
        let tls = match slot.run_handshake(IO_TIMEOUT, Box::pin(self.tls.accept(stream))).await {
            Some(Ok(tls)) => tls,
            Some(Err(error)) => return warn!(%peer, %error, "TLS handshake failed; check caBundle of the webhook"),
            None => return debug!(%peer, "TLS handshake timed out or was evicted"),
        };
        let (tasks, stop) = (self.tasks.clone(), self.tasks.shutdown().clone());
        let opened = clock::now();
        let service = service_fn(move |request: Request<Incoming>| {
            let server = Arc::clone(&self);
            // HTTP/1.1 can announce a close only in a response.
            let is_last = request.version() == Version::HTTP_11 && opened.elapsed() + IDLE_TIMEOUT > CONNECTION_AGE_MAX;
            async move {
                let mut response = server.handle_request(request).await;
                if is_last {
                    response
                        .headers_mut()
                        .insert(header::CONNECTION, header::HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut builder = auto::Builder::new(HyperExecutor("webhook-call", tasks));
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32)
            .keep_alive_interval(IO_TIMEOUT)
            .keep_alive_timeout(IO_TIMEOUT);
        let mut serving = pin!(builder.serve_connection(TokioIo::new(tls), service));
        let ended = tokio::select! {
            ended = serving.as_mut() => Some(ended),
            () = slot.evicted() => return debug!(%peer, "connection evicted"),
            () = stop.triggered() => None,
            () = tokio::time::sleep(CONNECTION_AGE_MAX) => None,
        };
        let ended = match ended {
            Some(ended) => ended,
            None => {
                serving.as_mut().graceful_shutdown();
                match tokio::time::timeout(DRAIN_TIMEOUT, serving).await {
                    Ok(ended) => ended,
                    Err(_) => return debug!(%peer, "old connection closed"),
                }
            }
        };
        if let Err(error) = ended {
            debug!(%peer, %error, "connection failed");
        }
    }

    async fn handle_request(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        if request.method() != Method::POST {
            return build_text_response(StatusCode::METHOD_NOT_ALLOWED, "send an AdmissionReview with POST");
        }
        let validation = match request.uri().path() {
            "/validate" => Some(NamespaceOwner::Isthmus),
            "/validate-other" => Some(NamespaceOwner::Unknown),
            _ => None,
        };
        let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect();
        let body = match tokio::time::timeout(IO_TIMEOUT, body).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                return build_text_response(StatusCode::PAYLOAD_TOO_LARGE, "the body is over 7 MiB");
            }
            Ok(Err(_)) => return build_text_response(StatusCode::BAD_REQUEST, "the body is incomplete"),
            Err(_) => return build_text_response(StatusCode::REQUEST_TIMEOUT, "the body did not arrive within 10 s"),
        };
        match validation {
            Some(namespace) => self.validate_rule(body, namespace).await,
            None => self.inject_pod(&body),
        }
    }

    fn inject_pod(&self, body: &[u8]) -> Response<Full<Bytes>> {
        let (outcome, response) = build_review_response(review_admission(body, &self.mesh.load()));
        let (name, help) = ("isthmus_injections_total", "admission requests for pods, by outcome");
        self.metrics.counter(name, help, &[("outcome", outcome)]).increment(1);
        response
    }

    async fn validate_rule(&self, body: Bytes, namespace: NamespaceOwner) -> Response<Full<Bytes>> {
        let reviewing = async {
            let permit = Arc::clone(&self.validation).acquire_owned().await.ok()?;
            // Compiling an object's regular expressions can take long.
            let review = move || {
                let _permit = permit;
                review_rule(&body, namespace)
            };
            tokio::task::spawn_blocking(review).await.ok()
        };
        let (outcome, response) = match tokio::time::timeout(IO_TIMEOUT, reviewing).await {
            Ok(Some(reviewed)) => build_review_response(reviewed),
            Ok(None) | Err(_) => {
                let text = "the object was not validated within 10 s";
                ("failed", build_text_response(StatusCode::SERVICE_UNAVAILABLE, text))
            }
        };
        let (name, help) = ("isthmus_validations_total", "admission requests for rules, by outcome");
        self.metrics.counter(name, help, &[("outcome", outcome)]).increment(1);
        response
    }
}

/// Returns the outcome for metrics, and the response.
fn build_review_response(
    reviewed: Result<AdmissionResult, AdmissionRequestError>,
) -> (&'static str, Response<Full<Bytes>>) {
    match reviewed {
        Ok(AdmissionResult { answer, outcome }) => (
            outcome,
            build_response(StatusCode::OK, "application/json", answer.to_string()),
        ),
        Err(error) => (
            "malformed",
            build_text_response(StatusCode::BAD_REQUEST, &format_error_chain(&error)),
        ),
    }
}

fn build_text_response(status: StatusCode, text: &str) -> Response<Full<Bytes>> {
    build_response(status, "text/plain", text.to_owned())
}

fn build_response(status: StatusCode, kind: &'static str, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    let kind = header::HeaderValue::from_static(kind);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
