//! Request counts by edge and time: 5 s buckets for ten minutes, one-minute buckets for six hours, hourly buckets for a
//! week. Over the memory limit the oldest are evicted, and queries report the span they cover. Times are Unix times.
//! Deterministic, no I/O.

pub(super) mod saved;
mod scale;
mod slots;
mod window;

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use mesh::{
    identity::TrustDomain,
    model::ServiceName,
    traffic::{RequestStats, TrafficBucket, TrafficCallee, TrafficCaller, TrafficEdge},
};
use serde::{Deserialize, Serialize};

use self::{
    scale::{SCALES, bucket_for_time, bucket_start_time, first_bucket_in_span},
    slots::PackedBuckets,
    window::PackedTrafficWindow,
};
use crate::measurements::counts::find_or_add_row;

/// Memory limit for the packed request counts. Amounts to about 80 MB including names and spare vector capacity.
const BYTES_MAX: usize = 48 << 20;
/// Memory limit for the counts from one reporting workload or region. Exceeding it evicts only that reporter's oldest
/// counts.
const REPORTER_BYTES_MAX: usize = BYTES_MAX / 8;
/// Maximum caller-callee pairs per reporter, since a reporter can invent any number of versions and caller names.
const EDGES_PER_REPORTER: usize = 1_000;
/// Maximum failing services named in a region-wide bucket.
const FAILING_MAX: usize = 100;

/// Who reported a set of request counts, for per-reporter limits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TrafficReporter {
    /// The calling workload.
    Caller(TrafficCaller),
    /// The caller's region.
    Region(TrustDomain),
    /// The called service, for external callers.
    Callee(ServiceName),
}

impl TrafficReporter {
    fn for_edge(edge: &TrafficEdge, is_external: bool) -> Self {
        match &edge.caller {
            _ if is_external => Self::Callee(edge.callee.service.clone()),
            TrafficCaller::Foreign(id) => Self::Region(id.trust_domain()),
            caller => Self::Caller(caller.clone()),
        }
    }
}

/// How far back the history goes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct HistoryCoverage {
    begun: Duration,
    /// The oldest retained bucket at each time resolution.
    first: [u32; 3],
}

#[derive(Default)]
pub(crate) struct TrafficHistory {
    /// Precomputed totals over all edges, so region-wide queries do not block reporting proxies.
    totals: [BTreeMap<u32, TrafficBucket>; 3],
    edges: BTreeMap<TrafficEdge, [PackedBuckets; 3]>,
    reporters: BTreeMap<TrafficReporter, ReporterMemoryUsage>,
    is_external: bool,
    bytes: [usize; 3],
    reach: HistoryCoverage,
    /// Whether there are unsaved changes.
    has_changed: bool,
}

/// The number of caller-callee pairs and the memory attributed to one reporter.
#[derive(Clone, Copy, Debug, Default)]
struct ReporterMemoryUsage {
    edges: usize,
    bytes: usize,
}

fn add_to_bucket(sum: &mut TrafficBucket, callee: &TrafficCallee, counts: &RequestStats) {
    sum.counts.merge(counts);
    *sum.regions.entry(callee.region.clone()).or_default() += counts.requests();
    if counts.failures() > 0
        && let Some(failures) = find_or_add_row(&mut sum.failing, callee.service.to_string().into(), FAILING_MAX)
    {
        *failures += counts.failures();
    }
}

impl TrafficHistory {
    pub(super) fn new(now: Duration) -> Self {
        // Mark a new history as changed, so that its start time is saved even without traffic.
        let mut history = Self {
            has_changed: true,
            ..Self::default()
        };
        history.reach.begun = now;
        history
    }

    /// Creates a history for external callers, whose counts are reported by the callee.
    pub(super) fn for_external_callers(now: Duration) -> Self {
        Self {
            is_external: true,
            ..Self::new(now)
        }
    }

