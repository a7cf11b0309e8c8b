//! Tests of spillover and outcome-based ejection together with retries, hedging, drills and policies.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::TokioIo;
use mesh::{
    identity::{ALPN_H2, ClientAuth},
    model::{CatalogResource, Endpoint, OverrideId, RegionId, TrafficOverride},
    runtime::{ExitPolicy, HyperExecutor, clock},
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket},
};
use tokio_rustls::TlsAcceptor;

use super::traffic_policy::{build_destination_rule, build_test_object, start_slow_application};
use crate::{
    http::headers::{REASON, SPILLOVER},
    outbound::OutboundProxy,
    telemetry::AccessLogFilter,
    testing::{ProxyTestMesh, TestApplication, TestResponse, eventually, send_raw_request, send_test_get},
};

/// Adds an endpoint of `pay.shop` that the client in `eu` can reach.
pub(super) async fn add_endpoint(world: &mut ProxyTestMesh, region: &str, application: TestApplication) {
    let workload = world.start_workload(&format!("ep-{region}"), "pay.shop", region, application);
    add_gateway_if_remote(world, region, workload.endpoint).await;
}

async fn add_gateway_if_remote(world: &mut ProxyTestMesh, region: &str, endpoint: Endpoint) {
    if region != "eu" {
        let gateway = world.start_gateway(vec![endpoint]).await;
        world.add_gateway("gw", region, gateway.address);
    }
}

/// Adds an endpoint whose application refuses connections while the returned socket is held.
async fn add_dead_endpoint(world: &mut ProxyTestMesh, region: &str) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let mut application = world.start_application("dead").await;
    application.address = socket.local_addr().unwrap();
    add_endpoint(world, region, application).await;
    socket
}

