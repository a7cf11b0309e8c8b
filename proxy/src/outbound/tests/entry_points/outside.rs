//! Tests that rules for hosts outside the mesh apply through every way of entering the proxy.

use std::sync::atomic::Ordering;

use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use mesh::runtime::HyperExecutor;
use rustls::{ClientConfig, RootCertStore, ServerConfig, crypto::aws_lc_rs};
use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::{
    outbound::tests::pool,
    testing::{TestApplication, eventually},
};

const HOST: &str = "vendor.test";

/// A ServiceEntry that sends `port` of the host to a local test server.
fn build_service_entry(port: u16, server: &TestApplication) -> CatalogResource {
    let ports = json!([{"number": port, "name": "main", "targetPort": server.address.port()}]);
    let spec =
        json!({"hosts": [HOST], "resolution": "STATIC", "ports": ports, "endpoints": [{"address": "127.0.0.1"}]});
    build_istio_object("ServiceEntry", &spec)
}

fn build_egress_policy(allow: &[&str]) -> CatalogResource {
    let spec = json!({"default": "deny", "allow": allow});
    build_test_object("EgressPolicy", "isthmus.dev", &json!({}), &spec)
}

fn build_timeout_rule(host: &str) -> CatalogResource {
    let route = json!([{"destination": {"host": host}}]);
    let http = json!([{"match": [{"uri": {"prefix": "/slow"}}], "timeout": "20ms", "route": route}]);
    build_istio_object("VirtualService", &json!({"hosts": [host], "http": http}))
}

/// Starts a client for a host whose ServiceEntry points to `server`, and returns the entry points to test. The last one
/// is a captured connection to a different server on the same port, so only `Host` or the SNI identifies the host.
async fn start_client(world: &mut ProxyTestMesh, server: &TestApplication) -> (EntryPointClient, [ProxyEntryPoint; 5]) {
    let port = world.start_application("the original destination").await.address.port();
    world.resources.push(build_service_entry(port, server));
    let caller = EntryPointClient::start(world, HOST, port);
    let rules = caller.proxy.workers[0].egress.rules(&world.views.load());
    let entries = [
        ProxyEntryPoint::HttpProxy,
        ProxyEntryPoint::Connect,
        ProxyEntryPoint::Upstream,
        ProxyEntryPoint::Capture(rules.virtual_addresses(HOST).unwrap()[0]),
        ProxyEntryPoint::Capture(LOOPBACK),
    ];
    (caller, entries)
}

/// A TLS server that responds with the bytes that it received up to an empty line.
pub(super) struct TlsEchoServer {
    pub(super) application: TestApplication,
    connector: TlsConnector,
    pub(super) roots: tempfile::NamedTempFile,
}

