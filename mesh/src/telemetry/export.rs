//! Exports spans or log records in batches: to an OTLP collector over gRPC or HTTP, or to Zipkin.

mod retry;

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderMap, Request, StatusCode, Uri, header, request, response};
use http_body_util::{Collected, Full};
use metrics::Counter;
use rustls_pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tracing::{info, warn};

use self::retry::BatchExportError;
use super::{
    collector::CollectorProtocol,
    otlp::{self, OtlpAttributes, PartialSuccess},
    spool::{TelemetryBatch, TelemetryBuffer},
    zipkin,
};
use crate::{
    net::{
        dial::dial_tcp,
        forward_proxy::dial_mesh_or_proxy,
        http_client as client, roots,
        service_dialer::{ByteStream, ServiceDialer},
    },
    runtime::{ExitPolicy, HyperExecutor, Shutdown, TaskSupervisor, clock},
    traffic::sight::sanitize_text,
};

/// Maximum delay before a partial batch is sent.
const BATCH_DELAY: Duration = Duration::from_secs(5);
/// Timeout for one attempt.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a batch during shutdown, so that an unreachable collector does not delay a restart.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the body of a successful HTTP response. The batch counts as accepted without it.
const RESPONSE_BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// Size limit for a collector's response, which holds only a count of rejected records and a message.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// The compression flag and length before a gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;

/// What an exporter sends.
#[derive(Clone, Copy)]
pub struct TelemetrySignal {
    name: &'static str,
    grpc_path: &'static str,
}

impl TelemetrySignal {
    pub const SPANS: Self = Self {
        name: "spans",
        grpc_path: "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
    };
    pub(super) const LOGS: Self = Self {
        name: "logs",
        grpc_path: "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
    };
}

type CollectorLookup = Box<dyn Fn() -> Option<(Uri, CollectorProtocol)> + Send + Sync>;

/// Sends batches of records to the collector that is configured at that time.
pub struct BatchExporter {
    pub signal: TelemetrySignal,
    pub collector: CollectorLookup,
    pub headers: HeaderMap,
    pub roots: Option<String>,
    /// The OTLP resource attributes of this workload.
    pub resource: OtlpAttributes,
    pub dialer: ServiceDialer,
    pub tasks: TaskSupervisor,
    pub stop: Shutdown,
}

impl BatchExporter {
    /// Spawns the export task and returns its queue.
    pub fn spawn(self, lost: Counter) -> Arc<TelemetryBuffer> {
        let (queue, tasks) = (Arc::new(TelemetryBuffer::new(lost)), self.tasks.clone());
        tasks.spawn(self.signal.name, ExitPolicy::Ignore, self.run(Arc::clone(&queue)));
        queue
    }

    /// Exports batches until shutdown, then flushes the rest.
    async fn run(self, queue: Arc<TelemetryBuffer>) {
        let signal = self.signal.name;
        let (mut batch, mut is_healthy) = (TelemetryBatch::default(), true);
        while queue.next_batch(&mut batch, BATCH_DELAY, &self.stop).await {
            let Some((collector, protocol)) = (self.collector)() else {
                queue.lost.increment(batch.records);
                continue;
            };
            let shutdown_deadline = async {
                self.stop.triggered().await;
                tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
            };
            let delivered = tokio::select! {
                delivered = Box::pin(self.send_batch(&collector, protocol, &batch.bytes)) => delivered,
                () = shutdown_deadline => Err(BatchExportError::TimedOut),
            };
            let lost = delivered.as_ref().map_or(batch.records, |partial| {
                u64::try_from(partial.rejected).map_or(0, |rejected| rejected.min(batch.records))
            });
            queue.lost.increment(lost);
            match &delivered {
                Ok(_) if lost == 0 && !is_healthy => info!(%collector, "sending {signal} again"),
                Ok(partial) if lost > 0 && is_healthy => {
                    let reason = sanitize_text(&partial.error_message);
                    warn!(%collector, lost, %reason, "the collector rejected some {signal}");
                }
                Err(error) if is_healthy => {
                    warn!(%collector, %error, "cannot send {signal}; check the collector and its address");
                }
                _ => {}
            }
            is_healthy = lost == 0;
            if let Err(error) = delivered {
                let throttle = tokio::time::sleep(error.throttle());
                self.stop.run_until_triggered(throttle).await;
            }
        }
    }

    async fn send_batch(
        &self,
        to: &Uri,
        protocol: CollectorProtocol,
        records: &[u8],
    ) -> Result<PartialSuccess, BatchExportError> {
        let body = &Bytes::from(match protocol {
            CollectorProtocol::OtlpGrpc | CollectorProtocol::OtlpHttp => {
                otlp::encode_export_request(&self.resource, records)
            }
            CollectorProtocol::Zipkin => zipkin::encode_spans(&self.resource, records)?,
        });
        // During shutdown there is time for only one attempt.
        let is_stopping = self.stop.is_triggered();
        let attempts = if is_stopping { 1 } else { retry::ATTEMPTS_MAX };
        retry::send_with_retries(attempts, || self.send(to, protocol, body.clone())).await
    }

