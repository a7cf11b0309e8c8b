//! Converts queued spans to Zipkin's v2 JSON, following OpenTelemetry's mapping. Spans are queued as OTLP for every
//! collector, so requests do the same work for each, and the collector can change while spans wait.
//! Deterministic, no I/O.

use std::{collections::BTreeMap, fmt::Write, net::SocketAddr};

use prost::{DecodeError, Message, encoding::decode_key};
use serde_json::{Value, json};

use super::otlp::{OtlpAttributes, OtlpSpanKind};

pub(super) const SPANS_PATH: &str = "/api/v2/spans";
pub(super) const PORT: u16 = 9411;

/// The fields of OTLP's messages that `otlp` writes.
#[derive(Message)]
struct QueuedSpan {
    #[prost(bytes = "vec", tag = "1")]
    trace: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    began_ns: u64,
    #[prost(fixed64, tag = "8")]
    ended_ns: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    /// Present only if the span failed.
    #[prost(bytes = "vec", optional, tag = "15")]
    status: Option<Vec<u8>>,
}

#[derive(Message)]
struct OtlpResource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

#[derive(Message)]
struct AnyValue {
    #[prost(string, tag = "1")]
    text: String,
    #[prost(int64, optional, tag = "3")]
    number: Option<i64>,
}

type ZipkinTags = BTreeMap<String, String>;

/// Encodes a batch of OTLP spans as the body of a request to [`SPANS_PATH`].
pub(super) fn encode_spans(resource: &OtlpAttributes, mut spans: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let attributes = OtlpResource::decode(resource.as_bytes())?.attributes;
    let mut resource: ZipkinTags = attributes.into_iter().map(convert_attribute).collect();
    let service = resource.remove("service.name").unwrap_or_default();
    let mut body = String::from("[");
    while !spans.is_empty() {
        decode_key(&mut spans)?;
        let span = convert_span(
            QueuedSpan::decode_length_delimited(&mut spans)?,
            &service,
            resource.clone(),
        );
        // Writing to a string cannot fail.
        let _ = write!(body, "{span}{}", if spans.is_empty() { "" } else { "," });
    }
    body.push(']');
    Ok(body.into_bytes())
}

fn convert_attribute(pair: KeyValue) -> (String, String) {
    let AnyValue { text, number } = pair.value.unwrap_or_default();
    (pair.key, number.map_or(text, |number| number.to_string()))
}

fn convert_span(span: QueuedSpan, service: &str, mut tags: ZipkinTags) -> Value {
    tags.extend(span.attributes.into_iter().map(convert_attribute));
    if span.status.is_some() {
        // Zipkin shows a span as failed if it has this tag.
        let error = tags.get("error.type").cloned().unwrap_or_else(|| "true".to_owned());
        tags.insert("error".to_owned(), error);
        tags.insert("otel.status_code".to_owned(), "ERROR".to_owned());
    }
    // A 64-bit B3 trace ID keeps the length with which the application reports it.
    let trace = span.trace.strip_prefix(&[0; 8]).unwrap_or(&span.trace);
    let mut converted = json!({
        "traceId": format_hex(trace),
        "id": format_hex(&span.id),
        "name": span.name,
        "timestamp": span.began_ns / 1_000,
        "duration": (span.ended_ns.saturating_sub(span.began_ns) / 1_000).max(1),
        "localEndpoint": {"serviceName": service},
    });
    if !span.parent.is_empty() {
        converted["parentId"] = format_hex(&span.parent).into();
    }
    if span.kind == OtlpSpanKind::Server as i32 {
        converted["kind"] = "SERVER".into();
    } else if span.kind == OtlpSpanKind::Client as i32 {
        converted["kind"] = "CLIENT".into();
        if let Some(Ok(peer)) = tags.get("network.peer.address").map(|text| text.parse::<SocketAddr>()) {
            let family = if peer.is_ipv4() { "ipv4" } else { "ipv6" };
            converted["remoteEndpoint"] = json!({family: peer.ip().to_string(), "port": peer.port()});
        }
    }
    converted["tags"] = tags.into_iter().collect();
    converted
}

fn format_hex(id: &[u8]) -> String {
    let number = id.iter().fold(0, |number, byte| number << 8 | u128::from(*byte));
    format!("{number:0width$x}", width = 2 * id.len())
}

#[cfg(test)]
mod tests {
    use super::{super::otlp::OtlpSpan, *};

    #[test]
    fn spans_are_converted_to_zipkin_json() {
        let mut resource = OtlpAttributes::for_resource();
        resource.add_string("service.name", "web.shop");
        resource.add_string("cloud.region", "eu");
        let mut attributes = OtlpAttributes::for_span();
        attributes.add_string("network.peer.address", "192.0.2.1:15008");
        attributes.add_string("error.type", "503");
        attributes.add_int("rpc.grpc.status_code", 0);
        let failed = OtlpSpan {
            trace: 1 << 64,
            id: 0xab,
            parent: Some(3),
            name: "GET",
            kind: OtlpSpanKind::Client,
            began_ns: 5_000,
            ended_ns: 12_000,
            has_failed: true,
            attributes,
        };
        let root = OtlpSpan {
            trace: 7,
            id: 3,
            parent: None,
            name: "a\"b",
            kind: OtlpSpanKind::Internal,
            began_ns: 5_000,
            ended_ns: 5_001,
            has_failed: false,
            attributes: OtlpAttributes::for_span(),
        };
        let mut spans = Vec::new();
        failed.write(&mut spans);
        root.write(&mut spans);
        let body: Value = serde_json::from_slice(&encode_spans(&resource, &spans).unwrap()).unwrap();
        let local = json!({"serviceName": "web.shop"});
        let tags = json!({
            "cloud.region": "eu", "network.peer.address": "192.0.2.1:15008", "rpc.grpc.status_code": "0",
            "error.type": "503", "error": "503", "otel.status_code": "ERROR",
        });
        let expected = json!([
            {
                "traceId": "00000000000000010000000000000000", "id": "00000000000000ab", "parentId": "0000000000000003",
                "name": "GET", "kind": "CLIENT", "timestamp": 5, "duration": 7, "localEndpoint": local,
                "remoteEndpoint": {"ipv4": "192.0.2.1", "port": 15008}, "tags": tags,
            },
            {
                "traceId": "0000000000000007", "id": "0000000000000003", "name": "a\"b", "timestamp": 5, "duration": 1,
                "localEndpoint": local, "tags": {"cloud.region": "eu"},
            },
        ]);
        assert_eq!(body, expected);
    }
}
