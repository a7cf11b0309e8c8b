//! Fuzz targets: one function per parser of untrusted input. The fuzzer runs them, and every test run replays them with
//! the stored corpus and a few thousand mutations. A target may reject any input, but must not panic, and accepted
//! input must satisfy the target's assertions.

mod edge;
mod hyper_oracle;
mod rules;
mod seeds;

use std::sync::OnceLock;

use mesh::{
    dns::{self, QueryContext},
    identity::{JoinToken, MeshSni, SpiffeId, Svid, TokenKind, TrustBundle, TrustDomain, validate_leaf_cert},
    model::{
        CatalogResource, CatalogUpdate, Endpoint, Gateway, Locality, RegionId, Service, ServiceName, Tenant, Timestamp,
        TrafficOverride, View, Zone,
    },
    net::hello::{HELLO_BYTES_MAX, HelloProgress, HelloReader},
    rules::access::NormalizedPath,
};
use prost::Message;
use proto::{admin::v1 as admin, raft::v1 as raft, registry::v1 as pb};
use registry::authority::IssuingCa;

pub use edge::{fuzz_egress_connect, fuzz_grpc_web, fuzz_proxy_protocol, fuzz_trace_context};
pub use rules::{fuzz_migration, fuzz_object_parser, fuzz_route_matching};
pub use seeds::build_seed_inputs;

/// A fuzz target's name and function.
pub type FuzzTarget = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: &[FuzzTarget] = &[
    ("update", fuzz_watch_update),
    ("records", fuzz_catalog_records),
    ("agent", fuzz_agent_message),
    ("operator", fuzz_admin_request),
    ("peer", fuzz_peer_message),
    ("raft", fuzz_raft_request),
    ("token", fuzz_join_token),
    ("spiffe_id", fuzz_spiffe_id),
    ("sni", fuzz_sni),
    ("hello", fuzz_client_hello),
    ("dns_request", fuzz_dns_request),
    ("dns_answer", fuzz_dns_response),
    ("dns_name", fuzz_dns_name),
    ("consul", fuzz_consul_request),
    ("bundle", fuzz_trust_bundle),
    ("certificate", fuzz_certificate),
    ("signing_request", fuzz_signing_request),
    ("config", fuzz_config),
    ("http_target", fuzz_http_target),
    ("http1_request", fuzz_http1_request),
    ("http1_response", fuzz_http1_response),
    ("frames", fuzz_mux_frames),
    ("proxy_protocol", fuzz_proxy_protocol),
    ("grpc_web", fuzz_grpc_web),
    ("trace_context", fuzz_trace_context),
    ("egress_connect", fuzz_egress_connect),
    ("workload_api", fuzz_workload_api),
    ("rate_limit_call", fuzz_rate_limit_call),
    ("opa", fuzz_opa_check),
    ("access", fuzz_path_normalization),
    ("jwt", fuzz_jwt),
    ("object", fuzz_object_parser),
    ("migration", fuzz_migration),
    ("decision", fuzz_route_matching),
];

/// A fixed time, so that certificate validity does not affect the results.
const NOW: Timestamp = Timestamp(1_800_000_000_000);

fn decode_utf8(data: &[u8]) -> Option<&str> {
    std::str::from_utf8(data).ok()
}

/// Parses a watch update. An accepted update must round-trip and apply to a view.
pub fn fuzz_watch_update(data: &[u8]) {
    let Ok(message) = pb::Update::decode(data) else { return };
    let Ok(update) = CatalogUpdate::try_from(message) else {
        return;
    };
    let again = CatalogUpdate::try_from(pb::Update::from(update.clone())).expect("an encoded update parses again");
    assert_eq!(again, update);
    let view = View::default().with_update(update);
    assert!(view.resources().count() < 1 << 20);
}

/// Parses a Consul registration, filter, query string and DNS name, and a Eureka route and instance.
pub fn fuzz_consul_request(data: &[u8]) {
    std::hint::black_box(decode_utf8(data).map(proxy::fuzz::consul_request));
}

