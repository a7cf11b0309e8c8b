//! Tests that requests leave a zone that is busy, and a region whose zones are all down.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use mesh::model::CatalogResource;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::Semaphore,
};

use super::{
    outcomes::{add_endpoint, start_client, sum_counter},
    tcp_failover::{add_remote_db, send_and_read, start_db_client},
};
use crate::testing::{ProxyTestMesh, build_locality, eventually, send_test_get};

#[tokio::test(flavor = "multi_thread")]
async fn request_that_would_wait_goes_to_another_zone_and_is_no_error() {
    let (mut world, worker) = (ProxyTestMesh::new(), Arc::new(Semaphore::new(1)));
    let busy = world.start_custom_application(move |mut stream, _| {
        let worker = Arc::clone(&worker);
        async move {
            while stream.read(&mut [0; 4096]).await.is_ok_and(|length| length > 0) {
                let _turn = worker.acquire().await;
                tokio::time::sleep(Duration::from_millis(50)).await;
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
                    .await
                    .unwrap();
            }
        }
    });
    let (busy, idle) = (busy.await, world.start_application("idle").await);
    world.start_workload("ep-a", "pay.shop", "eu", busy);
    let mut other = world.start_workload("ep-b", "pay.shop", "eu", idle.clone()).endpoint;
    other.locality = build_locality("eu", "b");
    *world.resources.last_mut().unwrap() = CatalogResource::from(other);
    let client = start_client(&mut world, 1);
    eventually("a request is redirected", async || {
        let responses = join_all((0..4).map(|_| send_test_get(client.address(), "pay.shop", "/"))).await;
        assert!(responses.iter().all(|response| response.status == 200));
        sum_counter(&world, "isthmus_outbound_retries_total", "") > 0
    })
    .await;
    assert!(idle.requests.load(Ordering::Relaxed) > 0);
    assert_eq!(sum_counter(&world, "isthmus_", "code=\"5xx\""), 0);
    world.tasks.shutdown().trigger();
}

#[derive(Clone, Copy, Debug)]
enum Down {
    Proxy,
    Application,
}

/// Adds two replicas in each zone of `eu`. They refuse connections while the returned socket is held.
async fn add_dead_region(world: &mut ProxyTestMesh, service: &str, down: Down) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let mut application = world.start_application("dead").await;
    application.address = socket.local_addr().unwrap();
    for (at, zone) in ["a", "a", "b", "b", "c", "c"].into_iter().enumerate() {
        let workload = world.start_workload(&format!("ep-{at}"), service, "eu", application.clone());
        let mut endpoint = workload.endpoint;
        endpoint.locality = build_locality("eu", zone);
        if matches!(down, Down::Proxy) {
            endpoint.inbound_port = application.address.port();
        }
        *world.resources.last_mut().unwrap() = CatalogResource::from(endpoint);
    }
    socket
}

#[tokio::test(flavor = "multi_thread")]
async fn first_request_leaves_a_region_whose_zones_are_all_down() {
    for down in [Down::Proxy, Down::Application] {
        let mut world = ProxyTestMesh::new();
        let _socket = add_dead_region(&mut world, "pay.shop", down).await;
        let healthy = world.start_application("healthy").await;
        add_endpoint(&mut world, "us", healthy).await;
        let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
        let status = send_test_get(client.address(), "pay.shop", "/").await.status;
        assert_eq!(status, 200, "{down:?}");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn first_connection_leaves_a_region_whose_zones_are_all_down() {
    for down in [Down::Proxy, Down::Application] {
        let mut world = ProxyTestMesh::new();
        let _socket = add_dead_region(&mut world, "db.shop", down).await;
        let healthy = world.start_uppercase_echo().await;
        add_remote_db(&mut world, healthy).await;
        let (_client, listener) = start_db_client(&mut world);
        let response = send_and_read(TcpStream::connect(listener).await.unwrap(), "hello").await;
        assert_eq!(response.ok().as_deref(), Some("HELLO"), "{down:?}");
        world.tasks.shutdown().trigger();
    }
}
