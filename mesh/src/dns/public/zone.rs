//! An immutable public zone. Its records are encoded in advance, so a response is a lookup and a few copies.
//! Deterministic, no I/O.

use std::{collections::HashMap, iter, net::IpAddr};

use super::{
    config::PublicDnsConfig,
    query::{NAME_BYTES_MAX, PublicQuery, ResponseCode},
};
use crate::{
    dns::answer::HEADER_BYTES,
    edge::{PublicHosts, PublicTarget},
};

const TYPE_A: u16 = 1;
const TYPE_NS: u16 = 2;
const TYPE_CNAME: u16 = 5;
const TYPE_SOA: u16 = 6;
const TYPE_AAAA: u16 = 28;
const TYPE_ANY: u16 = 255;
/// A compressed name that stands for the one in the question.
const QUESTION_NAME: [u8; 2] = [0xc0, HEADER_BYTES as u8];
/// Keeps a count within one byte, also with an OPT record.
const RECORDS_MAX: usize = 250;
/// The serial, refresh, retry and expire fields. Nothing transfers the zone, so all regions have the same.
const SOA_TIMERS: [u32; 4] = [1, 7200, 1800, 1_209_600];
/// 2^32 divided by the golden ratio. Its multiples are spread evenly, so that few queries already follow the weights.
const SEQUENCE_STEP: u32 = 0x9e37_79b9;

/// Encoded records, each without its owner's name.
type RecordSet = Vec<Vec<u8>>;

/// One of the responses for a name.
#[derive(Clone, Debug, Default)]
struct WeightedRecords {
    /// The sum of the shares up to this one, where `u32::MAX` is all.
    threshold: u32,
    by_type: Vec<(u16, RecordSet)>,
}

/// The records of a public zone. Names are in lower case and in wire format.
#[derive(Debug, Default)]
pub struct PublicZone {
    /// Empty until the catalog is loaded.
    origin: Vec<u8>,
    /// A name that only has names below it has no responses.
    names: HashMap<Vec<u8>, Vec<WeightedRecords>>,
    /// By the name below which they apply. As in a Gateway, they match any number of labels.
    wildcards: HashMap<Vec<u8>, Vec<WeightedRecords>>,
    soa: Vec<u8>,
    /// The addresses of the name servers, with their owners' names.
    glue: Vec<Vec<u8>>,
    /// The zone's own name leads to a load balancer whose addresses are unknown.
    is_apex_unresolved: bool,
}

fn encode_name(name: &str) -> Vec<u8> {
    let labels = name.split('.').chain([""]);
    labels
        .flat_map(|it| iter::once(it.len() as u8).chain(it.bytes()))
        .collect()
}

/// Iterates over an encoded name and the names above it, without the root.
fn list_suffixes(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let suffixes = iter::successors(Some(name), |name| name.get(1 + usize::from(*name.first()?)..));
    suffixes.take_while(|name| name.len() > 1)
}

fn encode_record(kind: u16, ttl: u32, data: &[u8]) -> Vec<u8> {
    let length = (data.len() as u16).to_be_bytes();
    [&kind.to_be_bytes()[..], &[0, 1], &ttl.to_be_bytes(), &length, data].concat()
}

fn encode_addresses<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>, ttl: u32) -> Vec<(u16, RecordSet)> {
    let (mut v4, mut v6) = (Vec::new(), Vec::new());
    for address in addresses.into_iter().take(RECORDS_MAX) {
        match address {
            IpAddr::V4(address) => v4.push(encode_record(TYPE_A, ttl, &address.octets())),
            IpAddr::V6(address) => v6.push(encode_record(TYPE_AAAA, ttl, &address.octets())),
        }
    }
    let sets = [(TYPE_A, v4), (TYPE_AAAA, v6)].into_iter();
    sets.filter(|(_, records)| !records.is_empty()).collect()
}

impl PublicZone {
    /// The TTL of the name servers' records, in seconds. They rarely change.
    pub const NAME_SERVER_TTL: u32 = 3600;