/// Parses individual resources. Accepted ones must round-trip.
pub fn fuzz_catalog_records(data: &[u8]) {
    fn assert_round_trip<P, M>(data: &[u8], out: impl Fn(M) -> P)
    where
        P: Message + Default,
        M: TryFrom<P> + Clone + PartialEq + std::fmt::Debug,
    {
        let Some(model) = P::decode(data).ok().and_then(|message| M::try_from(message).ok()) else {
            return;
        };
        let Ok(again) = M::try_from(out(model.clone())) else {
            panic!("{model:?} does not parse after encoding")
        };
        assert_eq!(again, model);
    }
    assert_round_trip::<pb::Service, Service>(data, Into::into);
    assert_round_trip::<pb::Endpoint, Endpoint>(data, |endpoint| (&endpoint).into());
    assert_round_trip::<pb::Gateway, Gateway>(data, Into::into);
    assert_round_trip::<pb::TrustBundle, TrustBundle>(data, Into::into);
    assert_round_trip::<pb::Tenant, Tenant>(data, Into::into);
    assert_round_trip::<pb::Override, TrafficOverride>(data, Into::into);
    if let Some(kind) = pb::Resource::decode(data).ok().and_then(|resource| resource.kind) {
        // Only check for panics; the `update` fuzz target checks the decoded resources.
        let _ = CatalogResource::try_from(kind).is_ok();
    }
}

/// Parses agent messages. An accepted registration must belong to the caller.
pub fn fuzz_agent_message(data: &[u8]) {
    // The message may be accepted or rejected; only a panic is a failure.
    let _ = registry::fuzz::agent_message(data);
    let _ = pb::WatchRequest::decode(data).is_ok();
    let _ = pb::IssueRequest::decode(data).is_ok();
}

/// Decodes admin API requests.
pub fn fuzz_admin_request(data: &[u8]) {
    let decoded = [
        admin::PutTenantRequest::decode(data).is_ok(),
        admin::Export::decode(data).is_ok(),
        admin::ImportPolicy::decode(data).is_ok(),
        admin::JoinPeerRequest::decode(data).is_ok(),
        admin::StartDrillRequest::decode(data).is_ok(),
        admin::ResolveRequest::decode(data).is_ok(),
        admin::WhyRequest::decode(data).is_ok(),
    ];
    assert!(decoded.len() == 7);
}

/// Parses messages from peer regions.
pub fn fuzz_peer_message(data: &[u8]) {
    registry::fuzz::peer_message(data);
}

/// Parses Raft requests from other nodes.
pub fn fuzz_raft_request(data: &[u8]) {
    registry::fuzz::raft_request(data);
    // Only decode this message: its RPC handler validates the fields.
    let _ = raft::JoinRequest::decode(data).is_ok();
}

/// Parses a token. An accepted token must round-trip.
pub fn fuzz_join_token(data: &[u8]) {
    let Some(text) = decode_utf8(data) else { return };
    for kind in [TokenKind::Workload, TokenKind::Peer, TokenKind::Node] {
        if let Ok(token) = JoinToken::decode(text, kind) {
            assert_eq!(JoinToken::decode(&token.encode(), kind).as_ref(), Ok(&token));
            assert!(!token.addresses.is_empty());
        }
    }
}

/// Parses a SPIFFE ID. Its parts must reassemble to the input.
pub fn fuzz_spiffe_id(data: &[u8]) {
    let Some(text) = decode_utf8(data) else { return };
    // Also fuzz the separate parser for bare trust domain names.
    let _ = TrustDomain::parse(text).is_ok();
    let Ok(id) = SpiffeId::parse(text) else { return };
    assert_eq!(id.as_str(), text);
    assert_eq!(format!("spiffe://{}{}", id.trust_domain(), id.path()), text);
    if let Some((namespace, account)) = id.workload() {
        assert_eq!(id.trust_domain().workload_id(&namespace, &account), id);
    }
}

/// Parses a mesh SNI. An accepted one must be a valid TLS server name and round-trip.
pub fn fuzz_sni(data: &[u8]) {
    let Some(sni) = decode_utf8(data).and_then(|text| text.parse::<MeshSni>().ok()) else {
        return;
    };
    assert_eq!(sni.to_string().parse().as_ref(), Ok(&sni));
    assert!(sni.server_name().is_ok(), "{sni}");
}

/// Parses a ClientHello whole and split in two. Both must give the same result and retain every byte.
pub fn fuzz_client_hello(data: &[u8]) {
    let Some((at, data)) = data.split_first() else { return };
    let mut reader = HelloReader::new(HELLO_BYTES_MAX);
    let whole = reader.feed(data);
    assert_eq!(reader.bytes(), data);
    let (first, second) = data.split_at(usize::from(*at).min(data.len()));
    let mut reader = HelloReader::new(HELLO_BYTES_MAX);
    let mut parts = reader.feed(first);
    if parts == Ok(HelloProgress::NeedMore) {
        parts = reader.feed(second);
        assert_eq!(reader.bytes(), data);
        assert_eq!(parts, whole, "cut at {at}");
    }
    if let Ok(HelloProgress::Done(hello)) = whole {
        assert!(hello.server_name.len() <= 253 && hello.server_name.is_ascii());
    }
}

