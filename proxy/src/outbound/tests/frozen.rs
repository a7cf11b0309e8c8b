//! Tests of the probes that go to an application whose process is frozen. They are writes, which cannot be sent twice.

use std::{net::SocketAddr, pin::pin, sync::atomic::Ordering, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};
use test_support::TEST_TIMEOUT;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional},
    net::TcpStream,
    sync::watch,
    time::{interval, timeout},
};

use super::{
    stalls::start_patient_client,
    tcp_failover::start_db_client_with,
    traffic_policy::{build_destination_rule, build_test_object},
};
use crate::{
    inbound::InboundProxy,
    testing::{ProxyTestMesh, TestApplication, eventually, send_raw_request, send_test_request},
};

/// The time between the calls that discover a freeze, and how many liveness checks each phase of a test waits for.
struct Pace(Duration, u64);

/// A diverted region gets about one request in 300.
const REGION: Pace = Pace(Duration::from_millis(10), 1);
/// The connection that ends a TCP endpoint's ejection is empty too, and would pass for a single check.
const REPLICA: Pace = Pace(Duration::from_millis(100), 3);

/// An application that can stop reading and writing, while its port still accepts connections.
struct FreezableApplication {
    /// Counts the empty connections that it gets.
    application: TestApplication,
    is_frozen: watch::Sender<bool>,
    proxy: InboundProxy,
}

impl FreezableApplication {
    /// Adds it as an endpoint of `service` in `eu`.
    async fn start(world: &mut ProxyTestMesh, service: &str, inner: TestApplication) -> Self {
        let (is_frozen, state) = watch::channel(false);
        let application = world.start_custom_application(move |mut stream, checks| {
            let mut state = state.clone();
            async move {
                if stream.peek(&mut [0]).await.is_ok_and(|count| count == 0) {
                    let is_frozen = *state.borrow();
                    checks.fetch_add(1, Ordering::Relaxed);
                    if is_frozen {
                        // Fails only at the end of the test.
                        let _ = state.wait_for(|is_frozen| !is_frozen).await;
                    }
                    return;
                }
                let mut upstream = TcpStream::connect(inner.address).await.unwrap();
                let mut relay = pin!(copy_bidirectional(&mut stream, &mut upstream));
                while state.wait_for(|is_frozen| !is_frozen).await.is_ok() {
                    tokio::select! {
                        biased;
                        _ = state.wait_for(|is_frozen| *is_frozen) => {}
                        _ = &mut relay => return,
                    }
                }
            }
        });
        let application = application.await;
        let proxy = world
            .start_workload("ep-home", service, "eu", application.clone())
            .inbound;
        Self {
            application,
            is_frozen,
            proxy,
        }
    }

    fn checks(&self) -> u64 {
        self.application.requests.load(Ordering::Relaxed)
    }

    /// Freezes it under traffic. Once the client suspects that, no call may be lost. Then the traffic must return.
    /// `call` returns the name of the application that has served it; this one is `home`.
    async fn assert_no_probe_is_lost(&self, Pace(gap, checks): Pace, call: impl AsyncFn() -> String) {
        let is_calibrated = async || call().await == "home" && self.proxy.can_check_liveness(self.application.address);
        eventually("the application has passed a check", is_calibrated).await;
        let checks_before = self.checks();
        self.is_frozen.send_replace(true);

        // These calls discover the freeze. Those that still wait after a round are given up.
        let discover = async {
            while self.checks() < checks_before + checks {
                let (mut calls, mut tick, mut sent) = (FuturesUnordered::new(), interval(gap), 0);
                while sent < 20 {
                    tokio::select! {
                        _ = tick.tick() => {
                            calls.push(call());
                            sent += 1;
                        }
                        Some(_) = calls.next() => {}
                    }
                }
            }
        };
        timeout(TEST_TIMEOUT, discover)
            .await
            .expect("the application is suspected");

        let checks_before = self.checks();
        let probe = async {
            while self.checks() < checks_before + checks {
                assert_eq!(call().await, "standby");
            }
        };
        timeout(TEST_TIMEOUT, probe).await.expect("probes go on");

        self.is_frozen.send_replace(false);
        let recover = async {
            let mut served = 0;
            while served < 20 {
                served += u32::from(call().await == "home");
            }
        };
        timeout(TEST_TIMEOUT, recover).await.expect("the traffic returns");
    }
}

