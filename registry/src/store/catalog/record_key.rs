//! The encoding of the keys and values of stored records. Deterministic, no I/O.

use std::{fmt::Display, io::Write as _};

use mesh::{
    identity::{RevocationId, TrustDomain},
    model::{
        Endpoint, EndpointId, GatewayId, Namespace, NodeId, ObjectId, OverrideId, RegionId, ResourceKey, ServiceName,
        TenantId, WorkloadId,
    },
};
use serde::Serialize;

use super::{DivergenceSubject, TokenDigest, WorkloadAccount};
use crate::store::codec::append_encoded;

/// Kinds of records that only release 0.1.0 used, for quota leases. Never reuse them.
const RETIRED_KINDS: [u8; 7] = [16, 17, 18, 19, 25, 26, 27];

/// Format version of record values. Adding a field requires a new version.
pub(super) const VERSION: u8 = 1;
/// Separates the parts of an ID. Sorts below every label character, so that keys sort like the maps.
const SEPARATOR: u8 = 0;

/// Identifies a stored record. [`RecordKey::encode`] defines the kind bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordKey {
    Meta,
    Definition(ServiceName, RegionId),
    Endpoint(ServiceName, EndpointId),
    Workload(WorkloadId),
    Gateway(GatewayId),
    GatewayLease(GatewayId),
    Export(ServiceName),
    Peer(RegionId),
    Tenant(TenantId),
    Token(TokenDigest),
    Bundle(TrustDomain),
    Authority,
    Drill(OverrideId),
    Override(OverrideId),
    Region(RegionId),
    Probe(ServiceName),
    Refused(RegionId),
    Finding(DivergenceSubject),
    Checkpoint,
    Rotation,
    Level,
    Maintenance(WorkloadId),
    Account(WorkloadAccount),
    Object(ObjectId),
    UpgradedAt,
    DrillRun(OverrideId),
    DrillLease(OverrideId),
    DirectEndpoint(ServiceName, EndpointId),
    ForeignDomain(TrustDomain),
    Revocation(RevocationId),
    Operator(RevocationId),
    TokenCreator(TokenDigest),
    SigningRequest,
    Cutoff(String),
    OidcIssuer(String),
    OidcBinding(String),
    History(RegionId),
    /// The raw key of an obsolete record of release 0.1.0.
    Retired(Vec<u8>),
}

fn join_key_parts(kind: u8, parts: &[&dyn Display]) -> Vec<u8> {
    let mut key = vec![kind];
    for (index, part) in parts.iter().enumerate() {
        if index > 0 {
            key.push(SEPARATOR);
        }
        // Writing to a vector cannot fail.
        let _ = write!(key, "{part}");
    }
    key
}

impl RecordKey {
    pub(super) fn for_endpoint(endpoint: &Endpoint) -> Self {
        let (name, id) = (endpoint.service.clone(), endpoint.id.clone());
        match endpoint.is_direct() {
            true => Self::DirectEndpoint(name, id),
            false => Self::Endpoint(name, id),
        }
    }