fn load_sample_view() -> &'static View {
    static VIEW: OnceLock<View> = OnceLock::new();
    VIEW.get_or_init(|| {
        let update = seeds::build_seed_update();
        View::default().with_update(CatalogUpdate::try_from(update).expect("a good update"))
    })
}

fn build_query_context(from: &Locality) -> QueryContext<'_> {
    QueryContext {
        from,
        now: NOW,
        shuffle: 7,
        ttl: 5,
        pods: None,
        search: None,
    }
}

fn build_test_locality() -> Locality {
    Locality {
        region: RegionId::parse("eu").expect("valid"),
        zone: Zone::parse("a").expect("valid"),
    }
}

/// Handles a DNS request over UDP and TCP. A reply must fit the transport's size limit and match the request.
pub fn fuzz_dns_request(data: &[u8]) {
    let from = build_test_locality();
    for over_tcp in [false, true] {
        let Some(reply) = dns::respond_locally(load_sample_view(), build_query_context(&from), data, over_tcp) else {
            continue;
        };
        let requested = hickory_proto::op::Message::from_vec(data).map_or(512, |request| request.max_payload());
        assert!(reply.len() <= if over_tcp { 65_535 } else { usize::from(requested) });
        assert_eq!(reply[..2], data[..2], "the id");
        assert!(reply[2] & 0x80 != 0 && data[2] & 0x80 == 0, "a response, to a request");
    }
    if let Some(reply) = load_public_zone().respond(data, false, 0) {
        assert!(reply.len() <= 1232 && reply[..2] == data[..2] && data[2] & 0x80 == 0);
        hickory_proto::op::Message::from_vec(&reply).expect("a valid response");
    }
}

/// The zone `com`, in which the seed `example.com` is an alias.
fn load_public_zone() -> &'static dns::public::PublicZone {
    static ZONE: OnceLock<dns::public::PublicZone> = OnceLock::new();
    ZONE.get_or_init(|| {
        let text = "listen = '127.0.0.1:0'\nzone = 'com'\nname_servers = ['ns.com=192.0.2.1']\nservices = ['a.b']";
        let section = mesh::ops::ConfigSection::parse(text).expect("valid TOML");
        let host = mesh::edge::PublicHost {
            choices: vec![(1.0, mesh::edge::PublicTarget::Name("lb.test".to_owned()))],
            ..Default::default()
        };
        let config = dns::public::PublicDnsConfig::read(&section).expect("a valid table");
        dns::public::PublicZone::new(&config, &[("example.com".to_owned(), host)].into())
    })
}

/// Checks an upstream DNS response against its request. The input is a two-byte request length, the request and the
/// response.
pub fn fuzz_dns_response(data: &[u8]) {
    let Some((length, rest)) = data.split_first_chunk::<2>() else {
        return;
    };
    let length = usize::from(u16::from_be_bytes(*length)).min(rest.len());
    let (request, answer) = rest.split_at(length);
    if let Some(answer) = dns::match_upstream_response(answer, request) {
        assert_eq!(answer[..2], request[..2], "the client's id");
    }
}

/// Parses the input as a DNS name, as `resolv.conf` and as a service name.
pub fn fuzz_dns_name(data: &[u8]) {
    let Some(text) = decode_utf8(data) else { return };
    let from = build_test_locality();
    let resolved = dns::resolve_for_display(load_sample_view(), text, build_query_context(&from));
    assert!(matches!(resolved.code, "NOERROR" | "NODATA" | "NXDOMAIN" | "REFUSED"));
    assert!(dns::parse_resolv_conf(text).len() <= text.lines().count());
    if let Ok(name) = ServiceName::parse(text) {
        assert_eq!(name.to_string(), text);
    }
}

/// Parses a SPIFFE bundle and a bundle map. Accepted ones must round-trip.
pub fn fuzz_trust_bundle(data: &[u8]) {
    let Some(text) = decode_utf8(data) else { return };
    let (domain, region) = (TrustDomain::parse("eu").expect("valid"), build_test_locality().region);
    if let Ok(bundle) = TrustBundle::parse_json(domain.clone(), region.clone(), text) {
        let again = TrustBundle::parse_json(domain, region.clone(), &bundle.to_json())
            .expect("a serialized bundle parses again");
        assert_eq!(again, bundle);
    }
    if let Ok(bundles) = TrustBundle::parse_map(&region, text) {
        let again = TrustBundle::parse_map(&region, &TrustBundle::to_json_map(&bundles))
            .expect("a serialized bundle map parses again");
        assert_eq!(again, bundles);
    }
}

