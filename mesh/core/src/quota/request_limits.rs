//! A proxy's counters for RequestLimits. Each descriptor has its own limiter, which enforces the full limit locally
//! until the registry reports that the workload's replicas exceed it together. Only the most heavily used counters are
//! reported to the registry. Deterministic, no I/O.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use proto::registry::v1 as pb;
use sha2::{Digest, Sha256};

use super::CappedRateLimiter;
use crate::rules::access::{DescriptorLimit, RequestRate};

/// Maximum rate limit counters, since their names contain client-supplied values. Beyond it, requests share one counter
/// per client, configuration object and rate, so a client that invents values exhausts only its own limit.
const COUNTS_MAX: usize = 10_000;
/// Maximum counters including those per client, since an ingress has any number of clients. Beyond it, new clients share
/// one counter per configuration object and rate.
const COUNTS_WITH_CLIENTS_MAX: usize = 50_000;
/// Leaves room for the counters that are created between two scans.
const COUNTS_NEARLY_FULL: usize = COUNTS_WITH_CLIENTS_MAX / 5 * 4;
/// Maximum counters including those per rule and rate, since a descriptor can carry any rate. Beyond it, hits that need a
/// new counter are rejected.
const COUNTS_WITH_RULES_MAX: usize = 60_000;
/// Maximum counters created by one client, so that it cannot fill the table.
const COUNTS_PER_CALLER: u32 = 1_000;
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
    /// Whether the hits got no counter of their own, because the table was full.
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
    /// Number of counters that each client has created.
    created_by_client: HashMap<u64, u32>,
    /// Counters for the next report, at most [`REPORTED_MAX`].
    to_report: Vec<u64>,
    due: Option<ReportUrgency>,
    /// Earliest time of the next scan for idle counters.
    next_eviction_at: Duration,
    /// Requests that got no counter of their own.
    overflows: u64,
}

#[derive(Debug)]
struct LimitCounter {
    limiter: CappedRateLimiter,
    limit: DescriptorLimit,
    /// Hash of the client that created this counter.
    creator: u64,
    used_at: Duration,
    /// Requests admitted since the last report.
    used: u64,
    refused: u64,
    since: Duration,
}

