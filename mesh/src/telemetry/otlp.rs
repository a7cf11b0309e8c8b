//! A hand-written OTLP protobuf encoder for spans and logs. The generated types allocate every key and value, and
//! thousands of queued spans would slow down the allocator for all requests. Tests decode the output with the generated types.
//! Deterministic, no I/O.

use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, fixed64, int32, int64};

use crate::traffic::sight::sanitize_text;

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
#[derive(Clone)]
pub struct OtlpAttributes {
    field: u32,
    bytes: Vec<u8>,
}

impl OtlpAttributes {
    pub fn for_resource() -> Self {
        Self {
            field: 1,
            bytes: Vec::new(),
        }
    }

    pub fn for_span() -> Self {
        Self {
            field: 9,
            bytes: Vec::with_capacity(512),
        }
    }

    /// Adds a string attribute. The value is truncated, since clients control most of them.
    pub fn add_string(&mut self, key: &str, value: &str) {
        let value = sanitize_text(value);
        self.begin_key_value(key, encoded_field_size(value.len()));
        write_field(1, value.as_bytes(), &mut self.bytes);
    }

    pub fn add_int(&mut self, key: &str, value: i64) {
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

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn extend(&mut self, others: &Self) {
        self.bytes.extend_from_slice(&others.bytes);
    }
}

#[derive(Clone, Copy)]
pub enum OtlpSpanKind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

pub struct OtlpSpan<'a> {
    pub trace: u128,
    pub id: u64,
    pub parent: Option<u64>,
    pub name: &'a str,
    pub kind: OtlpSpanKind,
    pub began_ns: u64,
    pub ended_ns: u64,
    pub has_failed: bool,
    pub attributes: OtlpAttributes,
}

impl OtlpSpan<'_> {
    /// Appends the span as an element of `ScopeSpans.spans`.
    pub fn write(self, spans: &mut Vec<u8>) {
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

/// Appends an element of `ScopeLogs.log_records`, whose body is the UTF-8 text `line`.
pub(super) fn write_log_record(line: &[u8], at_ns: u64, trace: Option<u128>, has_failed: bool, to: &mut Vec<u8>) {
    /// The encoded size of the time and the severity number.
    const FIXED_BYTES: usize = 9 + 2;
    let (severity, name) = if has_failed { (13, b"WARN") } else { (9, b"INFO") };
    let body_bytes = encoded_field_size(line.len());
    let trace_bytes = trace.map_or(0, |_| encoded_field_size(size_of::<u128>()));
    let bytes = FIXED_BYTES + encoded_field_size(name.len()) + encoded_field_size(body_bytes) + trace_bytes;
    begin_field(2, bytes, to);
    fixed64::encode(1, &at_ns, to);
    int32::encode(2, &severity, to);
    write_field(3, name, to);
    begin_field(5, body_bytes, to);
    write_field(1, line, to);
    if let Some(trace) = trace {
        write_field(9, &trace.to_be_bytes(), to);
    }
}

/// An `ExportTraceServiceRequest` or `ExportLogsServiceRequest` with one resource and one scope.
pub fn encode_export_request(resource: &OtlpAttributes, records: &[u8]) -> Vec<u8> {
    let mut request = Vec::new();
    let bytes = encoded_field_size(resource.bytes.len()) + encoded_field_size(records.len());
    begin_field(1, bytes, &mut request);
    write_field(1, &resource.bytes, &mut request);
    write_field(2, records, &mut request);
    request
}

/// An `ExportTraceServiceResponse` or `ExportLogsServiceResponse`.
#[derive(prost::Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

/// The part of a batch that the collector rejected. Such a batch is not sent again.
#[derive(PartialEq, Eq, prost::Message)]
pub(super) struct PartialSuccess {
    #[prost(int64, tag = "1")]
    pub(super) rejected: i64,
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
