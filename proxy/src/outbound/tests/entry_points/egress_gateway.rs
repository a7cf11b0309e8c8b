//! Tests traffic through an egress gateway. All hosts are loopback listeners of the test.

use std::sync::atomic::Ordering;

use mesh::{
    model::Protocol,
    route::{EGRESS_GATEWAY_PORT, EgressAddressFilter},
};

use super::{outside::TlsEchoServer, *};
use crate::{
    outbound::EgressGatewayConfig,
    testing::{TestApplication, TestWorkload},
};

const HOST: &str = "vendor.test";
const GATEWAY: &str = "egress-gateway.shop";
const ENTRIES: [ProxyEntryPoint; 4] = [
    ProxyEntryPoint::HttpProxy,
    ProxyEntryPoint::Connect,
    ProxyEntryPoint::Upstream,
    ProxyEntryPoint::Capture(LOOPBACK),
];

/// Starts a gateway that may connect to `allowed` ranges, and a client whose only allowed host is `server`.
async fn start_gateway_and_client(
    world: &mut ProxyTestMesh,
    server: &TestApplication,
    allowed: &[&str],
) -> (TestWorkload, EntryPointClient) {
    let (port, endpoints) = (server.address.port(), json!([{"address": "127.0.0.1"}]));
    let ports = json!([{"number": port, "name": "main"}]);
    let entry = json!({"hosts": [HOST], "resolution": "STATIC", "ports": ports, "endpoints": endpoints});
    world.resources.push(build_istio_object("ServiceEntry", &entry));
    let policy = json!({"default": "deny", "gateway": GATEWAY});
    world.put_object("isthmus.dev/v1", "EgressPolicy", "default", &policy);
    world.add_service(GATEWAY, EGRESS_GATEWAY_PORT, Protocol::Tcp);
    let unused = world.start_application("unused").await;
    let gateway = world.start_workload("out-1", GATEWAY, "eu", unused);
    let config = EgressGatewayConfig {
        service: GATEWAY.parse().unwrap(),
        addresses: EgressAddressFilter {
            internal: Vec::new(),
            allowed: allowed.iter().map(|range| range.parse().unwrap()).collect(),
        },
    };
    let outbound = world.start_client_proxy(ProxyTestMesh::outbound_config());
    outbound.serve_as_egress_gateway(config, &gateway.inbound);
    (gateway, EntryPointClient::start(world, HOST, port))
}

#[tokio::test]
async fn calls_take_the_gateway_and_fail_without_it() {
    let mut world = ProxyTestMesh::new();
    let server = world.start_application("vendor").await;
    let (gateway, client) = start_gateway_and_client(&mut world, &server, &["127.0.0.1"]).await;
    client.assert_responses(&ENTRIES, ("/", ""), (200, "vendor")).await;
    gateway.tasks.shutdown().trigger();
    gateway.tasks.join(TEST_TIMEOUT).await.unwrap();
    let served = server.requests.load(Ordering::Relaxed);
    for entry in ENTRIES {
        let response = client.get(entry, "/", "").await;
        assert!(
            response.is_empty() || response.starts_with("HTTP/1.1 502"),
            "{response}"
        );
    }
    assert_eq!(server.requests.load(Ordering::Relaxed), served);
}

#[tokio::test]
async fn gateway_refuses_loopback_unless_it_is_listed() {
    let mut world = ProxyTestMesh::new();
    let server = world.start_application("vendor").await;
    let (_gateway, client) = start_gateway_and_client(&mut world, &server, &[]).await;
    let expected = (403, "egress_gateway.allowed_ranges");
    client.assert_responses(&ENTRIES[..1], ("/", ""), expected).await;
    assert_eq!(server.requests.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn gateway_originates_tls() {
    let mut world = ProxyTestMesh::new();
    let server = TlsEchoServer::start(&world, HOST).await;
    let tls = json!({"mode": "SIMPLE", "caCertificates": server.roots.path()});
    let rule = json!({"host": HOST, "trafficPolicy": {"tls": tls}});
    world.resources.push(build_istio_object("DestinationRule", &rule));
    let (_gateway, client) = start_gateway_and_client(&mut world, &server.application, &["127.0.0.1"]).await;
    client.assert_responses(&ENTRIES, ("/a", ""), (200, "GET /a")).await;
}
