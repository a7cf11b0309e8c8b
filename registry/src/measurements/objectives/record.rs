//! Request history of one SLO target at three resolutions: 1 minute for an hour, 5 minutes for three days, and 1 hour
//! for the longest SLO window. Deterministic, no I/O.

use std::{collections::VecDeque, time::Duration};

use mesh::{model::Timestamp, traffic::budget::BudgetWindow};
use serde::{Deserialize, Serialize};

/// Bucket length and bucket count per resolution, in file order. Older files lack the last one.
const SCALES: [(Duration, u64); 3] = [
    (Duration::from_secs(300), 3 * 24 * 12),
    (Duration::from_secs(3_600), 90 * 24),
    (Duration::from_secs(60), 60),
];
/// Indexes into `SCALES`, finest first.
const FROM_FINEST: [usize; 3] = [2, 0, 1];

/// Time buckets, oldest first: bucket number since the Unix epoch, total requests, and requests that missed the SLO
/// target.
type SloBuckets = VecDeque<(u64, u64, u64)>;

/// Total requests and those that missed one SLO target, over time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct SloHistory {
    slots: Vec<SloBuckets>,
    /// The last traffic bucket of this node that was counted.
    #[serde(default)]
    pub(super) counted_to: u32,
}

fn bucket_number(scale: usize, at: Timestamp) -> u64 {
    at.0.max(0).unsigned_abs() / SCALES[scale].0.as_millis() as u64
}

impl SloHistory {
    pub(super) fn add(&mut self, at: Timestamp, requests: u64, missed: u64) {
        self.slots.resize_with(SCALES.len(), SloBuckets::new);
        for (scale, slots) in self.slots.iter_mut().enumerate() {
            let current = bucket_number(scale, at);
            match slots.back_mut() {
                // If the clock went back, add to the newest bucket.
                Some((last, all, bad)) if *last >= current => (*all, *bad) = (*all + requests, *bad + missed),
                _ => slots.push_back((current, requests, missed)),
            }
            let first = current.saturating_sub(SCALES[scale].1);
            while slots.front().is_some_and(|(slot, ..)| *slot < first) {
                slots.pop_front();
            }
        }
    }

    /// How far back the history reaches.
    pub(super) fn covered_duration(&self, now: Timestamp) -> Duration {
        let begin = |scale: usize, slot: u64| Timestamp((slot * SCALES[scale].0.as_millis() as u64) as i64);
        let mut since = None;
        for scale in FROM_FINEST.into_iter().rev() {
            let Some((slot, ..)) = self.slots.get(scale).and_then(VecDeque::front) else {
                continue;
            };
            let (from, to) = (begin(scale, *slot), begin(scale, slot + 1));
            // Use finer resolutions to narrow down the start within a coarse bucket.
            since = Some(since.map_or((from, to), |(least, most)| {
                (from.clamp(least, most), to.clamp(least, most))
            }));
        }
        since.map_or(Duration::ZERO, |(from, _)| now.since(from))
    }

    /// The counts of the last `over`, including up to one extra bucket.
    pub(super) fn counts_in_window(&self, over: Duration, now: Timestamp) -> BudgetWindow {
        let reaches = |scale: &usize| over <= SCALES[*scale].0 * SCALES[*scale].1 as u32;
        let scale = FROM_FINEST.into_iter().find(reaches).unwrap_or(1);
        let first = bucket_number(scale, now.minus(over));
        let mut span = BudgetWindow {
            over,
            ..BudgetWindow::default()
        };
        let slots = self.slots.get(scale).into_iter().flatten();
        for (_, requests, missed) in slots.rev().take_while(|(slot, ..)| *slot >= first) {
            (span.requests, span.missed) = (span.requests + requests, span.missed + missed);
        }
        span
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60_000;
    const DAY: Duration = Duration::from_secs(86_400);

    fn count_in_window(record: &SloHistory, over: Duration, now: i64) -> (u64, u64) {
        let span = record.counts_in_window(over, Timestamp(now));
        (span.requests, span.missed)
    }

    #[test]
    fn monthly_window_survives_serialization() {
        let mut record = SloHistory::default();
        // Ten requests a minute for 40 days, with one failure a minute in the last hour of each day.
        let begin = 20_000 * 24 * 60 * MINUTE;
        let end = begin + 40 * 24 * 60 * MINUTE;
        for minute in 0..40 * 24 * 60 {
            let is_late = minute % (24 * 60) >= 23 * 60;
            record.add(Timestamp(begin + minute * MINUTE), 10, u64::from(is_late));
        }
        let record: SloHistory = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
        let now = end - MINUTE;
        assert_eq!(count_in_window(&record, DAY * 30, now), (30 * 24 * 600 + 600, 31 * 60));
        assert_eq!(count_in_window(&record, Duration::from_secs(3_600), now), (610, 60));
        assert_eq!(
            count_in_window(&record, Duration::from_secs(300), now),
            (60, 6),
            "five minutes are not ten"
        );
        assert_eq!(
            count_in_window(&record, Duration::from_secs(300), now + 60 * MINUTE),
            (0, 0)
        );
        let size = serde_json::to_string(&record).unwrap().len();
        assert!(size < 60_000, "{size} bytes");
    }

    #[test]
    fn covered_duration_starts_at_first_sample() {
        let mut record = SloHistory::default();
        assert_eq!(record.covered_duration(Timestamp(100 * MINUTE)), Duration::ZERO);
        record.add(Timestamp(100 * MINUTE), 1, 0);
        assert_eq!(
            record.covered_duration(Timestamp(110 * MINUTE)),
            Duration::from_secs(600)
        );
    }

    #[test]
    fn counts_survive_clock_going_backward() {
        let mut record = SloHistory::default();
        record.add(Timestamp(100 * MINUTE), 1, 0);
        record.add(Timestamp(10 * MINUTE), 1, 1);
        assert_eq!(count_in_window(&record, DAY, 100 * MINUTE), (2, 1));
    }
}
