//! A proxy's counters for RequestLimits. Each descriptor has its own limiter, which enforces the full limit locally
//! until the registry reports that the workload's replicas exceed it together. Only the most heavily used counters are
//! reported to the registry. Deterministic, no I/O.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use proto::registry::v1 as pb;
use sha2::{Digest, Sha256};

use super::{
    CappedRateLimiter,
    eviction::{build_creator, evict_fairly},
};
use crate::rules::access::{DescriptorLimit, RequestRate};

/// Maximum counters, since their names contain client-supplied values. Beyond it, some are evicted.
const COUNTS_MAX: usize = 50_000;
/// Leaves room for the counters that are created between two scans.
const COUNTS_NEARLY_FULL: usize = COUNTS_MAX / 5 * 4;
/// A smaller table is not worth scanning for idle counters.
const COUNTS_SCANNED_MIN: usize = 1_000;
/// Minimum interval between scans for idle counters.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum counters per report. Those that used the largest fraction of their limit are chosen.
pub const REPORTED_MAX: usize = 32;
/// A counter is reported each time that it uses this fraction of its limit. This bounds each replica's overshoot.
const REPORT_FRACTION: f64 = 0.05;
/// Fraction of the limit that triggers an immediate report, unless the rate is only a few requests per second.
const URGENT_FRACTION: f64 = 0.1;
const URGENT_PER_SECOND_MIN: f64 = 5.0;
/// Maximum idle time included in a report's interval, so that a burst after a pause is not averaged into a low rate.
const IDLE_CREDIT_MAX: Duration = Duration::from_secs(1);

/// How urgently usage must be reported to the registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportUrgency {
    /// Report with the next batch.
    Soon,
    /// Report immediately, to avoid exceeding the limit.
    Now,
}

/// The result of counting hits against a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HitsOutcome {
    pub is_admitted: bool,
    /// The hits that this proxy would still admit at once.
    pub remaining: u32,
    /// The time until the burst has refilled or, after a rejection, until the next hit is admitted.
    pub reset: Duration,
    /// Whether counters in use were evicted for these hits, because the table was full.
    pub is_overflow: bool,
}

/// Rate limiters keyed by request descriptor. Times are relative to any fixed origin.
#[derive(Debug, Default)]
pub struct RequestLimitCounters {
    /// Locked once per descriptor of a request.
    table: Mutex<RateLimitCounterTable>,
}

#[derive(Debug, Default)]
struct RateLimitCounterTable {
    /// The counters, keyed by a hash of the counter's name, which may be long.
    counts: HashMap<u64, LimitCounter>,
    /// Counters for the next report, at most [`REPORTED_MAX`].
    to_report: Vec<u64>,
    due: Option<ReportUrgency>,
    /// Earliest time of the next scan for idle counters.
    next_eviction_at: Duration,
    /// How often the table was full.
    overflows: u64,
}

#[derive(Debug)]
struct LimitCounter {
    limiter: CappedRateLimiter,
    limit: DescriptorLimit,
    /// The configuration object or rule that defines the limit.
    object: Box<str>,
    creator: u64,
    used_at: Duration,
    /// Requests admitted since the last report.
    used: u64,
    refused: u64,
    since: Duration,
}

impl LimitCounter {
    fn new(limit: DescriptorLimit, object: &str, creator: u64, now: Duration) -> Self {
        let limiter = match limit {
            DescriptorLimit::Shared(_) | DescriptorLimit::SharedWithBurst(..) => CappedRateLimiter::with_shared_burst,
            DescriptorLimit::PerCopy(_) => CappedRateLimiter::new,
        };
        Self {
            limiter: limiter(limit.quota()),
            limit,
            object: object.into(),
            creator,
            used_at: now,
            used: 0,
            refused: 0,
            since: now,
        }
    }

