//! Tests of TCP tunnels and protocol upgrades.

use mesh::identity::RevocationId;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    outbound::UpstreamListenerConfig,
    testing::{ProxyTestMesh, TEST_TIMEOUT, send_raw_request},
};

/// Reads a response up to the end of its headers.
async fn read_response_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let byte = tokio::time::timeout(TEST_TIMEOUT, stream.read_u8())
            .await
            .unwrap()
            .unwrap();
        head.push(byte);
    }
    String::from_utf8(head).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn websockets_travel_through_the_mesh() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("near").await;
    let _workload = world.start_workload("ep-1", "pay.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    let request = "GET /ws HTTP/1.1\r\nHost: pay.shop\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
               Sec-WebSocket-Key: x\r\nSec-WebSocket-Version: 13\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let response = read_response_head(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 101"), "{response}");
    assert!(
        response.to_lowercase().contains("sec-websocket-accept: yes"),
        "{response}"
    );
    assert!(response.to_lowercase().contains("upgrade: websocket"), "{response}");
    let bytes: Vec<u8> = (0..200_000_u32).flat_map(u32::to_be_bytes).collect();
    let (mut reader, mut writer) = stream.split();
    let send = async {
        writer.write_all(&bytes).await.unwrap();
        writer.shutdown().await.unwrap();
    };
    let mut echoed = Vec::new();
    let receive = async { reader.read_to_end(&mut echoed).await.unwrap() };
    tokio::time::timeout(TEST_TIMEOUT, async { tokio::join!(send, receive) })
        .await
        .unwrap();
    assert!(echoed == bytes, "{} of {} bytes", echoed.len(), bytes.len());
    let request = "GET /headers HTTP/1.1\r\nHost: pay.shop\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let response = send_raw_request(caller.address(), request).await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("GET /headers"),
        "a declined upgrade gets a normal response: {response}"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_opens_a_tunnel_with_half_close() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_uppercase_echo().await;
    let _workload = world.start_workload("ep-1", "db.shop", "eu", application);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let mut stream = TcpStream::connect(caller.address()).await.unwrap();
    stream
        .write_all(b"CONNECT db.shop:5432 HTTP/1.1\r\nHost: db.shop:5432\r\n\r\n")
        .await
        .unwrap();
    assert!(read_response_head(&mut stream).await.starts_with("HTTP/1.1 200"));
    stream.write_all(b"hello").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(response, "HELLO", "the response arrives after the half-close");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn upstream_listener_relays_tcp_and_fails_over() {
    let mut world = ProxyTestMesh::new();
    let (dead, alive) = (world.start_uppercase_echo().await, world.start_uppercase_echo().await);
    let dead = world.start_workload("ep-1", "db.shop", "eu", dead);
    let far = world.start_workload("ep-us", "db.shop", "us", alive);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let mut settings = ProxyTestMesh::outbound_config();
    settings.upstreams = vec![UpstreamListenerConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        service: far.endpoint.service.clone(),
        port: 5432,
        region: None,
    }];
    let caller = world.start_client_proxy(settings);
    let (listener, ..) = caller.upstreams()[0].clone();
    dead.tasks.shutdown().trigger();
    for _ in 0..5 {
        let mut stream = TcpStream::connect(listener).await.unwrap();
        stream.write_all(b"hello").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut response = String::new();
        tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut response))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(response, "HELLO");
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_alone_resets_and_refuses_tunnels_to_a_revoked_server() {
    let mut world = ProxyTestMesh::new();
    let application = world
        .start_custom_application(|mut stream, _| async move {
            while let Ok(byte) = stream.read_u8().await {
                stream.write_u8(byte).await.unwrap();
            }
        })
        .await;
    let server = world.start_workload("ep-1", "db.shop", "eu", application);
    let mut settings = ProxyTestMesh::outbound_config();
    settings.upstreams = vec![UpstreamListenerConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        service: server.endpoint.service.clone(),
        port: 5432,
        region: None,
    }];
    let identity = world.identity("eu", "web");
    let caller = world.start_client_proxy_as(settings, identity.clone());
    let (listener, ..) = caller.upstreams()[0].clone();
    let open = async || {
        let mut stream = TcpStream::connect(listener).await?;
        stream.write_all(b"a").await?;
        tokio::time::timeout(TEST_TIMEOUT, stream.read_u8()).await.unwrap()?;
        Ok::<_, std::io::Error>(stream)
    };
    let mut idle = open().await.unwrap();

    identity.replace_revocations(RevocationId::covering(&server.endpoint.identity, None).collect());
    let ended = tokio::time::timeout(TEST_TIMEOUT, idle.read_u8()).await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    assert!(open().await.is_err());
    world.tasks.shutdown().trigger();
}