    pub(super) fn record(&mut self, mut edge: TrafficEdge, counts: &RequestStats, now: Duration) {
        self.evict_expired(now);
        let mut is_new = !self.edges.contains_key(&edge);
        let reporter = TrafficReporter::for_edge(&edge, self.is_external);
        let used = self.reporters.entry(reporter.clone()).or_default();
        if is_new && used.edges >= EDGES_PER_REPORTER {
            let TrafficReporter::Region(domain) = &reporter else {
                return;
            };
            // A region's callers share its edge limit. Aggregate the excess anonymously, so one caller with many
            // versions cannot hide the others.
            let callee = TrafficCallee::new(edge.callee.service, "", &edge.callee.region);
            let caller = TrafficCaller::Foreign(domain.id());
            edge = TrafficEdge { callee, caller };
            is_new = !self.edges.contains_key(&edge);
        }
        used.edges += usize::from(is_new);
        self.has_changed = true;
        let callee = edge.callee.clone();
        let scales = self.edges.entry(edge).or_default();
        for (scale, slots) in scales.iter_mut().enumerate() {
            let current = bucket_for_time(scale, now);
            add_to_bucket(self.totals[scale].entry(current).or_default(), &callee, counts);
            // This bucket was already evicted to save memory.
            if current < self.reach.first[scale] {
                continue;
            }
            let before = slots.size_bytes();
            slots.add(current, counts);
            self.bytes[scale] = self.bytes[scale] + slots.size_bytes() - before;
            used.bytes = used.bytes + slots.size_bytes() - before;
        }
        if used.bytes > REPORTER_BYTES_MAX {
            self.evict_oldest_quarter(&reporter);
        }
        self.shrink_to_bytes(BYTES_MAX);
    }

    /// Evicts the oldest quarter of one reporter's counts.
    fn evict_oldest_quarter(&mut self, reporter: &TrafficReporter) {
        let Some(used) = self.reporters.get_mut(reporter) else {
            return;
        };
        let is_own = |edge: &TrafficEdge| TrafficReporter::for_edge(edge, self.is_external) == *reporter;
        let own = self.edges.iter_mut().filter(|(edge, _)| is_own(edge));
        for (scale, slots) in own.flat_map(|(_, scales)| scales.iter_mut().enumerate()) {
            let freed = slots.evict_oldest_quarter();
            self.bytes[scale] -= freed;
            used.bytes -= freed;
        }
    }

    /// The counts of all buckets that start within `span`, and the duration they cover.
    pub(super) fn copy_time_window(
        &self,
        span: Duration,
        service: Option<&ServiceName>,
        now: Duration,
    ) -> PackedTrafficWindow {
        let begun = |scale: usize| {
            let from = first_bucket_in_span(scale, span, now).max(self.reach.first[scale]);
            (bucket_start_time(scale, from).max(self.reach.begun), scale, from)
        };
        // Use the time resolution whose buckets cover most of the span, preferring the finest.
        let (since, scale, from) = (0..SCALES.len()).map(begun).min().unwrap_or_default();
        let edges = self.edges_of_service(service);
        let edges = edges.map(|(edge, scales)| (edge.clone(), scales[scale].copy_since(from)));
        PackedTrafficWindow {
            over: now.saturating_sub(since),
            edges: edges.filter(|(_, slots)| slots.size_bytes() > 0).collect(),
        }
    }

    /// A service's totals for each completed bucket from `from` on, with the bucket's age. Advances `from` for the next
    /// call.
    pub(super) fn counts_since(
        &self,
        service: &ServiceName,
        from: &mut u32,
        now: Duration,
    ) -> Vec<(Duration, RequestStats)> {
        let current = bucket_for_time(0, now);
        // The clock may have gone back while the node was down.
        let begin_at = (*from).min(current);
        let mut slots = BTreeMap::<u32, RequestStats>::new();
        for (_, [fine, ..]) in self.edges_of_service(Some(service)) {
            for (slot, counts) in fine.buckets_since(begin_at).take_while(|(slot, _)| *slot < current) {
                slots.entry(slot).or_default().merge(&counts);
            }
        }
        *from = current;
        let dated = |(slot, counts)| (now.saturating_sub(bucket_start_time(0, slot)), counts);
        slots.into_iter().map(dated).collect()
    }

    /// Returns the bucket length and the counts per bucket, oldest first. The length depends only on `span`, so results
    /// from different nodes can be summed.
    pub(super) fn time_series(
        &self,
        span: Duration,
        service: Option<&ServiceName>,
        now: Duration,
    ) -> (Duration, Vec<TrafficBucket>) {
        self.sum_time_series(span, service.map(|_| self.edges_of_service(service)), now)
    }

