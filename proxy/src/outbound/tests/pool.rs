//! The connection pools: retired connections drain, and long requests block no new ones.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use http_body_util::{BodyExt, Empty};
use mesh::runtime::clock;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Barrier,
};

use super::{http::connect_http2, traffic_policy::build_test_object};
use crate::{
    outbound::{OutboundConfig, OutboundProxy},
    testing::{ProxyTestMesh, TEST_TIMEOUT, TestApplication, eventually, send_raw_request, send_test_get},
};

async fn open_websocket(caller: &OutboundProxy) -> TcpStream {
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    let upgrade = "GET /ws HTTP/1.1\r\nHost: pay.shop\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    stream.write_all(upgrade.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&head));
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn long_streams_on_retired_connections_do_not_block_new_requests() {
    const DRAINING_MAX: usize = 5;
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("pay").await;
    let _pay = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(OutboundConfig {
        pool_age: Duration::ZERO,
        pool_connections_max: 2,
        pool_draining_max: DRAINING_MAX,
        connect_timeout: crate::testing::TEST_TIMEOUT,
        ..ProxyTestMesh::outbound_config()
    });
    let mut streams = vec![open_websocket(&caller).await];
    let pool = &caller.shared.routes.pools()[0];
    for retired in 1..=DRAINING_MAX {
        pool.retire_idle(&caller.shared.pool, Duration::ZERO, false);
        assert_eq!(
            pool.open_count(),
            1,
            "an aged connection takes requests until it is replaced"
        );
        streams.push(open_websocket(&caller).await);
        let is_replaced = async || (pool.open_count(), pool.draining_count()) == (1, retired);
        eventually("the aged connection is replaced", is_replaced).await;
    }
    pool.retire_idle(&caller.shared.pool, Duration::ZERO, false);
    streams.push(open_websocket(&caller).await);
    assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.status, 200);
    for stream in &mut streams {
        stream.write_u8(7).await.unwrap();
        assert_eq!(
            stream.read_u8().await.unwrap(),
            7,
            "retired connections keep their streams"
        );
    }
    let metrics = world.metrics.render();
    for line in [
        "isthmus_outbound_pool_draining_connections{service=\"pay.shop\"} 5\n",
        "isthmus_outbound_pool_draining_connections_limit 5\n",
    ] {
        assert!(metrics.contains(line), "{line}{metrics}");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn post_that_crosses_the_retirement_of_its_connection_is_sent_again() {
    let mut world = ProxyTestMesh::new();
    world.connection_age = Duration::from_millis(300);
    let application = world.start_application("pay").await;
    let pay = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let post = "POST / HTTP/1.1\r\nHost: pay.shop\r\nContent-Length: 1\r\nConnection: close\r\n\r\nx";
    let end = mesh::runtime::clock::now() + world.connection_age * 6;
    let send_until_end = async || {
        let mut sent = 0;
        while mesh::runtime::clock::now() < end {
            let response = send_raw_request(caller.address(), post).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            sent += 1;
        }
        sent
    };
    let sent: u64 = join_all((0..8).map(|_| send_until_end())).await.into_iter().sum();
    assert_eq!(pay.application.requests.load(Ordering::Relaxed), sent);
    world.tasks.shutdown().trigger();
}

/// Starts an HTTP/2 server that allows four streams per connection, counts connections, and never ends a response.
pub(super) async fn start_stream_limited_server(world: &ProxyTestMesh) -> TestApplication {
    let application = world.start_custom_application(|stream, connections| async move {
        let mut builder = h2::server::Builder::new();
        let handshake = builder.max_concurrent_streams(4).handshake::<_, bytes::Bytes>(stream);
        // The proxy's liveness check has none.
        let Ok(mut connection) = handshake.await else { return };
        connections.fetch_add(1, Ordering::Relaxed);
        let mut streams = Vec::new();
        while let Some(Ok((_, mut respond))) = connection.accept().await {
            streams.push(respond.send_response(http::Response::new(()), false));
        }
    });
    application.await
}

/// Holds ten streams open to a server of [`start_stream_limited_server`], through the proxy at `address`.
pub(super) async fn assert_ten_streams_use_three_connections(address: SocketAddr, uri: &str, server: &TestApplication) {
    let sender = connect_http2(address).await;
    let open_stream = async || {
        let request = http::Request::get(uri).body(Empty::new().boxed()).unwrap();
        sender.clone().send_request(request).await.unwrap()
    };
    let responses = tokio::time::timeout(TEST_TIMEOUT, join_all((0..10).map(|_| open_stream()))).await;
    let responses = responses.unwrap();
    let statuses: Vec<_> = responses.iter().map(|response| response.status().as_u16()).collect();
    assert_eq!(statuses, [200; 10]);
    assert_eq!(server.requests.load(Ordering::Relaxed), 3, "connections");
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_beyond_the_limit_of_an_http2_server_get_more_connections() {
    let mut world = ProxyTestMesh::new();
    let application = start_stream_limited_server(&world).await;
    let workload = world.start_workload("ep-1", "grpc.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_ten_streams_use_three_connections(caller.address(), "http://grpc.shop/", &workload.application).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn max_requests_per_connection_does_not_fail_concurrent_requests() {
    const REQUESTS: usize = 50;
    let mut world = ProxyTestMesh::new();
    // Responds only when all requests are in flight.
    let barrier = std::sync::Arc::new(tokio::sync::Barrier::new(REQUESTS));
    let application = world.start_custom_application(move |mut stream, _| {
        let barrier = barrier.clone();
        async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = stream.read_u8().await else { return };
                head.push(byte);
            }
            barrier.wait().await;
            let response = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    let application = application.await;
    let _pay = world.start_workload("ep-1", "pay.shop", "eu", application);
    let pool = json!({"http": {"maxRequestsPerConnection": 2}});
    let spec = json!({"host": "pay", "trafficPolicy": {"connectionPool": pool}});
    let rule = build_test_object("DestinationRule", "networking.istio.io", &json!({}), &spec);
    world.resources.push(rule);
    // A retry would take another request's place at the barrier.
    let caller = super::stalls::start_patient_client(&mut world, 1);
    let replies = join_all((0..REQUESTS).map(|_| super::stalls::send(&caller, "GET")));
    let replies = tokio::time::timeout(test_support::TEST_TIMEOUT, replies).await.unwrap();
    assert!(replies.iter().all(|it| it.starts_with("HTTP/1.1 200")), "{replies:?}");
    assert_eq!(
        caller.shared.routes.pools()[0].connections_and_requests().0,
        REQUESTS / 2,
        "connections"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_avoid_the_connection_of_a_large_transfer() {
    let mut world = ProxyTestMesh::new();
    // `/large` never ends. Other paths get only a head, so that their requests stay on their connections.
    let application = world.start_custom_application(|mut stream, _| async move {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let Ok(byte) = stream.read_u8().await else { return };
            head.push(byte);
        }
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 1000000000000\r\n\r\n";
        stream.write_all(response.as_bytes()).await.unwrap();
        let part = vec![0; 64 * 1024];
        while head.starts_with(b"GET /large ") && stream.write_all(&part).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        std::future::pending::<()>().await;
    });
    let application = application.await;
    let _pay = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let address = caller.address();
    let start = async |path: &str| {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: pay.shop\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        stream
    };
    let mut download = start("/large").await;
    let pool = &caller.shared.routes.pools()[0];
    let check = async {
        while pool.open_count() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let _small = [start("/").await, start("/").await, start("/").await];
        pool.requests_by_connection()
    };
    let mut sink = tokio::io::sink();
    tokio::select! {
        ended = tokio::io::copy(&mut download, &mut sink) => panic!("the download ended: {ended:?}"),
        requests = tokio::time::timeout(crate::testing::TEST_TIMEOUT, check) => {
            assert_eq!(requests.expect("no second connection was opened"), [1, 3]);
        }
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn starved_proxy_dials_gradually_for_an_application_that_holds_many_requests() {
    const REQUESTS: usize = 100;
    let (mut world, all_arrived) = (ProxyTestMesh::new(), Arc::new(Barrier::new(REQUESTS)));
    let application = world.start_custom_application(move |mut stream, _| {
        let all_arrived = Arc::clone(&all_arrived);
        async move {
            while stream.read(&mut [0; 4096]).await.is_ok_and(|length| length > 0) {
                all_arrived.wait().await;
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
                stream.write_all(response).await.unwrap();
            }
        }
    });
    let application = application.await;
    let pay = world.start_workload("ep-1", "pay.shop", "eu", application);
    pay.inbound.assume_starved(pay.application.address, true);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let began = clock::now();
    let responses = join_all((0..REQUESTS).map(|_| send_test_get(caller.address(), "pay.shop", "/"))).await;
    assert!(responses.iter().all(|response| response.status == 200));
    // Beyond the first 32, the proxy dials in doubling batches, 100 ms apart. A slow machine only takes longer.
    assert!(began.elapsed() >= Duration::from_millis(700));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn starved_proxy_serves_an_application_that_closes_its_connections() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_custom_application(|mut stream, _| async move {
        if stream.read(&mut [0; 4096]).await.is_ok_and(|length| length > 0) {
            let response = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(response).await.unwrap();
        }
    });
    let application = application.await;
    let pay = world.start_workload("ep-1", "pay.shop", "eu", application);
    pay.inbound.assume_starved(pay.application.address, true);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let responses = join_all((0..100).map(|_| send_test_get(caller.address(), "pay.shop", "/"))).await;
    assert!(responses.iter().all(|response| response.status == 200));
    world.tasks.shutdown().trigger();
}
