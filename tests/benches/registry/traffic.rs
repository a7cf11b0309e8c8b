//! Measures the load time and size of the dashboard's first page, with 2,000 services in three regions and five callers
//! per service.

use std::{net::SocketAddr, path::Path, process::Stdio, time::Duration};

use anyhow::Context as _;
use bench::{BenchAgent, NAMESPACE};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use lab::{LabRegion, export_to_all, get};
use mesh::{
    runtime::{ExitPolicy, TaskSupervisor, clock},
    traffic::{RequestStats, TrafficCallee, encode_report},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpStream,
};

use crate::{
    RegistryBenchArgs,
    report::{BenchTargetBound, RegistryBenchReport},
};

const SERVICES: usize = 2_000;
/// Replicas per service in each region.
const REPLICAS: usize = 2;
/// Number of client accounts. Each calls half of the services.
const CALLERS: usize = 10;
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const CONCURRENCY: usize = 64;
/// The interval at which real proxies report traffic.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long traffic is reported: enough to fill the one-minute window of the rates on the dashboard's first page.
const MINUTE: Duration = Duration::from_secs(65);

fn format_service_name(at: usize) -> String {
    format!("svc-{at}")
}

pub(crate) async fn bench_dashboard_load(
    args: &RegistryBenchArgs,
    dir: &Path,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let mut lab = bench::configure_bench_regions(&args.executable()?, dir, &REGIONS, 1)?;
    for region in &mut lab.regions {
        region.bootstrap_registry().await.map_err(anyhow::Error::msg)?;
    }
    let (home, others) = lab.regions.split_first().context("there are three")?;
    for region in others {
        home.peer_with(region).await.map_err(anyhow::Error::msg)?;
    }
    for region in &lab.regions {
        register_services(region).await?;
    }
    let mut callers = Vec::new();
    for number in 0..CALLERS {
        let identity = bench::issue_identity(home, &format!("caller-{number}")).await?;
        let channel = bench::open_channels(home.nodes[0].api, &identity, 1).await?.remove(0);
        callers.push(BenchAgent::attach(&channel, build_caller_workload(number)).await?);
    }
    let until = clock::now() + MINUTE;
    while clock::now() < until {
        report_synthetic_traffic(&mut callers).await?;
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
    measure_dashboard(args, home, &mut callers, report).await?;
    lab.kill_all().await;
    Ok(())
}

/// Registers all services and exports them to all peers.
async fn register_services(region: &LabRegion) -> anyhow::Result<()> {
    let identity = bench::issue_serving_identity(region, (0..SERVICES).map(format_service_name)).await?;
    let channels = bench::open_channels(region.nodes[0].api, &identity, 8).await?;
    let admin = region.admin().await.map_err(anyhow::Error::msg)?;
    let attach = |at: usize| {
        let (channel, admin) = (channels[at % channels.len()].clone(), admin.clone());
        async move {
            for copy in 0..REPLICAS {
                BenchAgent::attach(
                    &channel,
                    bench::build_workload(format!("w-{at}-{copy}"), &format_service_name(at)),
                )
                .await?;
            }
            let name = format!("{}.{NAMESPACE}", format_service_name(at));
            export_to_all(&admin, &name).await.map_err(anyhow::Error::msg)
        }
    };
    stream::iter(0..SERVICES)
        .map(attach)
        .buffer_unordered(CONCURRENCY)
        .try_collect()
        .await
}

fn build_caller_workload(number: usize) -> proto::registry::v1::Workload {
    proto::registry::v1::Workload {
        service_account: format!("caller-{number}"),
        services: Vec::new(),
        ..bench::build_workload(format!("caller-{number}"), "none")
    }
}

/// Reports synthetic traffic: each service has five callers, and one service in ten is served by another region.
async fn report_synthetic_traffic(callers: &mut [BenchAgent]) -> anyhow::Result<()> {
    for (number, caller) in callers.iter_mut().enumerate() {
        let mut traffic = Vec::new();
        for at in (number % 2..SERVICES).step_by(2) {
            let region = if (at / 2) % 10 == 0 { "us" } else { "eu" };
            let callee = TrafficCallee::new(
                format!("{}.{NAMESPACE}", format_service_name(at)).parse()?,
                "v1.24.3",
                region,
            );
            let mut counts = RequestStats::default();
            for _ in 0..5 {
                // Latencies of 1 to 100 ms, peaking in between.
                let time = 1e3 * 10_f64.powf(fastrand::f64() + fastrand::f64());
                counts.times.record(Duration::from_micros(time as u64));
            }
            // Simulate an outage, since that is when operators use the dashboard.
            if at % 10 == 0 {
                counts.failed.insert("503".into(), 1);
            }
            traffic.push(encode_report(&callee, &counts));
        }
        caller.report_traffic(traffic).await?;
    }
    Ok(())
}

async fn measure_dashboard(
    args: &RegistryBenchArgs,
    region: &LabRegion,
    callers: &mut [BenchAgent],
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let mut dashboard = tokio::process::Command::new(args.executable()?)
        .arg("--die-with-parent")
        .args(["dashboard", "--registry", &region.nodes[0].api.to_string()])
        .arg("--credentials")
        .arg(region.credentials())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = dashboard.stdout.take().context("standard output is piped")?;
    let line = BufReader::new(output).lines().next_line().await?;
    let line = line.context("the dashboard ended")?;
    let (_, url) = line.split_once("http://").context("no address")?;
    let (address, path) = url.split_once('/').context("no path")?;
    let (address, path) = (address.parse()?, format!("/{path}"));
    let (mut frames, mut wholes, mut size) = (Vec::new(), Vec::new(), 0);
    for _ in 0..args.rounds * 3 {
        report_synthetic_traffic(callers).await?;
        let (frame, whole, bytes) = load_dashboard_page(address, &path).await?;
        frames.push(frame.as_secs_f64() * 1e3);
        wholes.push(whole.as_secs_f64() * 1e3);
        size = size.max(bytes);
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
    report.add_registry_only_metric(
        "dashboard: frame and style sheet",
        "ms",
        &frames,
        BenchTargetBound::AtMost(300.0),
    );
    report.add_registry_only_metric(
        "dashboard: whole first page",
        "ms",
        &wholes,
        BenchTargetBound::AtMost(300.0),
    );
    report.add_registry_only_metric(
        "the same with its files, bytes",
        "kB",
        &[size as f64 / 1e3],
        BenchTargetBound::AtMost(100.0),
    );
    Ok(())
}

/// Loads the dashboard's first page as a browser would. Returns the time to first paint, the time to the complete page,
/// and the total bytes.
async fn load_dashboard_page(address: SocketAddr, path: &str) -> anyhow::Result<(Duration, Duration, usize)> {
    let file = async |name: &str| {
        let (status, bytes) = get(address, &format!("{path}{name}"))
            .await
            .map_err(anyhow::Error::msg)?;
        anyhow::ensure!(status.is_success(), "{name}: {status}");
        anyhow::Ok(bytes.len())
    };
    let request = http::Request::get(path).header("host", address.to_string());
    let began = clock::now();
    let io = TokioIo::new(TcpStream::connect(address).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
    // Its errors surface through the request.
    TaskSupervisor::default().spawn("client", ExitPolicy::Ignore, connection.map(drop));
    let mut body = sender
        .send_request(request.body(Empty::<Bytes>::new())?)
        .await?
        .into_body();
    let first = body.frame().await.context("the page is empty")??;
    let style = file("style.css").await?;
    let frame = began.elapsed();
    let page = [first.into_data().unwrap_or_default(), body.collect().await?.to_bytes()].concat();
    let whole = began.elapsed();
    let page = String::from_utf8(page)?;
    // An error page would be misleadingly fast and small.
    anyhow::ensure!(
        page.contains("services with failing requests"),
        "the page does not show the outage: {page}"
    );
    let mut bytes = page.len() + style;
    let vendored = ["vendor/uPlot.min.css", "vendor/uPlot.iife.min.js"];
    for name in ["live.js", "patch.js", "charts.js", "icon.svg"].iter().chain(&vendored) {
        bytes += file(name).await?;
    }
    Ok((frame, whole, bytes))
}
