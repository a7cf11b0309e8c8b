//! What each proxy costs a registry of three nodes with its default limits.

mod clients;
mod storm;

use std::{path::Path, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lab::LabRegion;
use mesh::{
    model::{ServiceName, View},
    runtime::clock,
};

use bench::{BenchAgent, NAMESPACE, compute_median, compute_quantile};
use tokio::time::{sleep, timeout};

use self::clients::{Fleet, POPULAR_SERVICE};
use crate::{
    RegistryBenchArgs,
    growth::{Costs, print_growth, start_regions},
    process::{read_anonymous_mb, sum_node_cpu},
    report::{BenchTargetBound::AtMost, RegistryBenchReport},
};

const TARGET_PROXIES: usize = 20_000;
/// Lifts only the limits per source address, because all clients share one.
const SETTINGS: &str = "[limits]\nhandshakes_per_source = 1000000\nnewcomers_per_source = 20000\nnewcomer_calls = 100000\n\
                        unnamed_workloads = true\n";
/// Three heartbeats of each proxy.
const WINDOW: Duration = Duration::from_secs(10);
const MEMORY: &str = "memory of all nodes for the proxies (MB)";
const IDLE_CPU: &str = "CPU of all nodes, idle proxies (cores)";
const UNWATCHED_CPU: &str = "CPU of all nodes for an unwatched change (ms)";
const FAN_OUT: &str = "from a change to the last proxy, p99 (s)";

pub(crate) async fn bench_fleet(
    args: &RegistryBenchArgs,
    dir: &Path,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    lab::raise_file_limit().map_err(anyhow::Error::msg)?;
    let small = measure_fleet(args, &dir.join("small"), args.proxies / 10).await?;
    let large = measure_fleet(args, &dir.join("large"), args.proxies).await?;
    print_growth("proxies", args.proxies, TARGET_PROXIES, [&small, &large]);
    let memory = (large.get(MEMORY) - small.get(MEMORY)) * 1e3 / (args.proxies - args.proxies / 10) as f64;
    for (figure, unit, value, bar) in [
        ("registry memory for each further proxy", "KB", memory, 60.0),
        (
            "unwatched change, over a tenth of the fleet",
            "times",
            large.get(UNWATCHED_CPU) / small.get(UNWATCHED_CPU),
            1.5,
        ),
        ("from a change to the last proxy, p99", "s", large.get(FAN_OUT), 1.0),
        ("leases lost in storms", "leases", large.get(storm::LOST), 0.0),
        (
            "registrations per proxy in a slow storm",
            "times",
            large.get(storm::SLOW[3]),
            2.0,
        ),
    ] {
        report.add_registry_only_metric(figure, unit, &[value], AtMost(bar));
    }
    Ok(())
}

async fn measure_fleet(args: &RegistryBenchArgs, dir: &Path, size: usize) -> anyhow::Result<Costs> {
    println!("{size} proxies");
    let mut labs = start_regions(args, dir, SETTINGS, 2).await?;
    let (region, mut costs) = (&mut labs[0].regions[0], Costs::default());
    let sum_memory = || {
        region
            .nodes
            .iter()
            .map(|node| read_anonymous_mb(node.process.pid()))
            .sum::<anyhow::Result<f64>>()
    };
    let (empty, began) = (sum_memory()?, clock::now());
    let fleet = Fleet::join(region, size).await?;
    costs.add("joining (s)", began.elapsed().as_secs_f64());
    sleep(WINDOW / 2).await;
    costs.add(IDLE_CPU, measure_cores(region).await?);
    costs.add(MEMORY, sum_memory()? - empty);

    let identity = bench::issue_serving_identity(region, ["unwatched", POPULAR_SERVICE].iter()).await?;
    let channel = bench::open_channels(region.nodes[0].api, &identity, 1).await?.remove(0);
    let attach = |name: &str| BenchAgent::attach(&channel, bench::build_workload(name.to_owned(), name));
    costs.add(
        UNWATCHED_CPU,
        measure_changes(region, attach("unwatched").await?).await?,
    );
    costs.add(FAN_OUT, measure_fan_out(&fleet, attach(POPULAR_SERVICE).await?).await?);

    fleet.set_traffic(true);
    sleep(WINDOW / 2).await;
    costs.add(
        "CPU of all nodes, proxies with traffic (cores)",
        measure_cores(region).await?,
    );
    costs.time_commands(args, region).await?;
    fleet.set_traffic(false);
    storm::measure_storms(region, &fleet, &mut costs).await?;
    for lab in &mut labs {
        lab.kill_all().await;
    }
    Ok(costs)
}

async fn measure_cores(region: &LabRegion) -> anyhow::Result<f64> {
    let before = sum_node_cpu(region)?;
    sleep(WINDOW).await;
    Ok((sum_node_cpu(region)? - before) / WINDOW.as_secs_f64())
}

/// Alternates between a heartbeat interval without changes and one with them, and returns the difference per change.
async fn measure_changes(region: &LabRegion, mut agent: BenchAgent) -> anyhow::Result<f64> {
    // All proxies learn the name of the new service.
    sleep(WINDOW / 3).await;
    let mut rounds = Vec::new();
    for round in 0..3 {
        let start = sum_node_cpu(region)?;
        sleep(WINDOW / 3).await;
        let (middle, began, mut changes) = (sum_node_cpu(region)?, clock::now(), 0);
        while began.elapsed() < WINDOW / 3 {
            agent.set_label(&format!("{round}-{changes}")).await?;
            changes += 1;
            sleep(Duration::from_millis(5)).await;
        }
        rounds.push((sum_node_cpu(region)? - middle - (middle - start)) * 1e3 / f64::from(changes));
    }
    Ok(compute_median(&rounds))
}

async fn measure_fan_out(fleet: &Fleet, mut agent: BenchAgent) -> anyhow::Result<f64> {
    let (service, mut times) = (
        ServiceName::parse(&format!("{POPULAR_SERVICE}.{NAMESPACE}"))?,
        Vec::new(),
    );
    for change in 0..20 {
        sleep(Duration::from_millis(700)).await;
        let value = change.to_string();
        let has_change = |view: &View| {
            let mut endpoints = view.entry_of(&service).into_iter().flat_map(|it| it.endpoints.values());
            endpoints.any(|it| it.labels.get("value") == Some(&value))
        };
        let waiting: FuturesUnordered<_> = fleet
            .views()
            .map(|views| async move { views.wait_for(has_change).await })
            .collect();
        let began = clock::now();
        agent.set_label(&value).await?;
        timeout(WINDOW, waiting.count()).await?;
        times.push(began.elapsed().as_secs_f64());
    }
    Ok(compute_quantile(&times, 0.99))
}
