//! Closed-loop write load: like an agent, each writer waits for an acknowledgment before its next write.

use std::{future::Future, time::Duration};

use bench::BenchAgent;
use bench::compute_quantile;
use mesh::runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock};
use tokio::sync::mpsc;

const VALUE_BYTES: usize = 256;
/// Unmeasured time for warming up connections and caches.
const WARMUP: Duration = Duration::from_secs(2);

/// A client that writes to the store under test.
pub(crate) trait StoreWriter: Send + 'static {
    /// Returns once the write is durable.
    fn write(&mut self, value: &str) -> impl Future<Output = anyhow::Result<()>> + Send;
}

impl StoreWriter for BenchAgent {
    async fn write(&mut self, value: &str) -> anyhow::Result<()> {
        self.set_label(value).await
    }
}

/// The results of one write load.
pub(crate) struct WriteStats {
    /// Acknowledged writes per second.
    pub(crate) rate: f64,
    /// CPU time of all nodes per write in microseconds, including the warm-up.
    pub(crate) cpu: f64,
    latencies: Vec<f64>,
}

impl WriteStats {
    /// Returns a latency quantile in milliseconds.
    pub(crate) fn latency_quantile(&self, share: f64) -> f64 {
        compute_quantile(&self.latencies, share)
    }
}

pub(crate) fn generate_random_value() -> String {
    let mut value = String::with_capacity(VALUE_BYTES);
    while value.len() < VALUE_BYTES {
        value += &format!("{:016x}", fastrand::u64(..));
    }
    value
}

/// Runs all writers for `length`. `cpu_seconds` returns the nodes' total CPU time.
pub(crate) async fn run_write_load<W: StoreWriter>(
    writers: Vec<W>,
    length: Duration,
    cpu_seconds: impl Fn() -> anyhow::Result<f64>,
) -> anyhow::Result<WriteStats> {
    let before = cpu_seconds()?;
    let tasks = TaskSupervisor::new(Shutdown::default());
    let (done, mut ended) = mpsc::channel(writers.len().max(1));
    let (begin, end) = (clock::now() + WARMUP, clock::now() + WARMUP + length);
    for mut writer in writers {
        let done = done.clone();
        tasks.spawn("writer", ExitPolicy::Ignore, async move {
            let (mut latencies, mut count) = (Vec::new(), 0_u64);
            let mut result = Ok(());
            while clock::now() < end && result.is_ok() {
                let (began, value) = (clock::now(), generate_random_value());
                result = writer.write(&value).await;
                count += 1;
                if began >= begin && clock::now() <= end {
                    latencies.push(began.elapsed().as_secs_f64() * 1e3);
                }
            }
            // Cannot fail: the receiver waits for every writer.
            let _ = done.send((result, latencies, count)).await;
        });
    }
    drop(done);
    let (mut all, mut writes) = (Vec::new(), 0);
    while let Some((result, latencies, count)) = ended.recv().await {
        result?;
        all.extend(latencies);
        writes += count;
    }
    Ok(WriteStats {
        rate: all.len() as f64 / length.as_secs_f64(),
        cpu: (cpu_seconds()? - before) * 1e6 / writes as f64,
        latencies: all,
    })
}