    /// Encodes a zone. A CNAME cannot stand beside the SOA record, so the zone's own name gets only addresses.
    #[must_use]
    pub fn new(config: &PublicDnsConfig, hosts: &PublicHosts) -> Self {
        let (origin, ttl) = (encode_name(&config.zone), config.ttl.as_secs() as u32);
        let mut zone = Self::default();
        for (key, host) in hosts {
            let (mut sum, mut responses) = (0.0, Vec::new());
            for (share, target) in &host.choices {
                let by_type = match target {
                    PublicTarget::Addresses(addresses) => encode_addresses(addresses, ttl),
                    PublicTarget::Name(_) if *key == config.zone => {
                        zone.is_apex_unresolved = true;
                        Vec::new()
                    }
                    PublicTarget::Name(name) => {
                        vec![(TYPE_CNAME, vec![encode_record(TYPE_CNAME, ttl, &encode_name(name))])]
                    }
                };
                sum += share;
                let threshold = (sum * f64::from(u32::MAX)) as u32;
                responses.push(WeightedRecords { threshold, by_type });
            }
            if responses.is_empty() {
                responses.push(WeightedRecords::default());
            }
            match key.strip_prefix('.') {
                Some(parent) => zone.wildcards.insert(encode_name(parent), responses),
                None => zone.names.insert(encode_name(key), responses),
            };
        }

        let mut servers = Vec::new();
        for (name, addresses) in &config.name_servers {
            let (name, by_type) = (encode_name(name), encode_addresses(addresses, Self::NAME_SERVER_TTL));
            servers.push(encode_record(TYPE_NS, Self::NAME_SERVER_TTL, &name));
            let records = by_type.iter().flat_map(|(_, records)| records);
            zone.glue.extend(records.map(|record| [&name[..], record].concat()));
            if !by_type.is_empty() {
                zone.names.insert(name, vec![WeightedRecords { threshold: 0, by_type }]);
            }
        }
        zone.glue.truncate(RECORDS_MAX);
        let primary = config.name_servers.keys().next().unwrap_or(&config.zone);
        let mut soa = [
            encode_name(primary),
            encode_name(&format!("hostmaster.{}", config.zone)),
        ]
        .concat();
        soa.extend(SOA_TIMERS.into_iter().chain([ttl]).flat_map(u32::to_be_bytes));
        zone.soa = encode_record(TYPE_SOA, ttl, &soa);
        let apex = zone.names.entry(origin.clone());
        for response in apex.or_insert_with(|| vec![WeightedRecords::default()]) {
            let own = [(TYPE_SOA, vec![zone.soa.clone()]), (TYPE_NS, servers.clone())];
            response.by_type.extend(own);
        }

        // NXDOMAIN would tell a resolver that nothing exists below these either (RFC 8020).
        let parents = zone
            .names
            .keys()
            .chain(zone.wildcards.keys())
            .flat_map(|it| list_suffixes(it));
        for parent in parents.map(<[u8]>::to_vec).collect::<Vec<_>>() {
            zone.names.entry(parent).or_default();
        }
        Self { origin, ..zone }
    }

    /// Returns the response to a request, if it gets one. `sequence` counts the queries, and selects among the responses.
    #[must_use]
    pub fn respond(&self, request: &[u8], is_tcp: bool, sequence: u32) -> Option<Vec<u8>> {
        let mut response = Vec::new();
        self.write_response(&PublicQuery::parse(request)?, is_tcp, sequence, &mut response);
        Some(response)
    }

    pub(super) fn write_response(
        &self,
        query: &PublicQuery<'_>,
        is_tcp: bool,
        sequence: u32,
        response: &mut Vec<u8>,
    ) -> ResponseCode {
        let size_max = query.size_max(is_tcp);
        query.begin_response(response);
        let code = match query.lookup() {
            Ok((name, kind)) => self.write_records(name, kind, sequence, size_max, response),
            Err(code) => code,
        };
        if response.len() > size_max {
            query.truncate_response(response);
        }
        query.finish_response(response, code);
        code
    }

    fn write_records(&self, name: &[u8], kind: u16, sequence: u32, size_max: usize, out: &mut Vec<u8>) -> ResponseCode {
        let mut buffer = [0; NAME_BYTES_MAX];
        let lowercase = &mut buffer[..name.len()];
        lowercase.copy_from_slice(name);
        // The length of a label is never a capital letter.
        lowercase.make_ascii_lowercase();
        let name = &*lowercase;
        // Resolvers would keep an empty response, but after a failure they ask another server.
        let is_unresolved = self.is_apex_unresolved && *name == *self.origin && matches!(kind, TYPE_A | TYPE_AAAA);
        if self.origin.is_empty() || is_unresolved {
            return ResponseCode::ServFail;
        }
        if !list_suffixes(name).any(|suffix| *suffix == *self.origin) {
            return ResponseCode::Refused;
        }
        // AA.
        out[2] |= 0x04;

        let exact = self.names.get(name);
        let find_wildcard = || list_suffixes(name).skip(1).find_map(|it| self.wildcards.get(it));
        let responses = exact.filter(|it| !it.is_empty()).or_else(find_wildcard);
        let draw = sequence.wrapping_mul(SEQUENCE_STEP);
        let chosen = responses.and_then(|all| all.iter().find(|it| draw < it.threshold).or(all.last()));
        // ANY gets one set (RFC 8482). If the chosen region lacks an address family, another in use may have it.
        let mut sets = chosen
            .into_iter()
            .chain(responses.into_iter().flatten())
            .flat_map(|it| &it.by_type);
        let is_alias = chosen.is_some_and(|it| matches!(it.by_type[..], [(TYPE_CNAME, _)]));
        let Some((found, records)) = sets.find(|(it, _)| *it == kind || is_alias || kind == TYPE_ANY) else {
            let origin_at = (HEADER_BYTES + name.len() - self.origin.len()) as u16;
            out.extend((0xc000 | origin_at).to_be_bytes());
            out.extend_from_slice(&self.soa);
            out[9] = 1;
            return match exact.or(responses) {
                Some(_) => ResponseCode::NoError,
                None => ResponseCode::NxDomain,
            };
        };

        let (before, after) = records.split_at((draw >> 8) as usize % records.len());
        for record in after.iter().chain(before) {
            out.extend(QUESTION_NAME);
            out.extend_from_slice(record);
        }
        out[7] = records.len() as u8;
        if *found == TYPE_NS && out.len() + self.glue.iter().map(Vec::len).sum::<usize>() <= size_max {
            out.extend(self.glue.iter().flatten());
            out[11] = self.glue.len() as u8;
        }
        ResponseCode::NoError
    }
}
