//! Turns a proxy's periodic counts into current rates. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

/// How often a proxy reports, unless a drill runs.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A report may be this late before the silence counts as a period without requests.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Keeps four reports, which delimit 15 s.
const RETENTION: Duration = Duration::from_secs(17);
/// Enough for one report per second.
const REPORTS_MAX: usize = 20;

/// The recent reports that counted requests, each with its counts by key.
#[derive(Debug, Default)]
pub(super) struct RateWindow<K>(VecDeque<(Instant, Vec<(K, u64)>)>);

impl<K: Clone + Ord> RateWindow<K> {
    pub(super) fn record(&mut self, counts: Vec<(K, u64)>, now: Instant) {
        self.0.retain(|(at, _)| now.duration_since(*at) < RETENTION);
        if self.0.len() >= REPORTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((now, counts));
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.0.back().is_none_or(|(at, _)| now.duration_since(*at) >= RETENTION)
    }

    /// Requests per second by key. The oldest report only marks the start, because the load may have begun in the middle
    /// of its period.
    pub(super) fn rates(&self, now: Instant) -> BTreeMap<K, f64> {
        let recent = self.0.iter().filter(|(at, _)| now.duration_since(*at) < RETENTION);
        let recent: Vec<_> = recent.collect();
        let (Some((first, _)), Some((last, _))) = (recent.first(), recent.last()) else {
            return BTreeMap::new();
        };
        let (skipped, period) = match last.duration_since(*first) {
            period if period >= REPORT_DELAY => (1, period),
            _ => (0, REPORT_INTERVAL),
        };
        let silence = now.duration_since(*last).saturating_sub(REPORT_INTERVAL + REPORT_DELAY);
        let mut rates = BTreeMap::new();
        for (key, count) in recent.iter().skip(skipped).flat_map(|(_, counts)| counts) {
            *rates.entry(key.clone()).or_default() += *count as f64 / (period + silence).as_secs_f64();
        }
        rates
    }
}

#[cfg(test)]
mod tests {
    use mesh::runtime::clock;

    use super::*;

    #[test]
    fn rate_is_exact_from_the_second_report_and_falls_in_silence() {
        let (mut window, start) = (RateWindow::default(), clock::now().into_std());
        let at = |seconds| start + Duration::from_secs(seconds);
        window.record(vec![("eu", 50)], at(0));
        assert_eq!(window.rates(at(1)), [("eu", 10.0)].into());
        window.record(vec![("eu", 200), ("us", 100)], at(5));
        for seconds in [5, 9, 11] {
            assert_eq!(window.rates(at(seconds)), [("eu", 40.0), ("us", 20.0)].into());
        }
        assert_eq!(window.rates(at(16)), [("eu", 20.0), ("us", 10.0)].into());
        assert!(window.rates(at(22)).is_empty() && window.is_expired(at(22)));
    }
}
