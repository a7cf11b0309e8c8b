//! Benchmarks the registry against etcd, and on its own where etcd has no equivalent. Both run three nodes on loopback
//! and the same disk, in interleaved rounds. Prints a table and writes `target/bench/registry.json`.
#![allow(clippy::print_stdout, reason = "a report is what this program is for")]

mod etcd;
mod fleet;
mod growth;
mod load;
mod process;
mod report;
mod rules;
mod scale;
mod sidecar;
mod traffic;
mod watch;
mod writes;

use std::{path::PathBuf, time::Duration};

use anyhow::Context as _;
use clap::Parser;
use tokio::runtime::Builder;

use crate::report::RegistryBenchReport;

/// Benchmarks the registry against etcd (Debian: `apt-get install etcd-server`).
#[derive(Clone, Debug, Parser)]
struct RegistryBenchArgs {
    /// Comma-separated benchmarks to run: writes, watch, scale, traffic (the dashboard), rules, fleet.
    #[arg(long, value_delimiter = ',', default_value = "writes,watch,scale,traffic")]
    figures: Vec<String>,
    /// Rounds per comparison; the median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Length of one measurement of writes or watches, in seconds.
    #[arg(long, default_value_t = 8)]
    seconds: u64,
    /// How long the scale benchmark keeps changing endpoints, in seconds.
    #[arg(long, default_value_t = 300)]
    churn: u64,
    /// Number of endpoints in the scale benchmark.
    #[arg(long, default_value_t = 100_000)]
    endpoints: usize,
    /// Number of proxies in the fleet benchmark. It also runs with a tenth of them.
    #[arg(long, default_value_t = 5_000)]
    proxies: usize,
    /// Number of services in the rules benchmark, each with three rules. It also runs with a tenth of them.
    #[arg(long, default_value_t = 5_000)]
    services: usize,
    /// Run etcd without TLS. By default it has mutual TLS for clients and peers, which the registry always has.
    #[arg(long)]
    plain_etcd: bool,
    /// Path to the `isthmus` binary; by default the one next to this program, built by `cargo build --release`.
    #[arg(long)]
    isthmus: Option<PathBuf>,
    /// Parent of both systems' data directories, so that they use the same disk.
    #[arg(long, default_value = "target/bench")]
    dir: PathBuf,
}

impl RegistryBenchArgs {
    fn window_duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    fn executable(&self) -> anyhow::Result<PathBuf> {
        let beside = std::env::current_exe()?.with_file_name("isthmus");
        let path = self.isthmus.clone().unwrap_or(beside);
        let found = path.canonicalize();
        found.with_context(|| format!("{}: build it with `cargo build --release`", path.display()))
    }
}

/// The same allocator as the daemons use, since these clients stand in for proxies.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    let args = RegistryBenchArgs::parse();
    // Thousands of clients overflow the threads' own queues, and must not starve there.
    let runtime = Builder::new_multi_thread()
        .global_queue_interval(2)
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(run(args))
}

async fn run(args: RegistryBenchArgs) -> anyhow::Result<()> {
    std::fs::create_dir_all(&args.dir)?;
    let work = tempfile::tempdir_in(&args.dir)?;
    let mut report = RegistryBenchReport::default();
    for figure in &args.figures {
        let dir = work.path().join(figure);
        match figure.as_str() {
            "writes" => Box::pin(writes::bench_durable_writes(&args, &dir, &mut report)).await?,
            "watch" => Box::pin(watch::bench_watch_fanout(&args, &dir, &mut report)).await?,
            "scale" => Box::pin(scale::bench_registry_scale(&args, &dir, &mut report)).await?,
            "traffic" => Box::pin(traffic::bench_dashboard_load(&args, &dir, &mut report)).await?,
            "rules" => Box::pin(rules::bench_unused_rules(&args, &dir, &mut report)).await?,
            "fleet" => Box::pin(fleet::bench_fleet(&args, &dir, &mut report)).await?,
            other => anyhow::bail!("--figures: {other} is none of writes, watch, scale, traffic, rules, fleet"),
        }
    }
    println!("\n{report}");
    report.save(&args.dir.join("registry.json"))
}