    /// Like [`Self::time_series`], for several services. Scans all edges.
    pub(super) fn time_series_where(
        &self,
        span: Duration,
        is_selected: impl Fn(&ServiceName) -> bool,
        now: Duration,
    ) -> (Duration, Vec<TrafficBucket>) {
        let edges = self.edges.iter().filter(|(edge, _)| is_selected(&edge.callee.service));
        self.sum_time_series(span, Some(edges), now)
    }

    /// Without `edges`, returns the totals.
    fn sum_time_series<'a>(
        &self,
        span: Duration,
        edges: Option<impl Iterator<Item = (&'a TrafficEdge, &'a [PackedBuckets; 3])>>,
        now: Duration,
    ) -> (Duration, Vec<TrafficBucket>) {
        let scale = SCALES.iter().position(|(_, kept, _)| span <= *kept);
        let scale = scale.unwrap_or(SCALES.len() - 1);
        let from = first_bucket_in_span(scale, span, now);
        let mut course = BTreeMap::<u32, TrafficBucket>::new();
        if edges.is_none() {
            course.extend(self.totals[scale].range(from..).map(|(slot, sum)| (*slot, sum.clone())));
        }
        for (edge, scales) in edges.into_iter().flatten() {
            for (slot, counts) in scales[scale].buckets_since(from) {
                add_to_bucket(course.entry(slot).or_default(), &edge.callee, &counts);
            }
        }
        let dated = |(slot, sum)| TrafficBucket {
            age: now.saturating_sub(bucket_start_time(scale, slot)),
            ..sum
        };
        (SCALES[scale].0, course.into_iter().map(dated).collect())
    }

    fn edges_of_service(
        &self,
        service: Option<&ServiceName>,
    ) -> impl Iterator<Item = (&TrafficEdge, &[PackedBuckets; 3])> {
        let is_asked =
            move |(edge, _): &(&TrafficEdge, _)| service.is_none_or(|service| edge.callee.service == *service);
        // A service's edges are contiguous in the map; search outward from this key.
        let among = service.map(|service| TrafficEdge {
            callee: TrafficCallee::new(service.clone(), "", ""),
            caller: TrafficCaller::Plain,
        });
        let before = among.and_then(|among| self.edges.range(..among).rfind(|found| !is_asked(found)));
        let from = before.map_or(Unbounded, |(edge, _)| Excluded(edge));
        self.edges.range((from, Unbounded)).take_while(is_asked)
    }

    fn evict_expired(&mut self, now: Duration) {
        for (scale, (_, kept, _)) in SCALES.iter().enumerate() {
            let first = bucket_for_time(scale, now.saturating_sub(*kept));
            while let Some(oldest) = self.totals[scale].first_entry().filter(|it| *it.key() < first) {
                oldest.remove();
            }
            self.evict_before(scale, first);
        }
    }

    /// Evicts the oldest buckets until at most `most` bytes remain, always from the time resolution that is furthest
    /// over its share of memory.
    fn shrink_to_bytes(&mut self, most: usize) {
        while self.bytes.iter().sum::<usize>() > most {
            let scale = (0..SCALES.len()).max_by_key(|scale| self.bytes[*scale] / SCALES[*scale].2);
            let scale = scale.unwrap_or_default();
            match self.edges.values().filter_map(|scales| scales[scale].oldest()).min() {
                Some(oldest) => self.evict_before(scale, oldest + 1),
                None => break,
            }
        }
    }

    fn evict_before(&mut self, scale: usize, first: u32) {
        if first <= self.reach.first[scale] {
            return;
        }
        self.reach.first[scale] = first;
        let (bytes, reporters, is_external) = (&mut self.bytes[scale], &mut self.reporters, self.is_external);
        self.edges.retain(|edge, scales| {
            let freed = scales[scale].evict_before(first);
            let is_used = scales.iter().any(|slots| slots.size_bytes() > 0);
            *bytes -= freed;
            if (freed > 0 || !is_used)
                && let Some(used) = reporters.get_mut(&TrafficReporter::for_edge(edge, is_external))
            {
                used.bytes -= freed;
                used.edges -= usize::from(!is_used);
            }
            is_used
        });
        reporters.retain(|_, used| used.edges > 0);
    }
}

