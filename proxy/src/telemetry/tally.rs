//! Traffic counts reported to the registry, reset on each report. A successful request costs one atomic addition, a
//! failed one two.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::traffic::{
    BUCKET_COUNT, LatencyHistogram, REASONS_MAX, RequestStats, TcpLoad, TrafficCallee, TrafficCaller, bucket_index,
};

use crate::http::relay::TcpTrafficCounters;

/// The failure reasons, each counted separately for every client-destination pair.
const FAILURE_REASONS: [&str; 26] = [
    "unreachable",
    "over-capacity",
    "application-down",
    "broken-off",
    "timed-out",
    "unknown-service",
    "no-backend",
    "fault-injected",
    "denied",
    "over-quota",
    "over-limit",
    "bad-request",
    "caller-left",
    "no-answer",
    "500",
    "502",
    "503",
    "504",
    "5xx",
    "grpc-unknown",
    "grpc-deadline-exceeded",
    "grpc-unimplemented",
    "grpc-internal",
    "grpc-unavailable",
    "grpc-data-loss",
    "other",
];
const _: () = assert!(FAILURE_REASONS.len() < REASONS_MAX);
/// A group spans about a power of ten, so the latencies of one service fall into few of them.
const BUCKET_GROUPS: usize = 8;
const GROUP_BUCKETS: usize = BUCKET_COUNT.div_ceil(BUCKET_GROUPS);

/// Identifies reported traffic: the destination, and the client if it is not this proxy's workload.
pub(super) type TrafficReportKey = (TrafficCallee, Option<TrafficCaller>);

/// The request counts of one client-destination pair since the last report to the registry.
#[derive(Debug)]
pub(super) struct TrafficReportCounters {
    pub(super) key: TrafficReportKey,
    /// Each group is allocated by its first request.
    latency_buckets: [OnceLock<Box<[AtomicU32; GROUP_BUCKETS]>>; BUCKET_GROUPS],
    failed: [AtomicU32; FAILURE_REASONS.len()],
    pub(super) retries: AtomicU32,
    pub(super) spilled: AtomicU32,
    pub(super) client_errors: AtomicU32,
    pub(super) redirects: AtomicU32,
    /// The longest time to the headers of a successful response in milliseconds, plus 1; 0 if there was none.
    slowest_start: AtomicU32,
    /// The total of TCP bytes at the last report, and whether that had a load.
    tcp_bytes: AtomicU64,
    had_tcp_load: AtomicBool,
}

impl TrafficReportCounters {
    pub(super) fn new(key: TrafficReportKey) -> Self {
        Self {
            key,
            latency_buckets: Default::default(),
            failed: Default::default(),
            retries: AtomicU32::new(0),
            spilled: AtomicU32::new(0),
            client_errors: AtomicU32::new(0),
            redirects: AtomicU32::new(0),
            slowest_start: AtomicU32::new(0),
            tcp_bytes: AtomicU64::new(0),
            had_tcp_load: AtomicBool::new(false),
        }
    }

