//! Turns a DNS request into an encoded response, or into a decision to forward it. The sockets are in `server`.
//! Deterministic, no I/O.

use std::collections::HashSet;

use hickory_proto::{
    op::{Edns, Message, Metadata, OpCode, Query, ResponseCode},
    rr::{DNSClass, Name, Record, RecordType},
    serialize::binary::{BinDecodable, BinDecoder},
};

use super::{
    name::DnsZone,
    zone::{self, DnsZoneLookup, QueryContext},
};
use crate::{
    consul::ConsulDirectory,
    model::{ServiceName, View},
};

/// The largest payload of a UDP datagram over IPv4.
const UDP_BYTES_MAX: usize = 65_507;
/// The UDP size that this server advertises. Larger messages are fragmented on some paths (DNS Flag Day 2020).
const UDP_BYTES_ADVERTISED: u16 = 1232;
/// The smallest record: a compressed name and an IPv4 address.
const RECORD_BYTES_MIN: usize = 16;
/// The TC flag, in the third byte of the header.
const TRUNCATED_FLAG: u8 = 0x02;
/// The UDP size that every client accepts (RFC 1035).
const UDP_BYTES_MIN: usize = 512;
pub(super) const HEADER_BYTES: usize = 12;

/// The transport on which a request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DnsTransport {
    Udp,
    Tcp,
}

/// What to do with a DNS request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DnsAction {
    /// Send this response.
    Send(Vec<u8>, DnsOutcome),
    /// Forward the request upstream: it is a valid query for a name outside the mesh zones.
    Forward,
    /// Forward the request, and answer from the view only if the upstream lacks the name.
    ForwardFirst,
    /// Load this service's endpoints, then handle the request again.
    Fetch(ServiceName),
    /// Do not respond. The message is not a request, and responding to a response could cause a loop.
    Drop,
}

/// The kind of DNS response, for metrics. The variants index the server's counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DnsOutcome {
    Answer,
    NoData,
    NxDomain,
    ServFail,
    Refused,
}

/// Decides how to handle one request, and builds the response if it can be answered locally.
/// Serves the zone `consul` if there is a directory.
pub(super) fn handle_query(
    view: &View,
    mut context: QueryContext<'_>,
    consul: Option<&ConsulDirectory>,
    request: &[u8],
    transport: DnsTransport,
) -> DnsAction {
    if request.len() < HEADER_BYTES || is_response(request) {
        return DnsAction::Drop;
    }
    let Ok(request) = Message::from_vec(request) else {
        let id = u16::from_be_bytes([request[0], request[1]]);
        let message = Message::error_msg(id, OpCode::Query, ResponseCode::FormErr);
        return encode_response(message, UDP_BYTES_MIN, DnsOutcome::Refused);
    };
    let mut response = build_empty_response(&request);
    let size_max = match (transport, &request.edns) {
        (DnsTransport::Tcp, _) => usize::from(u16::MAX),
        (DnsTransport::Udp, None) => UDP_BYTES_MIN,
        (DnsTransport::Udp, Some(edns)) => usize::from(edns.max_payload()).clamp(UDP_BYTES_MIN, UDP_BYTES_MAX),
    };
    let refuse = |mut response: Message, code| {
        response.metadata.response_code = code;
        encode_response(response, size_max, DnsOutcome::Refused)
    };
    if request.metadata.op_code != OpCode::Query {
        return refuse(response, ResponseCode::NotImp);
    }
    if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
        return refuse(response, ResponseCode::BADVERS);
    }
    let [query] = request.queries.as_slice() else {
        return refuse(response, ResponseCode::FormErr);
    };
    if query.query_class() != DNSClass::IN || matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR) {
        return refuse(response, ResponseCode::Refused);
    }
    let mut found = zone::find_records(view, context, query.name(), query.query_type());
    // The services of a namespace called `consul` keep their short names.
    let consul = consul.filter(|_| found == DnsZoneLookup::Outside && DnsZone::Consul.origin().zone_of(query.name()));
    let find_again = |context: QueryContext<'_>| match consul {
        Some(directory) => {
            zone::consul::find_consul_records(directory, view, context, query.name(), query.query_type())
        }
        None => zone::find_records(view, context, query.name(), query.query_type()),
    };
    if consul.is_some() {
        // As in Consul, nothing may be cached.
        context.ttl = 0;
        found = find_again(context);
    }
    if found == DnsZoneLookup::Outside {
        return DnsAction::Forward;
    }
    if view.region().is_none() {
        // Before the first catalog view arrives, NXDOMAIN could be wrong. SERVFAIL makes the client retry or try
        // another server.
        response.metadata.response_code = ResponseCode::ServFail;
        return encode_response(response, size_max, DnsOutcome::ServFail);
    }
    if let DnsZoneLookup::EndpointsNotLoaded(service) = found {
        return DnsAction::Fetch(service);
    }

    let outcome = fill_response(&mut response, found, view, context);
    if let Some(bytes) = encode_answers(&mut response, size_max) {
        return DnsAction::Send(bytes, outcome);
    }

    if let DnsZoneLookup::Records { answers, .. } = find_again(QueryContext { shuffle: 0, ..context }) {
        keep_stable_subset(&mut response, &answers, size_max);
    }
    // HAProxy discards truncated addresses and does not retry over TCP. Unlike resolvers, it asks for the minimum size.
    let needs_addresses = request.edns.is_some() && size_max == UDP_BYTES_MIN && query.query_type().is_ip_addr();
    response.metadata.truncation = transport == DnsTransport::Udp && !needs_addresses;
    encode_response(response, size_max, outcome)
}