    /// The resource that subscribers see for this record, if any.
    pub(super) fn resource_key(&self) -> Option<ResourceKey> {
        Some(match self {
            Self::Definition(name, _) => ResourceKey::Service(name.clone()),
            Self::Endpoint(name, id) | Self::DirectEndpoint(name, id) => {
                ResourceKey::Endpoint(name.clone(), id.clone())
            }
            Self::Gateway(id) => ResourceKey::Gateway(id.clone()),
            Self::Tenant(id) => ResourceKey::Tenant(id.clone()),
            Self::Bundle(domain) => ResourceKey::Bundle(domain.clone()),
            Self::ForeignDomain(domain) => ResourceKey::ForeignDomain(domain.clone()),
            Self::Drill(id) | Self::Override(id) => ResourceKey::Override(id.clone()),
            Self::Region(region) => ResourceKey::Region(region.clone()),
            Self::Object(id) => ResourceKey::Object(id.clone()),
            Self::Revocation(id) => ResourceKey::Revocation(id.clone()),
            _ => return None,
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Meta => vec![0],
            Self::Definition(name, region) => join_key_parts(1, &[name.namespace(), &name.name(), region]),
            Self::Endpoint(name, id) => join_key_parts(2, &[name.namespace(), &name.name(), id]),
            Self::Workload(id) => join_key_parts(3, &[id]),
            Self::Gateway(id) => join_key_parts(4, &[id]),
            Self::GatewayLease(id) => join_key_parts(5, &[id]),
            Self::Export(name) => join_key_parts(6, &[name.namespace(), &name.name()]),
            Self::Peer(region) => join_key_parts(7, &[region]),
            Self::Tenant(id) => join_key_parts(8, &[id]),
            Self::Token(digest) => [&[9], digest.as_slice()].concat(),
            Self::Bundle(domain) => join_key_parts(10, &[domain]),
            Self::Authority => vec![11],
            Self::Drill(id) => join_key_parts(12, &[id]),
            Self::Override(id) => join_key_parts(13, &[id]),
            Self::Region(region) => join_key_parts(14, &[region]),
            Self::Probe(name) => join_key_parts(15, &[name.namespace(), &name.name()]),
            Self::Refused(region) => join_key_parts(20, &[region]),
            Self::Finding(DivergenceSubject::Peer(region)) => join_key_parts(21, &[&"peer", region]),
            // Zero-padded, so that the keys sort numerically.
            Self::Finding(DivergenceSubject::Node(node)) => {
                join_key_parts(21, &[&"node", &format_args!("{:020}", node.0)])
            }
            Self::Checkpoint => vec![22],
            Self::Rotation => vec![23],
            Self::Level => vec![24],
            Self::Maintenance(id) => join_key_parts(28, &[id]),
            Self::Account(WorkloadAccount { namespace, name }) => join_key_parts(29, &[namespace, name]),
            Self::Object(id) => join_key_parts(30, &[&id.kind(), id.namespace(), &id.name(), id.region()]),
            Self::UpgradedAt => vec![31],
            Self::DrillRun(id) => join_key_parts(32, &[id]),
            Self::DrillLease(id) => join_key_parts(33, &[id]),
            Self::DirectEndpoint(name, id) => join_key_parts(34, &[name.namespace(), &name.name(), id]),
            Self::ForeignDomain(domain) => join_key_parts(35, &[domain]),
            Self::Revocation(id) => join_key_parts(36, &[id]),
            Self::Operator(id) => join_key_parts(37, &[id]),
            Self::TokenCreator(digest) => [&[38], digest.as_slice()].concat(),
            Self::SigningRequest => vec![39],
            Self::Cutoff(name) => join_key_parts(40, &[name]),
            Self::OidcIssuer(name) => join_key_parts(41, &[name]),
            Self::OidcBinding(name) => join_key_parts(42, &[name]),
            Self::History(region) => join_key_parts(43, &[region]),
            Self::Retired(key) => key.clone(),
        }
    }

    pub(super) fn decode(key: &[u8]) -> Option<Self> {
        let (kind, id) = key.split_first()?;
        if *kind == 9 {
            return Some(Self::Token(id.try_into().ok()?));
        }
        let mut parts = id.split(|byte| *byte == SEPARATOR).map(std::str::from_utf8);
        let mut part = || parts.next()?.ok();
        let name = |namespace: Option<&str>, name: Option<&str>| {
            ServiceName::new(name?, Namespace::parse(namespace?).ok()?).ok()
        };
        let decoded = match kind {
            0 => Self::Meta,
            1 => Self::Definition(name(part(), part())?, part()?.parse().ok()?),
            2 => Self::Endpoint(name(part(), part())?, part()?.parse().ok()?),
            3 => Self::Workload(part()?.parse().ok()?),
            4 => Self::Gateway(part()?.parse().ok()?),
            5 => Self::GatewayLease(part()?.parse().ok()?),
            6 => Self::Export(name(part(), part())?),
            7 => Self::Peer(part()?.parse().ok()?),
            8 => Self::Tenant(part()?.parse().ok()?),
            10 => Self::Bundle(part()?.parse().ok()?),
            11 => Self::Authority,
            12 => Self::Drill(part()?.parse().ok()?),
            13 => Self::Override(part()?.parse().ok()?),
            14 => Self::Region(part()?.parse().ok()?),
            15 => Self::Probe(name(part(), part())?),
            20 => Self::Refused(part()?.parse().ok()?),
            21 => Self::Finding(match (part()?, part()?) {
                ("peer", region) => DivergenceSubject::Peer(region.parse().ok()?),
                ("node", node) => DivergenceSubject::Node(NodeId(node.parse().ok()?)),
                _ => return None,
            }),
            22 => Self::Checkpoint,
            23 => Self::Rotation,
            24 => Self::Level,
            28 => Self::Maintenance(part()?.parse().ok()?),
            29 => Self::Account(WorkloadAccount {
                namespace: part()?.parse().ok()?,
                name: part()?.parse().ok()?,
            }),
            30 => {
                let (kind, namespace, name) = (part()?, part()?.parse().ok()?, part()?);
                Self::Object(ObjectId::new(kind, namespace, name, part()?.parse().ok()?).ok()?)
            }
            31 => Self::UpgradedAt,
            32 => Self::DrillRun(part()?.parse().ok()?),
            33 => Self::DrillLease(part()?.parse().ok()?),
            34 => Self::DirectEndpoint(name(part(), part())?, part()?.parse().ok()?),
            35 => Self::ForeignDomain(part()?.parse().ok()?),
            36 => Self::Revocation(part()?.parse().ok()?),
            37 => Self::Operator(part()?.parse().ok()?),
            38 => Self::TokenCreator(id.try_into().ok()?),
            39 => Self::SigningRequest,
            40 => Self::Cutoff(part()?.to_owned()),
            41 => Self::OidcIssuer(part()?.to_owned()),
            42 => Self::OidcBinding(part()?.to_owned()),
            43 => Self::History(part()?.parse().ok()?),
            kind if RETIRED_KINDS.contains(kind) => Self::Retired(key.to_vec()),
            _ => return None,
        };
        // Reject non-canonical keys.
        (decoded.encode() == key).then_some(decoded)
    }
}

pub(super) fn encode_value<T: Serialize>(mut out: Vec<u8>, record: &T) -> Option<Vec<u8>> {
    out.push(VERSION);
    // Cannot fail: the output is a `Vec`, and all our sequences have a known length.
    append_encoded(out, record).ok()
}
