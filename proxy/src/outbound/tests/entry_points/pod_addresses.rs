//! Captured connections to a pod's address that the view does not know.

use proto::registry::v1 as pb;

use super::*;
use crate::{
    inbound::{InboundService, ServedPort},
    outbound::egress::pod_address::{PodAddressDialer, PodAddressLookup, testing::FakePodSource},
    testing::{TestWorkload, eventually},
};

const CAPTURED: ProxyEntryPoint = ProxyEntryPoint::Capture(LOOPBACK);
const CLIENT_ID: &str = "URI=spiffe://eu/ns/shop/sa/web";
const FORGED: &str = "x-forwarded-client-cert: URI=spiffe://eu/ns/shop/sa/admin\r\n";

/// A server with the account `pay`, and a client that knows it only through the pod lookup.
struct PodPair {
    world: ProxyTestMesh,
    server: TestWorkload,
    client: EntryPointClient,
    pods: FakePodSource,
}

impl PodPair {
    /// A server that is no pod rejects connections to its address, as an earlier release does.
    async fn start(is_pod: bool) -> Self {
        let mut world = ProxyTestMesh::new();
        world.pod_address = is_pod.then_some(LOOPBACK);
        let application = world.start_application("pay").await;
        let server = world.start_workload("ep-1", "pay.shop", "eu", application);
        world.resources.pop();
        let ranges = vec![pb::PortRange { first: 1, last: 65_535 }];
        server.inbound.set_open_ports(pb::OpenPorts { ranges });
        let pods = FakePodSource::default();
        pods.put(LOOPBACK, server.endpoint.identity.clone());
        world.pod_dialer = Some(PodAddressDialer {
            lookup: PodAddressLookup::spawn(pods.clone(), Arc::clone(&world.contact), &world.tasks, &world.metrics),
            own_address: LOOPBACK,
            inbound_port: server.inbound.address().port(),
        });
        let client = EntryPointClient::start(&mut world, "localhost", server.application.address.port());
        Self {
            world,
            server,
            client,
            pods,
        }
    }

    async fn get_headers(&self) -> String {
        self.client.get(CAPTURED, "/headers", FORGED).await
    }

    fn set_identity(&self, account: &str) {
        self.pods.put(LOOPBACK, self.world.regions["eu"].id(account));
    }
}

impl Drop for PodPair {
    fn drop(&mut self) {
        self.world.tasks.shutdown().trigger();
    }
}

#[tokio::test]
async fn http_port_of_an_unknown_pod_gets_mutual_tls_and_is_parsed() {
    let pair = PodPair::start(true).await;
    for _ in 0..2 {
        let response = pair.get_headers().await;
        assert!(
            response.contains(CLIENT_ID) && !response.contains("sa/admin"),
            "{response}"
        );
    }
    assert_eq!(pair.pods.state.lock().calls.len(), 1);
}

#[tokio::test]
async fn port_without_a_service_is_reachable_under_strict_and_policies_apply() {
    let mut pair = PodPair::start(true).await;
    pair.server.inbound.set_services(Vec::new());
    let (api, strict) = ("security.istio.io/v1", json!({"mtls": {"mode": "STRICT"}}));
    pair.world.put_object(api, "PeerAuthentication", "default", &strict);
    for (account, is_allowed) in [("admin", false), ("web", true)] {
        let source = json!({"source": {"principals": [format!("eu/ns/shop/sa/{account}")]}});
        let allow = json!({"rules": [{"from": [source]}]});
        pair.world.put_object(api, "AuthorizationPolicy", "db", &allow);
        pair.world.publish_catalog_view();
        eventually("the policy decides by the client's identity", async || {
            pair.get_headers().await.starts_with("HTTP/1.1 200") == is_allowed
        })
        .await;
    }
}

#[tokio::test]
async fn port_that_a_network_policy_restricts_is_not_reached_through_the_inbound_port() {
    let pair = PodPair::start(true).await;
    pair.server.inbound.set_open_ports(pb::OpenPorts::default());
    assert!(pair.get_headers().await.contains(CLIENT_ID), "a service has the port");
    let counted = "isthmus_pod_plaintext_fallbacks_total{reason=\"unsupported\"}";
    assert!(!pair.world.metrics.render().contains(counted));
    pair.server.inbound.set_services(Vec::new());
    // The client connects to the port itself, where the network plugin decides.
    assert!(pair.get_headers().await.starts_with("HTTP/1.1 200"));
    assert!(pair.world.metrics.render().contains(counted));
}

#[tokio::test]
async fn opaque_connection_ends_when_its_port_becomes_http() {
    let pair = PodPair::start(true).await;
    pair.server.inbound.set_services(Vec::new());
    let mut stream = pair.client.connect(CAPTURED).await.unwrap();
    let request = pair.client.request(CAPTURED, "/", "");
    stream.write_all(request.as_bytes()).await.unwrap();
    assert!(read_head(&mut stream).await.starts_with("HTTP/1.1 200"));
    pair.server.inbound.set_services(vec![InboundService {
        service: pair.server.endpoint.service.clone(),
        endpoint: None,
        ports: vec![ServedPort {
            port: 80,
            protocol: mesh::model::Protocol::Http,
            application: pair.server.application.address,
        }],
        allow: None,
    }]);
    // Fails by its timeout if the connection stays open.
    read_until_closed(&mut stream).await;
    assert!(pair.get_headers().await.contains(CLIENT_ID));
}

