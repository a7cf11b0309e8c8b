//! Reads the output of `isthmus demo-load`, and derives the figures that stories judge. Deterministic, no I/O.

use std::{collections::BTreeMap, fmt};

/// The length of the interval that one line describes.
const INTERVAL_MS: i64 = 100;
/// A response that takes longer counts as a disruption.
const SLOW_MS: u64 = 1000;
/// A change passes through more processes than a request does, so a busy machine may delay it this many times as long.
const CHANGE_DELAY_FACTOR: u64 = 3;

/// The requests that were scheduled in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LoadInterval {
    start_ms: i64,
    requests: u64,
    failed: u64,
    slowest_ms: u64,
    /// Responses by the first word of their body, a region or a pod. Rate-limited requests are under `refused`.
    responses: BTreeMap<String, u64>,
    /// One error message, in parentheses.
    failure: Option<String>,
}

impl LoadInterval {
    /// Reads a line such as `1798000000000 requests=50 failed=1 slowest_ms=12 eu=49 (connection reset)`.
    fn parse(line: &str) -> Option<Self> {
        let (counters, failure) = line.split_at(line.find('(').unwrap_or(line.len()));
        let mut words = counters.split_whitespace();
        let mut interval = Self {
            start_ms: words.next()?.parse().ok()?,
            failure: (!failure.is_empty()).then(|| failure.to_owned()),
            ..Self::default()
        };
        for (name, count) in words.filter_map(|word| word.split_once('=')) {
            let counter = match name {
                "requests" => &mut interval.requests,
                "failed" => &mut interval.failed,
                "slowest_ms" => &mut interval.slowest_ms,
                _ => interval.responses.entry(name.to_owned()).or_default(),
            };
            *counter = count.parse().ok()?;
        }
        Some(interval)
    }

    fn end_ms(&self) -> i64 {
        self.start_ms + INTERVAL_MS
    }
}

/// The outcome of a load. It is displayed as a summary in one line.
#[derive(Clone, Debug)]
pub(super) struct LoadReport {
    intervals: Vec<LoadInterval>,
}

impl LoadReport {
    pub(super) fn parse<'a>(lines: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            intervals: lines.into_iter().filter_map(LoadInterval::parse).collect(),
        }
    }

    pub(super) fn requests(&self) -> u64 {
        self.intervals.iter().map(|interval| interval.requests).sum()
    }

    pub(super) fn failed(&self) -> u64 {
        self.failed_after(i64::MIN)
    }

    pub(super) fn failed_after(&self, at_ms: i64) -> u64 {
        let later = self.intervals.iter().filter(|interval| interval.start_ms > at_ms);
        later.map(|interval| interval.failed).sum()
    }

    /// Whether requests were sent and none of them failed.
    pub(super) fn is_clean(&self) -> bool {
        self.requests() > 0 && self.failed() == 0
    }

    /// Like [`Self::is_clean`], but accepts timeouts, and failures around the time of a slow response.
    pub(super) fn is_clean_but_for_timeouts(&self) -> bool {
        let is_slow = |it: &&LoadInterval| {
            it.slowest_ms > SLOW_MS
                || it
                    .failure
                    .as_ref()
                    .is_some_and(|text| text.starts_with("(no response within"))
        };
        let slow = self.intervals.iter().filter(is_slow);
        let mut failed = self.intervals.iter().filter(|interval| interval.failed > 0);
        self.requests() > 0
            && failed.all(|one| {
                slow.clone()
                    .any(|other| one.start_ms.abs_diff(other.start_ms) < 3 * SLOW_MS)
            })
    }

    pub(super) fn responses_from(&self, backend: &str) -> u64 {
        let counts = self.intervals.iter().filter_map(|one| one.responses.get(backend));
        counts.sum()
    }

    /// The backend with the most responses in the last interval that has any.
    pub(super) fn current_backend(&self) -> Option<&str> {
        let mut latest_first = self.intervals.iter().rev();
        let busiest = latest_first.find_map(|one| one.responses.iter().max_by_key(|(_, count)| **count));
        busiest.map(|(name, _)| name.as_str())
    }

    pub(super) fn start_ms(&self) -> i64 {
        self.intervals.first().map_or(0, |interval| interval.start_ms)
    }

    pub(super) fn end_ms(&self) -> i64 {
        self.intervals.last().map_or(0, LoadInterval::end_ms)
    }

    /// The time from `at_ms` until requests stopped failing or being slow.
    pub(super) fn recovery_ms(&self, at_ms: i64) -> i64 {
        let mut intervals = self.intervals.iter();
        let last = intervals.rfind(|interval| interval.failed > 0 || interval.slowest_ms > SLOW_MS);
        last.map_or(0, |interval| (interval.end_ms() - at_ms).max(0))
    }

    /// The time from `at_ms` until a backend's first response, or until the end of the load if there was none.
    pub(super) fn arrival_ms(&self, backend: &str, at_ms: i64) -> i64 {
        let first = self.intervals.iter().find(|one| one.responses.contains_key(backend));
        (first.map_or(self.end_ms(), |interval| interval.start_ms) - at_ms).max(0)
    }

    /// The time from `at_ms` until a backend's last response, rounded up to the interval. `None` if it never responded.
    pub(super) fn removal_ms(&self, backend: &str, at_ms: i64) -> Option<i64> {
        let last = self.intervals.iter().rfind(|one| one.responses.contains_key(backend));
        last.map(|interval| (interval.end_ms() - at_ms).max(0))
    }

    /// Whether the requests were slow enough for a busy machine to explain that a change took effect this late.
    pub(super) fn explains_delay(&self, late_ms: i64) -> bool {
        late_ms.max(0).unsigned_abs() <= CHANGE_DELAY_FACTOR * self.slowest_ms()
    }

    fn slowest_ms(&self) -> u64 {
        self.intervals.iter().map(|it| it.slowest_ms).max().unwrap_or(0)
    }
}