/// Each request belongs to another user.
async fn post(proxy: SocketAddr, host: &str, bytes: usize) -> String {
    let request = Request::post("/")
        .header("host", host)
        .header("x-user", fastrand::u32(..));
    let request = request.body(Full::from(vec![b'x'; bytes])).unwrap();
    send_test_request(proxy, request).await.body
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_region_loses_no_probe_over_http2() {
    let mut world = ProxyTestMesh::new();
    let home = world.start_application("home").await;
    let home = FreezableApplication::start(&mut world, "grpc.shop", home).await;
    let standby = world.start_application("standby").await;
    let standby = world.start_workload("ep-us", "grpc.shop", "us", standby);
    let gateway = world.start_gateway(vec![standby.endpoint]).await;
    world.add_gateway("gw", "us", gateway.address);

    let client = start_patient_client(&mut world, 3);
    home.assert_no_probe_is_lost(REGION, async || post(client.address(), "grpc.shop", 10).await)
        .await;
    world.tasks.shutdown().trigger();
}

async fn assert_replica_loses_no_upload(load_balancer: Value) {
    let mut world = ProxyTestMesh::new();
    let home = start_upload_server(&world, "home").await;
    let home = FreezableApplication::start(&mut world, "pay.shop", home).await;
    let standby = start_upload_server(&world, "standby").await;
    world.start_workload("ep-2", "pay.shop", "eu", standby);
    world
        .resources
        .push(build_destination_rule(&json!({"loadBalancer": load_balancer})));

    let client = start_patient_client(&mut world, 3);
    home.assert_no_probe_is_lost(REPLICA, async || post(client.address(), "pay.shop", UPLOAD_BYTES).await)
        .await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_replica_loses_no_upload_when_its_ejection_ends() {
    assert_replica_loses_no_upload(json!({"simple": "ROUND_ROBIN"})).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_replica_loses_no_upload_of_a_sticky_session() {
    assert_replica_loses_no_upload(json!({"consistentHash": {"httpHeaderName": "x-user"}})).await;
}

/// More than is buffered for an ordinary retry.
const UPLOAD_BYTES: usize = 100_000;

/// Responds with its name once it has a whole upload.
async fn start_upload_server(world: &ProxyTestMesh, name: &'static str) -> TestApplication {
    let serve = move |stream: TcpStream, _| async move {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while !head.ends_with("\r\n\r\n") {
            let Ok(1..) = stream.read_line(&mut head).await else {
                return;
            };
        }
        assert!(!head.contains("x-isthmus-suspect"), "{head}");
        let Ok(_) = stream.read_exact(&mut vec![0; UPLOAD_BYTES]).await else {
            return;
        };
        let length = name.len();
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{name}");
        // The client may have left.
        let _ = stream.write_all(response.as_bytes()).await;
    };
    world.start_custom_application(serve).await
}

/// Responds to a call of one byte with its name.
async fn start_tcp_server(world: &ProxyTestMesh, name: &'static str) -> TestApplication {
    let serve = move |mut stream: TcpStream, _| async move {
        if stream.read_u8().await.is_ok() {
            // The client may have left.
            let _ = stream.write_all(name.as_bytes()).await;
        }
    };
    world.start_custom_application(serve).await
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_replica_loses_no_tcp_call() {
    let mut world = ProxyTestMesh::new();
    let home = start_tcp_server(&world, "home").await;
    let home = FreezableApplication::start(&mut world, "db.shop", home).await;
    let standby = start_tcp_server(&world, "standby").await;
    world.start_workload("ep-2", "db.shop", "eu", standby);
    let rule = json!({"host": "db", "trafficPolicy": {"loadBalancer": {"simple": "ROUND_ROBIN"}}});
    world.resources.push(build_test_object(
        "DestinationRule",
        "networking.istio.io",
        &json!({}),
        &rule,
    ));

    let mut settings = ProxyTestMesh::outbound_config();
    settings.connect_timeout = TEST_TIMEOUT;
    let (_client, listener) = start_db_client_with(&mut world, settings);
    home.assert_no_probe_is_lost(REPLICA, async || send_raw_request(listener, "w").await)
        .await;
    world.tasks.shutdown().trigger();
}
