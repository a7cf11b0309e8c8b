//! The request phase of Envoy's `envoy.service.ext_proc.v3.ExternalProcessor`, in the body mode `FULL_DUPLEX_STREAMED`.
//! All messages are sent at once, so it is called like ext_authz, whose header messages it shares. No I/O.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, StatusCode, request, uri::PathAndQuery};
use prost::Message;

use super::{
    changes::{is_editable_header, read_header_option},
    ext_authz::{EnvoyHeaderValue, HeaderValueOption, HttpStatus},
    request_host,
};
use crate::{
    client,
    http::{body::CollectedResponse, grpc},
};

const PATH: &str = "/envoy.service.ext_proc.v3.ExternalProcessor/Process";
/// Far below the 4 MiB that gRPC servers accept by default.
const CHUNK_BYTES: usize = 64 << 10;

/// What a processor wants done with a request.
#[derive(Default)]
pub(crate) struct ProcessorReply {
    /// If set, the request is not forwarded, and the other fields are its response.
    pub(crate) status: Option<StatusCode>,
    pub(crate) headers: HeaderMap,
    pub(crate) removed: Vec<HeaderName>,
    pub(crate) body: Option<Vec<u8>>,
}

pub(crate) fn build_process_call(
    address: &str,
    scheme: &str,
    head: &request::Parts,
    body: &[u8],
) -> Option<Request<Bytes>> {
    let pseudo_headers = [
        (":method", head.method.as_str()),
        (":path", head.uri.path_and_query().map_or("/", PathAndQuery::as_str)),
        (":authority", request_host(head)),
        (":scheme", scheme),
    ];
    let convert = |key: &str, value: &[u8]| EnvoyHeaderValue {
        key: key.to_owned(),
        value: String::new(),
        raw_value: value.to_vec(),
    };
    let mut headers = Vec::from(pseudo_headers.map(|(name, value)| convert(name, value.as_bytes())));
    headers.extend(
        head.headers
            .iter()
            .map(|(name, value)| convert(name.as_str(), value.as_bytes())),
    );
    let encode = |headers, body| grpc::encode_grpc_frame(&ProcessingRequest { headers, body }.encode_to_vec());
    let first = HttpHeaders {
        headers: Some(EnvoyHeaderMap { headers }),
        end_of_stream: body.is_empty(),
    };
    let mut frames = encode(Some(first), None).to_vec();
    for (at, chunk) in body.chunks(CHUNK_BYTES).enumerate() {
        let (data, end_of_stream) = (chunk.to_vec(), (at + 1) * CHUNK_BYTES >= body.len());
        frames.extend_from_slice(&encode(None, Some(BodyChunk { data, end_of_stream })));
    }
    let call = Request::post(format!("http://{address}{PATH}")).body(Bytes::from(frames));
    call.ok().map(client::with_grpc_headers)
}

impl ProcessorReply {
    /// Reads a whole response. An error is the reason for the log.
    pub(crate) fn read(response: &CollectedResponse) -> Result<Self, String> {
        let head = response.head.as_ref().ok_or("no response")?;
        let status = response.trailers.get(grpc::STATUS).or(head.headers.get(grpc::STATUS));
        if status.is_none_or(|status| status != "0") {
            return Err(format!("HTTP {}, gRPC {status:?}", head.status.as_u16()));
        }
        Self::decode(&response.body).ok_or_else(|| "its response is malformed or incomplete".to_owned())
    }

    fn decode(mut frames: &[u8]) -> Option<Self> {
        let (mut reply, mut is_complete) = (Self::default(), true);
        while let Some((&[0, length @ ..], rest)) = frames.split_first_chunk::<5>() {
            let (message, rest) = rest.split_at_checked(u32::from_be_bytes(length) as usize)?;
            frames = rest;
            let message = ProcessingResponse::decode(message).ok()?;
            if let Some(immediate) = message.immediate {
                let code = u16::try_from(immediate.status?.code).ok().filter(|code| *code >= 200)?;
                let headers = immediate.headers.unwrap_or_default().set;
                return Some(Self {
                    status: Some(StatusCode::from_u16(code).ok()?),
                    headers: headers.into_iter().filter_map(read_header_option).collect(),
                    removed: Vec::new(),
                    body: Some(immediate.body),
                });
            }
            let common = message
                .headers
                .or(message.body)
                .and_then(|it| it.common)
                .unwrap_or_default();
            let HeaderMutation { set, remove } = common.headers.unwrap_or_default();
            reply.headers.extend(set.into_iter().filter_map(read_header_option));
            let removed = remove.iter().filter_map(|name| name.parse::<HeaderName>().ok());
            reply.removed.extend(removed.filter(is_editable_header));
            if let Some(chunk) = common.body.and_then(|it| it.streamed) {
                is_complete = chunk.end_of_stream;
                reply.body.get_or_insert_default().extend(chunk.data);
            }
        }
        (frames.is_empty() && is_complete).then_some(reply)
    }
}

#[derive(Clone, PartialEq, Message)]
struct ProcessingRequest {
    #[prost(message, optional, tag = "2")]
    headers: Option<HttpHeaders>,
    #[prost(message, optional, tag = "4")]
    body: Option<BodyChunk>,
}

#[derive(Clone, PartialEq, Message)]
struct HttpHeaders {
    #[prost(message, optional, tag = "1")]
    headers: Option<EnvoyHeaderMap>,
    #[prost(bool, tag = "3")]
    end_of_stream: bool,
}

#[derive(Clone, PartialEq, Message)]
struct EnvoyHeaderMap {
    #[prost(message, repeated, tag = "1")]
    headers: Vec<EnvoyHeaderValue>,
}

/// `HttpBody` and `StreamedBodyResponse`.
#[derive(Clone, PartialEq, Message)]
struct BodyChunk {
    #[prost(bytes = "vec", tag = "1")]
    data: Vec<u8>,
    #[prost(bool, tag = "2")]
    end_of_stream: bool,
}

#[derive(Clone, PartialEq, Message)]
struct ProcessingResponse {
    #[prost(message, optional, tag = "1")]
    headers: Option<PhaseResponse>,
    #[prost(message, optional, tag = "3")]
    body: Option<PhaseResponse>,
    #[prost(message, optional, tag = "7")]
    immediate: Option<ImmediateResponse>,
}

/// `HeadersResponse` and `BodyResponse`.
#[derive(Clone, PartialEq, Message)]
struct PhaseResponse {
    #[prost(message, optional, tag = "1")]
    common: Option<CommonResponse>,
}

#[derive(Clone, PartialEq, Message)]
struct CommonResponse {
    #[prost(message, optional, tag = "2")]
    headers: Option<HeaderMutation>,
    #[prost(message, optional, tag = "3")]
    body: Option<BodyMutation>,
}

#[derive(Clone, PartialEq, Message)]
struct HeaderMutation {
    #[prost(message, repeated, tag = "1")]
    set: Vec<HeaderValueOption>,
    #[prost(string, repeated, tag = "2")]
    remove: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct BodyMutation {
    #[prost(message, optional, tag = "3")]
    streamed: Option<BodyChunk>,
}

#[derive(Clone, PartialEq, Message)]
struct ImmediateResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<HttpStatus>,
    #[prost(message, optional, tag = "2")]
    headers: Option<HeaderMutation>,
    #[prost(bytes = "vec", tag = "3")]
    body: Vec<u8>,
}
