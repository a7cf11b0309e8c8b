//! Records the outcome of every request and computes statistics for any time window. All samples are kept, since a demo
//! sends few enough requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

#[doc(hidden)]
pub use crate::compat::tally::*;

/// A response slower than this counts as disruption.
const SLOW_RESPONSE_THRESHOLD: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DemoRequestOutcome {
    /// Served by a workload in this region.
    Served(Arc<str>),
    /// Rate limited by the tenant's quota.
    Refused,
    /// Failed with this error message.
    Failed(Arc<str>),
}

impl DemoRequestOutcome {
    pub(crate) fn failed(why: &str) -> Self {
        Self::Failed(why.into())
    }
}

/// The scheduled time and outcome of one request.
#[derive(Clone, Debug)]
struct RequestSample {
    due: Instant,
    /// Latency and outcome; `None` while the request is in flight.
    outcome: Option<(Duration, DemoRequestOutcome)>,
}

/// Identifies a request in a `RequestRecorder`, for recording its outcome later.
#[derive(Debug)]
pub(crate) struct RecordedRequestId(usize);

/// Records all requests of a load generator. Clones share the same samples.
#[derive(Clone, Debug)]
pub struct RequestRecorder {
    begun: Instant,
    /// The recorded requests, in order of `due`. No other code is called while this lock is held.
    samples: Arc<Mutex<Vec<RequestSample>>>,
}

impl RequestRecorder {
    pub(crate) fn new(begun: Instant) -> Self {
        Self {
            begun,
            samples: Arc::default(),
        }
    }

    /// Records a request scheduled at `due`, which must not be before the last one.
    pub(crate) fn record_start(&self, due: Instant) -> RecordedRequestId {
        let mut samples = self.samples.lock();
        samples.push(RequestSample { due, outcome: None });
        RecordedRequestId(samples.len() - 1)
    }

    /// Records a request's outcome, and its latency from the scheduled time.
    pub(crate) fn record_outcome(&self, index: &RecordedRequestId, took: Duration, verdict: DemoRequestOutcome) {
        if let Some(sample) = self.samples.lock().get_mut(index.0) {
            sample.outcome = Some((took, verdict));
        }
    }

    /// Returns statistics for the requests scheduled in `from..until`.
    #[must_use]
    pub fn window(&self, from: Instant, until: Instant) -> LoadStats {
        let mut figures = LoadStats::default();
        let samples = self.samples.lock();
        let first = samples.partition_point(|sample| sample.due < from);
        for sample in samples[first..].iter().take_while(|sample| sample.due < until) {
            figures.add(sample);
        }
        drop(samples);
        figures.latencies.sort_unstable();
        figures
    }

    /// Whether all requests scheduled before `until` have started. A generator that is short of CPU falls behind.
    #[must_use]
    pub fn has_started_all(&self, until: Instant) -> bool {
        self.samples.lock().last().is_some_and(|sample| sample.due >= until)
    }

    /// Returns statistics for all requests scheduled before `until`.
    pub fn total(&self, until: Instant) -> LoadStats {
        self.window(self.begun, until)
    }

    /// Returns how long clients were affected after `event`: until the last failed or slow request ended, or until the
    /// first response from outside `region`, whichever is later. Returns `None` if neither happened to requests
    /// scheduled before `until`.
    pub fn failover_time(&self, event: Instant, until: Instant, region: &str) -> Option<Duration> {
        let samples = self.samples.lock();
        let (mut last_noticed, mut first_away) = (None, None);
        for sample in samples.iter().filter(|sample| sample.due < until) {
            // Include requests that were in flight at the time of the event.
            let Some((took, verdict)) = &sample.outcome else {
                continue;
            };
            let Some(at) = (sample.due + *took).checked_duration_since(event) else {
                continue;
            };
            match verdict {
                DemoRequestOutcome::Failed(_) => last_noticed = last_noticed.max(Some(at)),
                DemoRequestOutcome::Served(_) if *took > SLOW_RESPONSE_THRESHOLD => {
                    last_noticed = last_noticed.max(Some(at))
                }
                DemoRequestOutcome::Served(by) if &**by != region => {
                    first_away = Some(first_away.map_or(at, |first: Duration| first.min(at)));
                }
                DemoRequestOutcome::Served(_) | DemoRequestOutcome::Refused => {}
            }
        }
        last_noticed.max(first_away)
    }
}

/// Request statistics for one time window.
#[derive(Clone, Debug, Default)]
pub struct LoadStats {
    pub requests: u64,
    /// Requests still in flight.
    pub waiting: u64,
    /// Requests that failed or timed out.
    pub failed: u64,
    /// Requests that exceeded their tenant's quota.
    pub refused: u64,
    /// Successful requests per serving region.
    pub served: BTreeMap<Arc<str>, u64>,
    /// The error message of one failed request.
    pub failure: Option<Arc<str>>,
    latencies: Vec<Duration>,
}

impl LoadStats {
    fn add(&mut self, sample: &RequestSample) {
        self.requests += 1;
        match &sample.outcome {
            None => self.waiting += 1,
            Some((took, DemoRequestOutcome::Served(region))) => {
                *self.served.entry(Arc::clone(region)).or_default() += 1;
                self.latencies.push(*took);
            }
            Some((_, DemoRequestOutcome::Refused)) => self.refused += 1,
            Some((_, DemoRequestOutcome::Failed(why))) => {
                self.failed += 1;
                self.failure = Some(Arc::clone(why));
            }
        }
    }

