//! Tests of drill effects with live requests and connections.

use std::{net::SocketAddr, sync::atomic::Ordering, time::Duration};

use http::Request;
use http_body_util::Full;
use mesh::{
    identity::ALPN_HTTP1,
    model::{ServiceName, View},
    runtime::clock,
    subscribe::ViewPublisher,
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::{
    outbound::{OutboundProxy, UpstreamListenerConfig},
    testing::{
        ProxyTestMesh, TEST_TIMEOUT, TestWorkload, collect_responder_names, eventually, send_raw_inbound,
        send_test_get, send_test_request,
    },
};

/// Longer than any test.
const LONG: Duration = Duration::from_secs(600);

/// Adds an endpoint of `pay.shop` that responds with its region's name, and one of `db.shop` that greets with it.
async fn add_region(world: &mut ProxyTestMesh, region: &'static str) -> [TestWorkload; 2] {
    let pay = world.start_application(region).await;
    let db = world.start_custom_application(move |mut stream, _| async move {
        stream.write_all(region.as_bytes()).await.unwrap();
        // The connection ends with a reset or a close.
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    });
    let db = db.await;
    let workloads = [
        world.start_workload(&format!("pay-{region}"), "pay.shop", region, pay),
        world.start_workload(&format!("db-{region}"), "db.shop", region, db),
    ];
    if region != "eu" {
        let endpoints = workloads.iter().map(|it| it.endpoint.clone()).collect();
        let gateway = world.start_gateway(endpoints).await;
        world.add_gateway(&format!("gw-{region}"), region, gateway.address);
    }
    workloads
}

/// Starts a client proxy, and returns it with its listener for `db.shop`.
fn start_client(world: &mut ProxyTestMesh) -> (OutboundProxy, SocketAddr) {
    let mut settings = ProxyTestMesh::outbound_config();
    settings.upstreams = vec![UpstreamListenerConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        service: ServiceName::parse("db.shop").unwrap(),
        port: 5432,
        region: None,
    }];
    let client = world.start_client_proxy(settings);
    let listener = client.upstreams()[0].0;
    (client, listener)
}

/// Returns a connection to `db.shop` and the region that serves it, or `None` if it is refused.
async fn connect_db(listener: SocketAddr) -> Option<(TcpStream, String)> {
    let (mut stream, mut name) = (TcpStream::connect(listener).await.ok()?, [0; 2]);
    timeout(TEST_TIMEOUT, stream.read_exact(&mut name))
        .await
        .unwrap()
        .ok()?;
    Some((stream, String::from_utf8_lossy(&name).into_owned()))
}

async fn open_websocket(client: &OutboundProxy) -> TcpStream {
    let mut stream = TcpStream::connect(client.address()).await.unwrap();
    let request = "GET /ws HTTP/1.1\r\nhost: pay.shop\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(TEST_TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"));
    stream
}

async fn expect_closed(mut stream: TcpStream) {
    assert!(timeout(TEST_TIMEOUT, stream.read_u8()).await.unwrap().is_err());
}

