//! Tests of traffic policies: circuit breaking, outlier detection, load balancing, hedging and mirroring.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use http::Request;
use http_body_util::Full;
use mesh::model::{CatalogResource, ConfigObject, Namespace, ObjectId, Protocol, RegionId, Timestamp};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::Notify,
};

use crate::testing::{ProxyTestMesh, TestApplication, eventually, send_test_get, send_test_request};

/// Builds a valid object named `it` in the namespace `shop`.
pub(super) fn build_test_object(kind: &str, group: &str, metadata: &Value, spec: &Value) -> CatalogResource {
    let mut body = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec});
    body["metadata"]["name"] = "it".into();
    body["metadata"]["namespace"] = "shop".into();
    let (_, findings) = mesh::rules::parse_object(&body);
    let is_refused = |finding: &mesh::rules::FieldFinding| finding.verdict == mesh::rules::FindingSeverity::Refused;
    assert!(!findings.iter().any(is_refused), "{findings:?}");
    let region = RegionId::parse("eu").unwrap();
    CatalogResource::Object(ConfigObject {
        id: ObjectId::new(kind, Namespace::parse("shop").unwrap(), "it", region).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(1),
        generation: 1,
    })
}

pub(super) fn build_destination_rule(policy: &Value) -> CatalogResource {
    build_test_object(
        "DestinationRule",
        "networking.istio.io",
        &json!({}),
        &json!({"host": "pay", "trafficPolicy": policy}),
    )
}

