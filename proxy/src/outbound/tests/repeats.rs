//! Tests that a request which may have run twice is logged as such.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use http::Request;
use http_body_util::Full;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use self::Failure::{CloseUnread, ReadAndClose, Unavailable};
use crate::{
    telemetry::AccessLogFilter,
    testing::{ProxyTestMesh, eventually, send_test_get, send_test_request},
};

#[tokio::test(flavor = "multi_thread")]
async fn repeats_are_logged_and_a_route_can_forbid_them() {
    for (retries, expected) in [(json!(null), json!(2)), (json!({"attempts": 0}), json!(null))] {
        let (mut world, dir) = (ProxyTestMesh::new(), tempfile::tempdir().unwrap());
        let file = dir.path().join("access.log");
        let unavailable = "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";
        let application = world.start_scripted_application(unavailable, 9).await;
        world.start_workload("ep-1", "pay.shop", "eu", application.clone());
        let rule = json!({"route": [{"destination": {"host": "pay"}}], "retries": retries});
        world.put_object(
            "networking.istio.io/v1",
            "VirtualService",
            "pay",
            &json!({"hosts": ["pay"], "http": [rule]}),
        );
        (world.telemetry.access_log, world.telemetry.access_log_file) = (AccessLogFilter::Errors, Some(file.clone()));
        let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
        assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 503);
        let read = async || tokio::fs::read_to_string(&file).await.unwrap_or_default();
        eventually("a line is logged", async || read().await.ends_with('\n')).await;
        let line: serde_json::Value = serde_json::from_str(&read().await).unwrap();
        assert_eq!(line["repeats"], expected, "{line}");
        assert_eq!(
            application.requests.load(Ordering::Relaxed),
            expected.as_u64().unwrap_or(0) + 1
        );
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_is_sent_again_on_a_new_connection_is_logged_as_a_repeat() {
    let (mut world, dir) = (ProxyTestMesh::new(), tempfile::tempdir().unwrap());
    let file = dir.path().join("access.log");
    (world.telemetry.access_log, world.telemetry.access_log_file) = (AccessLogFilter::All, Some(file.clone()));
    let closing = world
        .start_scripted_application("HTTP/1.1 204 No Content\r\n\r\n", 1)
        .await;
    world.start_workload("ep-1", "pay.shop", "eu", closing);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    eventually("a repeat is logged", async || {
        assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 204);
        let log = tokio::fs::read_to_string(&file).await.unwrap_or_default();
        log.contains(r#""repeats":1"#)
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_crashes_its_handler_is_not_repeated_by_both_proxies() {
    // Each bit says whether one execution closes the connection, or responds with 503.
    for crashes in 0..8 {
        let mut world = ProxyTestMesh::new();
        let failing = world.start_custom_application(move |mut stream, executions| async move {
            let mut request = [0; 4096];
            while let Ok(length @ 1..) = stream.read(&mut request).await {
                let request = String::from_utf8_lossy(&request[..length]);
                assert!(!request.contains("x-isthmus-retry"), "{request}");
                let status = match request.starts_with("GET /fail") {
                    true if crashes >> executions.fetch_add(1, Ordering::Relaxed) & 1 == 1 => return,
                    true => 503,
                    false => 200,
                };
                tokio::time::sleep(Duration::from_millis(20)).await;
                let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let failing = failing.await;
        world.start_workload("ep-1", "pay.shop", "eu", failing.clone());
        let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
        // These leave idle connections to the application.
        join_all((0..12).map(|_| send_test_get(client.address(), "pay.shop", "/"))).await;
        let status = send_test_get(client.address(), "pay.shop", "/fail").await.status;
        let executions = failing.requests.load(Ordering::Relaxed);
        assert!(
            status >= 500 && executions <= 3,
            "crashes {crashes:03b}: {status} after {executions} executions"
        );
        world.tasks.shutdown().trigger();
    }
}

/// What an application that exits does with a request.
#[derive(Clone, Copy, Debug)]
enum Failure {
    CloseUnread,
    ReadAndClose,
    Unavailable,
}

/// Sends a GET whose first two arrivals at any replica fail. Returns its status, and how often it arrived.
async fn send_to_exiting_replicas(replicas: usize, is_reused: bool, failures: [Failure; 2]) -> (u16, usize) {
    let (mut world, arrivals) = (ProxyTestMesh::new(), Arc::new(AtomicUsize::new(0)));
    for replica in 0..replicas {
        let arrivals = Arc::clone(&arrivals);
        let exiting = world.start_custom_application(move |mut stream, _| {
            let arrivals = Arc::clone(&arrivals);
            async move {
                let mut request = [0; 4096];
                while let Ok(length @ 1..) = stream.peek(&mut request).await {
                    let is_exit = request.starts_with(b"GET /exit");
                    let arrival = is_exit.then(|| arrivals.fetch_add(1, Ordering::Relaxed));
                    let failure = arrival.and_then(|at| failures.get(at));
                    if matches!(failure, Some(CloseUnread)) {
                        return;
                    }
                    stream.read_exact(&mut request[..length]).await.unwrap();
                    let status = match failure {
                        None => 200,
                        Some(Unavailable) => 503,
                        Some(_) => return,
                    };
                    let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            }
        });
        let exiting = exiting.await;
        world.start_workload(&format!("ep-{replica}"), "pay.shop", "eu", exiting);
    }
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    if is_reused {
        assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 200);
    }
    let status = send_test_get(client.address(), "pay.shop", "/exit").await.status;
    world.tasks.shutdown().trigger();
    (status, arrivals.load(Ordering::Relaxed))
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_retried_if_its_application_closes_connections_before_the_listener() {
    for failures in [
        [CloseUnread, CloseUnread],
        [CloseUnread, ReadAndClose],
        [CloseUnread, Unavailable],
        [ReadAndClose, CloseUnread],
    ] {
        assert_eq!(
            send_to_exiting_replicas(1, true, failures).await,
            (200, 3),
            "{failures:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_goes_to_a_third_replica_unless_two_have_read_it_and_broken_off() {
    for (failures, expected) in [
        ([CloseUnread, CloseUnread], (200, 3)),
        ([CloseUnread, ReadAndClose], (200, 3)),
        ([ReadAndClose, CloseUnread], (200, 3)),
        ([ReadAndClose, ReadAndClose], (502, 2)),
    ] {
        assert_eq!(
            send_to_exiting_replicas(3, false, failures).await,
            expected,
            "{failures:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_is_told_what_is_left_of_the_clients_deadline() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_custom_application(|mut stream, requests| async move {
        let mut request = [0; 4096];
        while let Ok(length @ 1..) = stream.read(&mut request).await {
            requests.fetch_add(1, Ordering::Relaxed);
            let has_whole_deadline = String::from_utf8_lossy(&request[..length]).contains("grpc-timeout: 1H");
            let status = if has_whole_deadline { 503 } else { 200 };
            let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let application = application.await;
    world.start_workload("ep-1", "pay.shop", "eu", application.clone());
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let request = Request::get("/")
        .header("host", "pay.shop")
        .header("content-type", "application/grpc")
        .header("grpc-timeout", "1H");
    send_test_request(client.address(), request.body(Full::default()).unwrap()).await;
    assert_eq!(application.requests.load(Ordering::Relaxed), 2);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_that_crashes_on_the_error_of_its_own_request_runs_once() {
    let mut world = ProxyTestMesh::new();
    world.sidecar_telemetry = Some(world.build_telemetry("eu", "pay"));
    let outbound = Arc::new(OnceLock::new());
    let sidecar = Arc::clone(&outbound);
    let relay = world.start_custom_application(move |mut stream, crashes| {
        let sidecar = Arc::clone(&sidecar);
        async move {
            let mut request = [0; 4096];
            while stream.read(&mut request).await.is_ok_and(|length| length > 0) {
                if request.starts_with(b"GET /relay") {
                    crashes.fetch_add(1, Ordering::Relaxed);
                    send_test_get(*sidecar.get().unwrap(), "pay.shop", "/fail").await;
                    return;
                }
                let status = if request.starts_with(b"GET /fail") { 500 } else { 200 };
                let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    });
    let relay = relay.await;
    world.start_workload("ep-1", "pay.shop", "eu", relay.clone());
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let address = *outbound.get_or_init(|| client.address());
    // This leaves an idle connection to the application.
    assert_eq!(send_test_get(address, "pay.shop", "/").await.status, 200);
    assert_eq!(send_test_get(address, "pay.shop", "/relay").await.status, 502);
    assert_eq!(relay.requests.load(Ordering::Relaxed), 1);
    world.tasks.shutdown().trigger();
}
