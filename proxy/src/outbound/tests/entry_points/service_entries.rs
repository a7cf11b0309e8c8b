//! Tests of a Sidecar's `REGISTRY_ONLY`, and of the endpoints and retries of a ServiceEntry.

use std::sync::atomic::Ordering;

use super::*;
use crate::testing::TestApplication;

const HOST: &str = "vendor.test";
const BY_NAME: [ProxyEntryPoint; 3] = [
    ProxyEntryPoint::HttpProxy,
    ProxyEntryPoint::Connect,
    ProxyEntryPoint::Upstream,
];

/// A ServiceEntry for port 80 with one local endpoint for each port and weight.
fn build_service_entry(endpoints: &[(u16, u32)]) -> CatalogResource {
    let build =
        |(port, weight): &(u16, u32)| json!({"address": "127.0.0.1", "ports": {"http": port}, "weight": weight});
    let endpoints: Vec<_> = endpoints.iter().map(build).collect();
    let ports = json!([{"number": 80, "name": "http"}]);
    let spec = json!({"hosts": [HOST], "resolution": "STATIC", "ports": ports, "endpoints": endpoints});
    build_istio_object("ServiceEntry", &spec)
}

fn build_retry_rule(retries: &Value) -> CatalogResource {
    let http = json!([{"retries": retries, "route": [{"destination": {"host": HOST}}]}]);
    build_istio_object("VirtualService", &json!({"hosts": [HOST], "http": http}))
}