impl TlsEchoServer {
    pub(super) async fn start(world: &ProxyTestMesh, name: &str) -> Self {
        let certified = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
        let roots = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(roots.path(), certified.cert.pem()).unwrap();
        let (certificate, provider) = (certified.cert.der().clone(), Arc::new(aws_lc_rs::default_provider()));
        let mut store = RootCertStore::empty();
        store.add(certificate.clone()).unwrap();
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let client = client.with_safe_default_protocol_versions().unwrap();
        let key = PrivatePkcs8KeyDer::from(certified.signing_key.serialize_der());
        let server = ServerConfig::builder_with_provider(provider);
        let server = server.with_safe_default_protocol_versions().unwrap();
        let server = server
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key.into());
        let acceptor = TlsAcceptor::from(Arc::new(server.unwrap()));
        let application = world.start_custom_application(move |stream, _| {
            let accepted = acceptor.accept(stream);
            async move {
                let Ok(mut stream) = accepted.await else { return };
                let body = format!("over TLS: {}", read_head(&mut stream).await);
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                // A connection that the proxy opened before the client spoke may already be closed.
                let _ = stream.write_all(response.as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });
        Self {
            application: application.await,
            connector: TlsConnector::from(Arc::new(client.with_root_certificates(store).with_no_client_auth())),
            roots,
        }
    }

    fn destination_rule(&self) -> CatalogResource {
        let tls = json!({"mode": "SIMPLE", "caCertificates": self.roots.path().to_str().unwrap()});
        build_istio_object("DestinationRule", &json!({"host": HOST, "trafficPolicy": {"tls": tls}}))
    }

    /// Sends a message over the client's own TLS session and returns the response.
    async fn call(&self, stream: TcpStream, name: &'static str) -> std::io::Result<String> {
        let mut stream = self.connector.connect(name.try_into().unwrap(), stream).await?;
        stream.write_all(b"hello\r\n\r\n").await?;
        Ok(read_until_closed(&mut stream).await)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_entry_has_the_same_effect_through_every_entry_point() {
    for objects in [vec![], vec![build_egress_policy(&[])], vec![build_timeout_rule(HOST)]] {
        let mut world = ProxyTestMesh::new();
        let server = world.start_application("the endpoint").await;
        world.resources.extend(objects);
        let (caller, entries) = start_client(&mut world, &server).await;
        caller
            .assert_responses(&entries, ("/", ""), (200, "the endpoint"))
            .await;
        caller
            .assert_responses(&entries, ("/headers", ""), (200, "host: vendor.test:"))
            .await;
        for entry in entries {
            let mut stream = caller.connect(entry).await.unwrap();
            let request = caller.request(entry, "/ws", "Connection: upgrade\r\nUpgrade: websocket\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            assert!(read_head(&mut stream).await.starts_with("HTTP/1.1 101"), "{entry:?}");
            stream.write_u8(7).await.unwrap();
            assert_eq!(stream.read_u8().await.unwrap(), 7, "{entry:?}");
        }
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_has_the_same_effect_through_every_entry_point() {
    let mut world = ProxyTestMesh::new();
    let server = start_silent_server(&world).await;
    world.resources.push(build_timeout_rule(HOST));
    let (caller, entries) = start_client(&mut world, &server).await;
    caller
        .assert_responses(&entries, ("/x/../slow", ""), (504, "20ms"))
        .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_is_originated_through_every_entry_point() {
    let mut world = ProxyTestMesh::new();
    let server = TlsEchoServer::start(&world, HOST).await;
    world.resources.push(server.destination_rule());
    let (caller, entries) = start_client(&mut world, &server.application).await;
    let request = ("/", "Authorization: secret\r\n");
    caller
        .assert_responses(&entries, request, (200, "over TLS: GET / "))
        .await;
    for entry in &entries[1..] {
        let stream = caller.connect(*entry).await.unwrap();
        let response = server.call(stream, HOST).await.unwrap();
        assert!(
            response.contains("over TLS: hello"),
            "encrypted once, {entry:?}: {response}"
        );
    }
    for entry in &entries[1..4] {
        let mut stream = caller.connect(*entry).await.unwrap();
        stream.write_all(b"*1 opaque\r\n\r\n").await.unwrap();
        assert!(
            read_until_closed(&mut stream).await.contains("over TLS: *1"),
            "{entry:?}"
        );
    }
    let spelled = EntryPointClient {
        host: "Vendor.TEST.",
        ..caller
    };
    let by_name = [entries[0], entries[1], entries[4]];
    spelled
        .assert_responses(&by_name, request, (200, "over TLS: GET / "))
        .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_request_is_still_subject_to_rules() {
    let mut world = ProxyTestMesh::new();
    let server = TlsEchoServer::start(&world, HOST).await;
    let original = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
    let port = original.local_addr().unwrap().port();
    let objects = [
        build_service_entry(port, &server.application),
        server.destination_rule(),
    ];
    world.resources.extend(objects);
    let (caller, entry) = (
        EntryPointClient::start(&mut world, HOST, port),
        ProxyEntryPoint::Capture(LOOPBACK),
    );

    let mut stream = caller.connect(entry).await.unwrap();
    let (mut early, _) = original.accept().await.unwrap();
    stream
        .write_all(caller.request(entry, "/", "").as_bytes())
        .await
        .unwrap();
    assert!(read_head(&mut stream).await.starts_with("HTTP/1.1 200"));
    assert_eq!(read_until_closed(&mut early).await, "", "nothing leaves in plain text");

    let mut stream = caller.connect(entry).await.unwrap();
    let (mut speaks_first, _) = original.accept().await.unwrap();
    speaks_first.write_all(b"220 ready\r\n\r\n").await.unwrap();
    assert_eq!(read_head(&mut stream).await, "220 ready\r\n\r\n");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn http2_reaches_the_endpoint_of_a_service_entry() {
    let mut world = ProxyTestMesh::new();
    let server = world.start_application("the endpoint").await;
    world.resources.push(build_timeout_rule(HOST));
    let (caller, entries) = start_client(&mut world, &server).await;
    for entry in &entries[1..] {
        let io = TokioIo::new(caller.connect(*entry).await.unwrap());
        let executor = HyperExecutor("client", world.tasks.clone());
        let (mut sender, connection) = hyper::client::conn::http2::handshake(executor, io).await.unwrap();
        world.tasks.spawn("client", ExitPolicy::Ignore, async move {
            let _ = connection.await; // Connection errors surface through the requests.
        });
        for _ in 0..2 {
            let request = http::Request::get(format!("http://{HOST}/")).body(Empty::<bytes::Bytes>::new());
            let response = sender.send_request(request.unwrap()).await.unwrap();
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(body, "the endpoint", "{entry:?}");
        }
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_beyond_the_limit_of_an_external_http2_server_get_more_connections() {
    let mut world = ProxyTestMesh::new();
    let server = pool::start_stream_limited_server(&world).await;
    // Without a rule, the proxy relays the connection, and the client sees the server's own limit.
    world.resources.push(build_timeout_rule(HOST));
    let (caller, _) = start_client(&mut world, &server).await;
    let address = caller.listen_as_captured((LOOPBACK, caller.port).into()).await;
    pool::assert_ten_streams_use_three_connections(address, &format!("http://{HOST}/"), &server).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_egress_policy_allows_a_name_only_at_its_own_address() {
    let mut world = ProxyTestMesh::new();
    let server = TlsEchoServer::start(&world, "localhost").await;
    let plain = world.start_application("the allowed host").await;
    world.resources.push(build_egress_policy(&["localhost"]));
    // No other test uses this address: their sockets in TIME_WAIT would occupy the ports that are bound below.
    let elsewhere = IpAddr::from([127, 0, 0, 83]);
    let entries = [
        ProxyEntryPoint::HttpProxy,
        ProxyEntryPoint::Connect,
        ProxyEntryPoint::Capture(elsewhere),
    ];
    let mut decoys = Vec::new();
    for address in [server.application.address, plain.address] {
        decoys.push(std::net::TcpListener::bind((elsewhere, address.port())).unwrap());
    }

    let allowed = EntryPointClient::start(&mut world, "localhost", plain.address.port());
    allowed
        .assert_responses(&entries, ("/", ""), (200, "the allowed host"))
        .await;
    let mut stream = allowed.connect(entries[2]).await.unwrap();
    let second = "GET / HTTP/1.1\r\nHost: denied.test\r\nConnection: close\r\n\r\n";
    let requests = allowed.request(entries[2], "/", "") + second;
    stream.write_all(requests.as_bytes()).await.unwrap();
    assert!(
        read_until_closed(&mut stream).await.contains("egress-denied"),
        "each request is checked"
    );
    let denied = EntryPointClient {
        host: "denied.test",
        ..allowed
    };
    let served = plain.requests.load(Ordering::Relaxed);
    denied
        .assert_responses(&entries, ("/", ""), (403, "egress-denied"))
        .await;
    assert_eq!(plain.requests.load(Ordering::Relaxed), served);

    let caller = EntryPointClient::start(&mut world, "localhost", server.application.address.port());
    let connect = async || caller.connect(entries[2]).await.unwrap();
    assert!(
        server
            .call(connect().await, "localhost")
            .await
            .unwrap()
            .contains("over TLS")
    );
    let refused = server.call(connect().await, "denied.test").await.unwrap_err();
    assert_ne!(
        refused.kind(),
        std::io::ErrorKind::InvalidData,
        "no certificate was received"
    );
    for decoy in decoys {
        decoy.set_nonblocking(true).unwrap();
        assert!(decoy.accept().is_err(), "the original destination was dialed");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn captured_traffic_for_other_hosts_is_relayed_unchanged() {
    let mut world = ProxyTestMesh::new();
    let server = world.start_uppercase_echo().await;
    world.resources.push(build_timeout_rule(HOST));
    let caller = EntryPointClient::start(&mut world, "other.test", server.address.port());
    for sent in [
        "GET /a/../b HTTP/1.1\r\nHost: other.test\r\nkeep-alive: 5\r\n\r\n",
        "ping\r\n",
    ] {
        let mut stream = caller.connect(ProxyEntryPoint::Capture(LOOPBACK)).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(read_until_closed(&mut stream).await, sent.to_uppercase());
    }
    let counted = || world.metrics.render().contains("isthmus_outbound_outside_total 2");
    eventually("both connections are counted", async || counted()).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn service_entry_without_rules_relays_captured_http_unchanged() {
    let mut world = ProxyTestMesh::new();
    let server = world.start_uppercase_echo().await;
    let (caller, _) = start_client(&mut world, &server).await;
    let sent = caller.request(ProxyEntryPoint::Capture(LOOPBACK), "/", "").repeat(2);
    let mut stream = caller.connect(ProxyEntryPoint::Capture(LOOPBACK)).await.unwrap();
    stream.write_all(sent.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    assert_eq!(read_until_closed(&mut stream).await, sent.to_uppercase());
    world.tasks.shutdown().trigger();
}
