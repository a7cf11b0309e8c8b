//! Scenario: a region that serves another region's clients is frozen with SIGSTOP, then resumed. It accepts connections
//! but never responds, like a hung host or a lost route.

use std::time::Duration;

use mesh::runtime::clock;

use super::{SHIFT_MAX, ScenarioRunner};
use crate::{failure::CliResult, render::format_duration};

/// How long the region stays frozen: twice the request timeout, even in a short demo, because lost requests only show
/// once they time out.
const FREEZE_DURATION: Duration = Duration::from_secs(10);
/// The window used to determine which region is serving.
const WINDOW: Duration = Duration::from_secs(1);
const SERVES_PERCENT: f64 = 95.0;
/// Limits on lost requests and on latency while a region is frozen. The demo fails if one is exceeded.
const LOST_PERCENT_MAX: f64 = 0.2;
const SLOWEST_MAX: Duration = Duration::from_secs(3).saturating_mul(super::SLOWDOWN);

/// Freezes the second region, then resumes it. Expects that the callers' region has no workloads and has failed over to
/// the second.
pub(super) async fn freeze_region(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let home = runner.home_region();
    let Some(name) = runner.lab.regions.get(1).map(|region| region.name.clone()) else {
        return Ok(());
    };
    let text =
        format!("{name} serves the callers in {home} and gets SIGSTOP: it accepts connections but never responds");
    runner.display.begin_scenario("region-silent", &text);
    let what = format!("takeover by {name}");
    runner
        .wait_until(&what, WINDOW, |figures| figures.share(&name) >= SERVES_PERCENT)
        .await?;
    let stopped = clock::now();
    runner.lab.region(&name)?.pause()?;
    tokio::time::sleep(FREEZE_DURATION).await;
    // Let pending requests end before resuming, so that the frozen region cannot serve them late.
    let until = runner.wait_for_pending_requests().await;
    runner.lab.region(&name)?.resume()?;
    let silence = runner.tally.window(stopped, until);
    let shift = runner.tally.failover_time(stopped, until, &name);
    runner.display.print_line(&format!("  {name} gets SIGCONT"));
    let what = format!("return of {name}");
    runner
        .wait_until(&what, WINDOW, |figures| figures.served_by(&name) > 0)
        .await?;
    let until = runner.wait_for_pending_requests().await;
    runner.record_result("region-silent", stopped..until, shift);
    let lost = 100.0 - silence.success();
    let (failed, requests) = (silence.failed, silence.requests);
    let text = format!("region-silent: {failed} of {requests} requests failed; the limit is {LOST_PERCENT_MAX} %");
    runner.check_guarantee(lost <= LOST_PERCENT_MAX, text);
    for (figure, span, max) in [
        ("the slowest response took", Some(silence.slowest()), SLOWEST_MAX),
        ("callers were affected for", shift, SHIFT_MAX),
    ] {
        let is_in_time = span.is_some_and(|span| span < max);
        let shown = format_duration(span.unwrap_or(FREEZE_DURATION));
        let text = format!("region-silent: {figure} {shown}; the limit is {max:?}");
        runner.check_guarantee(is_in_time, text);
    }
    Ok(())
}
