//! Spans as OTLP's protobuf, written without its generated types: those allocate each key and each value, and thousands of them that wait
//! for the collector slow down every request's allocations. Tests read all of it back with the generated types. Pure.

use mesh::traffic::sight::tellable;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, fixed64, int32, int64};

/// Of a field with so many bytes in it; all numbers of fields here take one byte.
fn size(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

/// Begins a field, whose bytes follow.
fn open(field: u32, bytes: usize, to: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(bytes as u64, to);
}

fn put(field: u32, bytes: &[u8], to: &mut Vec<u8>) {
    open(field, bytes.len(), to);
    to.extend_from_slice(bytes);
}

/// `repeated KeyValue attributes`.
pub(super) struct Attributes {
    field: u32,
    bytes: Vec<u8>,
}

impl Attributes {
    pub(super) fn of_resource() -> Self {
        Self {
            field: 1,
            bytes: Vec::new(),
        }
    }

    pub(super) fn of_span() -> Self {
        Self {
            field: 9,
            bytes: Vec::with_capacity(512),
        }
    }

    /// Cut short: callers choose most values.
    pub(super) fn text(&mut self, key: &str, value: &str) {
        let value = tellable(value);
        self.key(key, size(value.len()));
        put(1, value.as_bytes(), &mut self.bytes);
    }

    pub(super) fn number(&mut self, key: &str, value: i64) {
        self.key(key, int64::encoded_len(3, &value));
        int64::encode(3, &value, &mut self.bytes);
    }

    /// Begins a `KeyValue`, whose `AnyValue` follows.
    fn key(&mut self, key: &str, value_bytes: usize) {
        open(self.field, size(key.len()) + size(value_bytes), &mut self.bytes);
        put(1, key.as_bytes(), &mut self.bytes);
        open(2, value_bytes, &mut self.bytes);
    }

    pub(super) fn extend(&mut self, others: &Self) {
        self.bytes.extend_from_slice(&others.bytes);
    }
}

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

pub(super) struct Span<'a> {
    pub(super) trace: u128,
    pub(super) id: u64,
    pub(super) parent: Option<u64>,
    pub(super) name: &'a str,
    pub(super) kind: Kind,
    pub(super) began_ns: u64,
    pub(super) ended_ns: u64,
    pub(super) has_failed: bool,
    pub(super) attributes: Attributes,
}

impl Span<'_> {
    /// As one of `ScopeSpans.spans`.
    pub(super) fn write(self, spans: &mut Vec<u8>) {
        /// `Status { code: ERROR }`.
        const FAILED: [u8; 2] = [3 << 3, 2];
        let mut span = self.attributes.bytes;
        put(1, &self.trace.to_be_bytes(), &mut span);
        put(2, &self.id.to_be_bytes(), &mut span);
        if let Some(parent) = self.parent {
            put(4, &parent.to_be_bytes(), &mut span);
        }
        put(5, tellable(self.name).as_bytes(), &mut span);
        int32::encode(6, &(self.kind as i32), &mut span);
        fixed64::encode(7, &self.began_ns, &mut span);
        fixed64::encode(8, &self.ended_ns, &mut span);
        if self.has_failed {
            put(15, &FAILED, &mut span);
        }
        put(2, &span, spans);
    }
}

/// An `ExportTraceServiceRequest` with one resource and one scope.
pub(super) fn request(resource: &Attributes, spans: &[u8]) -> Vec<u8> {
    let mut request = Vec::new();
    open(1, size(resource.bytes.len()) + size(spans.len()), &mut request);
    put(1, &resource.bytes, &mut request);
    put(2, spans, &mut request);
    request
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
    fn the_generated_types_read_values_of_each_length() {
        for length in 0..300 {
            let (mut attributes, mut spans, number) = (Attributes::of_span(), Vec::new(), length as i64 - 1);
            attributes.text("text", &"x".repeat(length));
            attributes.number(&"k".repeat(length), number);
            let span = Span {
                trace: 1,
                id: 2,
                parent: None,
                name: "GET",
                kind: Kind::Client,
                began_ns: 3,
                ended_ns: 4,
                has_failed: true,
                attributes,
            };
            span.write(&mut spans);
            let read =
                ExportTraceServiceRequest::decode(&*request(&Attributes::of_resource(), &spans.repeat(2))).unwrap();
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