/// Starts a server that reads a request and the 4 bytes of a POST's body, and responds with `status` and those bytes.
async fn start_server(world: &ProxyTestMesh, status: &'static str) -> TestApplication {
    let serve = move |mut stream: TcpStream, requests: Arc<std::sync::atomic::AtomicU64>| async move {
        let (head, mut body) = (read_head(&mut stream).await, *b"none");
        // The proxy may connect before the client speaks, and then closes that connection.
        if head.is_empty() {
            return;
        }
        if head.starts_with("POST") {
            stream.read_exact(&mut body).await.unwrap();
        }
        requests.fetch_add(1, Ordering::Relaxed);
        let head = format!("HTTP/1.1 {status}\r\ncontent-length: 4\r\n\r\n");
        stream.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
    };
    world.start_custom_application(serve).await
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_only_blocks_unknown_hosts_through_every_entry_point() {
    let mut world = ProxyTestMesh::new();
    let (known, unknown) = (
        start_server(&world, "200 OK").await,
        TcpListener::bind((LOOPBACK, 0)).await.unwrap(),
    );
    let sidecar = json!({"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}});
    world.resources.push(build_istio_object("Sidecar", &sidecar));
    world.resources.push(build_service_entry(&[(known.address.port(), 1)]));
    let captured = ProxyEntryPoint::Capture(LOOPBACK);

    let allowed = EntryPointClient::start(&mut world, HOST, 80);
    allowed.assert_responses(&BY_NAME, ("/", ""), (200, "none")).await;

    let denied = EntryPointClient {
        host: "localhost",
        port: unknown.local_addr().unwrap().port(),
        ..allowed
    };
    let entries = [ProxyEntryPoint::HttpProxy, ProxyEntryPoint::Connect, captured];
    denied
        .assert_responses(&entries, ("/", ""), (403, "egress-denied"))
        .await;
    let response = denied.get(ProxyEntryPoint::HttpProxy, "/", "").await;
    assert!(response.contains("Sidecar shop/it does not allow it"), "{response}");
    // Opaque bytes, and a TLS record that names no host.
    for sent in [&b"\0\0\0\x08opaque\r\n"[..], b"\x16\x03\x01\0\x04\x01\0\0\0"] {
        let mut stream = denied.connect(captured).await.unwrap();
        stream.write_all(sent).await.unwrap();
        assert_eq!(read_until_closed(&mut stream).await, "");
    }
    assert!(
        unknown.into_std().unwrap().accept().is_err(),
        "the unknown host was dialed"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_are_tried_until_one_connects() {
    let mut world = ProxyTestMesh::new();
    let server = start_server(&world, "200 OK").await;
    // A socket that is bound and does not listen refuses connections.
    let closed = [(); 5].map(|()| tokio::net::TcpSocket::new_v4().unwrap());
    let mut endpoints = vec![(server.address.port(), 1)];
    for socket in &closed {
        socket.bind((LOOPBACK, 0).into()).unwrap();
        endpoints.push((socket.local_addr().unwrap().port(), 1_000_000));
    }
    world.resources.push(build_service_entry(&endpoints));
    let caller = EntryPointClient::start(&mut world, HOST, 80);
    caller.assert_responses(&BY_NAME, ("/", ""), (200, "none")).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_replays_the_body_to_another_endpoint() {
    let mut world = ProxyTestMesh::new();
    let (failing, healthy) = (
        start_server(&world, "503 Busy").await,
        start_server(&world, "200 OK").await,
    );
    let endpoints = [(failing.address.port(), u32::MAX), (healthy.address.port(), 1)];
    world.resources.push(build_service_entry(&endpoints));
    world
        .resources
        .push(build_retry_rule(&json!({"attempts": 1, "retryOn": "5xx"})));
    let caller = EntryPointClient::start(&mut world, HOST, 80);
    for entry in BY_NAME {
        let mut stream = caller.connect(entry).await.unwrap();
        let head = caller.request(entry, "/", "Content-Length: 4\r\nConnection: close\r\n");
        let request = head.replacen("GET", "POST", 1) + "body";
        stream.write_all(request.as_bytes()).await.unwrap();
        let response = read_until_closed(&mut stream).await;
        assert!(
            response.starts_with("HTTP/1.1 200") && response.ends_with("body"),
            "{entry:?}: {response}"
        );
    }
    assert_eq!(
        [&failing, &healthy].map(|server| server.requests.load(Ordering::Relaxed)),
        [3, 3]
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_follow_attempts_and_retry_on_and_skip_malformed_responses() {
    for (status, expected, requests) in [("503 Busy", 503, 3), ("500 Bug", 500, 1), ("abc Malformed", 502, 1)] {
        let mut world = ProxyTestMesh::new();
        let server = start_server(&world, status).await;
        world.resources.push(build_service_entry(&[(server.address.port(), 1)]));
        world
            .resources
            .push(build_retry_rule(&json!({"attempts": 2, "retryOn": "gateway-error"})));
        let caller = EntryPointClient::start(&mut world, HOST, 80);
        caller.assert_responses(&BY_NAME[..1], ("/", ""), (expected, "")).await;
        assert_eq!(server.requests.load(Ordering::Relaxed), requests, "{status}");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attempt_that_exceeds_the_per_try_timeout_is_retried() {
    let mut world = ProxyTestMesh::new();
    let server = start_silent_server(&world).await;
    world.resources.push(build_service_entry(&[(server.address.port(), 1)]));
    world.resources.push(build_retry_rule(
        &json!({"attempts": 2, "perTryTimeout": "20ms", "retryOn": "reset"}),
    ));
    let caller = EntryPointClient::start(&mut world, HOST, 80);
    caller.assert_responses(&BY_NAME[..1], ("/", ""), (504, "20ms")).await;
    let page = world.metrics.render();
    assert!(
        page.contains("isthmus_outbound_retries_total{reason=\"timed-out\"} 2"),
        "{page}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test]
async fn sidecar_selects_a_client_by_its_current_labels() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("outside").await;
    let spec = json!({
        "workloadSelector": {"labels": {"role": "locked"}}, "outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"},
    });
    world.put_object("networking.istio.io/v1", "Sidecar", "locked", &spec);
    let client = EntryPointClient::start(&mut world, "localhost", application.address.port());
    for (role, status) in [("free", 200), ("locked", 403), ("free", 200)] {
        client.proxy.set_labels([("role", role)].into_iter().collect());
        let entries = [ProxyEntryPoint::HttpProxy];
        client.assert_responses(&entries, ("/", ""), (status, "")).await;
    }
    world.tasks.shutdown().trigger();
}

fn build_destination_rule(policy: &Value) -> CatalogResource {
    build_istio_object("DestinationRule", &json!({"host": HOST, "trafficPolicy": policy}))
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_verifies_listed_names_and_fails_without_a_requested_protection() {
    for (name, key, value, expected) in [
        (
            "other.test",
            "subjectAltNames",
            json!(["other.test"]),
            (200, "over TLS"),
        ),
        (HOST, "subjectAltNames", json!(["other.test"]), (502, "TLS: ")),
        (HOST, "insecureSkipVerify", json!(true), (200, "over TLS")),
        ("other.test", "insecureSkipVerify", json!(true), (502, "TLS: ")),
        (HOST, "credentialName", json!("client"), (502, "tls.credentialName")),
        (HOST, "caCrl", json!("crl.pem"), (502, "tls.caCrl")),
        (HOST, "mode", json!("ISTIO_MUTUAL"), (502, "ISTIO_MUTUAL")),
    ] {
        let mut world = ProxyTestMesh::new();
        let server = outside::TlsEchoServer::start(&world, name).await;
        let mut tls = json!({"mode": "SIMPLE", "caCertificates": server.roots.path()});
        tls[key] = value;
        world
            .resources
            .push(build_service_entry(&[(server.application.address.port(), 1)]));
        world.resources.push(build_destination_rule(&json!({"tls": tls})));
        let caller = EntryPointClient::start(&mut world, HOST, 80);
        caller.assert_responses(&BY_NAME[..1], ("/", ""), expected).await;
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consecutive_errors_eject_an_external_endpoint() {
    let mut world = ProxyTestMesh::new();
    let failing = start_server(&world, "500 Bug").await;
    let healthy = start_server(&world, "200 OK").await;
    let endpoints = [(failing.address.port(), u32::MAX), (healthy.address.port(), 1)];
    let policy = json!({"outlierDetection": {"consecutive5xxErrors": 2, "baseEjectionTime": "1h"}});
    world
        .resources
        .extend([build_service_entry(&endpoints), build_destination_rule(&policy)]);
    let caller = EntryPointClient::start(&mut world, HOST, 80);
    caller.assert_responses(&BY_NAME[..2], ("/", ""), (500, "")).await;
    caller.assert_responses(&BY_NAME, ("/", ""), (200, "")).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_pool_limits_requests_to_an_external_host() {
    let mut world = ProxyTestMesh::new();
    let server = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
    let entry = build_service_entry(&[(server.local_addr().unwrap().port(), 1)]);
    let policy = json!({"connectionPool": {"http": {"http2MaxRequests": 1}}});
    world.resources.extend([entry, build_destination_rule(&policy)]);
    let caller = EntryPointClient::start(&mut world, HOST, 80);
    let mut first = caller.connect(BY_NAME[0]).await.unwrap();
    first
        .write_all(caller.request(BY_NAME[0], "/", "").as_bytes())
        .await
        .unwrap();
    let _unanswered = tokio::time::timeout(TEST_TIMEOUT, server.accept()).await.unwrap();
    caller
        .assert_responses(&BY_NAME, ("/", ""), (503, "http2MaxRequests"))
        .await;
    world.tasks.shutdown().trigger();
}
