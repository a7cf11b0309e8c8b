//! Starts one sidecar pair per implementation (client, client proxy, HTTP/2 over mTLS 1.3, server proxy, backend) and
//! verifies that all do the same work.

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::Context as _;
use lab::PortBlock;
use mesh::runtime::clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    BenchContext, baselines,
    contender::{ProxyBinary, ProxyImplementation},
    isthmus_setup::BenchRegion,
    load::connect_nodelay,
    process::PinnedProcess,
};

/// The host name that clients call. It serves HTTP on port 80 and gRPC on port 90.
pub(crate) const HOST: &str = "pay.bench";
/// How long to wait for a route to become available.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(20);

/// A running client proxy and server proxy of one implementation.
pub(crate) struct SidecarPair {
    pub(crate) contender: ProxyImplementation,
    /// The client proxy's HTTP/1.1 address.
    pub(crate) http: SocketAddr,
    /// The client proxy's gRPC address.
    pub(crate) grpc: SocketAddr,
    /// The client-side proxy and the server-side proxy, in that order.
    processes: [PinnedProcess; 2],
    /// The control plane, for Isthmus only.
    _region: Option<BenchRegion>,
    _ports: Option<PortBlock>,
}

impl SidecarPair {
    /// The client-side proxy and the server-side proxy, in that order.
    pub(crate) fn pids(&self) -> [u32; 2] {
        self.processes.each_ref().map(|process| process.pid)
    }
}

/// Starts one sidecar pair for each proxy implementation.
pub(crate) async fn start_sidecar_pairs(bench: &BenchContext, dir: &Path) -> anyhow::Result<Vec<SidecarPair>> {
    let mut pairs = Vec::new();
    for program in &bench.programs {
        pairs.push(start_verified_pair(bench, program, dir).await?);
    }
    Ok(pairs)
}

/// Starts the sidecar pair of one implementation, and waits until it forwards requests.
pub(crate) async fn start_verified_pair(
    bench: &BenchContext,
    program: &ProxyBinary,
    dir: &Path,
) -> anyhow::Result<SidecarPair> {
    let who = program.contender;
    let pair = start_sidecar_pair(bench, program, &dir.join(who.to_string())).await;
    let pair = pair.with_context(|| format!("{who} does not start"))?;
    verify_forwarding(pair.http)
        .await
        .with_context(|| format!("{who} does not forward requests as required"))?;
    Ok(pair)
}

async fn start_sidecar_pair(bench: &BenchContext, program: &ProxyBinary, dir: &Path) -> anyhow::Result<SidecarPair> {
    if program.contender == ProxyImplementation::Isthmus {
        let mut region = BenchRegion::bootstrap(bench, program, dir).await?;
        let (_, callee) = region.start_proxy("callee", Some(&bench.backend)).await?;
        let (outbound, caller) = region.start_proxy("caller", None).await?;
        return Ok(SidecarPair {
            contender: program.contender,
            http: outbound,
            grpc: outbound,
            processes: [caller, callee],
            _region: Some(region),
            _ports: None,
        });
    }
    let mut ports = PortBlock::reserve(8).map_err(anyhow::Error::msg)?;
    let (plan, processes) =
        baselines::start_baseline_pair(program, bench.cores.proxies, dir, &mut ports, &bench.backend).await?;
    Ok(SidecarPair {
        contender: program.contender,
        http: plan.http,
        grpc: plan.grpc,
        processes,
        _region: None,
        _ports: Some(ports),
    })
}

/// Waits for a successful response, and checks that the backend received a request ID and the client's identity.
pub(crate) async fn verify_forwarding(http: SocketAddr) -> anyhow::Result<()> {
    let until = clock::now() + ROUTE_TIMEOUT;
    let response = loop {
        let mut stream = connect_nodelay(http).await?;
        let request = format!("GET /head HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        tokio::time::timeout(ROUTE_TIMEOUT, stream.read_to_string(&mut response)).await??;
        if response.starts_with("HTTP/1.1 200") {
            break response.to_lowercase();
        }
        anyhow::ensure!(clock::now() < until, "unexpected response: {response}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    let (_, seen) = response.split_once("\r\n\r\n").context("no body")?;
    let value = |name: &str| {
        seen.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    };
    anyhow::ensure!(value("x-request-id").is_some(), "no x-request-id in {seen}");
    let caller = value("x-forwarded-client-cert").unwrap_or_default();
    anyhow::ensure!(
        caller.contains("uri=spiffe://eu/ns/bench/sa/caller"),
        "the backend did not receive the client's identity: {seen}"
    );
    Ok(())
}