    pub(super) fn count(&self, failure: Option<&str>, duration_us: u64) {
        let bucket = usize::from(bucket_index(duration_us));
        let allocate = || Box::new([const { AtomicU32::new(0) }; GROUP_BUCKETS]);
        let group = self.latency_buckets[bucket / GROUP_BUCKETS].get_or_init(allocate);
        group[bucket % GROUP_BUCKETS].fetch_add(1, Ordering::Relaxed);
        if let Some(reason) = failure {
            let at = FAILURE_REASONS.iter().position(|known| *known == reason);
            self.failed[at.unwrap_or(FAILURE_REASONS.len() - 1)].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Usually costs one load: `is_success` is only called for a response that is the slowest so far.
    pub(super) fn record_response_start(&self, waited: Duration, is_success: impl FnOnce() -> bool) {
        let value = u32::try_from(waited.as_millis() + 1).unwrap_or(u32::MAX);
        if value > self.slowest_start.load(Ordering::Relaxed) && is_success() {
            self.slowest_start.fetch_max(value, Ordering::Relaxed);
        }
    }

    pub(super) fn take_slowest_response_start(&self) -> Option<Duration> {
        let ms = self.slowest_start.swap(0, Ordering::Relaxed).checked_sub(1)?;
        Some(Duration::from_millis(ms.into()))
    }

    /// The load in the `span` since the last call. A load that has ended is returned once more, as zero.
    pub(super) fn take_tcp_load(&self, flow: &TcpTrafficCounters, span: Duration) -> Option<TcpLoad> {
        let counters = [&flow.closed, &flow.opened, &flow.received, &flow.sent];
        let [closed, opened, received, sent] = counters.map(|it| it.load(Ordering::Relaxed));
        let bytes = (received + sent).saturating_sub(self.tcp_bytes.swap(received + sent, Ordering::Relaxed));
        let load = TcpLoad {
            connections: u32::try_from(opened.saturating_sub(closed)).unwrap_or(u32::MAX),
            bytes_per_second: u32::try_from(u128::from(bytes) * 1000 / span.as_millis().max(1)).unwrap_or(u32::MAX),
        };
        let has_load = load != TcpLoad::default();
        (self.had_tcp_load.swap(has_load, Ordering::Relaxed) || has_load).then_some(load)
    }

    /// Takes and resets the counts. Returns `None` if all are zero.
    pub(super) fn take(&self) -> Option<(&TrafficReportKey, RequestStats)> {
        // Most counts are zero, and a load is cheaper than a swap.
        let taken = |count: &AtomicU32| match count.load(Ordering::Relaxed) {
            0 => 0,
            _ => count.swap(0, Ordering::Relaxed),
        };
        let mut times = LatencyHistogram::default();
        for (first, group) in (0_u16..).step_by(GROUP_BUCKETS).zip(&self.latency_buckets) {
            for (class, count) in (first..).zip(group.get().into_iter().flat_map(|counts| counts.iter())) {
                times.add_to_bucket(class, taken(count));
            }
        }
        let failed = FAILURE_REASONS.iter().zip(&self.failed);
        let failed = failed.map(|(reason, count)| (Box::from(*reason), taken(count)));
        let counts = RequestStats {
            times,
            failed: failed.filter(|(_, count)| *count > 0).collect(),
            retries: taken(&self.retries),
            spilled: taken(&self.spilled),
            client_errors: taken(&self.client_errors),
            redirects: taken(&self.redirects),
            ..RequestStats::default()
        };
        (counts != RequestStats::default()).then_some((&self.key, counts))
    }
}

#[cfg(test)]
mod tests {
    use mesh::traffic::{FailureClass, Reason, RequestResult};

    use super::*;

    #[test]
    fn server_errors_and_the_meshs_own_rejections_count_as_failures() {
        for (status, grpc, flags, reason, expected) in [
            (200, None, "-", "", None),
            (403, None, "-", "", None),
            (429, None, "-", "", None),
            (200, Some(7), "-", "", None),
            (403, None, "-", "access-denied", Some("denied")),
            (401, None, "-", "bad-token", Some("denied")),
            (200, Some(7), "-", "access-denied", Some("denied")),
            (302, None, "UAEX", "refused-by-provider", None),
            (429, None, "RL", "over-quota", Some("over-quota")),
            (200, Some(8), "RL", "over-limit", Some("over-limit")),
            (404, None, "NR", "no-rule", None),
            (500, None, "-", "", Some("500")),
            (501, None, "-", "", Some("5xx")),
            (599, None, "-", "", Some("5xx")),
            (503, None, "UH", "unreachable", Some("unreachable")),
            (200, None, "UC", "broken-off", Some("broken-off")),
            (0, None, "DC", "caller-left", Some("caller-left")),
            (200, None, "DC", "caller-left", None),
            (0, None, "-", "", Some("no-answer")),
            (200, Some(0), "-", "", None),
            (200, Some(5), "-", "", None),
            (200, Some(13), "-", "", Some("grpc-internal")),
            (200, Some(14), "UH", "unreachable", Some("unreachable")),
        ] {
            let reason = (!reason.is_empty()).then(|| Reason::from_code(reason.as_bytes()));
            let found = RequestResult { status, grpc, reason }.failure_name();
            assert_eq!(found, expected, "{status} {grpc:?} {reason:?}");
            assert_eq!(reason.map_or("-", Reason::response_flags), flags);
            assert!(
                found.is_none_or(|reason| FAILURE_REASONS.contains(&reason)),
                "{found:?} has no counter"
            );
        }
    }

    #[test]
    fn every_reason_code_has_a_counter_and_the_right_class() {
        for reason in Reason::all().filter(|reason| *reason != Reason::Drained) {
            assert_eq!(Reason::from_code(reason.code().as_bytes()), reason);
            let expected = match reason.code() {
                "caller-left" => FailureClass::Abandoned,
                "access-denied"
                | "bad-token"
                | "refused-by-provider"
                | "egress-denied"
                | "not-allowed"
                | "not-exported" => FailureClass::Denied,
                "over-quota" | "over-limit" => FailureClass::RateLimited,
                // These stand for an application's failure.
                "broken-off" | "application-broke-off" | "bad-response" | "fault-injected" => FailureClass::Error,
                _ => FailureClass::Unavailable,
            };
            let word = reason.failure_name();
            assert_eq!(FailureClass::from_reason(word), expected, "{reason:?}");
            assert!(FAILURE_REASONS.contains(&word), "{word} has no counter");
        }
    }

    #[test]
    fn taking_traffic_counts_resets_them() {
        let callee = (TrafficCallee::new("pay.shop".parse().unwrap(), "v2", "eu"), None);
        let tally = TrafficReportCounters::new(callee.clone());
        tally.count(None, 700);
        tally.count(Some("500"), u64::MAX);
        let (key, counts) = tally.take().expect("there is something");
        assert_eq!((key, counts.requests(), counts.failures()), (&callee, 2, 1));
        let mut times = LatencyHistogram::default();
        for duration_us in [700, u64::MAX] {
            times.add_to_bucket(bucket_index(duration_us), 1);
        }
        assert_eq!(counts.times, times);
        assert_eq!(tally.take(), None);
    }
}
