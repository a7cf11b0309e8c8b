//! All proxies return at once, after all nodes were killed; and they spread out again after one was.

use std::{fs, sync::mpsc, thread, time::Duration};

use anyhow::Context as _;
use lab::LabRegion;
use mesh::runtime::clock;
use rustix::{
    io::Errno,
    process::{Pid, Signal, kill_process, setpriority_process},
};
use tokio::time::sleep;

use super::{IDLE_CPU, clients::Fleet};
use crate::{
    growth::Costs,
    process::{read_thread_seconds, scrape_gauge, sum_node_cpu},
};

pub(super) const LOST: &str = "leases lost in both storms";
const FAST: [&str; 4] = [
    "storm: until all are served (s)",
    "storm: CPU per proxy without heartbeats (ms)",
    "storm: TCP connections per proxy",
    "storm: registrations per proxy",
];
pub(super) const SLOW: [&str; 4] = [
    "tenth of a core: until all are served (s)",
    "tenth of a core: CPU per proxy without heartbeats (ms)",
    "tenth of a core: TCP connections per proxy",
    "tenth of a core: registrations per proxy",
];
const TIMEOUT: Duration = Duration::from_secs(180);
/// The period of a container's CPU limit.
const PERIOD: Duration = Duration::from_millis(100);
/// A thread with this nice value gets a ninth of the CPU time of a normal one.
const NODE_NICENESS: i32 = 10;

pub(super) async fn measure_storms(region: &mut LabRegion, fleet: &Fleet, costs: &mut Costs) -> anyhow::Result<()> {
    let mut lost = 0.0;
    for ([time, cpu, connections, registrations], cores) in [(FAST, None), (SLOW, Some(0.1))] {
        region.kill().await;
        sleep(Duration::from_secs(1)).await;
        let mut limits = Vec::new();
        for node in &mut region.nodes {
            node.process.start().map_err(anyhow::Error::msg)?;
            let pid = node.process.pid().context("the process has ended")?;
            match cores {
                Some(cores) => limits.push(limit_cpu(pid, cores)?),
                None => lower_priority(pid)?,
            }
        }
        let began = clock::now();
        let heartbeats = fleet.wait_until_served().await? * costs.get(IDLE_CPU);
        costs.add(time, began.elapsed().as_secs_f64());
        costs.add(cpu, (sum_node_cpu(region)? - heartbeats) * 1e3 / fleet.size());
        drop(limits);
        costs.add(
            connections,
            sum_metric(region, "isthmus_accepted_total{listener=\"api\"}").await? / fleet.size(),
        );
        costs.add(
            registrations,
            sum_metric(region, "isthmus_registry_attached_total").await? / fleet.size(),
        );
        lost += sum_metric(region, "isthmus_registry_lapses_total").await?;
    }
    costs.add(LOST, lost);

    let node = &mut region.nodes[2];
    node.process.kill().await;
    sleep(Duration::from_secs(1)).await;
    fleet.wait_until_served().await?;
    node.process.start().map_err(anyhow::Error::msg)?;
    let began = clock::now();
    while scrape_gauge(node.http, "isthmus_watch_subscribers")
        .await
        .unwrap_or(0.0)
        < fleet.size() / 4.0 - 65.0
    {
        anyhow::ensure!(
            began.elapsed() < TIMEOUT,
            "the proxies did not spread out in {TIMEOUT:?}"
        );
        sleep(Duration::from_secs(1)).await;
    }
    costs.add(
        "until a returned node has most of its share (s)",
        began.elapsed().as_secs_f64(),
    );
    Ok(())
}

async fn sum_metric(region: &LabRegion, name: &str) -> anyhow::Result<f64> {
    let mut sum = 0.0;
    for node in &region.nodes {
        sum += scrape_gauge(node.http, name)
            .await
            .with_context(|| format!("cannot read {name}"))?;
    }
    Ok(sum)
}

/// Lets the clients run first. Real proxies have CPUs of their own, but these share two threads. If the nodes admit them
/// faster than those can follow, replies stay unread for longer than a lease lasts.
fn lower_priority(pid: u32) -> anyhow::Result<()> {
    // Linux keeps the priority per thread. The main thread is listed first, and later threads inherit from it.
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = Pid::from_raw(thread?.file_name().to_string_lossy().parse()?);
        match setpriority_process(thread, NODE_NICENESS) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(error) => return Err(error).context("cannot lower a node's priority"),
        }
    }
    Ok(())
}

/// Stops a child process whenever it has used its share of a period, until the result is dropped. Needs no control group.
fn limit_cpu(pid: u32, cores: f64) -> anyhow::Result<mpsc::SyncSender<()>> {
    let target = Pid::from_raw(pid.try_into()?).context("a process ID is not zero")?;
    let (guard, dropped) = mpsc::sync_channel(0);
    thread::spawn(move || -> anyhow::Result<()> {
        let (quota, mut last, mut debt) = (PERIOD.as_secs_f64() * cores, (clock::now(), 0.0), 0.0_f64);
        while dropped.recv_timeout(PERIOD / 20) == Err(mpsc::RecvTimeoutError::Timeout) {
            let now = (clock::now(), read_thread_seconds(Some(pid))?);
            debt = (debt + (now.1 - last.1).max(0.0) - (now.0 - last.0).as_secs_f64() * cores).max(0.0);
            last = now;
            if debt > quota * 0.7 {
                kill_process(target, Signal::STOP)?;
                _ = dropped.recv_timeout(Duration::from_secs_f64(debt / cores));
                kill_process(target, Signal::CONT)?;
            }
        }
        Ok(())
    });
    Ok(guard)
}
