//! Tests of TCP connections whose application is down, whose client is denied, or whose path goes dark.

use std::{
    io,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering},
};

use mesh::{
    identity::{ALPN_NONE, ALPN_TCP_CLIENT, Alpn, ClientAuth},
    model::{CatalogResource, ServiceName},
    net::silence::SilenceLimit,
    ops::ConfigValue,
    runtime::ExitPolicy,
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::{
    http::tunnel::ALPN_TUNNEL,
    outbound::{OutboundConfig, OutboundProxy, UpstreamListenerConfig},
    testing::{ProxyTestMesh, TEST_TIMEOUT, TestApplication, TestWorkload, eventually, send_raw_inbound},
};

const EJECTED_ONCE: &str = "isthmus_outbound_ejections_total{reason=\"unreachable\"} 1";
const NEVER_EJECTED: &str = "isthmus_outbound_ejections_total{reason=\"unreachable\"} 0";

/// Starts a client proxy, and returns it with its listener for `db.shop`.
pub(super) fn start_db_client(world: &mut ProxyTestMesh) -> (OutboundProxy, SocketAddr) {
    start_db_client_with(world, ProxyTestMesh::outbound_config())
}

pub(super) fn start_db_client_with(
    world: &mut ProxyTestMesh,
    mut settings: OutboundConfig,
) -> (OutboundProxy, SocketAddr) {
    settings.tunnel_silence_max = world.tunnel_silence_max;
    settings.upstreams = vec![UpstreamListenerConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        service: ServiceName::parse("db.shop").unwrap(),
        port: 5432,
        region: None,
    }];
    let client = world.start_client_proxy(settings);
    let listener = client.upstreams()[0].0;
    (client, listener)
}

/// Adds an endpoint in `us`, which the client uses only if the one in `eu` fails.
pub(super) async fn add_remote_db(world: &mut ProxyTestMesh, application: TestApplication) -> TestWorkload {
    let workload = world.start_workload("ep-us", "db.shop", "us", application);
    let gateway = world.start_gateway(vec![workload.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    workload
}

/// Adds an endpoint in `eu` whose application refuses connections while the returned socket is held.
async fn add_dead_db(world: &mut ProxyTestMesh) -> (TestWorkload, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let mut application = world.start_uppercase_echo().await;
    application.address = socket.local_addr().unwrap();
    (world.start_workload("ep-eu", "db.shop", "eu", application), socket)
}

/// Starts an application that hands its connections to the test.
async fn start_manual_application(world: &ProxyTestMesh) -> (TestApplication, mpsc::Receiver<TcpStream>) {
    let (sender, accepted) = mpsc::channel(16);
    let application = world.start_custom_application(move |stream, connections: std::sync::Arc<AtomicU64>| {
        let sender = sender.clone();
        connections.fetch_add(1, Ordering::Relaxed);
        async move { drop(sender.send(stream).await) }
    });
    (application.await, accepted)
}

/// Adds an endpoint in `eu` whose proxy selects `alpn`, and hands its connections to the test after the handshake.
async fn add_manual_proxy(world: &mut ProxyTestMesh, alpn: Alpn) -> mpsc::Receiver<TlsStream<TcpStream>> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let application = world.start_uppercase_echo().await;
    let mut endpoint = world.start_workload("ep-eu", "db.shop", "eu", application).endpoint;
    endpoint.inbound_port = listener.local_addr().unwrap().port();
    *world.resources.last_mut().unwrap() = CatalogResource::from(endpoint);
    let acceptor = TlsAcceptor::from(world.identity("eu", "db").server_config(ClientAuth::Required, alpn));
    let (sender, accepted) = mpsc::channel(16);
    world.tasks.spawn("manual-proxy", ExitPolicy::Ignore, async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                drop(sender.send(stream).await);
            }
        }
    });
    accepted
}

async fn next_connection<T>(accepted: &mut mpsc::Receiver<T>) -> T {
    timeout(TEST_TIMEOUT, accepted.recv()).await.unwrap().unwrap()
}

async fn read_rest(stream: &mut TcpStream) -> io::Result<String> {
    let mut text = String::new();
    timeout(TEST_TIMEOUT, stream.read_to_string(&mut text)).await.unwrap()?;
    Ok(text)
}

pub(super) async fn send_and_read(mut stream: TcpStream, text: &str) -> io::Result<String> {
    stream.write_all(text.as_bytes()).await?;
    stream.shutdown().await?;
    read_rest(&mut stream).await
}

