//! The demo's scenarios. Each disrupts the federation, waits for it to react and checks a guarantee, using only
//! client-side measurements.

mod application;
mod failures;
mod leader;
mod quota;
mod silence;

use std::{ops::Range, time::Duration};

use lab::{
    LocalFederation,
    tally::{LoadStats, RequestRecorder},
};
use mesh::runtime::{Shutdown, TaskSupervisor, clock};
use tokio::time::Instant;

use super::{
    converge,
    display::DemoDisplay,
    report::{DemoReport, LatencyPercentiles, ScenarioResult},
};
use crate::{
    failure::{CliError, CliResult},
    render::{format_duration, format_named_counts},
};

/// The demo duration at which scenario waits are not scaled.
const NOMINAL_DURATION: Duration = Duration::from_secs(100);
/// Minimum wait in a scenario after scaling. A shorter one would not show the steady state.
const HOLD_MIN: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(50);
/// How long a region may take to recover on a busy machine: startup, election, hold-down and ramp-up.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Limits on failover time, convergence time and memory. The demo fails if one is exceeded.
const SHIFT_MAX: Duration = Duration::from_secs(3).saturating_mul(SLOWDOWN);
const CONVERGENCE_P99_MAX_MS: f64 = 500.0;
/// Multiplies the limits on time: an unoptimized build needs several times the CPU, and saturates a small machine.
const SLOWDOWN: u32 = if cfg!(debug_assertions) { 3 } else { 1 };
const MEMORY_MAX_MB: [(&str, f64); 3] = [("proxy", 25.0), ("gateway", 25.0), ("ingress", 25.0)];

/// Runs the scenarios and holds the state that they share.
pub(super) struct ScenarioRunner<'a> {
    pub(super) lab: &'a mut LocalFederation,
    pub(super) tally: RequestRecorder,
    pub(super) display: DemoDisplay,
    pub(super) tasks: TaskSupervisor,
    pub(super) stop: Shutdown,
    pub(super) report: DemoReport,
    pub(super) duration: Duration,
}