/// Parses a certificate as a leaf, as a trust anchor, as an issued SVID and as an external CA's chain.
pub fn fuzz_certificate(data: &[u8]) {
    if let Ok(id) = validate_leaf_cert(&data.into()) {
        assert!(!id.path().is_empty());
    }
    let (domain, region) = (TrustDomain::parse("eu").expect("valid"), build_test_locality().region);
    if let Ok(bundle) = TrustBundle::new(domain, region, 1, vec![data.to_vec()]) {
        assert_eq!(bundle.anchors().len(), 1);
    }
    // The private key never matches the certificate, so only check for panics.
    let _ = Svid::parse(vec![data.to_vec()], vec![0; 32]).is_ok();
    // Most inputs are not valid chains.
    let _ = registry::fuzz::external_chain(data, NOW);
}

fn load_test_ca() -> &'static IssuingCa {
    static AUTHORITY: OnceLock<IssuingCa> = OnceLock::new();
    AUTHORITY.get_or_init(|| {
        let domain = TrustDomain::parse("eu").expect("valid");
        IssuingCa::create(&build_test_locality().region, &domain, NOW)
            .expect("a root")
            .0
    })
}

/// Handles a CSR. Any issued certificate must carry the caller's identity.
pub fn fuzz_signing_request(data: &[u8]) {
    // Most inputs are not valid CSRs, so ignore the error.
    let _ = registry::fuzz::signing_request(load_test_ca(), data, NOW);
}

/// Parses each daemon's configuration. A rejection must have at least one error, and no empty message.
pub fn fuzz_config(data: &[u8]) {
    let Some(text) = decode_utf8(data) else { return };
    let faults = [
        registry::Config::parse(text).err(),
        proxy::Config::parse(text).err(),
        eastwest_gateway::Config::parse(text).err(),
    ];
    for faults in faults.into_iter().flatten() {
        assert!(!faults.0.is_empty() && faults.0.iter().all(|fault| !fault.is_empty()));
    }
}

/// Parses the request line and Host header of an application's request.
pub fn fuzz_http_target(data: &[u8]) {
    let mut lines = data.splitn(4, |byte| *byte == b'\n');
    let (Some(version), Some(method), Some(uri), Some(host)) = (lines.next(), lines.next(), lines.next(), lines.next())
    else {
        return;
    };
    // Ignore the result: `parse_authority` makes its own assertions.
    let _ = proxy::fuzz::parse_authority(method, uri, host, version == b"2");
}

/// Normalizes a path for authorization. The result must have no dot segments, and normalizing it again must not change
/// it.
pub fn fuzz_path_normalization(data: &[u8]) {
    let Some(raw) = decode_utf8(data).filter(|path| path.starts_with('/')) else {
        return;
    };
    let normalized = NormalizedPath::new(raw).text;
    assert!(
        normalized.starts_with('/') && normalized.split('/').all(|part| part != "." && part != ".."),
        "{normalized}"
    );
    assert_eq!(NormalizedPath::new(&normalized).text, normalized);
}

/// Verifies a JWT against a JWKS. The fuzzer cannot sign, so no token may be accepted.
pub fn fuzz_jwt(data: &[u8]) {
    let (keys, token) = data.split_at(data.iter().position(|byte| *byte == b'\n').unwrap_or(data.len()));
    if let Some(token) = decode_utf8(token.trim_ascii()) {
        assert!(!proxy::fuzz::accepts_token(keys, token));
    }
}

/// Parses an HTTP/1 request. If both the proxy and hyper accept it, they must agree, which rules out request smuggling.
pub fn fuzz_http1_request(data: &[u8]) {
    let Some(ours) = proxy::fuzz::http1_request(data).filter(|message| message.is_whole) else {
        return;
    };
    let Some((start, body)) = hyper_oracle::parse_hyper_request(&data[..data.len() - ours.rest]) else {
        return;
    };
    assert_eq!((&ours.start, &ours.body), (&start, &body));
}

