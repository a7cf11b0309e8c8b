//! Tests of the requests that are waiting when their application turns out to hang.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use mesh::runtime::task_scope::spawn_in_current_scope;
use test_support::TEST_TIMEOUT;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{
    outcomes::{add_endpoint, start_client, sum_counter},
    traffic_policy::{build_destination_rule, start_slow_application},
};
use crate::{
    outbound::OutboundProxy,
    testing::{ProxyTestMesh, eventually},
};

/// Starts a client to which a busy machine does not make an endpoint's proxy look dead.
pub(super) fn start_patient_client(world: &mut ProxyTestMesh, tries_max: u32) -> OutboundProxy {
    let mut settings = ProxyTestMesh::outbound_config();
    (settings.silence, settings.silence_max) = (TEST_TIMEOUT, TEST_TIMEOUT * 4);
    (settings.tries_max, settings.connect_timeout) = (tries_max, TEST_TIMEOUT);
    world.start_client_proxy(settings)
}

/// Returns the whole response.
pub(super) async fn send(client: &OutboundProxy, method: &str) -> String {
    let mut stream = TcpStream::connect(client.address()).await.unwrap();
    let request = format!("{method} / HTTP/1.1\r\nhost: pay.shop\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Sends a request and ignores its result. Reads keep waiting while the other endpoints count as slow, as they may on a
/// busy machine, and only further requests correct that.
fn keep_traffic_flowing(client: &OutboundProxy) {
    let address = client.address();
    spawn_in_current_scope(async move {
        let mut stream = TcpStream::connect(address).await?;
        let request = b"GET / HTTP/1.1\r\nhost: pay.shop\r\nconnection: close\r\n\r\n";
        stream.write_all(request).await?;
        stream.read_to_end(&mut Vec::new()).await
    });
}

/// Sends 20 requests per second until `evidence` counts a stall. Then repeats `finish`, and returns all responses.
async fn send_until_stalled(
    world: &ProxyTestMesh,
    (client, method): (&OutboundProxy, &str),
    evidence: &str,
    finish: impl Fn(),
) -> Vec<String> {
    let (mut waiting, mut responses) = (FuturesUnordered::new(), Vec::new());
    let mut tick = tokio::time::interval(Duration::from_millis(50));
    let is_stalled = async || sum_counter(world, evidence, "stalled") > 0;
    let mut stalled = pin!(eventually("the hang is detected", is_stalled));
    loop {
        tokio::select! {
            () = &mut stalled => break,
            _ = tick.tick() => waiting.push(send(client, method)),
            Some(response) = waiting.next() => responses.push(response),
        }
    }
    let collect = async {
        while !waiting.is_empty() {
            tokio::select! {
                _ = tick.tick() => finish(),
                Some(response) = waiting.next() => responses.push(response),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, collect)
        .await
        .expect("every request gets a response");
    responses
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_reads_leave_a_hung_region() {
    let mut world = ProxyTestMesh::new();
    let (hung, _release) = start_slow_application(&world).await;
    add_endpoint(&mut world, "eu", hung).await;
    let healthy = world.start_application("healthy").await;
    add_endpoint(&mut world, "us", healthy).await;
    let client = start_patient_client(&mut world, 3);
    let traffic = || keep_traffic_flowing(&client);
    let responses = send_until_stalled(&world, (&client, "GET"), "isthmus_outbound_diversions_total", traffic).await;
    assert!(responses.iter().all(|it| it.contains("healthy")), "{responses:?}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_reads_leave_a_hung_replica() {
    let mut world = ProxyTestMesh::new();
    let (hung, _release) = start_slow_application(&world).await;
    let healthy = world.start_application("healthy").await;
    world.start_workload("ep-1", "pay.shop", "eu", hung);
    world.start_workload("ep-2", "pay.shop", "eu", healthy);
    world.resources.push(build_destination_rule(&serde_json::json!({
        "loadBalancer": {"simple": "ROUND_ROBIN"},
        "outlierDetection": {"baseEjectionTime": "300s", "maxEjectionPercent": 50},
    })));
    let client = start_patient_client(&mut world, 3);
    let traffic = || keep_traffic_flowing(&client);
    let responses = send_until_stalled(&world, (&client, "GET"), "isthmus_outbound_ejections_total", traffic).await;
    assert!(responses.iter().all(|it| it.contains("healthy")), "{responses:?}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_and_requests_without_retries_keep_waiting() {
    for (method, tries_max) in [("DELETE", 3), ("GET", 1)] {
        let mut world = ProxyTestMesh::new();
        let (hung, release) = start_slow_application(&world).await;
        add_endpoint(&mut world, "eu", hung.clone()).await;
        let healthy = world.start_application("healthy").await;
        add_endpoint(&mut world, "us", healthy).await;
        let client = start_patient_client(&mut world, tries_max);
        let resume = || release.notify_waiters();
        let responses =
            send_until_stalled(&world, (&client, method), "isthmus_outbound_diversions_total", resume).await;
        let late = responses.iter().filter(|it| it.ends_with("slow")).count() as u64;
        assert_eq!(late, hung.requests.load(Ordering::Relaxed), "{method}: {responses:?}");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_give_up_on_a_hung_body_do_not_end_its_ejection() {
    let mut world = ProxyTestMesh::new();
    let hung = world
        .start_scripted_application("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npart", 1)
        .await;
    let healthy = world.start_application("healthy").await;
    world.start_workload("ep-1", "pay.shop", "eu", hung.clone());
    world.start_workload("ep-2", "pay.shop", "eu", healthy);
    world.resources.push(build_destination_rule(&serde_json::json!({
        "loadBalancer": {"simple": "ROUND_ROBIN"},
        "outlierDetection": {"baseEjectionTime": "300s", "maxEjectionPercent": 50},
    })));
    let client = start_client(&mut world, 3);
    let mut open = Vec::new();
    eventually("the replica is ejected", async || {
        open.push(begin_request(&client, "GET / HTTP/1.1\r\nhost: pay.shop\r\n\r\n").await);
        sum_counter(&world, "isthmus_outbound_ejections_total", "stalled") > 0
    })
    .await;
    drop(open);
    tokio::time::sleep(Duration::from_secs(1)).await;
    for _ in 0..6 {
        let response = tokio::time::timeout(TEST_TIMEOUT, send(&client, "GET")).await;
        assert!(response.expect("the hung replica gets nothing").contains("healthy"));
    }
    world.tasks.shutdown().trigger();
}

async fn begin_request(client: &OutboundProxy, text: &str) -> TcpStream {
    let mut stream = TcpStream::connect(client.address()).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    stream
}

/// Completes `first`, then leaves requests like `idle` open for a few seconds. None may go to the other region.
async fn assert_idle_requests_stay(mut world: ProxyTestMesh, (first, ending): (&str, &str), idle: &str) {
    let remote = world.start_application("remote").await;
    add_endpoint(&mut world, "us", remote.clone()).await;
    let client = start_client(&mut world, 3);
    let (mut stream, mut received) = (begin_request(&client, first).await, Vec::new());
    while !received.ends_with(ending.as_bytes()) {
        received.push(stream.read_u8().await.unwrap());
    }
    let mut open = Vec::new();
    for _ in 0..45 {
        open.push(begin_request(&client, idle).await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(remote.requests.load(Ordering::Relaxed), 0);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_in_an_upload_is_not_blamed_on_the_endpoint() {
    let mut world = ProxyTestMesh::new();
    let local = world.start_application("local").await;
    add_endpoint(&mut world, "eu", local).await;
    let paused = "POST /count HTTP/1.1\r\nhost: pay.shop\r\ncontent-length: 4\r\n\r\nab";
    assert_idle_requests_stay(world, (&format!("{paused}cd"), "\r\n\r\n4"), paused).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_streams_are_not_measured_by_the_pause_of_an_earlier_one() {
    let mut world = ProxyTestMesh::new();
    let watch = world.start_custom_application(|mut stream, requests| async move {
        let _ = stream.read(&mut [0; 4096]).await;
        // Some request always waits for its head, which must not add to the silence of the open streams.
        tokio::time::sleep(Duration::from_millis(150)).await;
        let head = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
        stream.write_all(head).await.unwrap();
        if requests.fetch_add(1, Ordering::Relaxed) == 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
            stream.write_all(b"5\r\nevent\r\n").await.unwrap();
        }
        let _ = stream.read_u8().await;
    });
    let watch = watch.await;
    add_endpoint(&mut world, "eu", watch).await;
    let request = "GET /watch HTTP/1.1\r\nhost: pay.shop\r\n\r\n";
    assert_idle_requests_stay(world, (request, "event"), request).await;
}
