//! Schedules a recurring job so that a change is handled at once, unless the job has just run.

use std::time::Duration;

use mesh::runtime::clock;
use tokio::time::Instant;

/// After each run, the job rests for a multiple of the time that it took. So only changes that arrive quickly are
/// batched, and its share of the CPU does not grow with the cluster.
#[derive(Debug)]
pub(super) struct JobPacer {
    rest_factor: u32,
    rest_max: Duration,
    rests_until: Option<Instant>,
    due: Option<Instant>,
}

impl JobPacer {
    pub(super) fn new(rest_factor: u32, rest_max: Duration) -> Self {
        Self {
            rest_factor,
            rest_max,
            rests_until: None,
            due: None,
        }
    }

    /// Asks for a run at `at`, or as soon as possible after it. Never postpones a run.
    pub(super) fn schedule(&mut self, at: Instant) {
        let at = self.rests_until.map_or(at, |until| until.max(at));
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    pub(super) fn record_run(&mut self, started: Instant, ended: Instant) {
        let rest = ((ended - started) * self.rest_factor).min(self.rest_max);
        (self.rests_until, self.due) = (Some(ended + rest), None);
    }

    /// Cancel-safe.
    pub(super) async fn wait_until_due(&self) {
        match self.due {
            // A timer would wait for its next tick.
            Some(due) if due <= clock::now() => {}
            Some(due) => tokio::time::sleep_until(due).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn due_job_does_not_wait_for_a_timer_tick() {
        tokio::time::advance(Duration::from_micros(100)).await;
        let mut pacer = JobPacer::new(3, Duration::from_millis(300));
        pacer.schedule(clock::now());
        assert_eq!(pacer.wait_until_due().now_or_never(), Some(()));
    }

    #[test]
    fn first_change_is_due_at_once_and_the_next_ones_share_a_run() {
        let start = clock::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut pacer = JobPacer::new(3, Duration::from_millis(300));
        // Two changes, when their run is due, and when it ends.
        for (changes, due, ended) in [
            ([0, 0], 0, 10),
            ([11, 30], 40, 50),
            ([500, 501], 500, 900),
            ([901, 902], 1_200, 1_201),
        ] {
            assert_eq!(pacer.due, None);
            for change in changes {
                pacer.schedule(at(change));
            }
            assert_eq!(pacer.due, Some(at(due)));
            pacer.record_run(at(due), at(ended));
        }
    }
}
