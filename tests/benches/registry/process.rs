//! Reads the resource usage of processes from `/proc`.

use std::fs;
use std::net::SocketAddr;

use anyhow::Context as _;
use lab::{LabRegion, child::read_proc_kib};

/// Returns a process's resident memory in MB.
pub(crate) fn read_resident_mb(pid: Option<u32>) -> anyhow::Result<f64> {
    let pid = pid.context("the process has ended")?;
    Ok(read_proc_kib(pid, "status", "VmRSS:")? as f64 * 1024.0 / 1e6)
}

/// Returns a process's CPU time in seconds. Unlike wall time, it is unaffected by other load.
pub(crate) fn read_cpu_seconds(pid: Option<u32>) -> anyhow::Result<f64> {
    /// Clock ticks per second in `/proc`: the kernel's `USER_HZ` on all supported architectures.
    const TICKS_PER_SECOND: f64 = 100.0;
    let pid = pid.context("the process has ended")?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The name may contain anything, but ends at the last parenthesis. User and system time are the 12th and 13th
    // fields after it.
    let (_, behind) = stat.rsplit_once(')').context("no name in stat")?;
    let mut fields = behind.split_whitespace().skip(11);
    let mut ticks = || {
        fields
            .next()
            .and_then(|ticks| ticks.parse::<f64>().ok())
            .context("no times in stat")
    };
    Ok((ticks()? + ticks()?) / TICKS_PER_SECOND)
}

/// Total CPU time of all nodes, in seconds.
pub(crate) fn sum_node_cpu(region: &LabRegion) -> anyhow::Result<f64> {
    region
        .nodes
        .iter()
        .map(|node| read_cpu_seconds(node.process.pid()))
        .sum()
}

pub(crate) async fn scrape_gauge(http: SocketAddr, name: &str) -> Option<f64> {
    let (_, body) = lab::get(http, "/metrics").await.ok()?;
    let text = String::from_utf8_lossy(&body);
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line?.trim().parse().ok()
}

/// Returns a process's anonymous memory in MB, which leaves out the pages of its binary.
pub(crate) fn read_anonymous_mb(pid: Option<u32>) -> anyhow::Result<f64> {
    let pid = pid.context("the process has ended")?;
    Ok(read_proc_kib(pid, "status", "RssAnon:")? as f64 * 1024.0 / 1e6)
}

/// Like [`read_cpu_seconds`], but exact, and without the threads that have exited.
pub(crate) fn read_thread_seconds(pid: Option<u32>) -> anyhow::Result<f64> {
    let threads = fs::read_dir(format!("/proc/{}/task", pid.context("the process has ended")?))?;
    let stats = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("schedstat")).ok());
    Ok(stats
        .filter_map(|stat| stat.split(' ').next()?.parse::<f64>().ok())
        .sum::<f64>()
        / 1e9)
}

/// Returns the bytes that a process has written to storage.
pub(crate) fn read_written_bytes(pid: Option<u32>) -> anyhow::Result<f64> {
    let counters = fs::read_to_string(format!("/proc/{}/io", pid.context("the process has ended")?))?;
    let written = counters.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(written.context("no write_bytes in io")?.parse()?)
}
