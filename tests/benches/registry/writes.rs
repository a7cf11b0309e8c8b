//! Compares durable 256-byte writes (registrations and etcd puts) with 1, 64 and 1,000 concurrent writers. Both
//! systems' clients use the same number of connections to the leader.

use std::path::Path;

use bench::{BenchAgent, NAMESPACE};

use crate::{
    RegistryBenchArgs,
    etcd::{EtcdCluster, EtcdWriter},
    load::{self, WriteStats},
    report::{BenchTargetBound, RegistryBenchReport},
};

const CONNECTIONS: usize = 16;

pub(crate) async fn bench_durable_writes(
    args: &RegistryBenchArgs,
    dir: &Path,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let etcd = EtcdCluster::start(&dir.join("etcd"), args.plain_etcd).await?;
    let mut lab = bench::configure_bench_regions(&args.executable()?, &dir.join("isthmus"), &["eu"], 3)?;
    for region in &mut lab.regions {
        region.bootstrap_registry().await.map_err(anyhow::Error::msg)?;
    }
    let region = lab.region("eu").map_err(anyhow::Error::msg)?;
    let identity = bench::issue_identity(region, NAMESPACE).await?;
    let leader = bench::find_leader_address(region).await?;
    for writers in [1, 64, 1000] {
        let mut rounds: Vec<(WriteStats, WriteStats)> = Vec::new();
        for _ in 0..args.rounds {
            let channels = etcd.connect(CONNECTIONS.min(writers)).await?;
            let putters = (0..writers).map(|at| EtcdWriter {
                channel: channels[at % channels.len()].clone(),
                key: format!("/registry/bench/{at}"),
            });
            let theirs = load::run_write_load(putters.collect(), args.window_duration(), || etcd.cpu_seconds()).await?;
            let channels = bench::open_channels(leader, &identity, CONNECTIONS.min(writers)).await?;
            let mut agents = Vec::new();
            for at in 0..writers {
                let workload = bench::build_workload(format!("bench-{at}"), "bench");
                agents.push(BenchAgent::attach(&channels[at % channels.len()], workload).await?);
            }
            let ours =
                load::run_write_load(agents, args.window_duration(), || crate::process::sum_node_cpu(region)).await?;
            rounds.push((ours, theirs));
        }
        let each = |of: &dyn Fn(&WriteStats) -> f64| {
            rounds
                .iter()
                .map(|(ours, theirs)| (of(ours), of(theirs)))
                .collect::<Vec<_>>()
        };
        if writers == 1 {
            report.add_comparison(
                "latency of one writer, p50",
                "ms",
                &each(&|load| load.latency_quantile(0.5)),
                BenchTargetBound::AtMost(1.0),
            );
            report.add_comparison(
                "latency of one writer, p99",
                "ms",
                &each(&|load| load.latency_quantile(0.99)),
                BenchTargetBound::AtMost(1.2),
            );
        } else {
            let figure = format!("durable writes, {writers} writers");
            report.add_comparison(
                &figure,
                "per second",
                &each(&|load| load.rate),
                BenchTargetBound::AtLeast(if writers == 64 { 3.0 } else { 1.0 }),
            );
            let figure = format!("processor time of a write, {writers} writers");
            report.add_comparison(&figure, "us", &each(&|load| load.cpu), BenchTargetBound::AtMost(1.0));
        }
    }
    lab.kill_all().await;
    Ok(())
}
