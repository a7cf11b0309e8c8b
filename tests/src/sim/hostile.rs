//! Simulates a malicious peer that sends records it does not own. Deterministic, no I/O.

use mesh::model::{CatalogResource, Endpoint, EndpointState, Labels, Locality};
use proto::registry::v1 as pb;

use super::node_id::{REGIONS, build_trust_domain, region_from_index};

/// The ID prefix of forged endpoints.
pub(crate) const FORGED: &str = "ep-forged";

/// Adds forged endpoints to a peer update, attributed to each region other than the sender.
pub(crate) fn add_forged_endpoints(from: u8, to: u8, update: &mut pb::Update) {
    for owner in 0..REGIONS.len() as u8 {
        if owner == from {
            continue;
        }
        // Forge each endpoint twice: with a SPIFFE ID in the sender's trust domain, and in that of the region it is
        // attributed to.
        for (identity, name) in [(from, "by"), (owner, "of")] {
            let endpoint = Endpoint {
                id: format!("{FORGED}-{name}-{from}-{to}-{owner}").parse().unwrap(),
                service: "s0.shop".parse().unwrap(),
                locality: Locality {
                    region: region_from_index(owner),
                    zone: "a".parse().unwrap(),
                },
                cluster: format!("{}-1", REGIONS[usize::from(owner)]).parse().unwrap(),
                address: [203, 0, 113, 66].into(),
                inbound_port: 15006,
                state: EndpointState::Ready,
                weight: 100,
                capacity_rps: 0,
                labels: Labels::default(),
                identity: format!("spiffe://{}/ns/shop/sa/pay", build_trust_domain(identity))
                    .parse()
                    .unwrap(),
                ports: vec![80],
                unverified: false,
                hostname: String::new(),
                transport: mesh::model::EndpointTransport::MutualTls,
            };
            update.upserts.push(CatalogResource::from(endpoint).into());
        }
    }
}
