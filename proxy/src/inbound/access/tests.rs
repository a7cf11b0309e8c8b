//! End-to-end authorization tests, with clients both behind an outbound proxy and connecting directly.

mod bypass;
mod external;
mod fail_closed;
mod limits;
mod priority;
mod same_mesh;

use std::sync::atomic::Ordering;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    outbound::UpstreamListenerConfig,
    testing::{ProxyTestMesh, TEST_TIMEOUT, connect_inbound, eventually, send_raw_inbound, send_test_request},
};

fn add_policy(world: &mut ProxyTestMesh, name: &str, spec: &Value) {
    world.put_object("security.istio.io/v1", "AuthorizationPolicy", name, spec);
}

fn build_allow_get_policy(path: &str) -> Value {
    json!({"rules": [{
        "from": [{"source": {"principals": ["cluster.local/ns/shop/sa/web"]}}],
        "to": [{"operation": {"methods": ["GET"], "paths": [path]}}],
    }]})
}

fn build_request(method: &str, path: &str, kind: &str) -> Request<Full<Bytes>> {
    let request = Request::builder().method(method).uri(path).header("host", "pay.shop");
    request.header("content-type", kind).body(Full::default()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn allow_policy_admits_matches_and_is_named_in_denials() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    add_policy(&mut world, "readers", &build_allow_get_policy("/pay"));
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_eq!(
        send_test_request(caller.address(), build_request("GET", "/pay", "text/plain"))
            .await
            .status,
        200
    );
    let refused = send_test_request(caller.address(), build_request("POST", "/pay", "text/plain")).await;
    assert_eq!(
        (refused.status, &refused.headers["x-isthmus-reason"]),
        (403, &"access-denied".parse().unwrap())
    );
    let expected_body = "RBAC: access denied\nisthmus: no rule of AuthorizationPolicy shop/readers allows it\n";
    assert_eq!(refused.body, expected_body);
    let grpc = send_test_request(caller.address(), build_request("POST", "/pay", "application/grpc")).await;
    assert_eq!(
        (grpc.status, &grpc.headers["grpc-status"]),
        (200, &"7".parse().unwrap()),
        "{grpc:?}"
    );
    let other = "GET /pay HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n";
    let response = send_raw_inbound(&world, "cart", &workload, &[], other).await;
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    assert_eq!(
        workload.application.requests.load(Ordering::Relaxed),
        1,
        "only what was allowed"
    );
    let counted = world.metrics.render();
    let line = "isthmus_access_total{verdict=\"refused\",by=\"AuthorizationPolicy shop/readers\"} 3";
    assert!(counted.contains(line), "{counted}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_change_applies_to_open_connections() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    world.publish_catalog_view();
    let mut stream = connect_inbound(&world, "web", &workload, &[]).await;
    let mut response = [0; 12];
    let mut ask = async |expected: &str| {
        // A HEAD response has no body, so reading to the end of the headers consumes it.
        stream
            .write_all(b"HEAD /pay HTTP/1.1\r\nHost: pay.shop\r\n\r\n")
            .await
            .unwrap();
        stream.read_exact(&mut response).await.unwrap();
        let mut last = [0; 4];
        while last != *b"\r\n\r\n" {
            last.rotate_left(1);
            last[3] = stream.read_u8().await.unwrap();
        }
        response == *expected.as_bytes()
    };
    assert!(ask("HTTP/1.1 200").await);
    add_policy(&mut world, "nobody", &json!({}));
    world.publish_catalog_view();
    eventually("the open connection is denied", async || ask("HTTP/1.1 403").await).await;
    add_policy(&mut world, "everybody", &json!({"rules": [{}]}));
    world.publish_catalog_view();
    eventually("the open connection is allowed again", async || {
        ask("HTTP/1.1 200").await
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_change_closes_upgrades_and_streams() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    add_policy(&mut world, "everybody", &json!({"rules": [{}]}));
    world.publish_catalog_view();
    let upgrade = "GET /ws HTTP/1.1\r\nHost: pay.shop\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    let stream = "POST /echo HTTP/1.1\r\nHost: pay.shop\r\nContent-Type: application/grpc\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n";
    let mut open = Vec::new();
    for (text, status) in [(upgrade, "HTTP/1.1 101"), (stream, "HTTP/1.1 200")] {
        let mut stream = connect_inbound(&world, "web", &workload, &[]).await;
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut response = [0; 12];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(response, *status.as_bytes());
        open.push(stream);
    }
    add_policy(&mut world, "everybody", &json!({}));
    world.publish_catalog_view();
    for mut stream in open {
        let mut rest = Vec::new();
        // The connection is aborted, so a read error is fine.
        let _ = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest))
            .await
            .unwrap();
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnels_are_refused_and_closed() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_uppercase_echo().await;
    let workload = world.start_workload("ep-1", "db.shop", "eu", application);
    let mut settings = ProxyTestMesh::outbound_config();
    settings.upstreams = vec![UpstreamListenerConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        service: workload.endpoint.service.clone(),
        port: 5432,
        region: None,
    }];
    let _caller = world.start_client_proxy(settings);
    let mut open = connect_inbound(&world, "web", &workload, &[]).await;
    open.write_all(b"hello").await.unwrap();
    let deny = json!({"action": "DENY", "rules": [{"from": [{"source": {"serviceAccounts": ["web"]}}]}]});
    add_policy(&mut world, "no-web", &deny);
    world.publish_catalog_view();
    let mut rest = Vec::new();
    let closed = tokio::time::timeout(TEST_TIMEOUT, open.read_to_end(&mut rest)).await;
    assert!(closed.is_ok() && rest.is_empty(), "closed without a response: {rest:?}");
    assert_eq!(send_raw_inbound(&world, "web", &workload, &[], "hello").await, "");
    let mut other = connect_inbound(&world, "cart", &workload, &[]).await;
    other.write_all(b"hello").await.unwrap();
    other.shutdown().await.unwrap();
    other.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, b"HELLO");
    world.tasks.shutdown().trigger();
}