/// Builds a response without any I/O: REFUSED if the server would forward the request, SERVFAIL if it would load
/// endpoints, and `None` if it would drop it.
#[must_use]
pub fn respond_locally(view: &View, context: QueryContext<'_>, request: &[u8], over_tcp: bool) -> Option<Vec<u8>> {
    let transport = if over_tcp { DnsTransport::Tcp } else { DnsTransport::Udp };
    match handle_query(view, context, None, request, transport) {
        DnsAction::Send(bytes, _) => Some(bytes),
        DnsAction::Forward | DnsAction::ForwardFirst => build_error_response(request, ResponseCode::Refused, false),
        DnsAction::Fetch(_) => build_error_response(request, ResponseCode::ServFail, false),
        DnsAction::Drop => None,
    }
}

/// Builds a response with an error code and no records.
pub(super) fn build_error_response(request: &[u8], code: ResponseCode, recursion: bool) -> Option<Vec<u8>> {
    let request = Message::from_vec(request).ok()?;
    let mut response = build_empty_response(&request);
    response.metadata.response_code = code;
    response.metadata.recursion_available = recursion;
    response.to_vec().ok()
}

/// Whether the QR bit is set. `message` must hold at least a header.
pub(super) fn is_response(message: &[u8]) -> bool {
    message[2] & 0x80 != 0
}

/// A message's first question. Ignores the rest, which may hold records that this server cannot parse.
pub(super) fn parse_first_question(message: &[u8]) -> Option<Query> {
    let mut decoder = BinDecoder::new(message);
    let header = decoder.read_slice(HEADER_BYTES).ok()?.unverified();
    let has_question = header[4..6] != [0, 0];
    has_question.then(|| Query::read(&mut decoder).ok())?
}

/// The question of an ordinary lookup: a standard query of class IN that is no zone transfer.
pub(super) fn parse_lookup(request: &[u8]) -> Option<Query> {
    let question = parse_first_question(request)?;
    // The QR bit and the opcode are zero.
    let is_standard_query = request[2] & 0xf8 == 0;
    let is_transfer = matches!(question.query_type(), RecordType::AXFR | RecordType::IXFR);
    (is_standard_query && question.query_class() == DNSClass::IN && !is_transfer).then_some(question)
}

/// Whether a response has the code NOERROR, which means that its name exists.
pub(super) fn is_success(response: &[u8]) -> bool {
    response.get(3).is_some_and(|flags| flags % 16 == 0)
}

/// Whether a request asks for a name that this server is authoritative for.
pub(super) fn asks_for_mesh_zone(request: &[u8]) -> bool {
    parse_first_question(request).is_some_and(|question| super::name::is_in_mesh_zone(question.name()))
}

pub(super) fn asks_for_consul_zone(request: &[u8]) -> bool {
    parse_first_question(request).is_some_and(|question| DnsZone::Consul.origin().zone_of(question.name()))
}

pub(super) fn is_zone_transfer(request: &[u8]) -> bool {
    parse_first_question(request).is_some_and(|it| matches!(it.query_type(), RecordType::AXFR | RecordType::IXFR))
}

pub(super) fn build_empty_response(request: &Message) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    // Requests with several questions are rejected (RFC 9619). Echoing them could exceed the response size limit.
    if let [query] = request.queries.as_slice() {
        response.add_query(query.clone());
    }
    if let Some(request_edns) = &request.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_BYTES_ADVERTISED)
            .set_dnssec_ok(request_edns.flags().dnssec_ok);
        response.set_edns(edns);
    }
    response
}