impl fmt::Display for LoadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut responses = BTreeMap::<&str, u64>::new();
        for (name, count) in self.intervals.iter().flat_map(|interval| &interval.responses) {
            *responses.entry(name).or_default() += count;
        }
        let (requests, failed, slowest) = (self.requests(), self.failed(), self.slowest_ms());
        write!(
            f,
            "{requests} requests, {failed} failed, slowest {slowest} ms, answered by"
        )?;
        for (name, count) in responses {
            write!(f, " {name} ({count})")?;
        }
        match self.intervals.iter().rev().find_map(|one| one.failure.as_ref()) {
            Some(failure) => write!(f, "; {failure}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_failover() -> LoadReport {
        LoadReport::parse([
            "Defaulted container",
            "1000 requests=10 failed=0 slowest_ms=3 eu=10",
            "1100 requests=10 failed=2 slowest_ms=40 eu=8 (503: failed=9 (reset))",
            "1200 requests=10 failed=0 slowest_ms=1200 eu=1 us=9",
            "1300 requests=10 failed=0 slowest_ms=5 us=7 refused=3",
        ])
    }

    #[test]
    fn summary_has_totals_backends_and_the_last_error() {
        assert_eq!(
            parse_failover().to_string(),
            "40 requests, 2 failed, slowest 1200 ms, answered by eu (19) refused (3) us (16); (503: failed=9 (reset))"
        );
        assert_eq!(parse_failover().current_backend(), Some("us"));
    }

    #[test]
    fn clean_load_has_requests_and_no_failures() {
        assert!(LoadReport::parse(["1 requests=5 failed=0 slowest_ms=2 us=5"]).is_clean());
        assert!(!parse_failover().is_clean());
        assert!(!LoadReport::parse([""]).is_clean());
    }

    #[test]
    fn fast_requests_explain_no_long_delay() {
        let report = LoadReport::parse(["1 requests=5 slowest_ms=408 us=5"]);
        for (late_ms, expected) in [(-3000, true), (185, true), (11_207, false)] {
            assert_eq!(report.explains_delay(late_ms), expected, "{late_ms}");
        }
    }

    #[test]
    fn recovery_ends_with_the_last_failed_or_slow_interval() {
        assert_eq!(parse_failover().recovery_ms(1050), 250);
        assert_eq!(parse_failover().recovery_ms(1350), 0);
    }

    #[test]
    fn backend_that_never_responds_has_not_arrived_and_was_not_removed() {
        let report = parse_failover();
        assert_eq!(
            (report.arrival_ms("us", 1050), report.arrival_ms("ap", 1050)),
            (150, 350)
        );
        assert_eq!(report.removal_ms("eu", 1050), Some(250));
        assert_eq!(report.removal_ms("eu", 1350), Some(0));
        assert_eq!(report.removal_ms("ap", 1050), None);
    }
}
