//! Tests of the exporter against a local collector that responds from a script.

use std::sync::atomic::{AtomicU64, Ordering};

use mesh::runtime::Shutdown;
use metrics::Counter;
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTracePartialSuccess, ExportTraceServiceResponse};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::*;
use crate::{
    telemetry::otlp::{OtlpSpan, OtlpSpanKind},
    testing::eventually,
};

/// A request that the collector received.
struct ReceivedBatch {
    at: Instant,
    headers: HeaderMap,
    body: Bytes,
}

/// Enough spans that the batch is sent without delay.
const SPANS: u64 = 1_000;

/// Exports one batch to `path` of a collector that responds with `statuses` in turn, each with `Retry-After: 2` and
/// `body`. Waits until `expected_lost` spans are counted as lost, and returns the requests.
async fn export_batch(path: &str, statuses: &'static [u16], body: Vec<u8>, expected_lost: u64) -> Vec<ReceivedBatch> {
    let (tasks, received) = (
        TaskSupervisor::new(Shutdown::default()),
        Arc::new(Mutex::new(Vec::new())),
    );
    let log = Arc::clone(&received);
    let respond = move |headers: HeaderMap, request: Bytes| async move {
        let mut log = log.lock();
        let status = StatusCode::from_u16(statuses[log.len().min(statuses.len() - 1)]).unwrap();
        log.push(ReceivedBatch {
            at: clock::now(),
            headers,
            body: request,
        });
        (status, [(header::RETRY_AFTER, "2")], body)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let plan = TelemetryPolicy {
        traces: format!("http://{}{path}", listener.local_addr().unwrap()).parse().ok(),
        ..TelemetryPolicy::default()
    };
    let routes = axum::Router::new().route(path, axum::routing::post(respond));
    let collector = mesh::admin::serve_admin(listener, routes, tasks.shutdown().clone());
    tasks.spawn("collector", ExitPolicy::Ignore, collector);

    let lost = Arc::new(AtomicU64::new(0));
    let spans = Arc::new(TelemetryBuffer::new(Counter::from_arc(Arc::clone(&lost))));
    for id in 1..=SPANS {
        let span = OtlpSpan {
            trace: 1,
            id,
            parent: None,
            name: &"x".repeat(250),
            kind: OtlpSpanKind::Server,
            began_ns: 1_000,
            ended_ns: 2_000,
            has_failed: false,
            attributes: OtlpAttributes::for_span(),
        };
        spans.add(|bytes| span.write(bytes));
    }
    let exporter = SpanExporter {
        dialer: Default::default(),
        plan: Arc::new(ArcSwap::from_pointee(plan)),
        headers: HeaderMap::new(),
        roots: None,
        resource: OtlpAttributes::for_resource(),
        tasks: tasks.clone(),
    };
    tasks.spawn("traces", ExitPolicy::Ignore, exporter.run(spans));
    let is_done = || received.lock().len() >= statuses.len() && lost.load(Ordering::Relaxed) == expected_lost;
    eventually("the batch is sent and its lost spans are counted", async || is_done()).await;
    tasks.shutdown().trigger();
    std::mem::take(&mut *received.lock())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_batch_is_sent_once_and_counted_as_lost() {
    assert_eq!(export_batch("/v1/traces", &[400], Vec::new(), SPANS).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_throttled_batch_waits_for_retry_after_and_a_partial_success_is_final() {
    let partial_success = Some(ExportTracePartialSuccess {
        rejected_spans: 7,
        error_message: "too old".to_owned(),
    });
    let body = ExportTraceServiceResponse { partial_success }.encode_to_vec();
    let requests = export_batch("/v1/traces", &[429, 200], body, 7).await;
    assert_eq!(requests.len(), 2);
    assert!(requests[1].at - requests[0].at >= Duration::from_secs(2));
    assert!(requests[0].body == requests[1].body);
}

#[tokio::test(flavor = "multi_thread")]
async fn zipkin_receives_json() {
    let requests = export_batch("/api/v2/spans", &[202], Vec::new(), 0).await;
    assert_eq!(requests[0].headers[header::CONTENT_TYPE], "application/json");
    let spans: Vec<serde_json::Value> = serde_json::from_slice(&requests[0].body).unwrap();
    assert_eq!(spans.len() as u64, SPANS);
    assert_eq!(spans[0]["kind"], "SERVER");
}