/// Starts an application that holds each request until it is notified.
pub(super) async fn start_slow_application(world: &ProxyTestMesh) -> (TestApplication, Arc<Notify>) {
    let release = Arc::new(Notify::new());
    let released = Arc::clone(&release);
    let application = world.start_custom_application(move |mut stream, requests| {
        let released = Arc::clone(&released);
        async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = stream.read_u8().await else { return };
                head.push(byte);
            }
            requests.fetch_add(1, Ordering::Relaxed);
            released.notified().await;
            let response = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\nslow";
            // Ignore a write error: the client may already have disconnected.
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    (application.await, release)
}

#[tokio::test(flavor = "multi_thread")]
async fn max_ejection_percent_allows_only_one_of_three() {
    let mut world = ProxyTestMesh::new();
    let mut applications = Vec::new();
    for (id, name) in [("ep-1", "one"), ("ep-2", "two"), ("ep-3", "three")] {
        let application = world.start_application(name).await;
        world.start_workload(id, "pay.shop", "eu", application.clone());
        applications.push(application);
    }
    let outliers = json!({"consecutive5xxErrors": 2, "baseEjectionTime": "300s", "maxEjectionPercent": 50});
    world
        .resources
        .push(build_destination_rule(&json!({"outlierDetection": outliers})));
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    applications[0].is_failing.store(true, Ordering::Relaxed);
    let out = || {
        let explained = caller.explain("pay.shop").unwrap();
        explained
            .rows
            .iter()
            .filter(|row| row.reason.contains("ejected"))
            .count()
    };
    eventually("it is ejected", async || {
        send_test_get(caller.address(), "pay.shop", "/").await;
        out() == 1
    })
    .await;
    for _ in 0..20 {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.status, 200);
    }
    applications[1].is_failing.store(true, Ordering::Relaxed);
    let mut failed = 0;
    while failed < 10 {
        failed += usize::from(send_test_get(caller.address(), "pay.shop", "/").await.status == 500);
    }
    assert_eq!(out(), 1, "half of three is one");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_trailers_eject_unless_below_min_health_percent() {
    let mut world = ProxyTestMesh::new();
    let mut applications = Vec::new();
    for (id, name) in [("ep-1", "one"), ("ep-2", "two")] {
        let application = world.start_application(name).await;
        world.start_workload(id, "pay.shop", "eu", application.clone());
        applications.push(application);
    }
    let outliers = |left| {
        let often = json!({"consecutiveGatewayErrors": 2, "consecutive5xxErrors": 0, "baseEjectionTime": "300s"});
        let mut outliers = often;
        outliers["maxEjectionPercent"] = 100.into();
        outliers["minHealthPercent"] = left;
        build_destination_rule(&json!({"outlierDetection": outliers}))
    };
    world.resources.push(outliers(0.into()));
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    applications[0].is_failing.store(true, Ordering::Relaxed);
    let send = async || {
        let get = Request::get("/grpc")
            .header("host", "pay.shop")
            .header("te", "trailers");
        send_test_request(caller.address(), get.body(Full::default()).unwrap()).await
    };
    let taken = || applications[0].requests.load(Ordering::Relaxed);
    eventually("it is ejected", async || {
        send().await;
        let explained = caller.explain("pay.shop").unwrap();
        explained.rows.iter().any(|row| row.reason.contains("502, 503 or 504"))
    })
    .await;
    let before = taken();
    for _ in 0..20 {
        send().await;
    }
    assert_eq!(taken(), before);

    world.resources.pop();
    world.resources.push(outliers(60.into()));
    world.publish_catalog_view();
    eventually(
        "below minHealthPercent, the ejected endpoint gets requests again",
        async || {
            send().await;
            taken() > before
        },
    )
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn circuit_breaker_rejects_excess_without_queueing() {
    let mut world = ProxyTestMesh::new();
    let (application, release) = start_slow_application(&world).await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    world.resources.push(build_destination_rule(
        &json!({"connectionPool": {"http": {"http2MaxRequests": 1}}}),
    ));
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let taken = || workload.application.requests.load(Ordering::Relaxed);
    let first = send_test_get(caller.address(), "pay.shop", "/");
    let others = async {
        eventually("the first request is in flight", async || taken() == 1).await;
        // The first request holds the only circuit breaker permit throughout, so these responses prove that excess
        // requests are not queued.
        for _ in 0..5 {
            let refused = send_test_get(caller.address(), "pay.shop", "/").await;
            let reason = refused.headers["x-isthmus-reason"].to_str().unwrap();
            assert_eq!((refused.status, reason), (503, "overflow"), "{refused:?}");
            assert!(
                refused.body.contains("http2MaxRequests of its DestinationRule is 1"),
                "{refused:?}"
            );
        }
        assert_eq!(taken(), 1);
        release.notify_one();
    };
    let (first, ()) = tokio::join!(first, others);
    assert_eq!(first.body, "slow");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn consistent_hash_agrees_across_proxies_and_remaps_minimally() {
    let mut world = ProxyTestMesh::new();
    for (id, name) in [("ep-1", "one"), ("ep-2", "two"), ("ep-3", "three"), ("ep-4", "four")] {
        let application = world.start_application(name).await;
        world.start_workload(id, "pay.shop", "eu", application);
    }
    world.resources.push(build_destination_rule(
        &json!({"loadBalancer": {"consistentHash": {"httpHeaderName": "x-user"}}}),
    ));
    let callers = [
        world.start_client_proxy(ProxyTestMesh::outbound_config()),
        world.start_client_proxy(ProxyTestMesh::outbound_config()),
    ];
    let map = async |caller: &crate::outbound::OutboundProxy| {
        let mut map = BTreeMap::new();
        for user in 0..40 {
            let get = Request::get("/")
                .header("host", "pay.shop")
                .header("x-user", format!("user-{user}"));
            let reply = send_test_request(caller.address(), get.body(Full::default()).unwrap()).await;
            map.insert(user, reply.body);
        }
        map
    };
    let before = map(&callers[0]).await;
    assert_eq!(before, map(&callers[1]).await);
    let is_gone = |resource: &CatalogResource| matches!(resource, CatalogResource::Endpoint(endpoint) if endpoint.id.as_str() == "ep-2");
    world.resources.retain(|resource| !is_gone(resource));
    world.publish_catalog_view();
    eventually("it is gone", async || {
        !map(&callers[0]).await.values().any(|name| name == "two")
    })
    .await;
    let after = map(&callers[0]).await;
    for (user, name) in before {
        assert!(
            name == "two" || after[&user] == name,
            "user {user} moved from {name} to {}",
            after[&user]
        );
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn hedged_read_does_not_wait_for_slow_endpoint() {
    let mut world = ProxyTestMesh::new();
    let (application, _release) = start_slow_application(&world).await;
    let slow = world.start_workload("ep-1", "pay.shop", "eu", application);
    let fast = world.start_application("fast").await;
    world.start_workload("ep-2", "pay.shop", "eu", fast);
    let annotations = json!({"annotations": {"isthmus.dev/hedge": "20ms"}});
    world.resources.push(build_test_object(
        "DestinationRule",
        "networking.istio.io",
        &annotations,
        &json!({"host": "pay"}),
    ));
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    eventually("the slow endpoint received a request", async || {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "fast");
        slow.application.requests.load(Ordering::Relaxed) > 0
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_or_missing_mirror_does_not_affect_client() {
    let mut world = ProxyTestMesh::new();
    world.add_service("copy.shop", 80, Protocol::Http);
    world.add_service("gone.shop", 80, Protocol::Http);
    let application = world.start_application("near").await;
    world.start_workload("ep-1", "pay.shop", "eu", application);
    let (application, _release) = start_slow_application(&world).await;
    let copy = world.start_workload("ep-2", "copy.shop", "eu", application);
    let mirrors: Vec<_> = ["copy", "gone"]
        .iter()
        .map(|host| json!({"destination": {"host": host}}))
        .collect();
    let route = json!([{"route": [{"destination": {"host": "pay"}}], "mirrors": mirrors}]);
    let spec = json!({"hosts": ["pay"], "http": route});
    world.resources.push(build_test_object(
        "VirtualService",
        "networking.istio.io",
        &json!({}),
        &spec,
    ));
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for (path, body, expected) in [("/", "", "near"), ("/count", "some text", "9")] {
        let post = Request::post(path)
            .header("host", "pay.shop")
            .body(Full::from(body))
            .unwrap();
        let reply = send_test_request(caller.address(), post).await;
        assert_eq!((reply.status, reply.body.as_str()), (200, expected));
    }
    eventually("the copies arrive", async || {
        copy.application.requests.load(Ordering::Relaxed) == 2
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_receives_configured_percentage_of_requests() {
    let mut world = ProxyTestMesh::new();
    world.add_service("copy.shop", 80, Protocol::Http);
    let (near, copy) = (
        world.start_application("near").await,
        world.start_application("copy").await,
    );
    world.start_workload("ep-1", "pay.shop", "eu", near);
    let copy = world.start_workload("ep-2", "copy.shop", "eu", copy);
    let route = json!({"route": [{"destination": {"host": "pay"}}], "mirror": {"host": "copy"}, "mirrorPercentage": {"value": 25}});
    let spec = json!({"hosts": ["pay"], "http": [route]});
    world.put_object("networking.istio.io/v1", "VirtualService", "pay", &spec);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for _ in 0..400 {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "near");
    }
    // The bounds allow five standard deviations on each side of the expected count.
    let copies = || copy.application.requests.load(Ordering::Relaxed);
    eventually("a quarter is copied", async || (56..=144).contains(&copies())).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_endpoint_follows_warmup_duration() {
    let mut world = ProxyTestMesh::new();
    let (old, new) = (
        world.start_application("old").await,
        world.start_application("new").await,
    );
    world.start_workload("ep-1", "pay.shop", "eu", old);
    let balancer = json!({"loadBalancer": {"simple": "RANDOM", "warmup": {"duration": "1h"}}});
    world.resources.push(build_destination_rule(&balancer));
    // Disable the default slow start, so that only the DestinationRule's warmup limits the new endpoint's share.
    let mut settings = ProxyTestMesh::outbound_config();
    settings.pace.ramp = Duration::ZERO;
    let caller = world.start_client_proxy(settings);
    let is_new = async || send_test_get(caller.address(), "pay.shop", "/").await.body == "new";
    assert!(!is_new().await);
    let new = world.start_workload("ep-2", "pay.shop", "eu", new);
    world.publish_catalog_view();
    eventually("the new one is called", &is_new).await;
    for _ in 0..400 {
        is_new().await;
    }
    let got = new.application.requests.load(Ordering::Relaxed);
    assert!(got < 100, "{got} of 400");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_closes_after_max_requests() {
    let mut world = ProxyTestMesh::new();
    let far = world.start_application("far").await;
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let pool = json!({"connectionPool": {"http": {"maxRequestsPerConnection": 2}}});
    world.resources.push(build_destination_rule(&pool));
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for _ in 0..10 {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "far");
    }
    let connections = gateway.connections.load(Ordering::Relaxed);
    assert!(connections >= 5, "{connections} for ten requests");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn per_attempt_injected_faults_are_retried_and_time_out() {
    let all = json!({"value": 100});
    let (abort, delay) = (
        json!({"abort": {"httpStatus": 503, "percentage": all}}),
        json!({"delay": {"fixedDelay": "1h", "percentage": all}}),
    );
    for (fault_stage, fault, status, reason, retries) in [
        ("before-retries", &abort, 503, "fault-injected", 0),
        ("behind-retries", &abort, 503, "fault-injected", 2),
        ("behind-retries", &delay, 504, "timed-out", 2),
    ] {
        let mut world = ProxyTestMesh::new();
        let application = world.start_application("near").await;
        let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
        let rule = json!({"route": [{"destination": {"host": "pay"}}], "fault": fault,
            "retries": {"attempts": 2, "retryOn": "5xx", "perTryTimeout": "50ms"}});
        let (metadata, spec) = (
            json!({"annotations": {"isthmus.dev/faults": fault_stage}}),
            json!({"hosts": ["pay"], "http": [rule]}),
        );
        world.resources.push(build_test_object(
            "VirtualService",
            "networking.istio.io",
            &metadata,
            &spec,
        ));
        let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
        assert_eq!(
            send_test_get(caller.address(), "pay.shop", "/").await.status,
            status,
            "{fault_stage} {fault}"
        );
        let page = world.metrics.render();
        assert!(
            page.contains(&format!(
                "isthmus_outbound_retries_total{{reason=\"{reason}\"}} {retries}\n"
            )),
            "{fault_stage} {fault}: {page}"
        );
        world.tasks.shutdown().trigger();
    }
}