    /// Counts a request's hits. Returns the admission result and whether a report is due.
    fn admit(&mut self, hits: u64, now: Duration) -> (Result<(), Duration>, Option<ReportUrgency>) {
        if self.used + self.refused == 0 {
            self.since = self.since.max(now.saturating_sub(IDLE_CREDIT_MAX));
        }
        self.used_at = now;
        let admitted = self.limiter.admit_hits(hits, now).or_else(|_| {
            // Relax a cap that the registry has not refreshed.
            self.limiter.relax_cap(now);
            self.limiter.admit_hits(hits, now)
        });
        let Some(rate) = self.limit.shared_rate() else {
            return (admitted, None);
        };
        let limit = f64::from(rate.requests);
        // Whether these hits took the count to or past a multiple of `part`.
        let is_at = |count: u64, part: f64| count as f64 % part.floor().max(1.0) < hits as f64;
        let due = if admitted.is_ok() {
            self.used += hits;
            // Limits with a period over one second report rarely, so each of their reports can be sent immediately.
            // So must those of a counter that rejects: what it has not reported is above the limit.
            let part = match rate.seconds {
                0 | 1 if self.refused == 0 => URGENT_FRACTION,
                _ => REPORT_FRACTION,
            };
            let urgent = (limit * part).max(URGENT_PER_SECOND_MIN / f64::from(rate.seconds));
            is_at(self.used, urgent).then_some(ReportUrgency::Now)
        } else {
            let is_first = self.refused == 0;
            self.refused += hits.max(1);
            // Report on the first rejection, since it shows that the limit was reached.
            is_first.then_some(ReportUrgency::Soon)
        };
        let is_worth = is_at(self.used + self.refused, limit * REPORT_FRACTION);
        (admitted, due.or(is_worth.then_some(ReportUrgency::Soon)))
    }

    fn take_report(&mut self, name: u64, now: Duration) -> Option<pb::Limited> {
        let rate = self.limit.shared_rate()?;
        let over = now.saturating_sub(std::mem::replace(&mut self.since, now));
        Some(pb::Limited {
            name,
            requests: rate.requests,
            seconds: rate.seconds,
            used: std::mem::take(&mut self.used),
            refused: std::mem::take(&mut self.refused),
            over_ms: u32::try_from(over.as_millis()).unwrap_or(u32::MAX),
            cap: 0.0,
        })
    }

    /// Unreported usage as a fraction of the limit.
    fn unreported_fraction(&self) -> f64 {
        (self.used + self.refused) as f64 / self.limit.quota().burst
    }
}

/// Hashes a name with its limit, so that changing the limit starts a new counter. Must be the same on all replicas.
pub(super) fn compute_counter_key(name: &str, limit: DescriptorLimit) -> u64 {
    match limit {
        DescriptorLimit::Shared(rate) => hash_text(&format!("{} {} {name}", rate.requests, rate.seconds)),
        DescriptorLimit::SharedWithBurst(rate, burst) => {
            hash_text(&format!("{} {} {burst} {name}", rate.requests, rate.seconds))
        }
        DescriptorLimit::PerCopy(bucket) => hash_text(&format!("{bucket:?} {name}")),
    }
}

