//! Runs the operator's promotion once during a drill, and measures the time without service by the operator's test.

use std::{cell::Cell, time::Duration};

use mesh::{
    runtime::clock,
    traffic::promotion::{FAILED, STARTED, SUCCEEDED, describe_resumption},
};
use proto::admin::v1 as pb;
use tokio::time::{Instant, sleep, timeout};

use super::spawn::spawn_command;
use crate::{failure::CliResult, render::format_duration};

/// How long the test must pass after the promotion has exited. A promotion may only begin the switch, each stale
/// connection of a pool fails once, and the proxies report their failures a second or two late.
const STABLE_TIME: Duration = Duration::from_secs(5);
/// Enough to outlast an election in the registry.
const RECORD_ATTEMPTS: u32 = 4;

/// `--promote` and `--max-pause`.
#[derive(Clone, Copy)]
pub(super) struct DrillPromotion<'a> {
    /// Never reported, because it may hold secrets.
    pub(super) command: &'a str,
    pub(super) pause_max: Duration,
}

impl DrillPromotion<'_> {
    /// Returns once `run_test` passes steadily after the promotion, or with the reason that fails the drill. `record`
    /// adds an event to the timeline. Dropping this leaves the command running: half a promotion is worse than a whole.
    pub(super) async fn run(
        self,
        run_test: impl AsyncFnMut() -> bool,
        record: impl AsyncFn(String) -> CliResult<pb::DrillRun>,
    ) -> Result<(), String> {
        let record = async |text: &str| {
            let mut attempts = 1;
            loop {
                match record(text.to_owned()).await {
                    Ok(run) => return Ok(run),
                    Err(error) if attempts == RECORD_ATTEMPTS => {
                        return Err(format!("cannot record \"{text}\" in the registry: {error}"));
                    }
                    Err(_) => attempts += 1,
                }
                sleep(Duration::from_secs(1)).await;
            }
        };
        // The registry suspends the guards at this event.
        if record(STARTED).await?.ended_at_ms != 0 {
            return Err(format!("{FAILED}: it was not run, because the drill had ended"));
        }
        let promoted_at = Cell::new(None);
        let promoting = async {
            let status = async { spawn_command("sh", &["-c", self.command])?.wait().await };
            match status.await {
                Ok(status) if status.success() => promoted_at.set(Some(clock::now())),
                Ok(status) => return Err(format!("{FAILED} ({status})")),
                Err(error) => return Err(format!("{FAILED}: cannot run sh: {error}")),
            }
            record(SUCCEEDED).await
        };
        let (_, pause) = tokio::try_join!(promoting, self.measure_pause(run_test, &promoted_at))?;
        record(&describe_resumption(pause)).await.map(drop)
    }

    /// The sum of the times between two passes in which the test failed or waited, and at least the longest such time.
    async fn measure_pause(
        self,
        mut run_test: impl AsyncFnMut() -> bool,
        promoted_at: &Cell<Option<Instant>>,
    ) -> Result<Duration, String> {
        let measuring = async {
            let (mut passed_at, mut longest, mut stable_since) = (clock::now(), Duration::ZERO, None);
            let (mut total, mut is_interrupted) = (Duration::ZERO, false);
            loop {
                let has_passed = run_test().await;
                let (now, gap) = (clock::now(), passed_at.elapsed());
                if !has_passed || gap > STABLE_TIME / 2 {
                    (stable_since, is_interrupted) = (None, true);
                }
                if has_passed {
                    if std::mem::take(&mut is_interrupted) {
                        total += gap;
                    }
                    (longest, passed_at) = (longest.max(gap), now);
                    if promoted_at.get().is_some() && now >= *stable_since.get_or_insert(now) + STABLE_TIME {
                        return total.max(longest);
                    }
                }
            }
        };
        let pause = timeout(self.pause_max.saturating_add(STABLE_TIME), measuring).await;
        pause.map_err(|_| {
            let what = promoted_at
                .get()
                .map_or("promotion did not exit", |_| "test did not pass steadily");
            format!(
                "the {what} within {}, which is --max-pause",
                format_duration(self.pause_max)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each run is its seconds and whether it passes. Later runs take a second and pass. Needs a paused clock.
    async fn measure(runs: &[(u64, bool)]) -> Result<u64, String> {
        let promotion = DrillPromotion {
            command: "",
            pause_max: Duration::from_secs(20),
        };
        let mut runs = runs.iter();
        let run_test = async || {
            let (seconds, has_passed) = runs.next().copied().unwrap_or((1, true));
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            has_passed
        };
        let promoted_at = Cell::new(Some(clock::now()));
        Ok(promotion.measure_pause(run_test, &promoted_at).await?.as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn pause_counts_failed_and_waiting_runs_until_the_test_is_stable() {
        assert_eq!(measure(&[(4, true)]).await, Ok(4));
        assert_eq!(measure(&[(1, false), (1, false)]).await, Ok(3));
        assert_eq!(measure(&[(1, true), (6, true), (1, true), (7, false)]).await, Ok(14));
        let flapping = [(1, true), (1, false)].repeat(15);
        for runs in [&[(1, false); 21][..], &[(3_600, true)], &flapping] {
            assert!(measure(runs).await.unwrap_err().contains("--max-pause"));
        }
    }

    #[tokio::test]
    async fn nothing_is_promoted_after_the_drill_has_ended() {
        let promotion = DrillPromotion {
            command: "exit 1",
            pause_max: Duration::ZERO,
        };
        let ended = async |_| {
            Ok(pb::DrillRun {
                ended_at_ms: 1,
                ..pb::DrillRun::default()
            })
        };
        let failure = promotion
            .run(async || std::future::pending().await, ended)
            .await
            .unwrap_err();
        assert!(failure.contains("it was not run"), "{failure}");
    }
}
