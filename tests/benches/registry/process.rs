//! Reads the resource usage of processes from `/proc`.

use std::fs;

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