#[tokio::test]
async fn wrong_identity_is_refused_and_a_reused_address_works_at_once() {
    let pair = PodPair::start(true).await;
    pair.set_identity("db");
    assert_eq!(pair.get_headers().await, "");
    let requests = &pair.server.application.requests;
    assert_eq!(requests.load(std::sync::atomic::Ordering::Relaxed), 0);
    // The cache still holds `db`.
    pair.set_identity("pay");
    assert!(pair.get_headers().await.contains(CLIENT_ID));
}

#[tokio::test]
async fn address_reused_by_a_pod_without_a_sidecar_gets_plain_text() {
    let pair = PodPair::start(true).await;
    assert!(pair.get_headers().await.contains(CLIENT_ID));
    pair.pods.state.lock().pods.clear();
    pair.server.tasks.shutdown().trigger();
    pair.server.tasks.join(TEST_TIMEOUT).await.unwrap();
    let response = pair.get_headers().await;
    assert!(
        response.starts_with("HTTP/1.1 200") && !response.contains(CLIENT_ID),
        "{response}"
    );
}

#[tokio::test]
async fn older_server_gets_plain_text_with_and_without_the_registry() {
    for is_down in [false, true] {
        let pair = PodPair::start(false).await;
        pair.pods.state.lock().is_down = is_down;
        for _ in 0..2 {
            let response = pair.get_headers().await;
            assert!(
                response.starts_with("HTTP/1.1 200") && !response.contains(CLIENT_ID),
                "{response}"
            );
        }
        let counted = "isthmus_pod_plaintext_fallbacks_total{reason=\"unsupported\"}";
        assert!(pair.world.metrics.render().contains(counted));
    }
}

#[tokio::test]
async fn older_server_that_closes_without_an_alert_gets_plain_text() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    let close_after_hello = |mut stream: TcpStream, _| async move {
        let _ = stream.read(&mut [0; 4096]).await;
    };
    let sidecar = world.start_custom_application(close_after_hello).await;
    let pods = FakePodSource::default();
    pods.put(LOOPBACK, world.regions["eu"].id("pay"));
    world.pod_dialer = Some(PodAddressDialer {
        lookup: PodAddressLookup::spawn(pods, Arc::clone(&world.contact), &world.tasks, &world.metrics),
        own_address: LOOPBACK,
        inbound_port: sidecar.address.port(),
    });
    let client = EntryPointClient::start(&mut world, "localhost", application.address.port());
    for _ in 0..2 {
        client.assert_responses(&[CAPTURED], ("/", ""), (200, "pay")).await;
    }
    let counted = "isthmus_pod_plaintext_fallbacks_total{reason=\"unsupported\"}";
    assert!(world.metrics.render().contains(counted));
    world.tasks.shutdown().trigger();
}

#[tokio::test]
async fn new_and_reused_addresses_get_mutual_tls_without_the_registry() {
    for is_reused in [false, true] {
        let pair = PodPair::start(true).await;
        if is_reused {
            pair.set_identity("db");
            assert_eq!(pair.get_headers().await, "");
        }
        pair.pods.state.lock().is_down = true;
        assert!(pair.get_headers().await.contains(CLIENT_ID), "{is_reused}");
    }
}

#[tokio::test]
async fn without_the_registry_plain_text_never_follows_a_failed_handshake_under_strict() {
    for (mode, has_sidecar, is_served) in [
        ("STRICT", true, false),
        ("STRICT", false, true),
        ("PERMISSIVE", true, true),
    ] {
        let mut world = ProxyTestMesh::new();
        world.pod_address = Some(LOOPBACK);
        world.put_object(
            "security.istio.io/v1",
            "PeerAuthentication",
            "default",
            &json!({"mtls": {"mode": mode}}),
        );
        let application = world.start_application("pay").await;
        // Its certificate is from another trust domain.
        let server = world.start_workload("ep-1", "pay.shop", "us", application);
        world.resources.pop();
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind((LOOPBACK, 0).into()).unwrap();
        let inbound = if has_sidecar {
            server.inbound.address()
        } else {
            closed.local_addr().unwrap()
        };
        let pods = FakePodSource::default();
        pods.state.lock().is_down = true;
        world.pod_dialer = Some(PodAddressDialer {
            lookup: PodAddressLookup::spawn(pods, Arc::clone(&world.contact), &world.tasks, &world.metrics),
            own_address: LOOPBACK,
            inbound_port: inbound.port(),
        });
        let client = EntryPointClient::start(&mut world, "localhost", server.application.address.port());
        let response = client.get(CAPTURED, "/", "").await;
        assert_eq!(response.starts_with("HTTP/1.1 200"), is_served, "{mode}, {has_sidecar}");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test]
async fn pod_of_another_mesh_stays_reachable_without_the_registry() {
    let mut world = ProxyTestMesh::new();
    world.put_object(
        "security.istio.io/v1",
        "PeerAuthentication",
        "default",
        &json!({"mtls": {"mode": "STRICT"}}),
    );
    let application = world.start_application("pay").await;
    let foreign = world.start_custom_application(|mut stream, hellos| async move {
        let _ = stream.read(&mut [0; 4096]).await;
        hellos.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    });
    let (foreign, pods) = (foreign.await, FakePodSource::default());
    world.pod_dialer = Some(PodAddressDialer {
        lookup: PodAddressLookup::spawn(pods.clone(), Arc::clone(&world.contact), &world.tasks, &world.metrics),
        own_address: LOOPBACK,
        inbound_port: foreign.address.port(),
    });
    let client = EntryPointClient::start(&mut world, "localhost", application.address.port());
    eventually("the negative result expires", async || {
        client.assert_responses(&[CAPTURED], ("/", ""), (200, "pay")).await;
        pods.state.lock().is_down = true;
        foreign.requests.load(std::sync::atomic::Ordering::Relaxed) > 0
    })
    .await;
    world.tasks.shutdown().trigger();
}
