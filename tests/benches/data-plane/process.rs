//! Starts the measured processes pinned to a core, and reads their CPU time and memory from `/proc`. They are killed
//! when this program exits for any reason.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::Context as _;
use lab::child::{LoggedChild, die_with_parent, read_proc_kib};

use crate::contender::ProxyBinary;

/// A child process that is pinned to one CPU core.
pub(crate) struct PinnedProcess {
    pub(crate) pid: u32,
    pub(crate) child: LoggedChild,
}

impl PinnedProcess {
    /// `config` is the last argument. The log is next to that file.
    pub(crate) fn start(core: usize, program: &ProxyBinary, arguments: &[&str], config: &Path) -> anyhow::Result<Self> {
        // `setpriv` and `taskset` both exec, so the PID stays the same.
        let mut command = die_with_parent("taskset");
        command.args(["--cpu-list", &core.to_string()]);
        command
            .args(&program.runner)
            .arg(&program.path)
            .args(arguments)
            .arg(config);
        let child = LoggedChild::spawn(command, &config.with_extension("log"))?;
        let pid = child.pid().context("setpriv has ended")?;
        Ok(Self { pid, child })
    }
}

/// For each thread, its CPU time in nanoseconds and how often it was given a core.
#[derive(Default)]
pub(crate) struct ThreadCpuTimes(BTreeMap<(u32, String), [u64; 2]>);

impl ThreadCpuTimes {
    /// Reads the CPU time of every thread of these processes.
    pub(crate) fn read(pids: &[u32]) -> anyhow::Result<Self> {
        let mut spent = BTreeMap::new();
        for &pid in pids {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).context("a process that is measured has ended")?;
            for thread in threads {
                let thread = thread?;
                // The thread may have exited since `/proc` was listed.
                let Ok(schedstat) = fs::read_to_string(thread.path().join("schedstat")) else {
                    continue;
                };
                let field = |at| schedstat.split_whitespace().nth(at)?.parse().ok();
                let ran = field(0).zip(field(2)).map(<[u64; 2]>::from);
                let name = thread.file_name().to_string_lossy().into_owned();
                spent.insert((pid, name), ran.context("no time in /proc/PID/task/TID/schedstat")?);
            }
        }
        Ok(Self(spent))
    }

    /// Returns the CPU seconds used since `before`. Threads that have exited are not counted; they are only helpers.
    pub(crate) fn seconds_since(&self, before: &Self) -> f64 {
        self.sum_since(before, 0) / 1e9
    }

    /// Returns how often the threads were woken or resumed since `before`.
    pub(crate) fn wakeups_since(&self, before: &Self) -> f64 {
        self.sum_since(before, 1)
    }

    fn sum_since(&self, before: &Self, field: usize) -> f64 {
        let then = |thread| before.0.get(thread).map_or(0, |then: &[u64; 2]| then[field]);
        let grown = self
            .0
            .iter()
            .map(|(thread, now)| now[field].saturating_sub(then(thread)));
        grown.sum::<u64>() as f64
    }
}

/// Memory of processes, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryUsage {
    /// Resident set size (RSS).
    pub(crate) resident: f64,
    /// Proportional set size (PSS), which divides shared pages among their users.
    pub(crate) proportional: f64,
    /// Anonymous memory. Excludes the binary's pages, which the kernel may evict at any time.
    pub(crate) own: f64,
}

impl MemoryUsage {
    /// Reads the combined memory usage of these processes.
    pub(crate) fn read(pids: &[u32]) -> anyhow::Result<Self> {
        let mut memory = Self::default();
        for &pid in pids {
            memory.resident += read_bytes(pid, "smaps_rollup", "Rss:")?;
            memory.proportional += read_bytes(pid, "smaps_rollup", "Pss:")?;
            memory.own += read_bytes(pid, "smaps_rollup", "Anonymous:")?;
        }
        Ok(memory)
    }
}

/// Returns a process's peak RSS since `reset_peak_rss`.
pub(crate) fn read_peak_rss(pid: u32) -> anyhow::Result<f64> {
    read_bytes(pid, "status", "VmHWM:")
}

pub(crate) fn reset_peak_rss(pid: u32) -> anyhow::Result<()> {
    Ok(fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

fn read_bytes(pid: u32, file: &str, field: &str) -> anyhow::Result<f64> {
    Ok(read_proc_kib(pid, file, field)? as f64 * 1024.0)
}
