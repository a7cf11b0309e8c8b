//! The workload from which profile-guided optimization learns: each daemon's usual work, with and without rules, and with
//! more varied requests than the benchmarks send. Code that it never runs is optimized for size.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use bench::{BenchAgent, BenchSubscriber};
use bytes::Bytes;
use futures_util::future::try_join_all;
use h2::client::SendRequest;
use mesh::runtime::clock;
use rustix::process::{Pid, Signal, kill_process};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsConnector;

use crate::{
    BenchContext,
    backend::POSTED_BODY,
    grpc,
    isthmus_setup::BenchRegion,
    load::{self, MeasurementRecorder, connect_nodelay, run_clients},
    rules,
    sidecars::{self, HOST},
    tunnels,
};

/// A process writes its profile when it exits, which includes its drain.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENCY: [usize; 2] = [1, 32];
/// Only for the sidecars: the ingress refuses this many streams on one HTTP/2 connection.
const BUSY_CONNECTIONS: usize = 256;
const BROWSER_HEADERS: &str = "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0\r\n\
    Accept: application/json, text/plain, */*\r\nAccept-Language: en-US,en;q=0.5\r\nAccept-Encoding: gzip, br\r\n\
    Connection: keep-alive\r\nCookie: session=8f14e45fceea167a; theme=dark\r\nX-Requested-With: fetch\r\n";

pub(crate) async fn run_training(bench: &BenchContext, dir: &Path) -> anyhow::Result<()> {
    let mut region = BenchRegion::bootstrap_nodes(bench, &bench.programs[0], dir, 3).await?;
    let (_, callee) = region.start_proxy("callee", Some(&bench.backend)).await?;
    let (outbound, caller) = region.start_proxy("caller", None).await?;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let site = rcgen::CertificateParams::new([HOST.to_owned()])?.self_signed(&key)?;
    let (public, ingress) = region.start_ingress(&site.pem(), &key.serialize_pem()).await?;
    let mut roots = RootCertStore::empty();
    roots.add(site.der().clone())?;
    sidecars::verify_forwarding(outbound).await?;

    for objects in [Vec::new(), rules::build_rule_objects()] {
        if !objects.is_empty() {
            region.apply_objects(&objects).await?;
        }
        exercise_sidecars(bench, outbound).await.context("sidecars")?;
        exercise_ingress(bench, public, &roots).await.context("ingress")?;
    }
    let gateway = tunnels::exercise_gateway(bench, &mut region).await.context("gateway")?;
    exercise_registry(bench, &mut region).await.context("registry")?;

    try_join_all([ingress, caller, callee, gateway].map(|it| it.child.stop(Signal::TERM, STOP_TIMEOUT))).await?;
    for node in &mut region.registry().nodes {
        let pid = node.process.pid().and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        kill_process(pid.context("a registry node has ended")?, Signal::TERM)?;
        let until = clock::now() + STOP_TIMEOUT;
        while node.process.is_running() {
            anyhow::ensure!(clock::now() < until, "{} did not stop", node.process.name);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

fn build_http1_requests() -> [Vec<u8>; 3] {
    let head = |line: &str| format!("{line} HTTP/1.1\r\nHost: {HOST}\r\n{BROWSER_HEADERS}");
    let body = format!(
        "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{POSTED_BODY}",
        POSTED_BODY.len()
    );
    [
        load::encode_get_request(HOST, "/"),
        (head("GET /api/v3/orders?page=2") + "\r\n").into_bytes(),
        (head("POST /api/v7/payments") + &body).into_bytes(),
    ]
}

async fn exercise_sidecars(bench: &BenchContext, outbound: SocketAddr) -> anyhow::Result<()> {
    let (tally, length, requests) = (
        MeasurementRecorder::default(),
        bench.window_duration(),
        build_http1_requests(),
    );
    for clients in CONCURRENCY {
        let load = load::run_http_load(&tally, outbound, &requests, clients);
        tally.count_for(length, load).await?;
        let authority = format!("{HOST}:90");
        let load = grpc::run_grpc_load(&tally, outbound, &authority, clients);
        tally.count_for(length, load).await?;
    }
    let load = load::run_http_load(&tally, outbound, &requests, BUSY_CONNECTIONS);
    tally.count_for(length * 2, load).await?;
    let mut stream = connect_nodelay(outbound).await?;
    let request = format!("GET /large HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(())
}

async fn exercise_ingress(bench: &BenchContext, public: SocketAddr, roots: &RootCertStore) -> anyhow::Result<()> {
    let (tally, length, requests) = (
        MeasurementRecorder::default(),
        bench.window_duration(),
        build_http1_requests(),
    );
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions()?;
    let config = config.with_root_certificates(roots.clone()).with_no_client_auth();
    let connect = async |protocol: &str| {
        let mut config = config.clone();
        config.alpn_protocols = vec![protocol.into()];
        let (connector, tcp) = (TlsConnector::from(Arc::new(config)), connect_nodelay(public).await?);
        anyhow::Ok(connector.connect(HOST.try_into()?, tcp).await?)
    };
    let uri = format!("https://{HOST}/bench.Pay/Ask");
    for clients in CONCURRENCY {
        let load = load::run_http_load_over(&tally, async || connect("http/1.1").await, &requests, clients);
        tally.count_for(length, load).await?;
        let load = grpc::run_http2_load(&tally, connect("h2").await?, clients, async |sender| {
            send_http2_get(sender.clone()).await?;
            grpc::send_unary_call(sender, &uri).await
        });
        tally.count_for(length, load).await?;
    }
    Ok(())
}

async fn send_http2_get(sender: SendRequest<Bytes>) -> anyhow::Result<()> {
    let request = http::Request::get(format!("https://{HOST}/")).header("user-agent", "bench");
    let (response, _) = sender.ready().await?.send_request(request.body(())?, true)?;
    let (head, mut body) = response.await?.into_parts();
    anyhow::ensure!(head.status.is_success(), "unexpected response: {head:?}");
    while let Some(data) = body.data().await {
        let count = data?.len();
        body.flow_control().release_capacity(count)?;
    }
    Ok(())
}

async fn exercise_registry(bench: &BenchContext, region: &mut BenchRegion) -> anyhow::Result<()> {
    let identity = region.issue_identity(&["watched"]).await?;
    let leader = bench::find_leader_address(region.registry()).await?;
    let (channels, tally) = (
        bench::open_channels(leader, &identity, 4).await?,
        MeasurementRecorder::default(),
    );
    let write = async |at: usize| -> anyhow::Result<()> {
        let workload = bench::build_workload(format!("writer-{at}"), "watched");
        let mut agent = BenchAgent::attach(&channels[at % channels.len()], workload).await?;
        loop {
            let began = clock::now();
            agent.set_label(&format!("{:032x}", fastrand::u128(..))).await?;
            tally.record_response(began);
        }
    };
    let watch = async || -> anyhow::Result<()> {
        let mut subscriber = BenchSubscriber::subscribe(&channels[0], "watched").await?;
        loop {
            subscriber.next_update().await?;
        }
    };
    for writers in CONCURRENCY {
        let load = async { tokio::try_join!(run_clients((0..writers).map(&write)), watch()).map(drop) };
        tally.count_for(bench.window_duration() * 2, load).await?;
    }
    Ok(())
}