async fn open_connect_tunnel(client: &OutboundProxy) -> TcpStream {
    let mut stream = TcpStream::connect(client.address()).await.unwrap();
    let request = b"CONNECT db.shop:5432 HTTP/1.1\r\nHost: db.shop:5432\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(TEST_TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 200"));
    stream
}

async fn assert_reset(stream: &mut TcpStream) {
    let ended = read_rest(stream).await.map_err(|error| error.kind());
    assert_eq!(ended, Err(io::ErrorKind::ConnectionReset));
}

/// The reset can arrive before `connect` returns.
async fn assert_new_connection_is_reset(listener: SocketAddr) {
    match TcpStream::connect(listener).await {
        Ok(mut stream) => assert_reset(&mut stream).await,
        Err(error) => assert_eq!(error.kind(), io::ErrorKind::ConnectionReset),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_application_is_ejected_and_early_data_is_replayed() {
    for (uses_connect, bytes) in [(false, 5), (false, 300_000), (true, 5), (true, 300_000)] {
        let mut world = ProxyTestMesh::new();
        let _dead = add_dead_db(&mut world).await;
        let echo = world.start_uppercase_echo().await;
        let _remote = add_remote_db(&mut world, echo).await;
        let (client, listener) = start_db_client(&mut world);
        let stream = match uses_connect {
            true => open_connect_tunnel(&client).await,
            false => TcpStream::connect(listener).await.unwrap(),
        };
        let text: String = ('a'..='w').cycle().take(bytes).collect();
        let echoed = send_and_read(stream, &text).await.unwrap();
        assert!(echoed == text.to_uppercase(), "{} of {bytes} bytes", echoed.len());
        assert!(world.metrics.render().contains(EJECTED_ONCE));
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_gateway_behind_a_load_balancer_costs_no_connection() {
    for is_silent in [false, true] {
        let mut world = ProxyTestMesh::new();
        let echo = world.start_uppercase_echo().await;
        let db = world.start_workload("ep-us", "db.shop", "us", echo);
        let alive = world.start_gateway(vec![db.endpoint.clone()]).await.address;
        let balancer =
            world.start_custom_application(move |mut stream: TcpStream, count: std::sync::Arc<AtomicU64>| {
                let is_alive = count.fetch_add(1, Ordering::Relaxed) % 2 == 1;
                async move {
                    if is_alive {
                        let mut gateway = TcpStream::connect(alive).await.unwrap();
                        drop(tokio::io::copy_bidirectional(&mut stream, &mut gateway).await);
                    } else if is_silent {
                        drop(stream.read_to_end(&mut Vec::new()).await);
                    }
                }
            });
        let balancer = balancer.await;
        world.add_gateway("gw-us", "us", balancer.address);

        let (_client, listener) = start_db_client(&mut world);
        for _ in 0..3 {
            let stream = TcpStream::connect(listener).await.unwrap();
            assert_eq!(send_and_read(stream, "commit").await.unwrap(), "COMMIT");
        }
        assert!(world.metrics.render().contains(NEVER_EJECTED));
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quick_refusals_do_not_hide_a_live_gateway() {
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
    // The order of the gateways is random.
    for _ in 0..20 {
        let mut world = ProxyTestMesh::new();
        let mut replicas = Vec::new();
        for id in ["ep-1", "ep-2"] {
            let echo = world.start_uppercase_echo().await;
            replicas.push(world.start_workload(id, "db.shop", "us", echo));
        }
        let endpoints = replicas.iter().map(|it| it.endpoint.clone()).collect();
        let alive = world.start_gateway(endpoints).await;
        world.add_gateway("gw-alive", "us", alive.address);
        for number in 0..8 {
            world.add_gateway(&format!("gw-{number}"), "us", refusing.local_addr().unwrap());
        }

        let mut settings = ProxyTestMesh::outbound_config();
        settings.connect_timeout = TEST_TIMEOUT;
        let (_client, listener) = start_db_client_with(&mut world, settings);
        let stream = TcpStream::connect(listener).await.unwrap();
        assert_eq!(send_and_read(stream, "commit").await.unwrap(), "COMMIT");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_that_closes_every_connection_gets_fewer_attempts() {
    let mut world = ProxyTestMesh::new();
    let echo = world.start_uppercase_echo().await;
    world.start_workload("ep-us", "db.shop", "us", echo);
    let gateway =
        world.start_custom_application(|mut stream: TcpStream, count: std::sync::Arc<AtomicU64>| async move {
            count.fetch_add(1, Ordering::Relaxed);
            drop(stream.read(&mut [0; 4096]).await);
        });
    let gateway = gateway.await;
    world.add_gateway("gw-us", "us", gateway.address);

    let mut settings = ProxyTestMesh::outbound_config();
    // A probe's attempts would be counted too.
    settings.eject.base = settings.eject.max;
    let (_client, listener) = start_db_client_with(&mut world, settings);
    let count_attempts = async || {
        assert_new_connection_is_reset(listener).await;
        gateway.requests.swap(0, Ordering::Relaxed)
    };
    assert!(count_attempts().await >= 9);
    eventually("a connection takes three attempts", async || {
        count_attempts().await == 3
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_speaks_first_fails_over_and_back() {
    let mut world = ProxyTestMesh::new();
    let (_dead, socket) = add_dead_db(&mut world).await;
    let greet = async |mut stream: TcpStream, greeting: &str| drop(stream.write_all(greeting.as_bytes()).await);
    let remote = world.start_custom_application(move |stream, _| async move { greet(stream, "us").await });
    let remote = remote.await;
    let _remote = add_remote_db(&mut world, remote).await;
    let (_client, listener) = start_db_client(&mut world);
    let read_greeting = async || {
        read_rest(&mut TcpStream::connect(listener).await.unwrap())
            .await
            .unwrap()
    };
    for _ in 0..5 {
        assert_eq!(read_greeting().await, "us");
    }
    let restarted = socket.listen(16).unwrap();
    world.tasks.spawn("restarted", ExitPolicy::Ignore, async move {
        while let Ok((stream, _)) = restarted.accept().await {
            greet(stream, "eu").await;
        }
    });
    eventually("failback", async || read_greeting().await == "eu").await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_stays_in_region_under_max_remote_percent() {
    let mut world = ProxyTestMesh::new();
    let _dead = add_dead_db(&mut world).await;
    let (application, _accepted) = start_manual_application(&world).await;
    let remote = add_remote_db(&mut world, application).await;
    world.put_object(
        "isthmus.dev/v1",
        "FailoverPolicy",
        "all",
        &json!({"maxRemotePercent": 0}),
    );
    let (_client, listener) = start_db_client(&mut world);
    assert_new_connection_is_reset(listener).await;
    let accepted = || remote.application.requests.load(Ordering::Relaxed);
    assert_eq!(accepted(), 0);
    eventually("the limit ends when the region has no healthy endpoint", async || {
        let _connection = TcpStream::connect(listener).await;
        accepted() > 0
    })
    .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn client_is_reset_if_no_application_accepts() {
    let mut world = ProxyTestMesh::new();
    let _dead = add_dead_db(&mut world).await;
    let (client, listener) = start_db_client(&mut world);
    assert_new_connection_is_reset(listener).await;
    assert_reset(&mut open_connect_tunnel(&client).await).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_client_reaches_no_application_and_ejects_nothing() {
    let mut world = ProxyTestMesh::new();
    let (application, _accepted) = start_manual_application(&world).await;
    let _local = world.start_workload("ep-eu", "db.shop", "eu", application.clone());
    let _remote = add_remote_db(&mut world, application.clone()).await;
    let deny_all = json!({"action": "DENY", "rules": [{}]});
    world.put_object("security.istio.io/v1", "AuthorizationPolicy", "closed", &deny_all);
    let (_client, listener) = start_db_client(&mut world);
    assert_new_connection_is_reset(listener).await;
    assert_eq!(application.requests.load(Ordering::Relaxed), 0);
    assert!(world.metrics.render().contains(NEVER_EJECTED));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn early_data_precedes_the_status_and_is_not_replayed_without_a_refusal() {
    let mut world = ProxyTestMesh::new();
    let mut proxy = add_manual_proxy(&mut world, ALPN_TUNNEL).await;
    let (application, _accepted) = start_manual_application(&world).await;
    let _remote = add_remote_db(&mut world, application.clone()).await;
    let (_client, listener) = start_db_client(&mut world);
    let mut client = TcpStream::connect(listener).await.unwrap();
    client.write_u8(7).await.unwrap();
    let mut server = next_connection(&mut proxy).await;
    assert_eq!(timeout(TEST_TIMEOUT, server.read_u8()).await.unwrap().unwrap(), 7);
    drop(server);
    assert_reset(&mut client).await;
    assert_eq!(application.requests.load(Ordering::Relaxed), 0);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn proxies_of_earlier_releases_exchange_no_status() {
    let mut world = ProxyTestMesh::new();
    let mut old_server = add_manual_proxy(&mut world, ALPN_NONE).await;
    let (_client, listener) = start_db_client(&mut world);
    let mut client = TcpStream::connect(listener).await.unwrap();
    let mut server = next_connection(&mut old_server).await;
    server.write_all(b"\x01hello").await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut client).await.unwrap(), "\x01hello");

    let greeter = world.start_custom_application(|mut stream, _| async move { drop(stream.write_all(b"hello").await) });
    let greeter = greeter.await;
    let new_server = world.start_workload("ep-new", "db.shop", "eu", greeter);
    assert_eq!(
        send_raw_inbound(&world, "web", &new_server, ALPN_TCP_CLIENT, "").await,
        "hello"
    );
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn dark_path_resets_both_applications() {
    let mut world = ProxyTestMesh::new();
    world.tunnel_silence_max = SilenceLimit::MIN;
    let (application, mut accepted) = start_manual_application(&world).await;
    let remote = world.start_workload("ep-us", "db.shop", "us", application);
    let gateway = world.start_gateway(vec![remote.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let (client, listener) = start_db_client(&mut world);
    let mut ends = Vec::new();
    for (uses_connect, is_busy) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut near = match uses_connect {
            true => open_connect_tunnel(&client).await,
            false => TcpStream::connect(listener).await.unwrap(),
        };
        let mut far = next_connection(&mut accepted).await;
        far.write_u8(1).await.unwrap();
        assert_eq!(timeout(TEST_TIMEOUT, near.read_u8()).await.unwrap().unwrap(), 1);
        ends.extend([(near, is_busy), (far, is_busy)]);
    }
    gateway.go_dark().await;
    for (stream, _) in ends.iter_mut().filter(|(_, is_busy)| *is_busy) {
        stream.write_all(b"lost").await.unwrap();
    }
    for (stream, _) in &mut ends {
        assert_reset(stream).await;
    }
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_on_a_dark_path_is_overdue_until_it_is_reset() {
    let mut world = ProxyTestMesh::new();
    world.tunnel_silence_max = SilenceLimit::read(&"5s".into()).unwrap();
    let (application, mut accepted) = start_manual_application(&world).await;
    let remote = world.start_workload("ep-us", "db.shop", "us", application);
    let gateway = world.start_gateway(vec![remote.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let (_client, listener) = start_db_client(&mut world);
    let mut near = TcpStream::connect(listener).await.unwrap();
    let mut far = next_connection(&mut accepted).await;
    far.write_u8(1).await.unwrap();
    assert_eq!(timeout(TEST_TIMEOUT, near.read_u8()).await.unwrap().unwrap(), 1);
    let has_overdue = |count: u32| {
        let line = format!("isthmus_outbound_overdue_requests{{service=\"db.shop\"}} {count}\n");
        world.metrics.render().contains(&line)
    };
    assert!(has_overdue(0));
    gateway.go_dark().await;
    near.write_all(b"lost").await.unwrap();
    eventually("the connection is overdue", async || has_overdue(1)).await;
    assert_reset(&mut near).await;
    eventually("the connection is no longer counted", async || has_overdue(0)).await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_that_pauses_beyond_the_silence_limit_gets_everything() {
    let mut world = ProxyTestMesh::new();
    world.tunnel_silence_max = SilenceLimit::MIN;
    let (application, mut accepted) = start_manual_application(&world).await;
    let _workload = world.start_workload("ep-eu", "db.shop", "eu", application);
    let (_client, listener) = start_db_client(&mut world);
    let mut writer = TcpStream::connect(listener).await.unwrap();
    let mut reader = next_connection(&mut accepted).await;
    // Write until every window on the path is zero and stays so for more than twice the limit.
    let (chunk, mut written) = (vec![b'x'; 1 << 16], 0);
    while let Ok(count) = timeout(SilenceLimit::MIN.duration() * 5 / 2, writer.write(&chunk)).await {
        written += count.unwrap();
    }
    writer.shutdown().await.unwrap();
    assert_eq!(read_rest(&mut reader).await.unwrap().len(), written);
    world.tasks.shutdown().trigger();
}