    async fn send(
        &self,
        to: &Uri,
        protocol: CollectorProtocol,
        body: Bytes,
    ) -> Result<PartialSuccess, BatchExportError> {
        let send = async {
            match protocol {
                CollectorProtocol::OtlpGrpc => self.send_grpc(to, &body).await,
                CollectorProtocol::OtlpHttp => {
                    let response = self.send_http(to, "application/x-protobuf", body).await?;
                    Ok(otlp::decode_partial_success(&response))
                }
                CollectorProtocol::Zipkin => {
                    self.send_http(to, "application/json", body).await?;
                    Ok(PartialSuccess::default())
                }
            }
        };
        let sent = tokio::time::timeout(EXPORT_TIMEOUT, send).await;
        sent.unwrap_or(Err(BatchExportError::TimedOut))
    }

    async fn connect(&self, to: &Uri, alpn: &[u8]) -> Result<Box<dyn ByteStream>, BatchExportError> {
        let (host, port) = (to.host().unwrap_or_default(), client::port_or_default(to));
        let stream = match dial_mesh_or_proxy(&self.dialer, to).await? {
            Some(stream) => stream,
            None => Box::new(dial_tcp(&format!("{host}:{port}"), EXPORT_TIMEOUT).await?),
        };
        if !client::is_https(to) {
            return Ok(stream);
        }
        let builder = roots::client_config_builder(self.roots.as_deref());
        let mut config = builder.map_err(io::Error::other)?.with_no_client_auth();
        config.alpn_protocols = vec![alpn.to_vec()];
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        Ok(Box::new(stream))
    }

    fn build_post(&self, target: &str) -> request::Builder {
        // Opts out of tracing, or the collector's own proxy would make spans of exports.
        let mut post = Request::post(target).header("b3", "0");
        if !self.headers.contains_key(header::USER_AGENT) {
            post = post.header(header::USER_AGENT, &client::USER_AGENT);
        }
        self.headers
            .iter()
            .fold(post, |post, (name, value)| post.header(name, value))
    }

    /// Posts a batch and returns the body of the response.
    async fn send_http(&self, to: &Uri, content_type: &str, body: Bytes) -> Result<Bytes, BatchExportError> {
        let io = self.connect(to, b"http/1.1").await?;
        let host = to.authority().map_or("", http::uri::Authority::as_str);
        // Only a Zipkin collector gets here without a path.
        let target = to.path_and_query().filter(|_| to.path() != "/");
        let request = self
            .build_post(target.map_or(zipkin::SPANS_PATH, http::uri::PathAndQuery::as_str))
            .header(header::HOST, host)
            .header(header::CONTENT_TYPE, content_type)
            .body(Full::new(body))?;
        client::send_http1(io, request, |response| async move {
            let (head, body) = response.into_parts();
            if !head.status.is_success() {
                return Err(build_status_error(&head));
            }
            let body = client::read_limited_body(body, RESPONSE_BYTES_MAX);
            let body = tokio::time::timeout(RESPONSE_BODY_TIMEOUT, body).await.ok().flatten();
            Ok(body.map(Collected::to_bytes).unwrap_or_default())
        })
        .await
    }

    async fn send_grpc(&self, to: &Uri, body: &[u8]) -> Result<PartialSuccess, BatchExportError> {
        let io = self.connect(to, b"h2").await?;
        let host = to.authority().map_or("", http::uri::Authority::as_str);
        let target = format!(
            "{}://{host}{}",
            to.scheme_str().unwrap_or("http"),
            self.signal.grpc_path
        );
        let request = self
            .build_post(&target)
            .body(Full::new(client::encode_grpc_frame(body)))?;
        let executor = HyperExecutor(self.signal.name, self.tasks.clone());
        let call = client::send_grpc(io, executor, request, |response| async {
            let (head, body) = response.into_parts();
            if head.status != StatusCode::OK {
                return Err(build_status_error(&head));
            }
            let body = client::read_limited_body(body, RESPONSE_BYTES_MAX).await;
            let body = body.ok_or(BatchExportError::Body)?;
            // A trailers-only response has its status in the headers.
            let trailers = body.trailers().unwrap_or(&head.headers);
            let status = get_header_str(trailers, "grpc-status").and_then(|text| text.parse::<u8>().ok());
            match status.ok_or(BatchExportError::Body)? {
                0 => Ok(otlp::decode_partial_success(
                    body.to_bytes().get(GRPC_PREFIX_BYTES..).unwrap_or_default(),
                )),
                status => {
                    let details = get_header_str(trailers, "grpc-status-details-bin");
                    Err(BatchExportError::Grpc(
                        status,
                        details.and_then(retry::parse_retry_info),
                    ))
                }
            }
        });
        // Boxed, because the compiler cannot otherwise prove that it is `Send`.
        call.boxed().await
    }
}

fn get_header_str<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

fn build_status_error(head: &response::Parts) -> BatchExportError {
    let delay = get_header_str(&head.headers, "retry-after");
    BatchExportError::Status(
        head.status,
        delay.and_then(|text| retry::parse_retry_after(text, clock::wall())),
    )
}
