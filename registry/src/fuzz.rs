//! Fuzzing entry points for this crate's private parsers of untrusted input. Each does what the daemon does, up to the
//! first side effect.

use std::time::Duration;

use mesh::{
    identity::{SpiffeId, TrustDomain, system},
    model::{EndpointId, NodeId, RegionId, Timestamp},
};
use prost::Message as _;
use proto::{federation::v1 as federation, raft::v1 as raft, registry::v1 as pb};

use crate::{
    federation::export::RegionDescriptor,
    identity::authority::{IssuingCa, external},
    registration::{RegistrationValidator, WorkloadLimits},
};

/// The region of the registry that the fuzzer simulates.
const REGION: &str = "eu";
/// The SPIFFE ID of the simulated caller.
pub const CALLER: &str = "spiffe://eu/ns/shop/sa/pay";

/// Validates a message of an agent's stream. Returns true for an accepted registration.
///
/// # Panics
/// If an accepted registration has another identity than the caller's.
#[must_use]
pub fn agent_message(bytes: &[u8]) -> bool {
    let region = RegionId::parse(REGION).expect("a valid region");
    let trust_domain = TrustDomain::parse(REGION).expect("a valid trust domain");
    let caller = SpiffeId::parse(CALLER).expect("a valid SPIFFE ID");
    let gateway = system::gateway_id(&trust_domain);
    let validator = |caller: &SpiffeId, message| {
        let validator = RegistrationValidator {
            caller: Some(caller),
            name: None,
            region: &region,
            trust_domain: &trust_domain,
            holder: NodeId(1),
            limits: WorkloadLimits {
                services: 32,
                labels: 64,
                ports: 64,
            },
        };
        match message {
            pb::agent_message::Kind::Attach(workload) => {
                let id = EndpointId::parse("ep-1").expect("three letters and a digit are a label");
                Some(validator.validate_workload(workload, |_| id.clone()).ok()?.identity)
            }
            pb::agent_message::Kind::Gateway(it) => Some(validator.validate_gateway(it).ok()?.gateway.identity),
            _ => None,
        }
    };
    let Some(message) = pb::AgentMessage::decode(bytes).ok().and_then(|message| message.kind) else {
        return false;
    };
    let mut accepted = false;
    for caller in [&caller, &gateway] {
        if let Some(identity) = validator(caller, message.clone()) {
            assert_eq!(identity, *caller, "a registration is the caller's own");
            accepted = true;
        }
    }
    accepted
}

/// Decodes the bytes as each kind of Raft request.
pub fn raft_request(bytes: &[u8]) {
    let body = raft::Payload::decode(bytes).map_or_else(|_| bytes.to_vec(), |payload| payload.body.to_vec());
    crate::store::raft::fuzz_requests(&body);
}

/// Decodes the bytes as a peering request and as a federation stream message.
pub fn peer_message(bytes: &[u8]) {
    if let Ok(request) = federation::AcceptRequest::decode(bytes)
        && let Some(card) = request.card
        && let Ok(card) = RegionDescriptor::try_from(card)
    {
        assert_eq!(*card.bundle.region(), card.region, "a card is one region's");
    }
    // The updates inside stream messages have their own fuzz target.
    let _ = federation::PeerMessage::decode(bytes).is_ok();
}

/// Signs the bytes as a CSR. Returns true on success.
///
/// # Panics
/// If the certificate has another identity than requested.
#[must_use]
pub fn signing_request(authority: &IssuingCa, der: &[u8], now: Timestamp) -> bool {
    let Ok(id) = SpiffeId::parse(CALLER) else { return false };
    let Ok(chain) = authority.issue(der, &id, Duration::from_secs(60), now) else {
        return false;
    };
    let leaf = chain.first().expect("a chain has a leaf");
    let named = mesh::identity::validate_leaf_cert(&leaf.as_slice().into());
    assert_eq!(named.as_ref(), Ok(&id), "the request decides nothing but the key");
    true
}

/// Checks the bytes, as PEM or DER, as a chain from an external CA. Returns true if it is valid.
#[must_use]
pub fn external_chain(bytes: &[u8], now: Timestamp) -> bool {
    let domain = TrustDomain::parse(REGION).expect("a valid trust domain");
    let chain = external::read_certificates(&String::from_utf8_lossy(bytes), "chain");
    let chain = chain.unwrap_or_else(|_| vec![bytes.to_vec()]);
    external::build_path(&chain, &chain, &domain, now).is_ok()
}