impl ScenarioRunner<'_> {
    /// Runs all scenarios in order.
    pub(super) async fn run_all(mut self) -> CliResult<DemoReport> {
        self.run_steady_state().await?;
        self.run_convergence_scenario().await?;
        failures::kill_workloads(&mut self).await?;
        silence::freeze_region(&mut self).await?;
        failures::restart_workloads(&mut self).await?;
        failures::kill_region(&mut self).await?;
        failures::run_failback(&mut self).await?;
        quota::exceed_quota(&mut self).await?;
        leader::kill_leader(&mut self).await?;
        application::lose_replicas(&mut self).await?;
        application::hang_application(&mut self).await?;
        self.lab.check_no_crashes()?;
        let until = self.wait_for_pending_requests().await;
        let total = self.tally.total(until);
        (self.report.requests, self.report.failed) = (total.requests, total.failed);
        let in_acts: u64 = self.report.acts.iter().map(|act| act.failed).sum();
        let between = total.failed.saturating_sub(in_acts);
        let text = format!("{between} requests failed between scenarios, during recovery");
        self.check_guarantee(between == 0, text);
        let refused = total.refused;
        let text = format!("{refused} requests got 429 although no limit applies to them");
        self.check_guarantee(refused == 0, text);
        Ok(self.report)
    }

    /// Records `violation` in the report unless the guarantee `holds`.
    fn check_guarantee(&mut self, holds: bool, violation: String) {
        self.report.check_guarantee(holds, || violation);
    }

    /// Records a violation if any request of the scenario failed.
    fn require_no_failures(&mut self, scenario: &str, LoadStats { failed, .. }: &LoadStats) {
        self.check_guarantee(*failed == 0, format!("{scenario}: {failed} requests failed"));
    }

    /// Waits until every request scheduled before now has completed or failed, and returns that cutoff time.
    async fn wait_for_pending_requests(&self) -> Instant {
        let until = clock::now();
        while self.tally.total(until).waiting > 0 {
            tokio::time::sleep(POLL).await;
        }
        until
    }

    /// Sleeps for `seconds` scaled to the demo's duration, then checks that no process has crashed.
    async fn sleep_scaled(&mut self, seconds: u64) -> CliResult {
        let factor = self.duration.as_secs_f64() / NOMINAL_DURATION.as_secs_f64();
        tokio::time::sleep(Duration::from_secs(seconds).mul_f64(factor).max(HOLD_MIN)).await;
        self.lab.check_no_crashes()
    }

    /// Waits until the requests of the last `window` satisfy `done`.
    async fn wait_until(&mut self, what: &str, window: Duration, done: impl Fn(&LoadStats) -> bool) -> CliResult {
        let begun = clock::now();
        loop {
            let now = clock::now();
            let figures = self.tally.window(now - window, now);
            if begun.elapsed() >= window && done(&figures) {
                return Ok(());
            }
            if begun.elapsed() > RECOVERY_TIMEOUT {
                let shares = format_named_counts(&figures.served);
                let failure = figures.failure.as_deref().unwrap_or("none");
                return Err(CliError::failed(format!(
                    "{what} did not happen within {RECOVERY_TIMEOUT:?}; the last second's responses: \
                     {shares}; last failure: {failure}"
                )));
            }
            self.lab.check_no_crashes()?;
            tokio::time::sleep(POLL).await;
        }
    }

    /// The name of the region that the callers are in.
    fn home_region(&self) -> String {
        let first = self.lab.regions.first();
        first.map(|region| region.name.clone()).unwrap_or_default()
    }

    /// Records and prints a scenario's result, from the requests scheduled in `span`.
    fn record_result(&mut self, name: &'static str, span: Range<Instant>, shift: Option<Duration>) -> LoadStats {
        let figures = self.tally.window(span.start, span.end);
        let act = ScenarioResult::new(name, &figures, shift);
        let (requests, failed, slowest) = (act.requests, act.failed, act.slowest_ms);
        let mut text = format!("  {requests} requests, {failed} failed, slowest response {slowest:.0}ms");
        text.extend(shift.map(|shift| format!(", shifted in {}", format_duration(shift))));
        self.display.print_line(&text);
        if let Some(failure) = &figures.failure {
            self.display.print_line(&format!("  a failure: {failure}"));
        }
        self.report.acts.push(act);
        figures
    }

    async fn run_steady_state(&mut self) -> CliResult {
        let home = self.home_region();
        self.display
            .begin_scenario("steady", &format!("callers in {home} are served in {home}"));
        let begun = clock::now();
        self.sleep_scaled(10).await?;
        let until = self.wait_for_pending_requests().await;
        let figures = self.record_result("steady", begun..until, None);
        self.require_no_failures("steady", &figures);
        let share = figures.share(&home);
        let text = format!("steady: only {share:.1} % were served in {home}");
        self.check_guarantee(share >= 99.9, text);
        Ok(())
    }

    async fn run_convergence_scenario(&mut self) -> CliResult {
        let [.., from, other] = self.lab.regions.as_slice() else {
            return Ok(());
        };
        let name = &from.name;
        let text = format!("registering endpoints in {name} and timing their propagation to proxies in other regions");
        self.display.begin_scenario("convergence", &text);
        let near = self.lab.callers.first().map(|caller| caller.admin);
        let far = other.workloads.first().map(|workload| workload.admin);
        let watchers: Vec<_> = near.into_iter().chain(far).collect();
        let rounds = if self.duration < NOMINAL_DURATION { 15 } else { 50 };
        let mut spans = converge::measure_convergence(from, &watchers, rounds, &self.tasks).await?;
        self.report.convergence_ms = LatencyPercentiles::from_durations(&mut spans);
        let LatencyPercentiles { p50, p99 } = self.report.convergence_ms;
        let text = format!("  {} measurements: p50 {p50:.0}ms, p99 {p99:.0}ms", spans.len());
        self.display.print_line(&text);
        let limit = CONVERGENCE_P99_MAX_MS * f64::from(SLOWDOWN);
        self.check_guarantee(
            p99 < limit,
            format!("convergence: p99 is {p99:.0}ms; the limit is {limit:.0}ms"),
        );
        Ok(())
    }
}

/// Records and checks the memory (PSS) of the largest process of each kind, in MB.
pub(super) fn measure_memory(lab: &LocalFederation, report: &mut DemoReport) {
    for process in lab.processes() {
        let mb = (process.pss_kib().unwrap_or(0) as f64 * 1.024 / 100.0).round() / 10.0;
        let largest = report.memory_mb.entry(process.kind.to_string()).or_default();
        *largest = largest.max(mb);
    }
    if cfg!(debug_assertions) {
        // Debug builds use several times as much memory, so the limits do not apply.
        return;
    }
    for (kind, most) in MEMORY_MAX_MB {
        let used = report.memory_mb.get(kind).copied().unwrap_or(0.0);
        report.check_guarantee(used < most, || {
            format!("memory: an idle {kind} takes {used:.1} MB; the limit is {most:.0} MB")
        });
    }
}
