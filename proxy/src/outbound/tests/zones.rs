//! Tests that requests leave a zone that is busy, and a region whose zones are all down.

use std::sync::{Arc, atomic::Ordering};

use mesh::model::CatalogResource;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::Notify,
};

use super::{
    outcomes::{add_endpoint, start_client, sum_counter},
    tcp_failover::{add_remote_db, send_and_read, start_db_client},
};
use crate::testing::{ProxyTestMesh, build_locality, send_test_get};

#[tokio::test(flavor = "multi_thread")]
async fn request_that_would_wait_goes_to_another_zone_and_is_no_error() {
    let mut world = ProxyTestMesh::new();
    let idle = world.start_application("idle").await;
    let has_response = Arc::new(Notify::new());
    let other_has_response = Arc::clone(&has_response);
    let busy = world.start_custom_application(move |mut stream, _| {
        let other_has_response = Arc::clone(&other_has_response);
        async move {
            while stream.read(&mut [0; 4096]).await.is_ok_and(|length| length > 0) {
                other_has_response.notified().await;
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
                stream.write_all(response).await.unwrap();
            }
        }
    });
    let busy = busy.await;
    let near = world.start_workload("ep-a", "pay.shop", "eu", busy);
    near.inbound.assume_single_worker(near.application.address);
    let mut other = world.start_workload("ep-b", "pay.shop", "eu", idle.clone()).endpoint;
    other.locality = build_locality("eu", "b");
    *world.resources.last_mut().unwrap() = CatalogResource::from(other);
    let client = start_client(&mut world, 1);
    let send = async || {
        let response = send_test_get(client.address(), "pay.shop", "/").await;
        has_response.notify_one();
        assert_eq!(response.status, 200);
    };
    tokio::join!(send(), send());
    assert_eq!(idle.requests.load(Ordering::Relaxed), 1);
    assert_eq!(sum_counter(&world, "isthmus_outbound_retries_total", ""), 1);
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