fn fill_response(response: &mut Message, found: DnsZoneLookup, view: &View, context: QueryContext<'_>) -> DnsOutcome {
    response.metadata.authoritative = true;
    let (zone, outcome) = match found {
        DnsZoneLookup::Records {
            answers, additionals, ..
        } if !answers.is_empty() => {
            response.add_answers(answers).add_additionals(additionals);
            return DnsOutcome::Answer;
        }
        DnsZoneLookup::Records { zone, .. } => (zone, DnsOutcome::NoData),
        DnsZoneLookup::NxDomain(zone) => {
            response.metadata.response_code = ResponseCode::NXDomain;
            (zone, DnsOutcome::NxDomain)
        }
        DnsZoneLookup::Outside | DnsZoneLookup::EndpointsNotLoaded(_) => return DnsOutcome::Refused,
    };
    response.add_authority(zone.soa_record(view, context.ttl));
    outcome
}

/// Encodes a whole response, if it fits.
fn encode_within(response: &Message, size_max: usize) -> Option<Vec<u8>> {
    if (response.answers.len() + response.additionals.len()) * RECORD_BYTES_MIN > size_max {
        return None;
    }
    // The encoder itself truncates at 64 KiB.
    let is_whole = |bytes: &Vec<u8>| response.metadata.truncation || bytes[2] & TRUNCATED_FLAG == 0;
    response
        .to_vec()
        .ok()
        .filter(|bytes| bytes.len() <= size_max && is_whole(bytes))
}

/// Encodes a response if its answers fit. Drops the additional records if they do not.
fn encode_answers(response: &mut Message, size_max: usize) -> Option<Vec<u8>> {
    encode_within(response, size_max).or_else(|| {
        response.additionals.clear();
        encode_within(response, size_max)
    })
}

/// Keeps the first of the `unrotated` answers that fit. Load balancers take a missing record for a removed server, so
/// every query must get the same ones.
fn keep_stable_subset(response: &mut Message, unrotated: &[Record], size_max: usize) {
    let mut rotated = std::mem::take(&mut response.answers);
    let counts: Vec<usize> = (1..=unrotated.len().min(size_max / RECORD_BYTES_MIN)).collect();
    let count = counts.partition_point(|count| {
        response.answers = unrotated[..*count].to_vec();
        encode_within(response, size_max).is_some()
    });

    let kept: HashSet<_> = unrotated[..count].iter().map(|record| &record.data).collect();
    rotated.retain(|record| kept.contains(&record.data));
    response.answers = rotated;
}

/// Encodes a response within `size_max`, if necessary without its records and with TC.
fn encode_response(mut response: Message, size_max: usize, outcome: DnsOutcome) -> DnsAction {
    let bytes = encode_answers(&mut response, size_max).or_else(|| response.truncate().to_vec().ok());
    bytes.map_or(DnsAction::Drop, |bytes| DnsAction::Send(bytes, outcome))
}

/// A DNS lookup result, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsLookupResult {
    /// `NOERROR`, `NXDOMAIN` or `NODATA`; `SERVFAIL` if the needed endpoints are not loaded; `REFUSED` for a name
    /// outside the mesh zones.
    pub code: &'static str,
    /// Zone file lines: addresses first, then SRV and TXT.
    pub records: Vec<String>,
}

/// Resolves a name as the servers do. `name` may end in a dot; `<service>.<namespace>` alone means the clusterset name.
#[must_use]
pub fn resolve_for_display(view: &View, name: &str, context: QueryContext<'_>) -> DnsLookupResult {
    let empty = |code| DnsLookupResult {
        code,
        records: Vec::new(),
    };
    let short = ServiceName::parse(&name.to_ascii_lowercase()).ok();
    let text = match short.filter(|_| !name.ends_with(".local") && !name.ends_with(".isthmus")) {
        Some(service) => format!("{service}.svc.clusterset.local."),
        None => format!("{}.", name.trim_end_matches('.')),
    };
    let Ok(name) = Name::from_ascii(&text) else {
        return empty("REFUSED");
    };
    let mut records = Vec::new();
    for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV, RecordType::TXT] {
        match zone::find_records(view, context, &name, kind) {
            DnsZoneLookup::Outside => return empty("REFUSED"),
            DnsZoneLookup::NxDomain(_) => return empty("NXDOMAIN"),
            // The endpoints are not loaded, so NXDOMAIN could be wrong.
            DnsZoneLookup::EndpointsNotLoaded(_) => return empty("SERVFAIL"),
            DnsZoneLookup::Records { answers, .. } => records.extend(answers.iter().map(ToString::to_string)),
        }
    }
    let code = if records.is_empty() { "NODATA" } else { "NOERROR" };
    DnsLookupResult { code, records }
}