async fn wait_for_responder(client: &OutboundProxy, region: &str) {
    let is_serving = async || send_test_get(client.address(), "pay.shop", "/").await.body == region;
    eventually(region, is_serving).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn evacuation_moves_one_service_and_expires_without_a_new_view() {
    let mut world = ProxyTestMesh::new();
    let _workloads = (add_region(&mut world, "eu").await, add_region(&mut world, "us").await);
    let (client, db) = start_client(&mut world);
    wait_for_responder(&client, "eu").await;
    let action = json!({"evacuate": {"region": "eu", "service": "pay.shop", "percent": 100}});
    world.start_drill("eu", &action, LONG);
    wait_for_responder(&client, "us").await;
    let responders = collect_responder_names(client.address(), "pay.shop", 10).await;
    assert_eq!(Vec::from_iter(responders), ["us"]);
    assert_eq!(connect_db(db).await.unwrap().1, "eu");
    world.start_drill("eu", &action, Duration::from_millis(300));
    wait_for_responder(&client, "eu").await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_closes_tcp_and_upgraded_connections_after_a_grace_period() {
    let mut world = ProxyTestMesh::new();
    let _workloads = (add_region(&mut world, "eu").await, add_region(&mut world, "us").await);
    let (client, db) = start_client(&mut world);
    let ((connection, region), websocket) = (connect_db(db).await.unwrap(), open_websocket(&client).await);
    assert_eq!(region, "eu");
    let began = clock::now();
    let action = json!({"evacuate": {"region": "eu", "zone": "a", "percent": 100, "drain": true}});
    world.start_drill("eu", &action, LONG);
    super::reports::collect_reports(&client, "eu", |sum| sum.waiting.open_streams == 1).await;
    expect_closed(connection).await;
    assert!(began.elapsed() >= Duration::from_secs(5));
    expect_closed(websocket).await;
    assert_eq!(connect_db(db).await.unwrap().1, "us");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_outage_moves_pooled_requests_and_the_last_one_isolates_the_cluster() {
    let mut world = ProxyTestMesh::new();
    let [pay, _db] = add_region(&mut world, "us").await;
    let (client, _) = start_client(&mut world);
    let call = async || send_test_get(client.address(), "pay.shop", "/").await;
    assert_eq!(call().await.body, "us");
    let action = json!({"gateway": {"id": "gw-us"}});
    world.start_drill("us", &action, LONG);
    eventually("requests fail", async || call().await.status == 503).await;
    let body = call().await.body;
    assert!(
        body.contains("a drill has taken out the gateways of cluster us"),
        "{body}"
    );

    world.end_drill();
    wait_for_responder(&client, "us").await;
    let second = world.start_gateway(vec![pay.endpoint.clone()]).await;
    world.add_gateway("gw-us-2", "us", second.address);
    world.start_drill("us", &action, LONG);
    eventually("the other gateway is used", async || {
        call().await.status == 200 && second.connections.load(Ordering::Relaxed) > 0
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn data_link_cut_closes_connections_and_leaves_no_last_resort() {
    let mut world = ProxyTestMesh::new();
    let _workloads = add_region(&mut world, "us").await;
    let (client, db) = start_client(&mut world);
    let ((connection, _), websocket) = (connect_db(db).await.unwrap(), open_websocket(&client).await);
    world.start_drill("us", &json!({"cutLink": {"peer": "eu", "data": true}}), LONG);
    expect_closed(connection).await;
    expect_closed(websocket).await;
    let call = async || send_test_get(client.address(), "pay.shop", "/").await.body;
    let names_drill = async || call().await.contains("a drill has cut the link to region us");
    eventually("requests fail", names_drill).await;
    assert!(connect_db(db).await.is_none());
    world.end_drill();
    wait_for_responder(&client, "us").await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn injected_errors_and_delays_look_like_those_of_the_application() {
    let mut world = ProxyTestMesh::new();
    let [pay, _db] = add_region(&mut world, "eu").await;
    let (client, db) = start_client(&mut world);
    let call = async || send_test_get(client.address(), "pay.shop", "/").await;
    let action = json!({"fault": {"service": "pay.shop", "delayMs": 50, "errorPercent": 100, "status": 502}});
    world.start_drill("eu", &action, LONG);
    eventually("requests fail", async || call().await.status == 502).await;
    let (began, served) = (clock::now(), pay.application.requests.load(Ordering::Relaxed));
    let response = call().await;
    assert!(began.elapsed() >= Duration::from_millis(50));
    assert!(!response.headers.contains_key("x-isthmus-reason"), "{response:?}");
    assert_eq!(pay.application.requests.load(Ordering::Relaxed), served);
    assert!(connect_db(db).await.is_some(), "another service is not affected");
    let text = "GET / HTTP/1.1\r\nconnection: close\r\n\r\n";
    let invalid = send_raw_inbound(&world, "web", &pay, ALPN_HTTP1, text).await;
    assert!(invalid.starts_with("HTTP/1.1 400"), "{invalid}");

    world.start_drill("us", &action, LONG);
    wait_for_responder(&client, "eu").await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn injected_grpc_error_is_unavailable_and_spares_health_checks() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("grpc").await;
    let _workload = world.start_workload("ep-eu", "grpc.shop", "eu", application);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let call = async |path: &str| {
        let request = Request::post(path).header("host", "grpc.shop");
        let request = request.header("content-type", "application/grpc");
        send_test_request(client.address(), request.body(Full::default()).unwrap()).await
    };
    world.start_drill(
        "eu",
        &json!({"fault": {"service": "grpc.shop", "errorPercent": 100}}),
        LONG,
    );
    eventually("calls fail", async || {
        let response = call("/shop.Pay/Charge").await;
        response.status == 200 && response.headers.get("grpc-status").is_some_and(|it| it == "14")
    })
    .await;
    assert_eq!(call("/grpc.health.v1.Health/Check").await.body, "grpc");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn injected_tcp_error_refuses_the_connection() {
    let mut world = ProxyTestMesh::new();
    let _workloads = add_region(&mut world, "eu").await;
    let (_client, db) = start_client(&mut world);
    world.start_drill(
        "eu",
        &json!({"fault": {"service": "db.shop", "errorPercent": 100}}),
        LONG,
    );
    eventually("connections are refused", async || connect_db(db).await.is_none()).await;
    world.end_drill();
    eventually("connections are accepted", async || connect_db(db).await.is_some()).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_returns_as_soon_as_a_fault_ends() {
    let mut world = ProxyTestMesh::new();
    let _eu = add_region(&mut world, "eu").await;
    // Peers never receive a fault, so the workloads of `us` keep the view from before the drill.
    world.publish_catalog_view();
    let (_publisher, frozen) = ViewPublisher::new(View::clone(&world.views.load()));
    let live = std::mem::replace(&mut world.views, frozen);
    let _us = add_region(&mut world, "us").await;
    world.views = live;
    let (client, _) = start_client(&mut world);
    wait_for_responder(&client, "eu").await;
    let action = json!({"fault": {"service": "pay.shop", "errorPercent": 100, "status": 500}});
    world.start_drill("eu", &action, LONG);
    wait_for_responder(&client, "us").await;
    world.end_drill();
    wait_for_responder(&client, "eu").await;
    let responders = collect_responder_names(client.address(), "pay.shop", 10).await;
    assert_eq!(Vec::from_iter(responders), ["eu"]);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn pooled_requests_leave_a_draining_gateway_behind_a_load_balancer() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("us").await;
    let pay = world.start_workload("ep-us", "pay.shop", "us", application);
    let balancer = world.start_gateway(vec![pay.endpoint.clone()]).await;
    world.add_gateway("gw-1", "us", balancer.address);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    wait_for_responder(&client, "us").await;
    let before = balancer.connections.load(Ordering::Relaxed);
    world.add_gateway("gw-2", "us", balancer.address);
    let Some(mesh::model::CatalogResource::Gateway(added)) = world.resources.last_mut() else {
        unreachable!()
    };
    added.state = mesh::model::EndpointState::Draining;
    world.publish_catalog_view();
    eventually("a new connection is used", async || {
        assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 200);
        balancer.connections.load(Ordering::Relaxed) > before
    })
    .await;
    world.tasks.shutdown().trigger();
}
