//! The catalog as the simulated proxies of one region see it.

use mesh::{
    identity::{SpiffeId, TrustDomain},
    model::{
        CatalogResource, CatalogUpdate, Cursor, Endpoint, EndpointState, EndpointTransport, ExportAudience, Gateway,
        Labels, Locality, Port, Protocol, RegionStatus, Service, ServiceName, Timestamp, View,
    },
};

use crate::wan::{
    scenario::Scenario,
    topology::{Region, Replica, service_name},
};

pub(super) fn service_of(hop: u8) -> anyhow::Result<ServiceName> {
    Ok(format!("{}.shop", service_name(hop)).parse()?)
}

pub(super) fn locality_of(region: Region, zone: &str) -> anyhow::Result<Locality> {
    Ok(Locality {
        region: region.name().parse()?,
        zone: zone.parse()?,
    })
}

pub(super) fn build_view(scenario: &Scenario, region: Region, replicas: &[Replica]) -> anyhow::Result<View> {
    let identity = SpiffeId::parse("spiffe://lab/ns/shop/sa/pay")?;
    let mut upserts = Vec::new();
    for hop in 0..=scenario.relays {
        upserts.push(CatalogResource::Service(Service {
            name: service_of(hop)?,
            ports: vec![Port {
                name: "http".to_owned(),
                number: 80,
                protocol: Protocol::Http,
            }],
            virtual_ips: Vec::new(),
            origins: vec![region.name().parse()?],
            created_at: Timestamp(0),
            conflict: String::new(),
            peer_ports: Vec::new(),
            headless: false,
            exported_to: ExportAudience::Nobody,
        }));
    }
    for replica in replicas {
        upserts.push(CatalogResource::from(Endpoint {
            id: replica.to_string().parse()?,
            service: service_of(replica.hop)?,
            locality: locality_of(replica.region, scenario.zone_of(*replica))?,
            cluster: replica.region.name().parse()?,
            address: replica.machine().address().into(),
            inbound_port: 15006,
            state: EndpointState::Ready,
            weight: 100,
            capacity_rps: 0,
            labels: Labels::default(),
            identity: identity.clone(),
            ports: vec![80],
            unverified: false,
            hostname: String::new(),
            transport: EndpointTransport::MutualTls,
        }));
    }
    for peer in Region::ALL.into_iter().filter(|peer| *peer != region) {
        upserts.push(CatalogResource::Gateway(Gateway {
            id: peer.name().parse()?,
            region: peer.name().parse()?,
            cluster: peer.name().parse()?,
            address: format!("{}:15443", peer.control_machine().address()),
            state: EndpointState::Ready,
            identity: identity.clone(),
        }));
        upserts.push(CatalogResource::Region(RegionStatus {
            region: peer.name().parse()?,
            trust_domain: TrustDomain::parse(peer.name())?,
            round_trip: Some(region.round_trip(peer)),
            heard_at: Timestamp(0),
            connected: true,
        }));
    }
    Ok(View::default().with_update(CatalogUpdate {
        region: region.name().parse()?,
        held: Cursor::default(),
        full: false,
        upserts,
        removed: Vec::new(),
        committed_at: None,
    }))
}
