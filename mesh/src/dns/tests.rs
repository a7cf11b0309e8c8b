//! DNS tests: table tests of the naming rules, and real queries over UDP and TCP.

mod cluster_local;
mod names;
mod wire;

use std::net::IpAddr;

use crate::{
    identity::SpiffeId,
    model::{
        CatalogResource, CatalogUpdate, ClusterId, Cursor, Endpoint, EndpointState, Incarnation, Locality, Port,
        Protocol, RegionId, Revision, Service, ServiceName, Timestamp, TrafficOverride, View, compute_virtual_ips,
    },
};

fn build_locality(region: &str, zone: &str) -> Locality {
    Locality {
        region: RegionId::parse(region).unwrap(),
        zone: zone.parse().unwrap(),
    }
}

fn build_test_service(name: &str, headless: bool, ports: &[(&str, u16)]) -> Service {
    let name = ServiceName::parse(name).unwrap();
    Service {
        virtual_ips: if headless {
            Vec::new()
        } else {
            compute_virtual_ips(&name, 0).to_vec()
        },
        name,
        ports: ports
            .iter()
            .map(|(name, number)| Port {
                name: (*name).to_owned(),
                number: *number,
                protocol: Protocol::Tcp,
            })
            .collect(),
        origins: vec![RegionId::parse("eu").unwrap()],
        created_at: Timestamp(1),
        conflict: String::new(),
        peer_ports: Vec::new(),
        headless,
        exported_to: crate::model::ExportAudience::Nobody,
    }
}

/// Builds an endpoint in zone `<region>-a`, or `<region>-b` if its unique `id` ends in `-b`.
pub(super) fn build_test_endpoint(
    service: &str,
    id: &str,
    region: &str,
    address: &str,
    state: EndpointState,
) -> Endpoint {
    let zone = if id.ends_with("-b") { "b" } else { "a" };
    Endpoint {
        id: id.parse().unwrap(),
        service: ServiceName::parse(service).unwrap(),
        locality: build_locality(region, &format!("{region}-{zone}")),
        cluster: ClusterId::parse(&format!("{region}-1")).unwrap(),
        address: address.parse().unwrap(),
        inbound_port: 15006,
        state,
        weight: 100,
        capacity_rps: 0,
        identity: SpiffeId::parse(&format!("spiffe://{region}/ns/shop/sa/x")).unwrap(),
        ports: vec![80],
        labels: Default::default(),
        unverified: false,
        hostname: String::new(),
        transport: crate::model::EndpointTransport::MutualTls,
    }
}

pub(super) fn build_test_view(resources: Vec<CatalogResource>) -> View {
    View::default().with_update(CatalogUpdate {
        region: RegionId::parse("eu").unwrap(),
        held: Cursor {
            incarnation: Incarnation(7),
            revision: Revision(42),
        },
        full: true,
        upserts: resources,
        removed: Vec::new(),
        committed_at: None,
    })
}

/// A view with the headless service `db.shop` in two regions, the regular service `pay.shop`, and some edge cases.
fn sample_view() -> View {
    use EndpointState::{Draining, Ready, Serving, Unhealthy};
    let mut named = build_test_endpoint("db.shop", "db-1", "eu", "10.0.0.1", Ready);
    named.hostname = "Web-0".to_owned();
    let mut twin = build_test_endpoint("db.shop", "db-1v6", "eu", "fd00::1", Ready);
    twin.hostname = "web-0".to_owned();
    let endpoints = [
        named,
        twin,
        build_test_endpoint("db.shop", "db-2-b", "eu", "10.0.0.2", Ready),
        build_test_endpoint("db.shop", "db-3", "us", "10.1.0.3", Ready),
        build_test_endpoint("db.shop", "db-4", "us", "10.1.0.4", Unhealthy),
        build_test_endpoint("pay.shop", "pay-1", "eu", "10.0.0.5", Serving),
        build_test_endpoint("pay.shop", "pay-2-b", "eu", "10.0.0.6", Ready),
        build_test_endpoint("pay.shop", "pay-3", "us", "10.1.0.7", Ready),
        build_test_endpoint("pay.shop", "pay-4", "eu", "10.0.0.8", Draining),
        build_test_endpoint("down.shop", "down-1", "eu", "10.0.0.9", Unhealthy),
    ];
    let services = [
        build_test_service("pay.shop", false, &[("http", 80), ("admin", 9000), ("", 70)]),
        build_test_service("db.shop", true, &[("pg", 5432), ("metrics", 9187)]),
        build_test_service("down.shop", true, &[("http", 80)]),
        build_test_service("idle.shop", false, &[("http", 80)]),
        // As in the MCS conformance suite: one port number with two protocols.
        build_test_service("both.shop", false, &[("tcp", 42), ("udp", 42)]),
    ];
    let services = services.into_iter().map(CatalogResource::Service);
    build_test_view(
        services
            .chain(endpoints.into_iter().map(CatalogResource::from))
            .collect(),
    )
}

fn derive_virtual_ips(name: &str) -> [IpAddr; 2] {
    compute_virtual_ips(&ServiceName::parse(name).unwrap(), 0)
}

pub(super) fn evacuation_override(region: &str, percent: u8) -> CatalogResource {
    CatalogResource::Override(TrafficOverride {
        id: "drill-1".parse().unwrap(),
        region: RegionId::parse(region).unwrap(),
        percent,
        expires_at: Timestamp(1_000),
        origin: RegionId::parse("eu").unwrap(),
        reason: String::new(),
    })
}
