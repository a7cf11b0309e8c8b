//! A hand-written OTLP protobuf encoder for spans. The generated types allocate every key and value, and thousands of
//! queued spans would slow down the allocator for all requests. Tests decode the output with the generated types.
//! Deterministic, no I/O.

use mesh::traffic::sight::sanitize_text;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, fixed64, int32, int64};

/// The encoded size of a length-delimited field with this payload size. All tags used here fit in one byte.
fn encoded_field_size(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

/// Writes the tag and length of a length-delimited field.
fn begin_field(field: u32, bytes: usize, to: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(bytes as u64, to);
}

fn write_field(field: u32, bytes: &[u8], to: &mut Vec<u8>) {
    begin_field(field, bytes.len(), to);
    to.extend_from_slice(bytes);
}

/// An encoded `repeated KeyValue attributes` field.
pub(super) struct OtlpAttributes {
    field: u32,
    bytes: Vec<u8>,
}

impl OtlpAttributes {
    pub(super) fn for_resource() -> Self {
        Self {
            field: 1,
            bytes: Vec::new(),
        }
    }

    pub(super) fn for_span() -> Self {
        Self {
            field: 9,
            bytes: Vec::with_capacity(512),
        }
    }

    /// Adds a string attribute. The value is truncated, since clients control most of them.
    pub(super) fn add_string(&mut self, key: &str, value: &str) {
        let value = sanitize_text(value);
        self.begin_key_value(key, encoded_field_size(value.len()));
        write_field(1, value.as_bytes(), &mut self.bytes);
    }

    pub(super) fn add_int(&mut self, key: &str, value: i64) {
        self.begin_key_value(key, int64::encoded_len(3, &value));
        int64::encode(3, &value, &mut self.bytes);
    }

    /// Begins a `KeyValue`, whose `AnyValue` follows.
    fn begin_key_value(&mut self, key: &str, value_bytes: usize) {
        let pair_bytes = encoded_field_size(key.len()) + encoded_field_size(value_bytes);
        begin_field(self.field, pair_bytes, &mut self.bytes);
        write_field(1, key.as_bytes(), &mut self.bytes);
        begin_field(2, value_bytes, &mut self.bytes);
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn extend(&mut self, others: &Self) {
        self.bytes.extend_from_slice(&others.bytes);
    }
}

#[derive(Clone, Copy)]
pub(super) enum OtlpSpanKind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

pub(super) struct OtlpSpan<'a> {
    pub(super) trace: u128,
    pub(super) id: u64,
    pub(super) parent: Option<u64>,
    pub(super) name: &'a str,
    pub(super) kind: OtlpSpanKind,
    pub(super) began_ns: u64,
    pub(super) ended_ns: u64,
    pub(super) has_failed: bool,
    pub(super) attributes: OtlpAttributes,
}

impl OtlpSpan<'_> {
    /// Appends the span as an element of `ScopeSpans.spans`.
    pub(super) fn write(self, spans: &mut Vec<u8>) {
        /// The protobuf encoding of the span status `Status { code: ERROR }`.
        const FAILED: [u8; 2] = [3 << 3, 2];
        let mut span = self.attributes.bytes;
        write_field(1, &self.trace.to_be_bytes(), &mut span);
        write_field(2, &self.id.to_be_bytes(), &mut span);
        if let Some(parent) = self.parent {
            write_field(4, &parent.to_be_bytes(), &mut span);
        }
        write_field(5, sanitize_text(self.name).as_bytes(), &mut span);
        int32::encode(6, &(self.kind as i32), &mut span);
        fixed64::encode(7, &self.began_ns, &mut span);
        fixed64::encode(8, &self.ended_ns, &mut span);
        if self.has_failed {
            write_field(15, &FAILED, &mut span);
        }
        write_field(2, &span, spans);
    }
}

/// An `ExportTraceServiceRequest` with one resource and one scope.
pub(super) fn encode_export_request(resource: &OtlpAttributes, spans: &[u8]) -> Vec<u8> {
    let mut request = Vec::new();
    let bytes = encoded_field_size(resource.bytes.len()) + encoded_field_size(spans.len());
    begin_field(1, bytes, &mut request);
    write_field(1, &resource.bytes, &mut request);
    write_field(2, spans, &mut request);
    request
}

/// An `ExportTraceServiceResponse`.
#[derive(prost::Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

/// The part of a batch that the collector rejected. Such a batch is not sent again.
#[derive(PartialEq, Eq, prost::Message)]
pub(super) struct PartialSuccess {
    #[prost(int64, tag = "1")]
    pub(super) rejected_spans: i64,
    #[prost(string, tag = "2")]
    pub(super) error_message: String,
}

/// Reads the body of a successful response. One that is empty or unreadable rejects nothing.
pub(super) fn decode_partial_success(body: &[u8]) -> PartialSuccess {
    let response = <ExportResponse as prost::Message>::decode(body).ok();
    response
        .and_then(|response| response.partial_success)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::{
        collector::trace::v1::ExportTraceServiceRequest,
        common::v1::any_value::Value,
        trace::v1::{span::SpanKind, status::StatusCode},
    };
    use prost::Message;

    use super::*;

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
                (SpanKind::Client, StatusCode::Error)
            );
        }
    }
}
