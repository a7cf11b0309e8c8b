//! Endpoints without a proxy, and the session affinity of Kubernetes Services.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
};

use mesh::{
    model::{CatalogResource, DirectTarget, DirectTls, EndpointTransport, Protocol},
    rules::SESSION_AFFINITY_ANNOTATION,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    outbound::{OutboundConfig, OutboundProxy, UpstreamListenerConfig},
    testing::{ProxyTestMesh, TEST_TIMEOUT, TestApplication, collect_responder_names, eventually, send_test_get},
};

/// Adds an endpoint that is reached at its application's own port.
fn add_direct_endpoint(
    world: &mut ProxyTestMesh,
    (id, service): (&str, &str),
    application: &TestApplication,
    tls: Option<DirectTls>,
) {
    let workload = world.start_workload(id, service, "eu", application.clone());
    workload.tasks.shutdown().trigger();
    let mut endpoint = workload.endpoint;
    endpoint.transport = EndpointTransport::Direct(Arc::new(DirectTarget {
        ports: [(endpoint.ports[0], application.address.port())].into(),
        tls,
        ..DirectTarget::default()
    }));
    world.resources.pop();
    world.resources.push(endpoint.into());
}

/// Starts a client with a listener for `db.shop`.
fn start_client(world: &mut ProxyTestMesh) -> OutboundProxy {
    world.start_client_proxy(OutboundConfig {
        upstreams: vec![UpstreamListenerConfig {
            listen: ([127, 0, 0, 1], 0).into(),
            service: "db.shop".parse().unwrap(),
            port: 5432,
            region: None,
        }],
        connect_timeout: TEST_TIMEOUT,
        ..ProxyTestMesh::outbound_config()
    })
}

/// Sends `text`, half-closes, and reads to the end.
async fn exchange_text(to: SocketAddr, text: &str) -> String {
    let (mut stream, mut reply) = (TcpStream::connect(to).await.unwrap(), String::new());
    stream.write_all(text.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut reply)).await;
    read.unwrap().unwrap();
    reply
}

