//! Scale benchmark: 100,000 endpoints in 5,000 services, exported to two other regions. Measures memory, startup time,
//! full resync time, and propagation latency at 1,000 endpoint changes per second.

mod churn;

use std::{
    net::SocketAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use bench::{BenchAgent, NAMESPACE};
use futures_util::{StreamExt, TryStreamExt, stream};
use lab::{LabRegion, LocalFederation, export_to_all};
use mesh::runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use self::churn::measure_churn;
use crate::{
    RegistryBenchArgs,
    load::StoreWriter,
    process,
    report::{BenchTargetBound, RegistryBenchReport},
    sidecar::SubscribedProxy,
};

/// Time to wait for the registry to release the memory that it used while loading endpoints.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const SERVICES: usize = 5000;
const SUBSCRIBED_SERVICES: usize = 10;
const CONCURRENCY: usize = 64;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn format_service_name(at: usize) -> String {
    format!("svc-{}", at % SERVICES)
}

pub(crate) async fn bench_registry_scale(
    args: &RegistryBenchArgs,
    dir: &Path,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let mut lab = bench::configure_bench_regions(&args.executable()?, dir, &["a", "b", "c"], 1)?;
    for region in &mut lab.regions {
        region.bootstrap_registry().await.map_err(anyhow::Error::msg)?;
    }
    lab.regions[0]
        .peer_with(&lab.regions[1])
        .await
        .map_err(anyhow::Error::msg)?;
    let began = clock::now();
    register_workloads(args, &lab.regions[0]).await?;
    println!("registered {} endpoints in {:.1?}", args.endpoints, began.elapsed());
    export_services(&lab.regions[0]).await?;
    wait_for_endpoints(&lab.regions[1], args.endpoints).await?;
    measure_peer_sync(args, &lab, report).await?;
    let called = (0..SUBSCRIBED_SERVICES).map(|at| format!("{}.{NAMESPACE}", format_service_name(at)));
    let proxy = SubscribedProxy::start(args, &lab.regions[2], dir, called).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    measure_memory(&lab, &proxy, "after loading", report)?;
    measure_churn(args, &lab, report).await?;
    measure_memory(&lab, &proxy, "after the churn", report)?;
    measure_restart(args, &mut lab, report).await?;
    measure_update_size(&lab.regions[0], report).await?;
    lab.kill_all().await;
    Ok(())
}

/// Registers the workloads and disconnects. Their leases outlast the run.
async fn register_workloads(args: &RegistryBenchArgs, region: &LabRegion) -> anyhow::Result<()> {
    let identity =
        bench::issue_serving_identity(region, (0..SERVICES).map(format_service_name).chain(["big".to_owned()])).await?;
    let channels = bench::open_channels(region.nodes[0].api, &identity, 8).await?;
    let attach = |at: usize| {
        let channel = channels[at % channels.len()].clone();
        async move {
            BenchAgent::attach(
                &channel,
                bench::build_workload(format!("w-{at}"), &format_service_name(at)),
            )
            .await
            .map(drop)
        }
    };
    stream::iter(0..args.endpoints)
        .map(attach)
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await
}

async fn export_services(region: &LabRegion) -> anyhow::Result<()> {
    let admin = region.admin().await.map_err(anyhow::Error::msg)?;
    let offer = |at: usize| {
        let admin = admin.clone();
        async move {
            export_to_all(&admin, &format!("{}.{NAMESPACE}", format_service_name(at)))
                .await
                .map_err(anyhow::Error::msg)
        }
    };
    stream::iter(0..SERVICES)
        .map(offer)
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await
}

/// Waits until the region's catalog holds at least `endpoints` endpoints.
async fn wait_for_endpoints(region: &LabRegion, endpoints: usize) -> anyhow::Result<()> {
    let until = clock::now() + WAIT_TIMEOUT;
    loop {
        let known = process::scrape_gauge(region.nodes[0].http, "isthmus_registry_endpoints")
            .await
            .unwrap_or(0.0);
        if known >= endpoints as f64 {
            return Ok(());
        }
        anyhow::ensure!(
            clock::now() < until,
            "{} knows {known} of {endpoints} endpoints",
            region.name
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Measures how long a new peer region takes to import all exported endpoints.
async fn measure_peer_sync(
    args: &RegistryBenchArgs,
    lab: &LocalFederation,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let began = clock::now();
    lab.regions[0]
        .peer_with(&lab.regions[2])
        .await
        .map_err(anyhow::Error::msg)?;
    wait_for_endpoints(&lab.regions[2], args.endpoints).await?;
    report.add_registry_only_metric(
        "full resync of a peer",
        "s",
        &[began.elapsed().as_secs_f64()],
        BenchTargetBound::AtMost(5.0),
    );
    Ok(())
}

fn measure_memory(
    lab: &LocalFederation,
    proxy: &SubscribedProxy,
    when: &str,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let mut nodes = Vec::new();
    for region in &lab.regions {
        nodes.push(process::read_resident_mb(region.nodes[0].process.pid())?);
    }
    println!("{when}: nodes of {} regions have {nodes:.0?} MB", nodes.len());
    let largest = nodes.iter().copied().fold(0.0, f64::max);
    report.add_registry_only_metric(
        &format!("memory of a registry node {when}"),
        "MB",
        &[largest],
        BenchTargetBound::AtMost(300.0),
    );
    let proxy = process::read_resident_mb(proxy.child.pid())?;
    report.add_registry_only_metric(
        &format!("memory of a proxy {when}"),
        "MB",
        &[proxy],
        BenchTargetBound::AtMost(25.0),
    );
    Ok(())
}

async fn measure_restart(
    args: &RegistryBenchArgs,
    lab: &mut LocalFederation,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let node = lab.regions[0].nodes.first_mut().context("a region has a node")?;
        node.process.kill().await;
        let began = clock::now();
        node.process.start().map_err(anyhow::Error::msg)?;
        node.process
            .wait_ready(WAIT_TIMEOUT)
            .await
            .map_err(anyhow::Error::msg)?;
        rounds.push(began.elapsed().as_secs_f64());
    }
    report.add_registry_only_metric("full start of a node", "s", &rounds, BenchTargetBound::AtMost(3.0));
    Ok(())
}

/// Measures the bytes that one change sends to a subscriber of a service with 5,000 endpoints.
async fn measure_update_size(region: &LabRegion, report: &mut RegistryBenchReport) -> anyhow::Result<()> {
    const ENDPOINTS: usize = 5000;
    const CHANGES: u64 = 50;
    let identity = bench::issue_identity(region, NAMESPACE).await?;
    let channel = bench::open_channels(region.nodes[0].api, &identity, 1).await?.remove(0);
    let attach = |at: usize| {
        let channel = channel.clone();
        async move {
            BenchAgent::attach(&channel, bench::build_workload(format!("big-{at}"), "big"))
                .await
                .map(drop)
        }
    };
    stream::iter(0..ENDPOINTS)
        .map(attach)
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await?;
    let tasks = TaskSupervisor::new(Shutdown::default());
    let (relay, bytes) = start_counting_relay(region.nodes[0].api, &tasks).await?;
    let through = bench::open_channels(relay, &identity, 1).await?.remove(0);
    let mut watch = bench::BenchSubscriber::subscribe(&through, "big").await?;
    let mut agent = BenchAgent::attach(&channel, bench::build_workload("big-7".to_owned(), "big")).await?;
    agent.write(&crate::load::generate_random_value()).await?;
    watch.next_changed_label().await?;
    let before = bytes.load(Ordering::Relaxed);
    for _ in 0..CHANGES {
        agent.write(&crate::load::generate_random_value()).await?;
        watch.next_changed_label().await?;
    }
    let each = (bytes.load(Ordering::Relaxed) - before) as f64 / CHANGES as f64;
    tasks.shutdown().trigger();
    report.add_registry_only_metric(
        "bytes to a proxy for a change among 5,000",
        "bytes",
        &[each],
        BenchTargetBound::AtMost(1024.0),
    );
    Ok(())
}

/// Starts a TCP relay that counts the bytes received from `to`.
async fn start_counting_relay(to: SocketAddr, tasks: &TaskSupervisor) -> anyhow::Result<(SocketAddr, Arc<AtomicU64>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, bytes) = (listener.local_addr()?, Arc::new(AtomicU64::new(0)));
    let counted = Arc::clone(&bytes);
    tasks.spawn("relay", ExitPolicy::Ignore, async move {
        // Only one connection is measured, so the relay ends with it.
        let Ok((near, _)) = listener.accept().await else { return };
        let Ok(far) = TcpStream::connect(to).await else { return };
        let ((mut near_in, mut near_out), (mut far_in, mut far_out)) = (near.into_split(), far.into_split());
        let back = async {
            let mut buffer = vec![0; 64 * 1024];
            while let Ok(length @ 1..) = far_in.read(&mut buffer).await {
                counted.fetch_add(length as u64, Ordering::Relaxed);
                if near_out.write_all(&buffer[..length]).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = back => {}
            _ = tokio::io::copy(&mut near_in, &mut far_out) => {}
        }
    });
    Ok((address, bytes))
}
