//! Tests that timeouts apply to waiting, not to active transfers, and never count against an endpoint.

use std::time::Duration;

use http::Request;
use http_body_util::Full;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::testing::{ProxyTestMesh, send_test_get, send_test_request};

#[tokio::test(flavor = "multi_thread")]
async fn request_timeout_excludes_upload_time() {
    let mut world = ProxyTestMesh::new();
    let (quick, mute) = (
        world.start_application("near").await,
        world.start_scripted_application("", 1).await,
    );
    let _quick = world.start_workload("ep-1", "pay.shop", "eu", quick);
    world.add_service("mute.shop", 80, mesh::model::Protocol::Http);
    let _mute = world.start_workload("ep-2", "mute.shop", "eu", mute);
    let mut settings = ProxyTestMesh::outbound_config();
    settings.request_timeout = Duration::from_secs(2);
    let caller = world.start_client_proxy(settings);
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    let head = "POST /count HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\nContent-Length: 5\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        stream.write_all(b"a").await.unwrap();
    }
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 200") && response.ends_with('5'),
        "{response}"
    );

    let slow = send_test_get(caller.address(), "mute.shop", "/").await;
    assert_eq!(
        (slow.status, slow.headers["x-isthmus-reason"].as_bytes()),
        (504, &b"timed-out"[..])
    );
    assert!(slow.body.contains("within 2s"), "{slow:?}");
    assert_eq!(caller.explain("mute.shop").unwrap().rows[0].reason, "ready");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn application_is_told_the_deadline_of_its_route() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    world.start_workload("ep-1", "pay.shop", "eu", application);
    let route = json!([{"destination": {"host": "pay"}}]);
    let when = |value| json!([{"headers": {"x-route": {"exact": value}}}]);
    let rules = json!([
        {"match": when("timeout"), "route": route, "timeout": "30s"},
        {"match": when("per-try"), "route": route, "timeout": "30s", "retries": {"attempts": 1, "perTryTimeout": "10s"}},
        {"route": route},
    ]);
    world.put_object(
        "networking.istio.io/v1",
        "VirtualService",
        "pay",
        &json!({"hosts": ["pay"], "http": rules}),
    );
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let (grpc, expected_header) = (("content-type", "application/grpc"), "x-envoy-expected-rq-timeout-ms: ");
    for (route, headers, expected) in [
        ("none", &[][..], [None, None]),
        ("timeout", &[], [Some(30), None]),
        ("per-try", &[], [Some(10), None]),
        ("timeout", &[grpc], [Some(30), Some(30)]),
        ("timeout", &[grpc, ("grpc-timeout", "1H")], [Some(30), Some(30)]),
        ("timeout", &[grpc, ("grpc-timeout", "20S")], [Some(20), Some(20)]),
    ] {
        let request = Request::post("/headers")
            .header("host", "pay.shop")
            .header("x-route", route);
        let request = headers
            .iter()
            .fold(request, |request, (name, value)| request.header(*name, *value));
        let body = send_test_request(client.address(), request.body(Full::default()).unwrap())
            .await
            .body;
        // The time that has passed is deducted.
        let tens_of_seconds = [expected_header, "grpc-timeout: "].map(|name| {
            let value = body.lines().find_map(|line| line.strip_prefix(name))?;
            Some(value.trim_end_matches('m').parse::<u64>().unwrap().div_ceil(10_000) * 10)
        });
        assert_eq!(tens_of_seconds, expected, "{route} {headers:?}: {body}");
    }
    world.tasks.shutdown().trigger();
}
