//! Tests of the requests that are waiting when their application turns out to hang.

use std::{pin::pin, sync::atomic::Ordering, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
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

/// Returns the whole response.
async fn send(client: &OutboundProxy, method: &str) -> String {
    let mut stream = TcpStream::connect(client.address()).await.unwrap();
    let request = format!("{method} / HTTP/1.1\r\nhost: pay.shop\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Sends 20 requests per second until `evidence` counts a stall. Then runs `finish`, and returns all responses.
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
    let client = start_client(&mut world, 3);
    let responses = send_until_stalled(&world, (&client, "GET"), "isthmus_outbound_diversions_total", || {}).await;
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
    let client = start_client(&mut world, 3);
    let responses = send_until_stalled(&world, (&client, "GET"), "isthmus_outbound_ejections_total", || {}).await;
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
        let mut settings = ProxyTestMesh::outbound_config();
        // A busy machine must not make the endpoint's proxy look dead.
        (settings.tries_max, settings.silence, settings.silence_max) = (tries_max, TEST_TIMEOUT, TEST_TIMEOUT * 4);
        let client = world.start_client_proxy(settings);
        let resume = || release.notify_waiters();
        let responses =
            send_until_stalled(&world, (&client, method), "isthmus_outbound_diversions_total", resume).await;
        let late = responses.iter().filter(|it| it.ends_with("slow")).count() as u64;
        assert_eq!(late, hung.requests.load(Ordering::Relaxed), "{method}: {responses:?}");
        world.tasks.shutdown().trigger();
    }
}
