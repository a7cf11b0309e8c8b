//! Tests that HTTP/1 messages cross two proxies as they were sent, and of those that cannot be forwarded.

use std::sync::atomic::Ordering;

use http::Request;
use http_body_util::{BodyExt, Full};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::{
    http::connect_http2,
    outcomes::{add_full_endpoint, start_client},
    traffic_policy::{build_destination_rule, build_test_object},
};
use crate::{
    http::http1::HEAD_BYTES_MAX,
    testing::{ProxyTestMesh, TestApplication, send_raw_request, send_test_get},
};

/// Starts an application that reads up to the `sections`-th empty line, responds with `reply` of that text, and closes.
async fn start_raw_application(world: &ProxyTestMesh, sections: usize, reply: fn(&str) -> String) -> TestApplication {
    let application = world.start_custom_application(move |stream, requests| async move {
        let (mut stream, mut text) = (BufReader::new(stream), String::new());
        for _ in 0..sections {
            let start = text.len();
            while !text[start..].ends_with("\r\n\r\n") {
                let Ok(1..) = stream.read_line(&mut text).await else {
                    return;
                };
            }
        }
        requests.fetch_add(1, Ordering::Relaxed);
        // The proxy may close the connection before it has read a bad response to the end.
        let _ = stream.write_all(reply(&text).as_bytes()).await;
    });
    application.await
}

