//! A two-region mesh that sends a known number of each kind of call.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use http::{Request, header};
use http_body_util::Full;
use serde_json::json;
use tests::{
    PrometheusServer, TestFederation, TestSidecar, TestSidecarSpec, eventually,
    http::{self as client, ClientHttpVersion},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// How many times each kind of call in [`KINDS`] is sent and counted, in rounds.
pub(super) const ROUNDS: u32 = 10;
/// Bytes sent in each direction on each connection to `db.shop`.
pub(super) const BYTES: u32 = 700;

/// One kind of call that the workload `front/web` in region west sends, with its expected result.
pub(super) struct ExpectedCall {
    pub(super) service: &'static str,
    path: &'static str,
    /// The workload that serves the call, and its region.
    pub(super) by: Option<(&'static str, &'static str)>,
    pub(super) code: u16,
    pub(super) flags: &'static str,
    /// Calls per round.
    times: u32,
}

const fn define_call_kind(
    service: &'static str,
    path: &'static str,
    by: Option<(&'static str, &'static str)>,
    code: u16,
    times: u32,
) -> ExpectedCall {
    let flags = if by.is_some() { "-" } else { "UH" };
    ExpectedCall {
        service,
        path,
        by,
        code,
        flags,
        times,
    }
}

pub(super) const KINDS: [ExpectedCall; 5] = [
    define_call_kind("pay", "/", Some(("pay", "west")), 200, 4),
    define_call_kind("pay", "/status/500", Some(("pay", "west")), 500, 1),
    define_call_kind("far", "/", Some(("far", "east")), 200, 2),
    define_call_kind("rpc", "/trailers", Some(("pay", "west")), 200, 1),
    define_call_kind("lost", "/", None, 503, 1),
];

impl ExpectedCall {
    /// The total number of counted calls.
    pub(super) fn total_calls(&self) -> u32 {
        self.times * ROUNDS
    }

    async fn send(&self, web: &TestSidecar) {
        let host = format!("{}.shop", self.service);
        let reply = if self.service == "rpc" {
            let call = Request::post(format!("http://{host}{}", self.path))
                .header(header::CONTENT_TYPE, "application/grpc")
                .header(header::TE, "trailers")
                .body(Full::<Bytes>::default())
                .unwrap();
            client::fetch_response(web.outbound, ClientHttpVersion::Two, call).await
        } else {
            client::send_get(web.outbound, &host, self.path).await
        };
        let reply = reply.unwrap();
        assert_eq!(reply.status, self.code, "{host}{} {}", self.path, reply.text());
    }
}

pub(super) struct MonitoredMesh {
    world: TestFederation,
    web: TestSidecar,
    /// A client whose tenant is over its quota.
    bulk: TestSidecar,
    workloads: [TestSidecar; 2],
}

impl MonitoredMesh {
    pub(super) async fn start() -> Self {
        let world = TestFederation::start_peered(["west", "east"]).await;
        let (west, east) = (world.west_region(), world.east_region());
        let pay = TestSidecarSpec::http_server("pay-1")
            .with_version("v1")
            .with_service("rpc", 80, "grpc")
            .with_service("db", 5432, "tcp");
        let workloads = [
            west.start_workload(pay).await,
            east.start_workload(TestSidecarSpec::http_server("far-1").with_version("v2"))
                .await,
        ];
        west.start_workload(TestSidecarSpec::http_server("lost-1"))
            .await
            .stop()
            .await;
        let admin = west.connect_admin().await;
        east.connect_admin().await.export_service("far.shop", &[]).await;
        west.connect_admin().await.export_service("pay.shop", &[]).await;
        let objective = json!({
            "apiVersion": "isthmus.dev/v1",
            "kind": "ServiceLevelObjective",
            "metadata": {"name": "pay", "namespace": "shop"},
            "spec": {"successRate": 99.9},
        });
        admin.apply_objects(&[objective]).await;
        admin.set_tenant("bulk", 0.02, 1.0).await.unwrap();
        let web = TestSidecarSpec::new("web")
            .in_namespace("front")
            .with_upstream("db.shop", 5432);
        let web = west.start_client_sidecar(web).await;
        let bulk = west
            .start_client_sidecar(TestSidecarSpec::new("bulk").in_namespace("bulk"))
            .await;
        for host in ["pay.shop", "far.shop"] {
            web.wait_until_served_by(host, "a workload", |_| true).await;
        }
        eventually("bulk is over its quota", async || {
            bulk.send_get("pay.shop").await.is_ok_and(|reply| reply.status == 429)
        })
        .await;
        Self {
            world,
            web,
            bulk,
            workloads,
        }
    }

    /// Starts Prometheus with all components as scrape targets.
    pub(super) async fn start_prometheus(&self) -> PrometheusServer {
        let mut pages = Vec::new();
        for region in [self.world.west_region(), self.world.east_region()] {
            pages.extend([region.first_node().http, region.gateway().pages].map(|page| (region.name.as_str(), page)));
        }
        let [pay, far] = &self.workloads;
        pages.extend([&self.web, &self.bulk, pay].map(|proxy| ("west", proxy.pages)));
        pages.push(("east", far.pages));
        self.world.start_prometheus(&pages).await
    }

    /// Adds samples to the histograms of propagation time. `rate()` sees only those after a series' first scrape.
    pub(super) async fn keep_changing_catalog(&self) -> Infallible {
        let admin = self.world.west_region().connect_admin().await;
        let mut rate = 0.02;
        loop {
            rate += 0.000_1;
            admin.set_tenant("bulk", rate, 1.0).await.unwrap();
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    pub(super) async fn send_calls(&self, rounds: u32) {
        for kind in &KINDS {
            for _ in 0..rounds * kind.times {
                kind.send(&self.web).await;
            }
        }
        for _ in 0..rounds {
            let mut stream = TcpStream::connect(self.web.upstream_address()).await.unwrap();
            stream.write_all(&[b'a'; BYTES as usize]).await.unwrap();
            stream.shutdown().await.unwrap();
            let mut response = Vec::new();
            stream.read_to_end(&mut response).await.unwrap();
            assert_eq!(response.len(), BYTES as usize);
            assert_eq!(self.bulk.send_get("pay.shop").await.unwrap().status, 429);
        }
    }
}