#[cfg(test)]
mod tests {
    use mesh::traffic::REASONS_MAX;
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn build_test_edge(caller: &str, version: &str) -> TrafficEdge {
        TrafficEdge {
            callee: TrafficCallee::new("pay.shop".parse().unwrap(), version, "eu"),
            caller: TrafficCaller::Account("shop".parse().unwrap(), caller.parse().unwrap()),
        }
    }

    fn build_request_stats(count: u32) -> RequestStats {
        let mut counts = RequestStats::default();
        counts.times.add_to_bucket(100, count);
        counts
    }

    fn query_span_and_count(within: PackedTrafficWindow) -> (u64, u64) {
        let (over, found) = within.sum();
        (over.as_secs(), found.iter().map(|(_, counts)| counts.requests()).sum())
    }

    #[test]
    fn incremental_reads_return_each_request_once() {
        let (mut history, mut from, mut found) = (TrafficHistory::default(), 0, 0);
        for second in 0..100 {
            let now = SECOND * second;
            history.record(
                build_test_edge(["web", "app"][second as usize % 2], "v1"),
                &build_request_stats(1),
                now,
            );
            if second % 7 == 0 {
                let new = history.counts_since(&"pay.shop".parse().unwrap(), &mut from, now);
                assert!(new.iter().all(|(age, _)| *age <= SECOND * 15));
                found += new.iter().map(|(_, counts)| counts.requests()).sum::<u64>();
            }
        }
        // At 98 s, the bucket that starts at 95 s is still incomplete.
        assert_eq!(found, 95);
    }

    #[test]
    fn callers_of_one_callee_add_up_and_versions_stay_apart() {
        let mut history = TrafficHistory::default();
        for (caller, version, count) in [("web", "v1", 1), ("web", "v2", 10), ("app", "v1", 100)] {
            history.record(build_test_edge(caller, version), &build_request_stats(count), SECOND);
        }
        let (_, sums) = history.copy_time_window(SECOND * 60, None, SECOND * 5).sum_by_callee();
        let sums: Vec<_> = sums.into_iter().map(|(_, counts)| counts).collect();
        assert_eq!(sums, [build_request_stats(101), build_request_stats(10)]);
    }

    #[test]
    fn span_includes_buckets_that_start_within_it() {
        let mut history = TrafficHistory::default();
        for second in 0..1_000 {
            history.record(build_test_edge("web", "v1"), &build_request_stats(1), SECOND * second);
        }
        let now = SECOND * 1_000;
        assert_eq!(
            query_span_and_count(history.copy_time_window(SECOND * 60, None, now)),
            (60, 60)
        );
        assert_eq!(
            query_span_and_count(history.copy_time_window(SECOND * 62, None, now)),
            (60, 60)
        );
        assert_eq!(
            query_span_and_count(history.copy_time_window(SECOND * 4, None, now)),
            (0, 0),
            "no slot began in it"
        );
        assert_eq!(
            query_span_and_count(history.copy_time_window(SECOND * 800, None, now)),
            (760, 760),
            "by the minute"
        );
        assert_eq!(
            query_span_and_count(history.copy_time_window(SECOND * 9_999, None, now)),
            (1_000, 1_000),
            "since it began"
        );
        let other = "blog.shop".parse().unwrap();
        assert_eq!(
            query_span_and_count(history.copy_time_window(SECOND * 60, Some(&other), now)),
            (60, 0)
        );
    }

    #[test]
    fn time_series_groups_requests_by_bucket_and_region() {
        let mut history = TrafficHistory::default();
        for second in 0..60 {
            history.record(build_test_edge("web", "v1"), &build_request_stats(2), SECOND * second);
            history.record(build_test_edge("app", "v2"), &build_request_stats(1), SECOND * second);
        }
        let (step, course) = history.time_series(SECOND * 20, None, SECOND * 60);
        assert_eq!(step, SECOND * 5);
        let ages: Vec<_> = course.iter().map(|slot| slot.age.as_secs()).collect();
        assert_eq!(ages, [20, 15, 10, 5]);
        for slot in &course {
            assert_eq!(
                (slot.counts.requests(), &slot.regions),
                (15, &[("eu".into(), 15)].into())
            );
        }
        let own = "pay.shop".parse().unwrap();
        assert_eq!(history.time_series(SECOND * 20, Some(&own), SECOND * 60).1, course);
        let other = "blog.shop".parse().unwrap();
        assert_eq!(history.time_series(SECOND * 20, Some(&other), SECOND * 60).1, []);
    }