/// Responds with the request as the body, without the headers that proxies add.
fn echo_request(request: &str) -> String {
    let lines = request.split_inclusive('\n').filter(|line| !line.starts_with("x-"));
    let body: String = lines.collect();
    format!(
        "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn request_keeps_its_target_header_case_and_order() {
    let mut world = ProxyTestMesh::new();
    let application = start_raw_application(&world, 2, echo_request).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let many: String = (0..300).map(|number| format!("N-{number}: a\r\n")).collect();
    for extra in ["", &many] {
        let rest = format!(
            "A: 1\r\nSOAPAction: x\r\nHOST: pay.shop\r\nTransfer-Encoding: chunked\r\na: 2\r\n{extra}\r\n0\r\nX-Sum: 1\r\n\r\n"
        );
        let line = "POST //a<`>é?\"<> HTTP/1.1\r\n";
        let response = send_raw_request(
            caller.address(),
            &format!("{line}Connection: close, Hop\r\nHop: 1\r\n{rest}"),
        )
        .await;
        assert!(response.ends_with(&format!("\r\n\r\n{line}{rest}")), "{response}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn response_keeps_its_reason_phrase_header_case_and_order() {
    const RESPONSE: &str = "HTTP/1.1 103 Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 498 Token expired\r\nSet-Cookie: a\r\n\
                            Transfer-Encoding: chunked\r\nConnection: close\r\nETag: 1\r\nSET-COOKIE: b\r\n\r\n0\r\nX-Sum: 1\r\n\r\n";
    let mut world = ProxyTestMesh::new();
    let application = start_raw_application(&world, 1, |_| RESPONSE.to_owned()).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let request = "GET / HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n";
    assert_eq!(send_raw_request(caller.address(), request).await, RESPONSE);
    let get = Request::get("http://pay.shop/").body(Full::default().boxed()).unwrap();
    let response = connect_http2(caller.address()).await.send_request(get).await.unwrap();
    let names: Vec<_> = response.headers().keys().map(|name| name.as_str()).collect();
    assert_eq!((response.status().as_u16(), names), (498, vec!["set-cookie", "etag"]));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn post_can_upgrade() {
    let mut world = ProxyTestMesh::new();
    let switch = |request: &str| format!("HTTP/1.1 101 Switching Protocols\r\n\r\n{request}");
    let application = start_raw_application(&world, 1, switch).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let head =
        "POST /exec HTTP/1.1\r\nHost: pay.shop\r\nContent-Length: 0\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n";
    let response = send_raw_request(caller.address(), &format!("{head}\r\n")).await;
    assert!(
        response.starts_with("HTTP/1.1 101") && response.contains(head),
        "{response}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn post_is_sent_without_its_upgrade_to_a_proxy_that_would_make_it_a_get() {
    let mut world = ProxyTestMesh::new();
    // This endpoint's proxy speaks only HTTP/2.
    add_full_endpoint(&mut world, "eu").await;
    let caller = start_client(&mut world, 1);
    let request = "POST /attach HTTP/1.1\r\nHost: pay.shop\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
    let response = send_raw_request(caller.address(), request).await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("queued"),
        "{response}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_stays_open_if_the_body_is_sent_without_100_continue() {
    let mut world = ProxyTestMesh::new();
    let application = start_raw_application(&world, 2, echo_request).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let post = |header| format!("POST / HTTP/1.1\r\nHost: pay.shop\r\n{header}\r\nContent-Length: 4\r\n\r\n\r\n\r\n");
    let requests = post("Expect: 100-continue") + &post("Connection: close");
    let responses = send_raw_request(caller.address(), &requests).await;
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{responses}");
    world.tasks.shutdown().trigger();
}

fn reply_badly(request: &str) -> String {
    match request.split(' ').nth(1) {
        Some("/syntax") => "-ERR unknown command\r\n".to_owned(),
        Some("/lengths") => "HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n".to_owned(),
        Some("/large") => format!("HTTP/1.1 200 OK\r\na: {}\r\n\r\n", "x".repeat(HEAD_BYTES_MAX)),
        Some("/switch") => "HTTP/1.1 101 Switching Protocols\r\n\r\n".to_owned(),
        _ => "HTTP/1.1 200 OK\r\ncontent-le".to_owned(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_response_never_repeats_the_request() {
    let route = json!({"route": [{"destination": {"host": "pay"}}], "retries": {"attempts": 2, "retryOn": "5xx"}});
    let spec = json!({"hosts": ["pay"], "http": [route]});
    let retries = build_test_object("VirtualService", "networking.istio.io", &json!({}), &spec);
    for rule in [None, Some(retries)] {
        let mut world = ProxyTestMesh::new();
        world.resources.extend(rule);
        let application = start_raw_application(&world, 1, reply_badly).await;
        let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
        let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
        for (count, path) in (1..).zip(["/syntax", "/lengths", "/large", "/switch", "/truncated"]) {
            let request = format!("DELETE {path} HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n");
            let response = send_raw_request(caller.address(), &request).await;
            assert!(response.starts_with("HTTP/1.1 502"), "{path}: {response}");
            assert_eq!(workload.application.requests.load(Ordering::Relaxed), count, "{path}");
        }
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_response_is_not_a_gateway_error_for_outlier_detection() {
    let mut world = ProxyTestMesh::new();
    let detection = json!({"consecutiveGatewayErrors": 1, "consecutive5xxErrors": 100, "maxEjectionPercent": 100});
    world
        .resources
        .push(build_destination_rule(&json!({"outlierDetection": detection})));
    let application = start_raw_application(&world, 1, reply_badly).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let response = send_test_get(caller.address(), "pay.shop", "/syntax").await;
    assert_eq!(response.headers["x-isthmus-reason"], "bad-response");
    assert_eq!(caller.explain("pay.shop").unwrap().rows[0].reason, "ready");
    world.tasks.shutdown().trigger();
}

/// Pads `start` with a header to a head of exactly `bytes`.
fn pad_head(start: &str, bytes: usize) -> String {
    format!(
        "{start}Pad: {}\r\n\r\n",
        "x".repeat(bytes - start.len() - "Pad: \r\n\r\n".len())
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn heads_pass_up_to_the_size_limit_and_get_431_above_it() {
    let mut world = ProxyTestMesh::new();
    let largest = |_: &str| pad_head("HTTP/1.1 204 No Content\r\nConnection: close\r\n", HEAD_BYTES_MAX);
    let application = start_raw_application(&world, 1, largest).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let start = "GET / HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n";
    let passed = send_raw_request(caller.address(), &pad_head(start, HEAD_BYTES_MAX)).await;
    assert!(passed == largest(""), "{passed:.200}");
    let rejected = send_raw_request(caller.address(), &pad_head(start, HEAD_BYTES_MAX + 1)).await;
    assert!(rejected.starts_with("HTTP/1.1 431"), "{rejected:.200}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn head_that_is_too_large_for_an_http2_application_gets_431() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("grpc").await;
    let _workload = world.start_workload("ep-1", "grpc.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    // The application responds to the first itself, and closes the connection for the second.
    for bytes in [20_000, HEAD_BYTES_MAX] {
        let request = pad_head("GET / HTTP/1.1\r\nHost: grpc.shop\r\nConnection: close\r\n", bytes);
        let response = send_raw_request(caller.address(), &request).await;
        assert!(response.starts_with("HTTP/1.1 431"), "{bytes}: {response}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_authenticated_with_ntlm_is_not_given_to_another_client() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_custom_application(|stream, _| async move {
        let (mut stream, mut line, mut user) = (BufReader::new(stream), String::new(), "nobody");
        while let Ok(1..) = stream.read_line(&mut line).await {
            if line.contains(": NTLM ") {
                user = "alice";
            } else if line == "\r\n" {
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{user}", user.len());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            line.clear();
        }
    });
    let application = application.await;
    let _pay = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let request = "GET / HTTP/1.1\r\nHost: pay.shop\r\nAuthorization: NTLM TlRMTVNTUAAD\r\nConnection: close\r\n\r\n";
    let response = send_raw_request(caller.address(), request).await;
    assert!(response.ends_with("alice"), "{response}");
    assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.body, "nobody");
    world.tasks.shutdown().trigger();
}