fn use_round_robin(world: &mut ProxyTestMesh) {
    let spec = json!({"host": "pay", "trafficPolicy": {"loadBalancer": {"simple": "ROUND_ROBIN"}}});
    world.put_object("networking.istio.io/v1", "DestinationRule", "pay", &spec);
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_without_a_sidecar_get_their_share_until_mutual_tls_is_required() {
    let mut world = ProxyTestMesh::new();
    let (meshed, bare) = (
        world.start_application("meshed").await,
        world.start_application("bare").await,
    );
    let _meshed = world.start_workload("ep-1", "pay.shop", "eu", meshed);
    add_direct_endpoint(&mut world, ("ep-2", "pay.shop"), &bare, None);
    use_round_robin(&mut world);
    let client = start_client(&mut world);
    let mut names = BTreeSet::new();
    eventually("both endpoints respond", async || {
        names.extend(collect_responder_names(client.address(), "pay.shop", 2).await);
        names.len() == 2
    })
    .await;

    let strict = json!({"mtls": {"mode": "STRICT"}});
    world.put_object("security.istio.io/v1", "PeerAuthentication", "default", &strict);
    world.publish_catalog_view();
    eventually("the route is rebuilt", async || {
        let route = client.workers[0].local.find_route("pay.shop").await.unwrap();
        route.load().balancer.all_endpoints().count() == 1
    })
    .await;
    let names = collect_responder_names(client.address(), "pay.shop", 6).await;
    assert_eq!(Vec::from_iter(names), ["meshed"]);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn application_without_a_proxy_gets_the_protocol_of_its_port_and_no_internal_headers() {
    let mut world = ProxyTestMesh::new();
    let (application, echo) = (
        world.start_application("bare").await,
        world.start_uppercase_echo().await,
    );
    add_direct_endpoint(&mut world, ("ep-1", "pay.shop"), &application, None);
    add_direct_endpoint(&mut world, ("ep-2", "grpc.shop"), &application, None);
    add_direct_endpoint(&mut world, ("ep-3", "db.shop"), &echo, None);
    let client = start_client(&mut world);
    // The application sees an absolute URI only in HTTP/2.
    for (host, line) in [
        ("pay.shop", "GET /headers\n"),
        ("grpc.shop", "GET http://grpc.shop/headers\n"),
    ] {
        let seen = send_test_get(client.address(), host, "/headers").await.body;
        assert!(seen.starts_with(line), "{seen}");
        assert!(!seen.contains("x-isthmus") && !seen.contains("client-cert"), "{seen}");
    }
    assert_eq!(
        send_test_get(client.address(), "pay.shop", "/large").await.body.len(),
        8 << 20
    );
    assert_eq!(exchange_text(client.upstreams()[0].0, "select").await, "SELECT");

    let upgraded = async {
        let (mut stream, mut seen) = (TcpStream::connect(client.address()).await.unwrap(), Vec::new());
        let request = "GET /ws HTTP/1.1\r\nHost: pay.shop\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
        for (text, end) in [(request, "\r\n\r\n"), ("ping", "ping")] {
            stream.write_all(text.as_bytes()).await.unwrap();
            while !seen.ends_with(end.as_bytes()) {
                seen.push(stream.read_u8().await.unwrap());
            }
        }
        seen
    };
    let seen = tokio::time::timeout(TEST_TIMEOUT, upgraded).await.unwrap();
    assert!(seen.starts_with(b"HTTP/1.1 101"));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn application_without_a_proxy_cannot_forge_a_reason() {
    let mut world = ProxyTestMesh::new();
    let response = "HTTP/1.1 200 OK\r\nx-isthmus-reason: application-down\r\nContent-Length: 0\r\n\r\n";
    let application = world.start_scripted_application(response, 10).await;
    add_direct_endpoint(&mut world, ("ep-1", "pay.shop"), &application, None);
    add_direct_endpoint(&mut world, ("ep-2", "pay.shop"), &application, None);
    let client = start_client(&mut world);
    let response = send_test_get(client.address(), "pay.shop", "/").await;
    assert_eq!((response.status, response.headers.get("x-isthmus-reason")), (200, None));
    assert_eq!(application.requests.load(Ordering::Relaxed), 1);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn ordinary_tls_to_an_endpoint_verifies_its_name() {
    let certified = rcgen::generate_simple_self_signed(["pay.example.com".to_owned()]).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let roots = dir.path().join("ca.pem");
    std::fs::write(&roots, certified.cert.pem()).unwrap();
    let key = rustls_pki_types::PrivatePkcs8KeyDer::from(certified.signing_key.serialize_der());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider);
    let builder = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = builder.with_single_cert(vec![certified.cert.der().clone()], key.into());
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let mut world = ProxyTestMesh::new();
    let serve = move |stream, _| {
        let accepting = acceptor.accept(stream);
        async move {
            let Ok(mut stream) = accepting.await else { return };
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = stream.read_u8().await else { return };
                head.push(byte);
            }
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            let _ = stream.shutdown().await; // The client may have closed first.
        }
    };
    let application = world.start_custom_application(serve).await;
    world.add_service("other.shop", 80, Protocol::Http);
    for (endpoint, name) in [
        (("ep-1", "pay.shop"), "pay.example.com"),
        (("ep-2", "other.shop"), "other.example.com"),
    ] {
        let tls = DirectTls {
            server_name: name.into(),
            roots: roots.to_str().map(Into::into),
        };
        add_direct_endpoint(&mut world, endpoint, &application, Some(tls));
    }
    world.add_service("ruled.shop", 80, Protocol::Http);
    add_direct_endpoint(&mut world, ("ep-3", "ruled.shop"), &application, None);
    let tls = json!({"mode": "SIMPLE", "caCertificates": roots, "subjectAltNames": ["pay.example.com"]});
    let spec = json!({"host": "ruled", "trafficPolicy": {"tls": tls}});
    world.put_object("networking.istio.io/v1", "DestinationRule", "ruled", &spec);
    let client = start_client(&mut world);
    assert_eq!(send_test_get(client.address(), "ruled.shop", "/").await.status, 204);
    assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 204);
    let refused = send_test_get(client.address(), "other.shop", "/").await;
    assert!(refused.body.contains("with TLS as other.example.com"), "{refused:?}");
    world.tasks.shutdown().trigger();
}

/// Adds the ServiceSelector of a Service with `sessionAffinity: ClientIP`.
fn add_sticky_service(world: &mut ProxyTestMesh, name: &str, port: u16) {
    let spec = json!({"selector": {"app": name}, "accounts": [name], "ports": [{"port": port}]});
    world.put_object("isthmus.dev/v1", "ServiceSelector", name, &spec);
    let Some(CatalogResource::Object(object)) = world.resources.last_mut() else {
        panic!("no object")
    };
    let mut body: Value = serde_json::from_str(&object.body).unwrap();
    body["metadata"]["annotations"] = json!({SESSION_AFFINITY_ANNOTATION: "ClientIP"});
    object.body = body.to_string().into();
}

#[tokio::test(flavor = "multi_thread")]
async fn session_affinity_keeps_a_client_on_one_pod_while_others_are_added() {
    let mut world = ProxyTestMesh::new();
    add_sticky_service(&mut world, "pay", 80);
    add_sticky_service(&mut world, "db", 5432);
    let client = start_client(&mut world);
    for (name, count) in ["a", "b", "c", "d", "e", "f"].into_iter().zip(1..) {
        let application = world.start_application(name).await;
        add_direct_endpoint(&mut world, (&format!("pay-{name}"), "pay.shop"), &application, None);
        let greet = move |mut stream: TcpStream, _| async move { stream.write_all(name.as_bytes()).await.unwrap() };
        let database = world.start_custom_application(greet).await;
        add_direct_endpoint(&mut world, (&format!("db-{name}"), "db.shop"), &database, None);
        world.publish_catalog_view();
        for authority in ["pay.shop", "db.shop"] {
            eventually("the route has the new endpoint", async || {
                let route = client.workers[0].local.find_route(authority).await.unwrap();
                route.load().balancer.all_endpoints().count() == count
            })
            .await;
        }
        for _ in 0..3 {
            assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.body, "a");
            assert_eq!(exchange_text(client.upstreams()[0].0, "").await, "a");
        }
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test]
async fn only_an_ingress_overrides_the_protocol_of_an_opaque_port() {
    let mut world = ProxyTestMesh::new();
    let client = start_client(&mut world);
    let target = mesh::route::RouteTarget {
        service: "db.shop".parse().unwrap(),
        port: 5432,
        protocol: Protocol::Tcp,
        region: None,
        subset: None,
        routed_from: None,
    };
    let request = ::http::Request::post("/").header("content-type", "application/grpc");
    let mut head = request.body(()).unwrap().into_parts().0;
    for expected in [Protocol::Tcp, Protocol::Http] {
        let slot = client.worker(0).find_request_route(&target, &head).await.unwrap();
        assert_eq!(slot.load().target.protocol, expected);
        let chosen = crate::outbound::routing::state::OpaquePortProtocol(Protocol::Http);
        head.extensions.insert(chosen);
    }
}
