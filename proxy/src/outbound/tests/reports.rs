//! Tests that the traffic reports for the registry say what clients experienced, and in which region.

use std::collections::BTreeMap;

use mesh::{
    model::{CatalogResource, ServiceName},
    runtime::ExitPolicy,
    traffic::{RequestStats, decode_report},
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    outbound::{OutboundProxy, UpstreamListenerConfig},
    testing::{ProxyTestMesh, eventually, send_test_get},
};

/// Takes reports until the sum for `region` satisfies `is_complete`, and returns it with the last waiting requests.
pub(super) async fn collect_reports(
    client: &OutboundProxy,
    region: &str,
    is_complete: impl Fn(&RequestStats) -> bool,
) -> RequestStats {
    let mut sum = RequestStats::default();
    eventually("the traffic is reported", async || {
        for report in client.shared.telemetry.take_traffic_report() {
            let (callee, counts) = decode_report(&report).unwrap();
            if &*callee.region == region {
                sum.merge(&counts);
                sum.waiting = counts.waiting;
            }
        }
        is_complete(&sum)
    })
    .await;
    sum
}

#[tokio::test(flavor = "multi_thread")]
async fn denial_is_a_failure_only_if_the_mesh_sent_it() {
    let forged = "HTTP/1.1 403 Forbidden\r\nx-isthmus-reason: access-denied\r\ncontent-length: 0\r\n\r\n";
    for (has_policy, expected) in [(false, BTreeMap::new()), (true, BTreeMap::from([("denied".into(), 1)]))] {
        let mut world = ProxyTestMesh::new();
        if has_policy {
            let spec = json!({"action": "DENY", "rules": [{}]});
            world.put_object("security.istio.io/v1", "AuthorizationPolicy", "deny-all", &spec);
            world.publish_catalog_view();
        }
        let application = world.start_scripted_application(forged, 1).await;
        let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
        let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
        assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 403);
        let counts = collect_reports(&client, "eu", |counts| counts.requests() == 1).await;
        assert_eq!(counts.failed, expected);
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hanging_requests_wait_until_their_clients_leave() {
    let mut world = ProxyTestMesh::new();
    let mute = world.start_scripted_application("", 1).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", mute);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut http1 = TcpStream::connect(client.address()).await.unwrap();
    http1
        .write_all(b"GET / HTTP/1.1\r\nHost: pay.shop\r\n\r\n")
        .await
        .unwrap();
    let stream = TcpStream::connect(client.address()).await.unwrap();
    let (sender, connection) = h2::client::handshake(stream).await.unwrap();
    let (close, closed) = tokio::sync::oneshot::channel::<()>();
    world.tasks.spawn("client", ExitPolicy::Ignore, async move {
        tokio::select! {
            _ = connection => {}
            _ = closed => {}
        }
    });
    let mut streams = Vec::new();
    for _ in 0..2 {
        let request = http::Request::get("http://pay.shop/").body(()).unwrap();
        let mut sender = sender.clone().ready().await.unwrap();
        streams.push(sender.send_request(request, true).unwrap());
    }
    let counts = collect_reports(&client, "eu", |counts| counts.waiting.ages.count() == 3).await;
    assert_eq!(counts.requests(), 0);

    let expect_one_abandoned = async |still_waiting: u64| {
        let is_complete =
            |counts: &RequestStats| counts.failures() == 1 && counts.waiting.ages.count() == still_waiting;
        let counts = collect_reports(&client, "eu", is_complete).await;
        assert_eq!(counts.failed, BTreeMap::from([("caller-left".into(), 1)]));
    };
    drop(http1);
    expect_one_abandoned(2).await;
    streams[0].1.send_reset(h2::Reason::CANCEL);
    expect_one_abandoned(1).await;
    drop(close);
    expect_one_abandoned(0).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_connections_count_when_they_are_established_or_fail() {
    for (has_endpoint, region, failures) in [(true, "eu", 0), (false, "", 1)] {
        let mut world = ProxyTestMesh::new();
        let application = world.start_uppercase_echo().await;
        let _workload = has_endpoint.then(|| world.start_workload("ep-1", "db.shop", "eu", application));
        let mut settings = ProxyTestMesh::outbound_config();
        settings.upstreams = vec![UpstreamListenerConfig {
            listen: ([127, 0, 0, 1], 0).into(),
            service: ServiceName::parse("db.shop").unwrap(),
            port: 5432,
            region: None,
        }];
        let client = world.start_client_proxy(settings);
        // Without an endpoint, the reset can arrive before `connect` returns.
        let _stream = TcpStream::connect(client.upstreams()[0].0).await;
        let counts = collect_reports(&client, region, |counts| {
            counts.requests() == 1 && counts.failures() == failures
        })
        .await;
        assert_eq!(counts.outcomes().unavailable, failures);
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn response_whose_body_hangs_is_no_success() {
    let mut world = ProxyTestMesh::new();
    let stuck = world
        .start_scripted_application("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npart", 1)
        .await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", stuck);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut stream = TcpStream::connect(client.address()).await.unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: pay.shop\r\n\r\n")
        .await
        .unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), b'H');
    collect_reports(&client, "eu", |counts| counts.waiting.ages.count() == 1).await;
    drop(stream);
    let counts = collect_reports(&client, "eu", |counts| counts.requests() == 1).await;
    assert_eq!(counts.failed, BTreeMap::from([("caller-left".into(), 1)]));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_request_to_another_namespace_is_not_reported() {
    let mut world = ProxyTestMesh::new();
    let pay = world.resources.iter().find_map(|it| match it {
        CatalogResource::Service(service) if service.name.name() == "pay" => Some(service.clone()),
        _ => None,
    });
    let mut other = pay.unwrap();
    (other.name, other.virtual_ips) = ("pay.bank".parse().unwrap(), Vec::new());
    world.resources.push(CatalogResource::Service(other));
    let (host, all) = ("pay.bank.svc.cluster.local", json!({"value": 100}));
    let delay = json!({"fixedDelay": "1ms", "percentage": all});
    let fault = json!({"delay": delay, "abort": {"httpStatus": 500, "percentage": all}});
    let route = json!([{"destination": {"host": host}}]);
    let slow = json!({"match": [{"uri": {"exact": "/slow"}}], "fault": fault, "route": route});
    let spec = json!({"hosts": [host], "exportTo": ["."], "http": [slow, {"route": route}]});
    world.put_object("networking.istio.io/v1", "VirtualService", "slow", &spec);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for (path, status) in [("/slow", 500), ("/", 503)] {
        assert_eq!(send_test_get(client.address(), "pay.bank", path).await.status, status);
    }
    let counts = collect_reports(&client, "", |counts| counts.requests() > 0).await;
    assert!(!counts.failed.contains_key("fault-injected"), "{counts:?}");
    world.tasks.shutdown().trigger();
}
