//! Decides when a request without a response is overdue, from how long its service usually takes to start a response,
//! and when one that its client cancels is abandoned. Deterministic, no I/O.

use std::{collections::VecDeque, time::Duration};

use super::RequestStats;

/// An earlier cancellation is never a failure.
pub const ABANDONED_MIN: Duration = Duration::from_millis(100);
/// Five minutes of reports.
const REPORTS_MAX: usize = 60;
const OVERDUE_MIN: Duration = Duration::from_millis(1_500);
/// The limit for a service that has not responded yet.
const OVERDUE_UNKNOWN: Duration = Duration::from_secs(10);
const WINDOW: Duration = Duration::from_secs(30);
/// Only windows with a response count, so an idle service is remembered for longer than five minutes.
const WINDOWS_MAX: usize = 10;

/// How long one service's successful responses have recently taken to start.
#[derive(Clone, Debug, Default)]
pub struct ResponseStartHistory {
    /// The start and the slowest response of each window, oldest first.
    windows: VecDeque<(Duration, Duration)>,
}

impl ResponseStartHistory {
    /// Records the slowest response since the last call.
    pub fn record(&mut self, slowest: Duration, now: Duration) {
        match self.windows.back_mut() {
            Some((start, known)) if now < *start + WINDOW => *known = slowest.max(*known),
            _ => {
                if self.windows.len() == WINDOWS_MAX {
                    self.windows.pop_front();
                }
                self.windows.push_back((now, slowest));
            }
        }
    }

    /// The age above which a request is overdue. Ignores the slowest of several windows: the late responses at the end
    /// of one hang must not hide the next.
    #[must_use]
    pub fn overdue_after(&self) -> Duration {
        let mut slowest: Vec<_> = self.windows.iter().map(|(_, slowest)| *slowest).collect();
        slowest.sort_unstable();
        let usual = slowest.get(slowest.len().saturating_sub(2));
        usual.map_or(OVERDUE_UNKNOWN, |usual| usual.saturating_mul(2).max(OVERDUE_MIN))
    }
}

/// The 90th percentile of one service's latency in its latest reports. Unlike the slowest response, it ignores outliers.
#[derive(Clone, Debug, Default)]
pub struct LatencyHistory(VecDeque<Duration>);

impl LatencyHistory {
    /// Records a report, unless more than 5 % of its requests failed: a hang must not become usual.
    pub fn record(&mut self, counts: &RequestStats) {
        let is_healthy = counts.failures() * 20 <= counts.requests();
        if let Some(latency) = counts.times.percentile(0.9).filter(|_| is_healthy) {
            if self.0.len() == REPORTS_MAX {
                self.0.pop_front();
            }
            self.0.push_back(latency);
        }
    }

    /// The wait from which a cancelled request is abandoned: twice the median of the reports.
    #[must_use]
    pub fn abandoned_after(&self) -> Duration {
        let mut latencies = Vec::from_iter(self.0.iter().copied());
        latencies.sort_unstable();
        let usual = latencies.get(latencies.len().saturating_sub(1) / 2);
        usual.map_or(ABANDONED_MIN, |usual| usual.saturating_mul(2).max(ABANDONED_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_limit_follows_the_usual_slowest_response() {
        let cases: [(&str, &[u64], u64); 6] = [
            ("no response yet", &[], 10_000),
            ("fast", &[5, 20], 1_500),
            ("always slow", &[3_000], 6_000),
            ("long polls among fast requests", &[5, 60_000, 5, 60_000, 5], 120_000),
            ("one hang", &[5, 20_000, 5], 1_500),
            ("slow long ago", &[9_000, 9_000, 5, 5, 5, 5, 5, 5, 5, 5, 5], 1_500),
        ];
        for (name, windows, expected_ms) in cases {
            let mut history = ResponseStartHistory::default();
            for (index, slowest_ms) in (0..).zip(windows) {
                history.record(Duration::from_millis(*slowest_ms), WINDOW * index);
                history.record(Duration::ZERO, WINDOW * index + WINDOW / 2);
            }
            assert_eq!(history.overdue_after(), Duration::from_millis(expected_ms), "{name}");
        }
    }

    #[test]
    fn one_slow_response_does_not_hide_the_hang_that_follows() {
        let mut history = ResponseStartHistory::default();
        history.record(Duration::from_millis(5), Duration::ZERO);
        history.record(Duration::from_secs(20), WINDOW);
        assert_eq!(history.overdue_after(), OVERDUE_MIN);
    }

    #[test]
    fn hang_and_short_slowdown_do_not_become_usual() {
        let mut history = LatencyHistory::default();
        for (reports, ms, failed) in [(3, 5, 0), (2, 150, 0), (100, 200, 1)] {
            let mut counts = RequestStats::default();
            counts.times.record(Duration::from_millis(ms));
            counts.failed.insert("caller-left".into(), failed);
            (0..reports).for_each(|_| history.record(&counts));
            assert_eq!(history.abandoned_after(), ABANDONED_MIN, "after {ms} ms");
        }
    }
}
