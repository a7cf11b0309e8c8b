//! Tests of the span exporter against a local collector that responds from a script, and of its encoding.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, StatusCode, Uri, header};
use mesh::{
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock},
    telemetry::{
        BatchExporter, CollectorProtocol, TelemetrySignal,
        otlp::{OtlpAttributes, OtlpSpan, OtlpSpanKind, encode_export_request},
    },
};
use metrics::Counter;
use opentelemetry_proto::tonic::{
    collector::trace::v1::{ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse},
    common::v1::any_value::Value,
    trace::v1::{span::SpanKind, status::StatusCode as SpanStatus},
};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::testing::eventually;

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
    let uri: Uri = format!("http://{}{path}", listener.local_addr().unwrap())
        .parse()
        .unwrap();
    let routes = axum::Router::new().route(path, axum::routing::post(respond));
    let collector = mesh::admin::serve_admin(listener, routes, tasks.shutdown().clone());
    tasks.spawn("collector", ExitPolicy::Ignore, collector);

    let lost = Arc::new(AtomicU64::new(0));
    let mut encoded = Vec::new();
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
        span.write(&mut encoded);
    }
    let exporter = BatchExporter {
        dialer: Default::default(),
        signal: TelemetrySignal::SPANS,
        collector: Box::new(move || Some((uri.clone(), CollectorProtocol::for_spans(&uri)))),
        stop: tasks.shutdown().clone(),
        headers: HeaderMap::new(),
        roots: None,
        resource: OtlpAttributes::for_resource(),
        tasks: tasks.clone(),
    };
    let spans = exporter.spawn(Counter::from_arc(lost.clone()));
    // All bytes come with the last record, so that the exporter takes one batch.
    (1..SPANS).for_each(|_| spans.add(|_| {}));
    spans.add(|bytes| bytes.extend(encoded));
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

#[test]
fn generated_types_decode_values_of_every_length() {
    for length in 0..300 {
        let (mut attributes, mut spans, number) = (OtlpAttributes::for_span(), Vec::new(), length as i64 - 1);
        attributes.add_string("text", &"x".repeat(length));
        attributes.add_int(&"k".repeat(length), number);
        let span = OtlpSpan {
            trace: 1,
            id: 2,
            parent: None,
            name: "GET",
            kind: OtlpSpanKind::Client,
            began_ns: 3,
            ended_ns: 4,
            has_failed: true,
            attributes,
        };
        span.write(&mut spans);
        let read = ExportTraceServiceRequest::decode(&*encode_export_request(
            &OtlpAttributes::for_resource(),
            &spans.repeat(2),
        ))
        .unwrap();
        let span = &read.resource_spans[0].scope_spans[0].spans[1];
        let values: Vec<_> = span
            .attributes
            .iter()
            .filter_map(|pair| pair.value.clone()?.value)
            .collect();
        assert_eq!(
            values,
            [Value::StringValue("x".repeat(length.min(256))), Value::IntValue(number)]
        );
        assert_eq!((span.start_time_unix_nano, span.end_time_unix_nano), (3, 4));
        assert_eq!(
            (span.kind(), span.status.clone().unwrap().code()),
            (SpanKind::Client, SpanStatus::Error)
        );
    }
}
