//! Measures fan-out latency to 1,000 watchers, from sending a write until the last watcher receives it.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bench::{BenchAgent, NAMESPACE, compute_quantile};
use mesh::runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock};
use tokio::time::Instant;

use crate::{
    RegistryBenchArgs,
    etcd::{self, EtcdCluster, EtcdWriter},
    load::StoreWriter,
    report::{BenchTargetBound, RegistryBenchReport},
};

const WATCHERS: usize = 1000;
const CONNECTIONS: usize = 16;
const PAUSE: Duration = Duration::from_millis(50);
/// How long to wait for the last change to reach all watchers.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Tracks the delivery of each change to the watchers.
struct DeliveryTracker {
    begun: Instant,
    /// Per change: how many watchers have received it, and the latest arrival time in microseconds.
    changes: Vec<(AtomicUsize, AtomicU64)>,
}

impl DeliveryTracker {
    fn new(changes: usize) -> Arc<Self> {
        let changes = (0..changes).map(|_| Default::default()).collect();
        Arc::new(Self {
            begun: clock::now(),
            changes,
        })
    }

    /// Records that one watcher has received the changes `from..=upto`.
    fn record_delivery(&self, from: usize, upto: usize) {
        let micros = u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        for (count, last) in self.changes.get(from..=upto).unwrap_or_default() {
            last.fetch_max(micros, Ordering::Relaxed);
            count.fetch_add(1, Ordering::Release);
        }
    }

    async fn wait_for_all(&self) -> anyhow::Result<()> {
        let until = clock::now() + DELIVERY_TIMEOUT;
        while self
            .changes
            .iter()
            .any(|(count, _)| count.load(Ordering::Acquire) < WATCHERS)
        {
            anyhow::ensure!(clock::now() < until, "a watcher missed a change");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}

/// A watch on either the registry or etcd.
trait StoreWatcher: Send + 'static {
    fn next(&mut self) -> impl Future<Output = anyhow::Result<String>> + Send;
}

impl StoreWatcher for etcd::EtcdWatch {
    async fn next(&mut self) -> anyhow::Result<String> {
        self.next().await
    }
}

impl StoreWatcher for bench::BenchSubscriber {
    async fn next(&mut self) -> anyhow::Result<String> {
        self.next_changed_label().await
    }
}

/// Returns, for each change, the milliseconds until the last watcher received it.
async fn measure_fanout_latency<T: StoreWatcher, W: StoreWriter>(
    watchers: Vec<T>,
    mut writer: W,
    changes: usize,
) -> anyhow::Result<Vec<f64>> {
    let (tasks, seen) = (TaskSupervisor::new(Shutdown::default()), DeliveryTracker::new(changes));
    for mut watcher in watchers {
        let (seen, stop) = (Arc::clone(&seen), tasks.shutdown().clone());
        tasks.spawn("watcher", ExitPolicy::Ignore, async move {
            let mut next = 0;
            loop {
                let Some(value) = stop.run_until_triggered(watcher.next()).await else {
                    return;
                };
                // A closed stream is reported later as a missed change.
                let Ok(value) = value else { return };
                if let Ok(number) = value.trim_start_matches('-').parse::<usize>() {
                    seen.record_delivery(next, number);
                    next = number + 1;
                }
            }
        });
    }
    let mut sent = Vec::new();
    for number in 0..changes {
        sent.push(seen.begun.elapsed().as_micros());
        writer.write(&format!("{number:->256}")).await?;
        tokio::time::sleep(PAUSE).await;
    }
    let complete = seen.wait_for_all().await;
    tasks.shutdown().trigger();
    complete?;
    let last = seen
        .changes
        .iter()
        .map(|(_, last)| u128::from(last.load(Ordering::Relaxed)));
    Ok(last
        .zip(sent)
        .map(|(last, sent)| last.saturating_sub(sent) as f64 / 1e3)
        .collect())
}

pub(crate) async fn bench_watch_fanout(
    args: &RegistryBenchArgs,
    dir: &Path,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let etcd = EtcdCluster::start(&dir.join("etcd"), args.plain_etcd).await?;
    let mut lab = bench::configure_bench_regions(&args.executable()?, &dir.join("isthmus"), &["eu"], 3)?;
    let region = lab.region("eu").map_err(anyhow::Error::msg)?;
    region.bootstrap_registry().await.map_err(anyhow::Error::msg)?;
    let identity = bench::issue_identity(region, NAMESPACE).await?;
    let leader = bench::find_leader_address(region).await?;
    let changes = usize::try_from(args.window_duration().as_millis() / PAUSE.as_millis())?;
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let channels = etcd.connect(CONNECTIONS).await?;
        let mut watchers = Vec::new();
        for at in 0..WATCHERS {
            watchers.push(etcd::EtcdWatch::start(&channels[at % CONNECTIONS], "/bench").await?);
        }
        let channel = etcd.connect(1).await?.remove(0);
        let key = "/bench".to_owned();
        let theirs = measure_fanout_latency(watchers, EtcdWriter { channel, key }, changes).await?;

        let channel = bench::open_channels(leader, &identity, 1).await?.remove(0);
        let agent = BenchAgent::attach(&channel, bench::build_workload("bench-1".to_owned(), "bench")).await?;
        let channels = bench::open_channels(leader, &identity, CONNECTIONS).await?;
        let mut watchers = Vec::new();
        for at in 0..WATCHERS {
            watchers.push(bench::BenchSubscriber::subscribe(&channels[at % CONNECTIONS], "bench").await?);
        }
        rounds.push((measure_fanout_latency(watchers, agent, changes).await?, theirs));
    }
    for (name, share) in [("p50", 0.5), ("p99", 0.99)] {
        let rounds = rounds
            .iter()
            .map(|(ours, theirs)| (compute_quantile(ours, share), compute_quantile(theirs, share)));
        let figure = format!("change to 1,000 watchers, last served, {name}");
        report.add_comparison(
            &figure,
            "ms",
            &rounds.collect::<Vec<_>>(),
            BenchTargetBound::AtMost(0.5),
        );
    }
    lab.kill_all().await;
    Ok(())
}