impl LimitCounter {
    fn new(limit: DescriptorLimit, creator: u64, now: Duration) -> Self {
        let limiter = match limit {
            DescriptorLimit::Shared(_) | DescriptorLimit::SharedWithBurst(..) => CappedRateLimiter::with_shared_burst,
            DescriptorLimit::PerCopy(_) => CappedRateLimiter::new,
        };
        Self {
            limiter: limiter(limit.quota()),
            limit,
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
fn compute_counter_key(name: &str, limit: DescriptorLimit) -> u64 {
    match limit {
        DescriptorLimit::Shared(rate) => hash_text(&format!("{} {} {name}", rate.requests, rate.seconds)),
        DescriptorLimit::SharedWithBurst(rate, burst) => {
            hash_text(&format!("{} {} {burst} {name}", rate.requests, rate.seconds))
        }
        DescriptorLimit::PerCopy(bucket) => hash_text(&format!("{bucket:?} {name}")),
    }
}

/// A cryptographic hash, so that clients cannot craft collisions.
fn hash_text(text: &str) -> u64 {
    let digest = Sha256::digest(text);
    let first = digest.iter().take(8);
    first.fold(0, |hash, byte| hash << 8 | u64::from(*byte))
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
        let mut counted = compute_counter_key(name, limit);
        let mut table = self.table.lock();
        // Hash of the client that creates the counter. Computed only if the counter is new.
        let mut creator = 0;
        if !table.counts.contains_key(&counted) {
            creator = hash_text(caller);
            if table.is_full_for_client(creator) {
                table.evict_idle(now);
            }
            if table.is_full_for_client(creator) {
                counted = compute_counter_key(&format!("{object} {caller}"), limit);
                table.overflows += 1;
                if table.counts.len() >= COUNTS_WITH_CLIENTS_MAX && !table.counts.contains_key(&counted) {
                    counted = compute_counter_key(object, limit);
                }
            }
        }
        let (admitted, due) = table.get_or_create(counted, limit, creator, now).admit(1, now);
        (admitted, table.queue_if_due(counted, due))
    }

    /// Counts `hits` of an unknown client against the counter `name`, or against one for all of `rule` if the table is
    /// full. Also returns whether the next report has become more urgent.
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
        let own = compute_counter_key(name, limit);
        let mut table = self.table.lock();
        let is_new = !table.counts.contains_key(&own);
        if is_new && table.counts.len() >= COUNTS_MAX {
            table.evict_idle(now);
        }
        let is_overflow = is_new && table.counts.len() >= COUNTS_WITH_CLIENTS_MAX;
        let counted = if is_overflow {
            compute_counter_key(rule, limit)
        } else {
            own
        };
        if table.counts.len() >= COUNTS_WITH_RULES_MAX && !table.counts.contains_key(&counted) {
            return (
                HitsOutcome {
                    is_overflow,
                    ..HitsOutcome::default()
                },
                false,
            );
        }
        // Hits beyond the whole limit are rejected but use it up, because they may report work that is already done.
        let charged = hits.min(rate.requests.into());
        let counter = table.get_or_create(counted, limit, 0, now);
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

    /// The number of requests that shared a counter because the table was full.
    #[must_use]
    pub fn overflow_count(&self) -> u64 {
        self.table.lock().overflows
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
    fn get_or_create(&mut self, name: u64, limit: DescriptorLimit, creator: u64, now: Duration) -> &mut LimitCounter {
        self.counts.entry(name).or_insert_with(|| {
            *self.created_by_client.entry(creator).or_default() += 1;
            LimitCounter::new(limit, creator, now)
        })
    }

    /// Returns whether the next report has become more urgent.
    fn queue_if_due(&mut self, name: u64, due: Option<ReportUrgency>) -> bool {
        let before = self.due;
        if let Some(due) = due {
            self.queue_report(name, due);
        }
        self.due > before
    }

    fn is_full_for_client(&self, creator: u64) -> bool {
        let created = self.created_by_client.get(&creator);
        self.counts.len() >= COUNTS_MAX || created.is_some_and(|count| *count >= COUNTS_PER_CALLER)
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
            self.created_by_client.clear();
            for count in self.counts.values() {
                *self.created_by_client.entry(count.creator).or_default() += 1;
            }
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
    fn counter_table_is_bounded_per_client() {
        let (counts, rate) = (RequestLimitCounters::default(), build_shared_limit(1, 60));
        for name in 0..COUNTS_PER_CALLER + 100 {
            // Ignore the result: this test only checks the number of counters.
            let _ = counts.try_admit(("limit", "web"), &name.to_string(), rate, Duration::ZERO);
        }
        assert_eq!(
            counts.table.lock().counts.len(),
            COUNTS_PER_CALLER as usize + 1,
            "one overflow counter is shared by the rest"
        );
        assert_eq!(counts.take_reports(Duration::ZERO).len(), REPORTED_MAX);
        let other = counts.try_admit(("limit", "shop"), "late", rate, Duration::ZERO);
        assert!(other.0.is_ok(), "another caller has its own limit");
        assert_eq!(count_admitted(&counts, "later", rate, 200), 1);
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
    fn hits_share_the_counter_of_their_rule_when_the_table_is_full() {
        let (counts, rate) = (
            RequestLimitCounters::default(),
            RequestRate {
                requests: 1,
                seconds: 60,
            },
        );
        let add = |name: usize, now| counts.count_hits(("rule", &name.to_string()), rate, 1, now).0;
        let admitted = (0..COUNTS_WITH_CLIENTS_MAX + 9).filter(|name| add(*name, Duration::ZERO).is_admitted);
        assert_eq!(admitted.count(), COUNTS_WITH_CLIENTS_MAX + 1);
        assert!(add(usize::MAX, Duration::ZERO).is_overflow);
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
}