/// A cryptographic hash, so that clients cannot craft collisions.
#[must_use]
pub fn hash_text(text: &str) -> u64 {
    let digest = Sha256::digest(text);
    let first = digest.iter().take(8);
    first.fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// Identifies a caller as the creator of counters. The SPIFFE IDs of one namespace are a group.
pub(super) fn hash_caller(caller: &str) -> u64 {
    let member = hash_text(caller);
    build_creator(caller.split_once("/sa/").map_or(member, |it| hash_text(it.0)), member)
}

impl RequestLimitCounters {
    /// Counts one request against the counter `name` of `object`. Returns the wait time if it is rejected, and whether
    /// the next report has become more urgent.
    pub fn try_admit(
        &self,
        (object, caller): (&str, &str),
        name: &str,
        limit: DescriptorLimit,
        now: Duration,
    ) -> (Result<(), Duration>, bool) {
        if let DescriptorLimit::Shared(RequestRate { requests: 0, seconds }) = limit {
            return (Err(Duration::from_secs(seconds.into())), false);
        }
        let counted = compute_counter_key(name, limit);
        let mut table = self.table.lock();
        table.make_room_for(counted, now);
        let (admitted, due) = table
            .get_or_create(counted, limit, object, || hash_caller(caller), now)
            .admit(1, now);
        (admitted, table.queue_if_due(counted, due))
    }

    /// Counts `hits` against the counter `name` of `rule`. Also returns whether the next report has become more urgent.
    pub fn count_hits(
        &self,
        (rule, name): (&str, &str),
        rate: RequestRate,
        hits: u64,
        now: Duration,
    ) -> (HitsOutcome, bool) {
        if rate.requests == 0 {
            let reset = Duration::from_secs(rate.seconds.into());
            return (
                HitsOutcome {
                    reset,
                    ..HitsOutcome::default()
                },
                false,
            );
        }
        let limit = DescriptorLimit::Shared(rate);
        let counted = compute_counter_key(name, limit);
        let mut table = self.table.lock();
        let is_overflow = table.make_room_for(counted, now);
        // Hits beyond the whole limit are rejected but use it up, because they may report work that is already done.
        let charged = hits.min(rate.requests.into());
        // The client is unknown, so rules get equal shares. The name of a rule starts with its domain.
        let creator = || build_creator(hash_text(rule.split_once(' ').map_or(rule, |it| it.0)), hash_text(rule));
        let counter = table.get_or_create(counted, limit, rule, creator, now);
        let (admitted, due) = counter.admit(charged, now);
        let (available, until_full) = counter.limiter.balance(now);
        let outcome = HitsOutcome {
            is_admitted: admitted.is_ok() && charged == hits,
            remaining: available as u32,
            reset: admitted.err().unwrap_or(until_full),
            is_overflow,
        };
        (outcome, table.queue_if_due(counted, due))
    }

    /// How often counters in use were evicted because the table was full.
    #[must_use]
    pub fn overflow_count(&self) -> u64 {
        self.table.lock().overflows
    }

    /// Returns the configuration object that defines a reported counter.
    #[doc(hidden)]
    #[must_use]
    pub fn find_object(&self, name: u64) -> Option<String> {
        self.table.lock().counts.get(&name).map(|it| it.object.to_string())
    }

    /// Returns the urgency of the pending report, if any.
    #[must_use]
    pub fn report_urgency(&self) -> Option<ReportUrgency> {
        self.table.lock().due
    }

    /// Takes the pending usage reports.
    pub fn take_reports(&self, now: Duration) -> Vec<pb::Limited> {
        let mut table = self.table.lock();
        table.due = None;
        let to_report = std::mem::take(&mut table.to_report).into_iter();
        let tell = |name| table.counts.get_mut(&name)?.take_report(name, now);
        to_report.filter_map(tell).collect()
    }

    /// Applies the registry's response for a reported counter: the per-replica rate cap, or `None` if the replicas are
    /// within the limit.
    pub fn set_cap(&self, name: u64, cap: Option<f64>, now: Duration) {
        let mut table = self.table.lock();
        let Some(count) = table.counts.get(&name) else { return };
        count.limiter.set_cap(cap, now);
        if cap.is_some() {
            // Keep reporting a capped counter, to learn when the registry lifts the cap.
            table.queue_report(name, ReportUrgency::Soon);
        }
    }
}

impl RateLimitCounterTable {
    fn get_or_create(
        &mut self,
        name: u64,
        limit: DescriptorLimit,
        object: &str,
        creator: impl FnOnce() -> u64,
        now: Duration,
    ) -> &mut LimitCounter {
        self.counts
            .entry(name)
            .or_insert_with(|| LimitCounter::new(limit, object, creator(), now))
    }

    /// Returns whether the next report has become more urgent.
    fn queue_if_due(&mut self, name: u64, due: Option<ReportUrgency>) -> bool {
        let before = self.due;
        if let Some(due) = due {
            self.queue_report(name, due);
        }
        self.due > before
    }

    /// Returns whether it had to evict counters in use.
    fn make_room_for(&mut self, name: u64, now: Duration) -> bool {
        if self.counts.len() < COUNTS_SCANNED_MIN || self.counts.contains_key(&name) {
            return false;
        }
        self.evict_idle(now);
        let is_full = self.counts.len() >= COUNTS_MAX;
        if is_full {
            self.overflows += 1;
            evict_fairly(&mut self.counts, |it| {
                (it.creator, 1.0 - it.limiter.balance(now).0 / it.limit.quota().burst)
            });
        }
        is_full
    }

    fn evict_idle(&mut self, now: Duration) {
        if now >= self.next_eviction_at {
            self.next_eviction_at = now + EVICTION_INTERVAL;
            // A counter that was idle for its whole period is equivalent to a new one. One that has refilled sooner may
            // have unreported usage, so it goes only when space is short.
            let is_short = self.counts.len() >= COUNTS_NEARLY_FULL;
            let is_used = |count: &LimitCounter| {
                let quota = count.limit.quota();
                now.saturating_sub(count.used_at).as_secs_f64() * quota.requests_per_second <= quota.burst
                    && (!is_short || count.limiter.balance(now).0 < quota.burst - 0.001)
            };
            self.counts.retain(|_, count| is_used(count));
        }
    }

    /// Queues a counter for the next report, unless the report is full of more heavily used ones.
    fn queue_report(&mut self, name: u64, due: ReportUrgency) {
        let weight = |name: &u64| self.counts.get(name).map_or(0.0, LimitCounter::unreported_fraction);
        if !self.to_report.contains(&name) {
            if self.to_report.len() >= REPORTED_MAX {
                let lightest = (0..REPORTED_MAX).min_by(|one, other| {
                    let [one, other] = [one, other].map(|at| weight(&self.to_report[*at]));
                    one.total_cmp(&other)
                });
                let Some(at) = lightest.filter(|at| weight(&self.to_report[*at]) < weight(&name)) else {
                    return;
                };
                self.to_report.swap_remove(at);
            }
            self.to_report.push(name);
        }
        self.due = self.due.max(Some(due));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn build_shared_limit(requests: u32, seconds: u32) -> DescriptorLimit {
        DescriptorLimit::Shared(RequestRate { requests, seconds })
    }

    /// Sends ten requests and returns how many were admitted.
    fn count_admitted(counts: &RequestLimitCounters, name: &str, rate: DescriptorLimit, at: u64) -> usize {
        let add = |_: &i32| {
            counts
                .try_admit(("limit", "web"), name, rate, Duration::from_secs(at))
                .0
                .is_ok()
        };
        (0..10).filter(add).count()
    }

    #[test]
    fn each_descriptor_has_its_own_rate_limit_counter() {
        let (counts, rate) = (RequestLimitCounters::default(), build_shared_limit(3, 60));
        let taken = |name, at| count_admitted(&counts, name, rate, at);
        assert_eq!((taken("a", 1), taken("b", 1), taken("a", 1)), (3, 3, 0));
        assert_eq!(taken("a", 21), 1, "a third of a minute brings a third of the unit");
        let never = super::tests::build_shared_limit(0, 60);
        assert_eq!(
            counts.try_admit(("limit", "web"), "c", never, Duration::ZERO),
            (Err(Duration::from_secs(60)), false)
        );
    }

    #[test]
    fn burst_is_admitted_at_once_and_refills_at_the_rate() {
        let counts = RequestLimitCounters::default();
        for (requests, seconds, burst, expected) in [(60, 60, 3, [3, 2, 3]), (1, 1, 8, [8, 2, 8])] {
            let limit = DescriptorLimit::SharedWithBurst(RequestRate { requests, seconds }, burst);
            assert_eq!([1, 3, 100].map(|at| count_admitted(&counts, "a", limit, at)), expected);
        }
    }

    #[test]
    fn full_table_admits_new_clients_and_keeps_heavy_ones() {
        let (counts, rate) = (RequestLimitCounters::default(), build_shared_limit(5, 60));
        assert_eq!(count_admitted(&counts, "heavy", rate, 0), 5);
        for name in 0..100_000 {
            assert_eq!(
                counts
                    .try_admit(("limit", "web"), &name.to_string(), rate, Duration::ZERO)
                    .0,
                Ok(())
            );
        }
        assert!(counts.table.lock().counts.len() <= COUNTS_MAX);
        assert_eq!(count_admitted(&counts, "heavy", rate, 0), 0);
        assert_eq!(count_admitted(&counts, "later", rate, 200), 5);
        assert_eq!(counts.table.lock().counts.len(), 1, "unused ones are gone");
    }

    #[test]
    fn report_contains_most_used_counters() {
        let (counts, rate) = (RequestLimitCounters::default(), build_shared_limit(100, 1));
        let add = |name: u32, times: u32| {
            for _ in 0..times {
                let added = counts.try_admit(("limit", "web"), &name.to_string(), rate, Duration::ZERO);
                added.0.expect("is below its limit");
            }
        };
        add(0, 4);
        assert_eq!(
            (counts.report_urgency(), counts.take_reports(Duration::ZERO)),
            (None, Vec::new()),
            "too little"
        );
        (1..=40).for_each(|name| add(name, 5));
        assert_eq!(counts.report_urgency(), Some(ReportUrgency::Soon));
        (30..=40).for_each(|name| add(name, 5));
        assert_eq!(counts.report_urgency(), Some(ReportUrgency::Now));
        let reported = counts.take_reports(Duration::ZERO);
        assert_eq!(reported.len(), REPORTED_MAX);
        assert_eq!(
            reported.iter().filter(|count| count.used == 10).count(),
            11,
            "{reported:?}"
        );
        assert_eq!(counts.report_urgency(), None);
    }

    #[test]
    fn large_hits_are_reported_and_follow_a_changing_cap() {
        let (counts, rate) = (
            RequestLimitCounters::default(),
            RequestRate {
                requests: 600,
                seconds: 60,
            },
        );
        let add = |now| counts.count_hits(("rule", "a"), rate, 47, now).0.is_admitted;
        assert!(add(Duration::ZERO));
        let reports = counts.take_reports(Duration::ZERO);
        assert_eq!(reports[0].used, 47);
        let admitted = (0..100_u32).filter(|second| {
            let now = Duration::from_secs((*second).into());
            counts.set_cap(reports[0].name, Some(4.0 + f64::from(second % 3)), now);
            add(now)
        });
        assert_eq!(admitted.count(), 11, "an average cap of 5 allows 500 hits");
    }

    #[test]
    fn hits_get_their_own_counter_when_the_table_is_full() {
        let (counts, rate) = (
            RequestLimitCounters::default(),
            RequestRate {
                requests: 1,
                seconds: 60,
            },
        );
        let add = |name: usize, now| counts.count_hits(("rule", &name.to_string()), rate, 1, now).0;
        assert!((0..COUNTS_MAX).all(|name| add(name, Duration::ZERO).is_admitted));
        let outcome = add(usize::MAX, Duration::ZERO);
        assert!(outcome.is_admitted && outcome.is_overflow);
        assert!(!add(usize::MAX, Duration::from_secs(61)).is_overflow);
    }

    #[test]
    fn refilled_counters_make_room_before_their_period_ends() {
        let counts = RequestLimitCounters::default();
        let rate = RequestRate {
            requests: 1_000,
            seconds: 86_400,
        };
        let add = |name: &str, hits, at| counts.count_hits(("rule", name), rate, hits, Duration::from_secs(at)).0;
        add("heavy", 1_000, 0);
        for name in 0..COUNTS_NEARLY_FULL {
            add(&name.to_string(), 1, 0);
        }
        add("late", 1, 100);
        assert_eq!(counts.table.lock().counts.len(), 2);
        assert_eq!(add("heavy", 1, 100).remaining, 0);
    }

    #[test]
    fn capped_counter_reports_again_and_loses_burst() {
        let (counts, rate) = (RequestLimitCounters::default(), build_shared_limit(100, 100));
        assert_eq!(count_admitted(&counts, "a", rate, 1), 10);
        let name = counts.take_reports(Duration::from_secs(1))[0].name;
        counts.set_cap(name, Some(0.5), Duration::from_secs(1));
        assert_eq!(
            (
                counts.report_urgency(),
                counts.take_reports(Duration::from_secs(2)).len()
            ),
            (Some(ReportUrgency::Soon), 1)
        );
        let later = [41, 42, 43, 44].map(|at| count_admitted(&counts, "a", rate, at));
        assert_eq!(later, [1, 0, 1, 0], "what the burst had left is gone");
    }

    #[test]
    fn caller_that_invents_values_evicts_only_its_own_counters() {
        let (counts, rate) = (RequestLimitCounters::default(), build_shared_limit(15, 60));
        assert_eq!(count_admitted(&counts, "other", rate, 0), 10);
        for name in 0..COUNTS_MAX {
            let added = counts.try_admit(
                ("limit", "cart"),
                &name.to_string(),
                build_shared_limit(1, 60),
                Duration::ZERO,
            );
            assert_eq!(added.0, Ok(()));
        }
        assert_eq!(
            (counts.overflow_count(), count_admitted(&counts, "other", rate, 0)),
            (1, 5)
        );
    }
}
