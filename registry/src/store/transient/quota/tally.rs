//! Estimates recent request rates per source, and divides a limit by max-min fairness. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

#[doc(hidden)]
pub use crate::compat::quota_tally::*;

/// Maximum requests counted from one report.
const COUNT_MAX: u64 = 1 << 32;
/// Minimum period that a report is spread over, so that a short burst does not look like a high rate.
const SPREAD_MIN: Duration = Duration::from_millis(250);
/// Maximum period that a report is spread over.
const SPREAD_MAX: Duration = Duration::from_secs(10);
/// Averaging window for displayed rates, which are smoother than those used for caps.
const DISPLAY_WINDOW: Duration = Duration::from_secs(5);
/// A source is dropped once its decayed count falls below this.
const LEFT_MIN: f64 = 0.01;

/// Admitted and rejected requests over one reporting period.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct UsageSample {
    /// Admitted requests.
    pub used: u64,
    /// Requests rejected by the limit.
    pub refused: u64,
    /// Length of the period.
    pub over: Duration,
}

impl UsageSample {
    /// Builds a sample from wire values.
    #[must_use]
    pub fn new(used: u64, refused: u64, over_ms: u32) -> Self {
        // Clamp implausible counts so that sums cannot overflow.
        let [used, refused] = [used, refused].map(|count| count.min(COUNT_MAX));
        let over = Duration::from_millis(over_ms.into());
        Self { used, refused, over }
    }
}

/// Exponentially decaying request rates by source. Each request is counted once, spread over roughly its reporting
/// period, so a departed source fades as fast as its replacement grows.
#[derive(Clone, Debug)]
pub struct RateEstimator<K>(BTreeMap<K, DecayingRequestRate>);

#[derive(Clone, Copy, Debug, Default)]
struct DecayingRequestRate {
    used: f64,
    refused: f64,
    /// Decay time constant in seconds.
    spread: f64,
    /// Decaying admitted and rejected counts for display.
    displayed: (f64, f64),
}

impl<K> Default for RateEstimator<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> RateEstimator<K> {
    /// Adds a report and returns its number of admitted requests.
    #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^53")]
    pub fn record(&mut self, source: K, count: UsageSample) -> f64 {
        let (flow, used) = (self.0.entry(source).or_default(), count.used as f64);
        flow.used += used;
        flow.refused += count.refused as f64;
        flow.spread = count.over.clamp(SPREAD_MIN, SPREAD_MAX).as_secs_f64();
        used
    }

    /// Advances time by `span` and returns the admitted requests attributed to it.
    pub fn advance(&mut self, span: Duration) -> f64 {
        let mut passed = 0.0;
        let faded = (-span.as_secs_f64() / DISPLAY_WINDOW.as_secs_f64()).exp();
        self.0.retain(|_, flow| {
            let left = (-span.as_secs_f64() / flow.spread).exp();
            let (used, refused) = (flow.used * (1.0 - left), flow.refused * (1.0 - left));
            passed += used;
            // On average, the requests occurred in the middle of the interval.
            let half = faded.sqrt();
            flow.displayed = (
                flow.displayed.0 * faded + used * half,
                flow.displayed.1 * faded + refused * half,
            );
            (flow.used, flow.refused) = (flow.used * left, flow.refused * left);
            flow.used + flow.refused + flow.displayed.0 + flow.displayed.1 > LEFT_MIN
        });
        passed
    }

    /// The admitted and rejected requests that are recorded, but not yet attributed to any time.
    pub(super) fn pending(&self) -> (f64, f64) {
        let flows = self.0.values();
        flows.fold((0.0, 0.0), |sum, flow| (sum.0 + flow.used, sum.1 + flow.refused))
    }

    /// Admitted and rejected requests per second of each source.
    pub fn rates(&self) -> impl Iterator<Item = (&K, f64, f64)> {
        let flows = self.0.iter();
        flows.map(|(source, flow)| (source, flow.used / flow.spread, flow.refused / flow.spread))
    }

    /// Like [`Self::rates`], smoothed for display.
    pub fn averages(&self) -> impl Iterator<Item = (&K, f64, f64)> {
        let seconds = DISPLAY_WINDOW.as_secs_f64();
        let flows = self.0.iter();
        flows.map(move |(source, flow)| (source, flow.displayed.0 / seconds, flow.displayed.1 / seconds))
    }

    /// Demand of each source: admitted plus rejected requests per second.
    pub fn demands(&self) -> impl Iterator<Item = f64> {
        self.rates().map(|(_, used, refused)| used + refused)
    }
}

/// The max-min fair per-source cap for `total`: sources below it get their demand, and the others split the rest
/// evenly. `None` if total demand fits.
#[must_use]
pub fn fair_share_cap(total: f64, wanted: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut wanted: Vec<f64> = wanted.into_iter().collect();
    if wanted.iter().sum::<f64>() <= total {
        return None;
    }
    wanted.sort_by(f64::total_cmp);
    let (mut rest, mut sources) = (total, f64::from(u32::try_from(wanted.len()).unwrap_or(u32::MAX)));
    for rate in wanted {
        if rate >= rest / sources {
            break;
        }
        (rest, sources) = (rest - rate, sources - 1.0);
    }
    Some(rest / sources.max(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn cap_is_max_min_fair() {
        assert_eq!(fair_share_cap(100.0, [10.0, 20.0, 70.0]), None);
        assert_eq!(fair_share_cap(100.0, [200.0]), Some(100.0));
        assert_eq!(fair_share_cap(100.0, [10.0, 500.0, 20.0, 60.0]), Some(35.0));
        assert_eq!(fair_share_cap(100.0, [100.0; 5]), Some(20.0));
        assert_eq!(fair_share_cap(100.0, []), None);
    }

    #[test]
    fn each_request_counts_once_and_a_silent_source_fades() {
        let mut tally = RateEstimator::default();
        let report = |used, over| UsageSample {
            used,
            refused: used,
            over,
        };
        let (mut passed, step) = (0.0, SECOND / 10);
        for at in 0..600 {
            if at % 30 == 0 {
                tally.record("slow", report(30, SECOND * 3));
            }
            tally.record("busy", report(10, step));
            passed += tally.advance(step);
        }
        assert!((6_400.0..6_600.0).contains(&passed), "{passed}");
        let wanted: f64 = tally.demands().sum();
        assert!((160.0..230.0).contains(&wanted), "{wanted}");
        tally.advance(SECOND);
        let left: Vec<_> = tally.rates().map(|(source, used, _)| (*source, used.round())).collect();
        assert!(
            matches!(left[..], [("busy", 0.0..=3.0), ("slow", 2.0..=10.0)]),
            "{left:?}"
        );
        tally.advance(SECOND * 90);
        assert_eq!(tally.demands().count(), 0);
    }

    #[test]
    fn displayed_rate_is_independent_of_report_interval() {
        let (mut tally, mut shown) = (RateEstimator::default(), Vec::new());
        // 40 requests per second, reported at intervals from 0.1 s to 1 s.
        for tenths in [10, 1, 1, 7, 1].into_iter().cycle().take(100) {
            let count = UsageSample {
                used: 4 * u64::from(tenths),
                refused: 0,
                over: SECOND / 10 * tenths,
            };
            tally.record("web", count);
            for _ in 0..tenths {
                tally.advance(SECOND / 10);
                shown.extend(tally.averages().map(|(_, used, _)| used));
            }
        }
        let settled = &shown[shown.len() / 2..];
        assert!(settled.iter().all(|rate| (38.0..42.0).contains(rate)), "{settled:?}");
    }
}
