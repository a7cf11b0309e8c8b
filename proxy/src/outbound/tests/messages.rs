//! Tests that HTTP messages arrive intact, whatever their framing.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use http::Request;
use http_body_util::Full;

use super::http::connect_http2;
use crate::testing::{ProxyTestMesh, send_raw_request, send_test_request};

#[tokio::test(flavor = "multi_thread")]
async fn get_request_body_is_forwarded() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for body in [
        "Content-Length: 3\r\n\r\nabc",
        "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    ] {
        let text = format!("GET /count HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n{body}");
        let response = send_raw_request(caller.address(), &text).await;
        assert!(
            response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\n3"),
            "{body:?}: {response}"
        );
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_and_h2c_upgrades_are_ignored() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for offer in [
        "Connection: Upgrade\r\nUpgrade: TLS/1.2",
        "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c",
    ] {
        let text = format!(
            "GET / HTTP/1.1\r\nHost: pay.shop\r\n{offer}\r\n\r\nGET / HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n"
        );
        let response = send_raw_request(caller.address(), &text).await;
        assert_eq!(
            response.matches("HTTP/1.1 200").count(),
            2,
            "the connection stays open: {response}"
        );
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn forwards_informational_responses_and_trailers() {
    let mut world = ProxyTestMesh::new();
    let response = "HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n\
                  3\r\nabc\r\n0\r\nx-sum: 42\r\n\r\n";
    let application = world.start_scripted_application(response, 100).await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let response = send_raw_request(
        caller.address(),
        "GET / HTTP/1.1\r\nHost: pay.shop\r\nConnection: close\r\n\r\n",
    )
    .await;
    assert!(
        response.starts_with("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200"),
        "{response}"
    );
    assert!(
        response.contains("HTTP/1.1 200") && response.ends_with("0\r\nx-sum: 42\r\n\r\n"),
        "{response}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn split_cookie_headers_are_joined_for_http1() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut sender = connect_http2(caller.address()).await;
    let get = Request::get("http://pay.shop/headers")
        .header("cookie", "a=1")
        .header("cookie", "b=2")
        .body(http_body_util::BodyExt::boxed(Full::<Bytes>::default()))
        .unwrap();
    let response = sender.send_request(get).await.unwrap().into_body();
    let text = http_body_util::BodyExt::collect(response).await.unwrap().to_bytes();
    let text = String::from_utf8_lossy(&text);
    assert!(text.lines().any(|line| line == "cookie: a=1; b=2"), "{text}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_response_headers_return_502() {
    let mut world = ProxyTestMesh::new();
    let application = world
        .start_scripted_application("HTTP/1.1 200 OK\r\ncontent-le", 1)
        .await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let post = Request::post("/")
        .header("host", "pay.shop")
        .body(Full::<Bytes>::from("a"))
        .unwrap();
    assert_eq!(send_test_request(caller.address(), post).await.status, 502);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn post_avoids_idle_connection_that_may_be_closing() {
    let mut world = ProxyTestMesh::new();
    // Close on the second request of a connection, like a server whose keep-alive has just expired.
    let application = world
        .start_scripted_application("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", 1)
        .await;
    let workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for _ in 0..3 {
        let post = Request::post("/")
            .header("host", "pay.shop")
            .body(Full::<Bytes>::default())
            .unwrap();
        assert_eq!(send_test_request(caller.address(), post).await.status, 200);
        // Long enough for the proxy to stop reusing the connection for a POST.
        tokio::time::sleep(Duration::from_millis(1_100)).await;
    }
    assert_eq!(workload.application.requests.load(Ordering::Relaxed), 3);
    world.tasks.shutdown().trigger();
}