/// Adds an endpoint whose proxy is always at its concurrency limit. The proxy is a mock, because a real one needs
/// seconds of overload to learn a limit.
pub(super) async fn add_full_endpoint(world: &mut ProxyTestMesh, region: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let unused = world.start_application("unused").await;
    let mut endpoint = world
        .start_workload(&format!("ep-{region}"), "pay.shop", region, unused)
        .endpoint;
    endpoint.inbound_port = listener.local_addr().unwrap().port();
    *world.resources.last_mut().unwrap() = CatalogResource::from(endpoint.clone());
    let acceptor = TlsAcceptor::from(
        world
            .identity(region, "pay")
            .server_config(ClientAuth::Required, ALPN_H2),
    );
    let tasks = world.tasks.clone();
    world.tasks.spawn("full-proxy", ExitPolicy::Ignore, async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else {
                continue;
            };
            let server = http2::Builder::new(HyperExecutor("full-proxy", tasks.clone()));
            tasks.spawn("full-proxy", ExitPolicy::Ignore, async move {
                let service = service_fn(respond_when_full);
                // Ignore connection errors; tests assert on what the client sees.
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    add_gateway_if_remote(world, region, endpoint).await;
}

/// Returns a request that can go elsewhere, and responds with `queued` to any other.
async fn respond_when_full(request: Request<Incoming>) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    // Over a long distance, this much is on its way before the response arrives.
    body.collect().await?;
    if !head.headers.contains_key(SPILLOVER) {
        if head.uri.path() == "/wait" {
            std::future::pending::<()>().await;
        }
        return Ok(Response::new(Full::from("queued")));
    }
    let returned = Response::builder().status(503).header(REASON, "over-capacity");
    Ok(returned.header(SPILLOVER, "1").body(Full::default()).unwrap())
}

pub(super) fn start_client(world: &mut ProxyTestMesh, tries_max: u32) -> OutboundProxy {
    let mut settings = ProxyTestMesh::outbound_config();
    settings.tries_max = tries_max;
    world.start_client_proxy(settings)
}

async fn call_pay(client: &OutboundProxy) -> TestResponse {
    send_test_get(client.address(), "pay.shop", "/").await
}

/// Sums the series of a counter whose labels contain `label`.
pub(super) fn sum_counter(world: &ProxyTestMesh, name: &str, label: &str) -> u64 {
    let page = world.metrics.render();
    let series = page
        .lines()
        .filter(|line| line.starts_with(name) && line.contains(label));
    series
        .map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_gives_up_at_a_full_endpoint_has_met_overload_and_not_a_hang() {
    let (mut world, dir) = (ProxyTestMesh::new(), tempfile::tempdir().unwrap());
    add_full_endpoint(&mut world, "eu").await;
    add_full_endpoint(&mut world, "us").await;
    let file = dir.path().join("access.log");
    (world.telemetry.access_log, world.telemetry.access_log_file) = (AccessLogFilter::All, Some(file.clone()));
    let client = start_client(&mut world, 3);
    let mut stream = tokio::net::TcpStream::connect(client.address()).await.unwrap();
    stream
        .write_all(b"GET /wait HTTP/1.1\r\nhost: pay.shop\r\n\r\n")
        .await
        .unwrap();
    eventually("both have returned it", async || {
        sum_counter(&world, "isthmus_outbound_retries_total", "") == 2
    })
    .await;
    drop(stream);
    let read = async || tokio::fs::read_to_string(&file).await.unwrap_or_default();
    eventually("a line is logged", async || read().await.ends_with('\n')).await;
    assert!(read().await.contains("over-capacity"), "{}", read().await);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn large_grpc_message_that_is_returned_is_sent_again() {
    let mut world = ProxyTestMesh::new();
    add_full_endpoint(&mut world, "eu").await;
    add_full_endpoint(&mut world, "us").await;
    let (client, message) = (start_client(&mut world, 3), "x".repeat(0x80000));
    let headers = "content-type: application/grpc\r\ntransfer-encoding: chunked\r\nconnection: close";
    let request = format!("POST / HTTP/1.1\r\nhost: pay.shop\r\n{headers}\r\n\r\n80000\r\n{message}\r\n0\r\n\r\n");
    let response = send_raw_request(client.address(), &request).await;
    assert!(response.contains("queued"), "{response}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn returned_request_does_not_win_hedge_race() {
    let mut world = ProxyTestMesh::new();
    let (slow, release) = start_slow_application(&world).await;
    add_endpoint(&mut world, "eu", slow.clone()).await;
    add_full_endpoint(&mut world, "us").await;
    let metadata = json!({"annotations": {"isthmus.dev/hedge": "20ms"}});
    let rule = build_test_object(
        "DestinationRule",
        "networking.istio.io",
        &metadata,
        &json!({"host": "pay"}),
    );
    world.resources.push(rule);
    let client = start_client(&mut world, 3);
    let respond = async {
        eventually("the hedged request is returned", async || {
            sum_counter(&world, "isthmus_outbound_requests_total", "code=\"5xx\"") > 0
        })
        .await;
        release.notify_one();
    };
    let (response, ()) = tokio::join!(call_pay(&client), respond);
    assert_eq!(response.body, "slow", "{response:?}");
    assert_eq!(slow.requests.load(Ordering::Relaxed), 1);
    assert_eq!(sum_counter(&world, "isthmus_outbound_retries_total", ""), 0);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn returned_request_waits_at_its_endpoint_if_the_alternative_is_down() {
    let mut world = ProxyTestMesh::new();
    add_full_endpoint(&mut world, "eu").await;
    let _dead = add_dead_endpoint(&mut world, "us").await;
    // The dead endpoint uses up the only attempt.
    let response = call_pay(&start_client(&mut world, 1)).await;
    assert_eq!(response.body, "queued", "{response:?}");
    assert_eq!(
        sum_counter(&world, "isthmus_outbound_ejections_total", "unreachable"),
        1
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn returned_request_does_not_go_back_to_a_dead_first_endpoint() {
    let mut world = ProxyTestMesh::new();
    let _dead = add_dead_endpoint(&mut world, "eu").await;
    add_full_endpoint(&mut world, "us").await;
    let response = call_pay(&start_client(&mut world, 2)).await;
    assert_eq!(response.body, "queued", "{response:?}");
    assert_eq!(sum_counter(&world, "isthmus_outbound_retries_total", ""), 2);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn full_replica_does_not_look_like_the_fastest() {
    for is_rate_limited in [false, true] {
        let mut world = ProxyTestMesh::new();
        if is_rate_limited {
            let refusal = "HTTP/1.1 429 Too Many Requests\r\ncontent-length: 0\r\n\r\n";
            let refusing = world.start_scripted_application(refusal, 100).await;
            add_endpoint(&mut world, "eu", refusing).await;
        } else {
            add_full_endpoint(&mut world, "eu").await;
        }
        let working = world.start_custom_application(|mut stream, _| async move {
            while stream.read(&mut [0; 4096]).await.is_ok_and(|length| length > 0) {
                tokio::time::sleep(Duration::from_millis(20)).await;
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            }
        });
        let working = working.await;
        world.start_workload("ep-2", "pay.shop", "eu", working);
        let (client, mut refused) = (start_client(&mut world, 3), 0);
        for _ in 0..100 {
            refused += u64::from(call_pay(&client).await.status != 204);
        }
        refused += sum_counter(&world, "isthmus_outbound_retries_total", "");
        assert!(refused < 45, "{refused} of 100 went to the full replica first");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn spillover_skips_a_region_that_a_drill_evacuates() {
    for (is_evacuated, expected) in [(false, "far"), (true, "queued")] {
        let mut world = ProxyTestMesh::new();
        add_full_endpoint(&mut world, "eu").await;
        let far = world.start_application("far").await;
        add_endpoint(&mut world, "us", far).await;
        let drill = CatalogResource::Override(TrafficOverride {
            id: OverrideId::parse("drill").unwrap(),
            region: RegionId::parse("us").unwrap(),
            percent: 100,
            expires_at: clock::wall().plus(Duration::from_secs(3_600)),
            origin: RegionId::parse("eu").unwrap(),
            reason: "test".into(),
        });
        world.resources.extend(is_evacuated.then_some(drill));
        let response = call_pay(&start_client(&mut world, 3)).await;
        assert_eq!(response.body, expected, "{response:?}");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_over_declared_capacity_spills_without_using_an_attempt() {
    let mut world = ProxyTestMesh::new();
    for (region, name, capacity_rps) in [("eu", "near", 1), ("us", "far", 0)] {
        world.capacity_rps = capacity_rps;
        let application = world.start_application(name).await;
        add_endpoint(&mut world, region, application).await;
    }
    let client = start_client(&mut world, 1);
    eventually("a request spills over", async || {
        let response = call_pay(&client).await;
        assert_eq!(response.status, 200, "{response:?}");
        response.body == "far"
    })
    .await;
    let counts = super::reports::collect_reports(&client, "eu", |counts| counts.spilled > 0).await;
    assert_eq!((counts.spilled, counts.failures()), (1, 0));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn request_shed_by_priority_uses_an_attempt() {
    for (tries_max, status, remote_requests) in [(1, 503, 0), (2, 200, 1)] {
        let mut world = ProxyTestMesh::new();
        let (slow, release) = start_slow_application(&world).await;
        add_endpoint(&mut world, "eu", slow.clone()).await;
        let far = world.start_application("far").await;
        add_endpoint(&mut world, "us", far.clone()).await;
        let spec = json!({"concurrent": 1, "classes": [{"name": "all"}]});
        world
            .resources
            .push(build_test_object("RequestPriority", "isthmus.dev", &json!({}), &spec));
        let client = start_client(&mut world, tries_max);
        let excess = async {
            eventually("the only slot is in use", async || {
                slow.requests.load(Ordering::Relaxed) == 1
            })
            .await;
            let response = call_pay(&client).await;
            release.notify_one();
            response
        };
        let (first, excess) = tokio::join!(call_pay(&client), excess);
        assert_eq!((first.status, excess.status), (200, status), "{excess:?}");
        assert_eq!(far.requests.load(Ordering::Relaxed), remote_requests);
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_endpoints_are_ejected_only_up_to_max_ejection_percent() {
    let mut world = ProxyTestMesh::new();
    let healthy = world.start_application("healthy").await;
    let (hung, _release) = start_slow_application(&world).await;
    for (id, application) in [("ep-1", healthy), ("ep-2", hung.clone()), ("ep-3", hung)] {
        world.start_workload(id, "pay.shop", "eu", application);
    }
    world.resources.push(build_destination_rule(&json!({
        "loadBalancer": {"simple": "ROUND_ROBIN"},
        "outlierDetection": {"baseEjectionTime": "300s", "maxEjectionPercent": 50},
    })));
    let mut settings = ProxyTestMesh::outbound_config();
    settings.request_timeout = Duration::from_millis(500);
    let client = world.start_client_proxy(settings);
    let send_batch = async || join_all((0..12).map(|_| call_pay(&client))).await;
    let ejections = || sum_counter(&world, "isthmus_outbound_ejections_total", "stalled");
    eventually("an endpoint is ejected", async || {
        send_batch().await;
        ejections() > 0
    })
    .await;
    // Enough requests to the other hung endpoint to eject it too.
    for _ in 0..4 {
        send_batch().await;
    }
    assert_eq!(ejections(), 1, "half of three is one");
    world.tasks.shutdown().trigger();
}