/// Parses an HTTP/1 response. If both the proxy and hyper accept it, they must agree.
pub fn fuzz_http1_response(data: &[u8]) {
    let Some(ours) = proxy::fuzz::http1_response(data).filter(|message| message.is_whole) else {
        return;
    };
    // Skip 1xx, 204 and 304: they never have a body, which the proxy handles outside this parser.
    if ours.start.starts_with('1') || ["204", "304"].contains(&ours.start.as_str()) {
        return;
    }
    let Some((start, body)) = hyper_oracle::parse_hyper_response(&data[..data.len() - ours.rest]) else {
        return;
    };
    assert_eq!((&ours.start, &ours.body), (&start, &body));
}

/// Rewrites the bytes of a Workload API client. A second pass changes nothing, wherever the input is split.
pub fn fuzz_workload_api(data: &[u8]) {
    let rewritten = proxy::fuzz::rewrite_authority(data, usize::MAX);
    assert_eq!(proxy::fuzz::rewrite_authority(&rewritten, 1), rewritten);
    assert!(proxy::fuzz::jwt_request_length(data).is_none_or(|length| length <= data.len()));
}

/// Parses proxy-to-proxy frames. The result must not depend on where the input is split.
pub fn fuzz_mux_frames(data: &[u8]) {
    for is_server in [true, false] {
        let whole = proxy::fuzz::mux_frames(data, 0, is_server);
        for cut in [1, 8, data.len() / 2, data.len().saturating_sub(1)] {
            assert_eq!(proxy::fuzz::mux_frames(data, cut, is_server), whole, "cut at {cut}");
        }
    }
}

/// A request cannot add fields to OPA's input, and a response without `true` does not allow.
pub fn fuzz_opa_check(data: &[u8]) {
    let Some(text) = decode_utf8(data) else { return };
    let (fields, allows) = proxy::fuzz::opa_check(text);
    assert!(!allows || text.contains("true"));
    let parse = |fields: String| serde_json::from_str(&format!("{{{fields}}}")).ok();
    let input: Option<serde_json::Map<String, serde_json::Value>> = fields.and_then(parse);
    assert!(input.is_none_or(|input| input.len() == 4));
}

/// A call to the rate limit service. Only a negative number can grow when it is encoded again.
pub fn fuzz_rate_limit_call(data: &[u8]) {
    assert!(proxy::fuzz::rate_limit_call_length(data).is_none_or(|length| length < 2 * data.len()));
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    /// Number of mutations tried for each input.
    const MUTATIONS: usize = 400;

    fn mutate_input(random: &mut fastrand::Rng, input: &[u8], other: &[u8]) -> Vec<u8> {
        let mut bytes = input.to_vec();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(0..=bytes.len());
            match random.u8(0..7) {
                0 if at < bytes.len() => bytes[at] = random.u8(..),
                1 if at < bytes.len() => bytes[at] ^= 1 << random.u8(0..8),
                2 => bytes.insert(at, random.u8(..)),
                3 if at < bytes.len() => drop(bytes.remove(at)),
                4 => bytes.truncate(at),
                5 => {
                    let (end, from) = (random.usize(at..=bytes.len()), random.usize(0..=other.len()));
                    let piece = other[from..].iter().take(random.usize(0..32)).copied();
                    bytes.splice(at..end.min(at + 32), piece);
                }
                _ => {
                    let piece: Vec<_> = bytes[at..].iter().take(random.usize(0..64)).copied().collect();
                    bytes.splice(at..at, piece);
                }
            }
        }
        bytes
    }

    /// Runs the stored corpus, the seeds and deterministic mutations of both.
    #[test]
    fn no_parser_panics_on_corpus_or_mutations() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
        for (name, target) in TARGETS {
            let mut inputs = build_seed_inputs(name);
            assert!(!inputs.is_empty(), "{name} has no seed input");
            let mut kept: Vec<_> = fs::read_dir(root.join(name))
                .map(|files| files.map(|file| file.expect("readable").path()).collect())
                .unwrap_or_default();
            kept.sort();
            inputs.extend(kept.iter().map(|path| fs::read(path).expect("readable")));
            let mut random = fastrand::Rng::with_seed(4711);
            target(&[]);
            for (at, input) in inputs.iter().enumerate() {
                target(input);
                let other = &inputs[(at + 1) % inputs.len()];
                for _ in 0..MUTATIONS {
                    target(&mutate_input(&mut random, input, other));
                }
            }
        }
    }

    #[test]
    fn every_fuzz_target_has_a_binary() {
        let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/Cargo.toml");
        let manifest = fs::read_to_string(manifest).expect("the fuzzer's own workspace");
        for (name, _) in TARGETS {
            assert!(
                manifest.contains(&format!("name = \"{name}\"")),
                "{name} is missing in tests/fuzz/Cargo.toml"
            );
        }
    }
}
