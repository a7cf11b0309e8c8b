//! Decides when a request without a response is overdue, from how long its service usually takes to start a response.
//! Deterministic, no I/O.

use std::{collections::VecDeque, time::Duration};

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
}