    #[test]
    fn reporter_over_limit_evicts_only_its_own_counts() {
        let mut history = TrafficHistory::default();
        history.record(build_test_edge("web", "v1"), &build_request_stats(7), SECOND);
        let mut large = RequestStats::default();
        (0..400).for_each(|class| large.times.add_to_bucket(class, u32::MAX));
        for version in 0..900 {
            for second in 0..4 {
                history.record(
                    build_test_edge("evil", &version.to_string()),
                    &large,
                    SECOND * second * 5,
                );
            }
        }
        let evil = history.reporters[&TrafficReporter::Caller(build_test_edge("evil", "").caller)];
        assert!(evil.bytes <= REPORTER_BYTES_MAX && evil.edges == 900, "{evil:?}");
        assert_eq!(
            history.edges[&build_test_edge("web", "v1")][0].buckets_since(0).count(),
            1
        );
    }

    #[test]
    fn failure_reasons_are_bounded() {
        let mut history = TrafficHistory::default();
        for number in 0..1_000 {
            let mut counts = build_request_stats(1);
            counts.failed.insert(format!("lie-{number}").into(), 1);
            history.record(build_test_edge("evil", "v1"), &counts, SECOND);
        }
        let failed = &history.time_series(SECOND * 20, None, SECOND * 10).1[0].counts.failed;
        assert_eq!(
            (failed.len(), failed["other"]),
            (REASONS_MAX, 1_001 - REASONS_MAX as u32)
        );
    }

    #[test]
    fn expired_buckets_are_evicted_per_time_resolution() {
        let mut history = TrafficHistory::default();
        history.record(build_test_edge("web", "v1"), &build_request_stats(5), SECOND);
        history.record(build_test_edge("web", "v2"), &build_request_stats(1), SECOND * 7 * 3600);
        assert_eq!(
            (history.edges.len(), history.reporters.len()),
            (2, 1),
            "the week is not over"
        );
        assert_eq!(
            history.edges[&build_test_edge("web", "v1")]
                .each_ref()
                .map(|slots| slots.buckets_since(0).count()),
            [0, 0, 1]
        );
    }

    #[test]
    fn edges_per_caller_are_bounded() {
        let mut history = TrafficHistory::default();
        for version in 0..EDGES_PER_REPORTER + 10 {
            history.record(
                build_test_edge("evil", &version.to_string()),
                &build_request_stats(1),
                SECOND,
            );
        }
        history.record(build_test_edge("web", "v1"), &build_request_stats(1), SECOND);
        assert_eq!(history.edges.len(), EDGES_PER_REPORTER + 1);
    }

    proptest! {
        #[test]
        fn memory_accounting_is_exact_and_oldest_are_evicted_first(steps in prop::collection::vec((0..900u64, 0..4u8, 1..9u32), 1..60)) {
            let (mut history, mut now) = (TrafficHistory::default(), Duration::ZERO);
            for (seconds, version, count) in steps {
                now += Duration::from_secs(seconds);
                history.record(build_test_edge("web", &version.to_string()), &build_request_stats(count), now);
            }
            let weigh = |history: &TrafficHistory| history.edges.values().flatten().map(PackedBuckets::size_bytes).sum::<usize>();
            let sum = |history: &TrafficHistory| history.bytes.iter().sum::<usize>();
            prop_assert_eq!(sum(&history), weigh(&history));
            prop_assert_eq!(sum(&history), history.reporters.values().map(|used| used.bytes).sum::<usize>());
            let lately = query_span_and_count(history.copy_time_window(SECOND * 5, None, now));
            let half = sum(&history) / 2;
            history.shrink_to_bytes(half);
            prop_assert!(sum(&history) <= half);
            prop_assert_eq!(sum(&history), weigh(&history));
            history.shrink_to_bytes(0);
            history.record(build_test_edge("web", "late"), &build_request_stats(1), now);
            history.shrink_to_bytes(0);
            prop_assert_eq!(sum(&history), weigh(&history));
            if history.edges.values().any(|scales| scales[0].size_bytes() > 0) {
                prop_assert_eq!(query_span_and_count(history.copy_time_window(SECOND * 5, None, now)).1 > 0, lately.1 > 0);
            }
        }
    }
}
