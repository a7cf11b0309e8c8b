//! Runs the operator's own test or load beside a drill, and lets its exit status judge the drill.

use std::{io, time::Duration};

use mesh::{codes::VerdictCause, runtime::clock, traffic::verdict::FAILED};
use proto::admin::v1 as pb;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    process::Child,
    time::{Instant, sleep_until, timeout, timeout_at},
};

use super::{
    build_verdict,
    follow::{DrillSource, ReconnectingRegistry},
    promotion::DrillPromotion,
    set_verdict,
    spawn::spawn_command,
};
use crate::{
    failure::{CliError, CliResult},
    render::print_stderr,
};

/// Shows that the command works without the drill, and gives the registry a baseline of its traffic.
const BASELINE_TIME: Duration = Duration::from_secs(5);
/// Keeps a quick command from becoming a load test.
const START_INTERVAL: Duration = Duration::from_millis(100);
/// A run hangs if it takes this many times as long as the longest that passed, and longer than the baseline.
const HANG_FACTOR: u32 = 10;
/// The same for a run that the end of the drill cuts off, which cannot pass any more.
const HANG_FACTOR_AT_END: u32 = 3;

/// A command that is repeated as long as it succeeds. Dropping this stops it.
pub(super) struct DrillJudgeCommand<'a> {
    /// Only this is reported, because the arguments may hold secrets.
    program: &'a str,
    arguments: &'a [String],
    running: Option<Child>,
    started: Instant,
    longest_pass: Option<Duration>,
    passes: u64,
    /// Only runs during a promotion may fail.
    failures: u64,
}

impl<'a> DrillJudgeCommand<'a> {
    /// Runs the baseline. Returns `None` if there is no command.
    pub(super) async fn start(line: &'a [String]) -> CliResult<Option<Self>> {
        let [program, arguments @ ..] = line else {
            return Ok(None);
        };
        let mut command = Self {
            program,
            arguments,
            running: None,
            started: clock::now(),
            longest_pass: None,
            passes: 0,
            failures: 0,
        };
        if let Ok(failure) = timeout(BASELINE_TIME, command.repeat_until_failure()).await {
            return Err(CliError::failed(failure).with_hint("the command must pass without a drill"));
        }
        command.passes = 0;
        Ok(Some(command))
    }

    /// Runs for the drill's `length`, unless `following` returns its report sooner.
    pub(super) async fn judge(
        mut self,
        registry: &ReconnectingRegistry<'_>,
        length: Duration,
        promotion: Option<DrillPromotion<'_>>,
        following: impl Future<Output = CliResult<pb::DrillRun>>,
    ) -> CliResult<pb::DrillRun> {
        let mut failure = None;
        let judging = async {
            failure = self.find_failure(registry, clock::now() + length, promotion).await;
            let text = failure.clone().unwrap_or_else(|| match self.passes {
                0 => format!("{} ran throughout, so it gave no exit status", self.program),
                passes => {
                    let runs = passes + self.failures;
                    format!("{} passed {passes} of {runs} finished runs", self.program)
                }
            });
            drop(self);
            if registry.report_command(text, failure.is_some()).await.is_err() && failure.is_some() {
                // An older registry stores the drill as interrupted.
                let _ = registry.end().await;
            }
            std::future::pending().await
        };
        let mut run = tokio::select! {
            run = following => run?,
            never = Box::pin(judging) => never,
        };

        if let Some(text) = failure.filter(|_| run.outcome != FAILED) {
            print_stderr(&format!(
                "! the registry did not record that the command failed; its report says {}",
                run.outcome
            ));
            set_verdict(&mut run, FAILED, build_verdict(VerdictCause::Command, text));
        }
        Ok(run)
    }

    async fn find_failure(
        &mut self,
        registry: &ReconnectingRegistry<'_>,
        end: Instant,
        promotion: Option<DrillPromotion<'_>>,
    ) -> Option<String> {
        if let Some(promotion) = promotion {
            let run_test = async || {
                let has_passed = self.run_once().await.is_ok_and(|status| status.success());
                self.passes += u64::from(has_passed);
                self.failures += u64::from(!has_passed);
                has_passed
            };
            let record = async |text| registry.report_command(text, false).await;
            match timeout_at(end, Box::pin(promotion.run(run_test, record))).await {
                Ok(Ok(())) => {}
                Ok(Err(failure)) => return Some(failure),
                Err(_) => return Some("the drill ended before the promotion was over and the test stable".to_owned()),
            }
        }
        let failure = timeout_at(end, self.repeat_until_failure()).await;
        failure.ok().or_else(|| self.find_hang_at_end())
    }

    fn find_hang_at_end(&self) -> Option<String> {
        let (limit, elapsed) = (
            BASELINE_TIME.max(self.longest_pass? * HANG_FACTOR_AT_END),
            self.started.elapsed(),
        );
        (self.running.is_some() && elapsed > limit)
            .then(|| format!("{} did not finish within {} s", self.program, elapsed.as_secs()))
    }

    /// Cancel-safe: the next call waits for the same process.
    async fn repeat_until_failure(&mut self) -> String {
        loop {
            let limit = self
                .longest_pass
                .map_or(Duration::MAX, |it| BASELINE_TIME.max(it * HANG_FACTOR));
            match timeout(limit, self.run_once()).await {
                Ok(Ok(status)) if status.success() => self.passes += 1,
                Ok(Ok(status)) => return format!("{} failed ({status})", self.program),
                Ok(Err(error)) => return format!("cannot run {}: {error}", self.program),
                Err(_) => return format!("{} did not finish within {} s", self.program, limit.as_secs()),
            }
            self.longest_pass = self.longest_pass.max(Some(self.started.elapsed()));
        }
    }

    async fn run_once(&mut self) -> io::Result<std::process::ExitStatus> {
        let child = match &mut self.running {
            Some(child) => child,
            idle => {
                sleep_until(self.started + START_INTERVAL).await;
                self.started = clock::now();
                idle.insert(spawn_command(self.program, self.arguments)?)
            }
        };
        let status = child.wait().await;
        self.running = None;
        status
    }
}

impl Drop for DrillJudgeCommand<'_> {
    fn drop(&mut self) {
        if let Some(group) = self
            .running
            .as_ref()
            .and_then(|it| Pid::from_raw(it.id()?.try_into().ok()?))
        {
            // Fails only if it has exited.
            let _ = kill_process_group(group, Signal::TERM);
        }
    }
}