    /// Returns the number of requests that `region` served.
    #[must_use]
    pub fn served_by(&self, region: &str) -> u64 {
        self.served.get(region).copied().unwrap_or(0)
    }

    /// Returns the percentage of successful requests that `region` served.
    #[must_use]
    pub fn share(&self, region: &str) -> f64 {
        let all: u64 = self.served.values().sum();
        to_percentage(self.served_by(region), all)
    }

    /// Returns the percentage of completed requests that did not fail. Rate-limited requests are not failures.
    #[must_use]
    pub fn success(&self) -> f64 {
        let ended = self.requests - self.waiting;
        to_percentage(ended - self.failed, ended)
    }

    /// Returns a latency quantile of the successful requests, or zero if there are none.
    #[must_use]
    pub fn latency(&self, quantile: f64) -> Duration {
        self::quantile(&self.latencies, quantile).unwrap_or_default()
    }

    /// Returns the highest latency of a successful request, or zero if there are none.
    #[must_use]
    pub fn slowest(&self) -> Duration {
        self.latencies.last().copied().unwrap_or_default()
    }
}

fn to_percentage(part: u64, all: u64) -> f64 {
    match all {
        0 => 0.0,
        _ => part as f64 * 100.0 / all as f64,
    }
}

/// Returns the nearest-rank quantile of `sorted`, or `None` if it is empty.
pub fn quantile(sorted: &[Duration], quantile: f64) -> Option<Duration> {
    let last = sorted.len().checked_sub(1)?;
    // The casts are safe: the length and the quantile are small and not negative.
    let at = (sorted.len() as f64 * quantile).ceil() as usize;
    sorted.get(at.saturating_sub(1).min(last)).copied()
}

#[cfg(test)]
mod tests {
    use mesh::runtime::clock;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn record_samples(samples: &[(u32, u32, DemoRequestOutcome)]) -> (RequestRecorder, Instant) {
        let begun = clock::now();
        let tally = RequestRecorder::new(begun);
        for (sent, took, verdict) in samples {
            let index = tally.record_start(begun + MS * *sent);
            tally.record_outcome(&index, MS * *took, verdict.clone());
        }
        (tally, begun)
    }

    fn build_served_outcome(region: &str) -> DemoRequestOutcome {
        DemoRequestOutcome::Served(region.into())
    }

    #[test]
    fn window_is_incomplete_until_a_later_request_starts() {
        let (tally, begun) = record_samples(&[]);
        for sent in [0, 50, 100] {
            assert!(!tally.has_started_all(begun + MS * 100), "before {sent}");
            tally.record_start(begun + MS * sent);
        }
        assert!(tally.has_started_all(begun + MS * 100));
    }

    #[test]
    fn window_counts_by_when_a_request_was_sent() {
        let (tally, begun) = record_samples(&[
            (0, 5, build_served_outcome("eu")),
            (10, 500, build_served_outcome("us")),
            (20, 1, DemoRequestOutcome::Refused),
            (30, 1, build_served_outcome("eu")),
        ]);
        let figures = tally.window(begun + MS * 10, begun + MS * 30);
        assert_eq!((figures.requests, figures.refused, figures.failed), (2, 1, 0));
        assert_eq!(figures.served_by("us"), 1);
        assert_eq!(figures.share("us"), 100.0);
        assert_eq!((figures.latency(0.5), figures.slowest()), (MS * 500, MS * 500));
    }

    #[test]
    fn failover_time_ends_at_last_failure() {
        let failed = || DemoRequestOutcome::failed("x");
        let (tally, begun) = record_samples(&[
            (0, 1, build_served_outcome("eu")),
            (100, 50, failed()),
            (110, 5, build_served_outcome("us")),
            (120, 900, failed()),
            (130, 5, build_served_outcome("us")),
        ]);
        let event = begun + MS * 100;
        assert_eq!(tally.failover_time(event, begun + MS * 10_000, "eu"), Some(MS * 920));
    }

    #[test]
    fn failover_time_without_failures_ends_at_first_remote_response() {
        let (tally, begun) = record_samples(&[
            (90, 30, build_served_outcome("us")),
            (95, 2, build_served_outcome("eu")),
            (101, 4, build_served_outcome("ap")),
        ]);
        let event = begun + MS * 100;
        assert_eq!(tally.failover_time(event, begun + MS * 10_000, "eu"), Some(MS * 5));
        assert_eq!(tally.failover_time(event + MS * 100, begun + MS * 10_000, "eu"), None);
    }

    #[test]
    fn failover_time_includes_slow_responses() {
        let (tally, begun) = record_samples(&[
            (101, 4, build_served_outcome("us")),
            (102, 2_400, build_served_outcome("us")),
            (2_600, 900, build_served_outcome("us")),
        ]);
        let event = begun + MS * 100;
        assert_eq!(tally.failover_time(event, begun + MS * 10_000, "eu"), Some(MS * 2_402));
    }

    #[test]
    fn rate_limited_requests_are_not_failures() {
        let (tally, begun) = record_samples(&[
            (0, 1, DemoRequestOutcome::Refused),
            (1, 1, DemoRequestOutcome::failed("x")),
            (2, 1, build_served_outcome("eu")),
            (3, 1, build_served_outcome("eu")),
        ]);
        let figures = tally.total(begun + MS * 10);
        assert_eq!(figures.success(), 75.0);
        assert_eq!(figures.failure.as_deref(), Some("x"));
        tally.record_start(begun + MS * 4);
        let figures = tally.total(begun + MS * 10);
        assert_eq!((figures.requests, figures.waiting, figures.success()), (5, 1, 75.0));
    }
}
