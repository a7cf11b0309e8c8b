//! Scenarios that kill and restart workloads, then a whole region. The client and the ingress keep running, with the last
//! catalog view that the ingress received.

use std::time::Duration;

use lab::tally::LoadStats;
use mesh::runtime::clock;

use super::{SHIFT_MAX, ScenarioRunner};
use crate::{
    failure::CliResult,
    render::{format_duration, join_items},
};

/// Failback is complete when the callers' own region serves this percentage of the requests in `FAILBACK_WINDOW`.
const FAILBACK_PERCENT: f64 = 95.0;
const FAILBACK_WINDOW: Duration = Duration::from_secs(2);

/// Kills one workload in the callers' region, then the rest.
pub(super) async fn kill_workloads(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let home = runner.home_region();
    let text = format!("kill -9 of one workload in {home}");
    runner.display.begin_scenario("workload-killed", &text);
    let begun = clock::now();
    let region = runner.lab.region(&home)?;
    let (first, others) = region.workloads.split_at_mut(1);
    for workload in first {
        workload.process.kill().await;
    }
    let rest = join_items(others.iter().map(|workload| &workload.process.name), ", ");
    runner.sleep_scaled(6).await?;
    let failed = runner.tally.window(begun, clock::now()).failed;
    let text = format!("workload-killed: {failed} requests failed after one workload was killed");
    runner.check_guarantee(failed == 0, text);
    runner
        .display
        .print_line(&format!("  {failed} failed; now the rest: {rest}"));
    let killed = clock::now();
    let region = runner.lab.region(&home)?;
    for workload in &mut region.workloads {
        workload.process.kill_now();
    }
    for workload in &mut region.workloads {
        workload.process.kill().await;
    }
    runner.sleep_scaled(8).await?;
    let until = runner.wait_for_pending_requests().await;
    let shift = runner.tally.failover_time(killed, until, &home);
    let figures = runner.record_result("workload-killed", begun..until, shift);
    let more = figures.failed - failed;
    let text = format!("workload-killed: {more} requests failed after all workloads were killed");
    runner.check_guarantee(more == 0, text);
    Ok(())
}

/// Restarts the workloads in the callers' region and waits for failback.
pub(super) async fn restart_workloads(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let home = runner.home_region();
    let text = format!("  the workloads in {home} start again; traffic returns after the hold-down");
    runner.display.print_line(&text);
    runner.lab.region(&home)?.restart().await?;
    wait_for_failback(runner).await
}

/// Kills every process of the callers' region at once.
pub(super) async fn kill_region(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let home = runner.home_region();
    let text = format!("kill -9 of everything in {home}: workloads, gateway, all registry nodes");
    runner.display.begin_scenario("region-killed", &text);
    let killed = clock::now();
    runner.lab.region(&home)?.kill().await;
    runner.sleep_scaled(12).await?;
    let until = runner.wait_for_pending_requests().await;
    let shift = runner.tally.failover_time(killed, until, &home);
    let figures = runner.record_result("region-killed", killed..until, shift);
    runner.require_no_failures("region-killed", &figures);
    let text = match shift.map(format_duration) {
        Some(shift) => format!("region-killed: callers noticed for {shift}; the limit is {SHIFT_MAX:?}"),
        None => "region-killed: no region took over".to_owned(),
    };
    runner.check_guarantee(shift.is_some_and(|shift| shift < SHIFT_MAX), text);
    Ok(())
}

/// Restarts the callers' region from disk and waits for failback.
pub(super) async fn run_failback(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let home = runner.home_region();
    let text = format!("{home} starts again from its disks; traffic waits, then ramps");
    runner.display.begin_scenario("failback", &text);
    let begun = clock::now();
    runner.lab.region(&home)?.restart().await?;
    wait_for_failback(runner).await?;
    let returned = begun.elapsed();
    let until = runner.wait_for_pending_requests().await;
    let figures = runner.record_result("failback", begun..until, Some(returned));
    runner.require_no_failures("failback", &figures);
    Ok(())
}

async fn wait_for_failback(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let home = runner.home_region();
    let what = format!("return of the traffic to {home}");
    let has_returned = |figures: &LoadStats| figures.share(&home) >= FAILBACK_PERCENT;
    runner.wait_until(&what, FAILBACK_WINDOW, has_returned).await
}
