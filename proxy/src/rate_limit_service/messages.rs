//! The fields of `envoy.service.ratelimit.v3` that the proxy reads and writes. Deterministic, no I/O.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::{http::grpc::encode_grpc_frame, local_grpc::decode_unary_request};

/// Maximum descriptors and entries in a call. Decoded, an empty one is 30 times as large as on the wire.
const ITEMS_MAX: usize = 16_384;
pub(super) const CODE_OK: i32 = 1;
pub(super) const CODE_OVER_LIMIT: i32 = 2;
/// The wire number and the seconds of each supported unit.
pub(super) const UNITS: [(i32, u32); 4] = [(1, 1), (2, 60), (3, 3600), (4, 86_400)];

#[derive(Message)]
pub(crate) struct RateLimitRequest {
    #[prost(string, tag = "1")]
    pub(super) domain: String,
    #[prost(message, repeated, tag = "2")]
    pub(super) descriptors: Vec<RequestDescriptor>,
    /// 0 means 1.
    #[prost(uint32, tag = "3")]
    pub(super) hits_addend: u32,
}

#[derive(Message)]
pub(super) struct RequestDescriptor {
    #[prost(message, repeated, tag = "1")]
    pub(super) entries: Vec<RequestEntry>,
    #[prost(message, optional, tag = "2")]
    pub(super) limit: Option<UnitLimit>,
    /// Overrides the request's. 0 checks the limit without counting.
    #[prost(message, optional, tag = "3")]
    pub(super) hits_addend: Option<u64>,
    #[prost(bool, tag = "4")]
    pub(super) is_negative_hits: bool,
}

#[derive(Message)]
pub(super) struct RequestEntry {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    /// Read as bytes. Otherwise a header that is not UTF-8 would fail the call, and Envoy would admit the request.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
}

/// Counts the descriptors of a request. A `Vec<()>` allocates nothing.
#[derive(Message)]
struct DescriptorCount {
    #[prost(message, repeated, tag = "2")]
    descriptors: Vec<()>,
}

/// Counts the entries of a request. Protobuf merges the repetitions of a singular field.
#[derive(Message)]
struct EntryCount {
    #[prost(message, required, tag = "2")]
    merged: MergedDescriptors,
}

#[derive(Message)]
struct MergedDescriptors {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<()>,
}

/// A descriptor's override, which has no name, or the limit in a status.
#[derive(PartialEq, Eq, Message)]
pub(super) struct UnitLimit {
    #[prost(uint32, tag = "1")]
    pub(super) requests_per_unit: u32,
    #[prost(int32, tag = "2")]
    pub(super) unit: i32,
    #[prost(string, tag = "3")]
    pub(super) name: String,
}

#[derive(Message)]
pub(super) struct RateLimitResponse {
    #[prost(int32, tag = "1")]
    pub(super) overall_code: i32,
    /// One for each descriptor, in the request's order.
    #[prost(message, repeated, tag = "2")]
    pub(super) statuses: Vec<DescriptorStatus>,
}

#[derive(Message)]
pub(super) struct DescriptorStatus {
    #[prost(int32, tag = "1")]
    pub(super) code: i32,
    #[prost(message, optional, tag = "2")]
    pub(super) current_limit: Option<UnitLimit>,
    #[prost(uint32, tag = "3")]
    pub(super) limit_remaining: u32,
    /// A duration in whole seconds, which is encoded like a wrapped integer.
    #[prost(message, optional, tag = "4")]
    pub(super) seconds_until_reset: Option<u64>,
}

/// Decodes the body of a unary gRPC call.
pub(crate) fn decode_request(body: &[u8]) -> Result<RateLimitRequest, Status> {
    let entries = decode_unary_request::<EntryCount>(body)?.merged.entries;
    if decode_unary_request::<DescriptorCount>(body)?.descriptors.len() + entries.len() > ITEMS_MAX {
        let text = format!("a call may have at most {ITEMS_MAX} descriptors and entries");
        return Err(Status::invalid_argument(text));
    }
    decode_unary_request(body)
}

/// Encodes the body of a unary gRPC call.
pub(super) fn encode_frame(message: &impl Message) -> Bytes {
    encode_grpc_frame(&message.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_descriptors_or_entries_are_refused_before_decoding() {
        let (empty, with_three_entries) = ([0x12, 0], [0x12, 6, 0x0a, 0, 0x0a, 0, 0x0a, 0]);
        for (descriptor, count) in [(&empty[..], ITEMS_MAX), (&with_three_entries, ITEMS_MAX / 4)] {
            let decode = |count| decode_request(&encode_grpc_frame(&descriptor.repeat(count)));
            assert_eq!(decode(count).unwrap().descriptors.len(), count);
            assert!(decode(count + 1).unwrap_err().message().contains("at most"));
        }
    }
}
