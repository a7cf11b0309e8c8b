//! Finds the problems of a service in one region, from its endpoints and from its requests. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use super::{Mitigation, ProblemCause, RegionEvidence};
use crate::{
    route::{DegradedCause, eject::FailureKind, report::EndpointCondition},
    traffic::{FailureClass, RequestStats},
};

/// Fewer failed or spilled requests are strays.
const COUNT_MIN: u64 = 5;
/// The same, if they are at least half of all requests.
const COUNT_MAJORITY_MIN: u64 = 3;
/// The share of failed or spilled requests that is a problem.
const PERCENT_MIN: u64 = 2;
/// The same for abandoned requests. It is higher, because clients also cancel for their own reasons.
const ABANDONED_PERCENT_MIN: u64 = 10;
/// The same for waiting requests. It is high, because long polls look overdue too.
const WAITING_PERCENT_MIN: u64 = 50;
/// A tier that keeps its traffic is slow only if its median exceeds this plus [`SLOW_ROUND_TRIPS`] round trips. A
/// lossy link delays some requests, but not most.
const SLOW_MEDIAN_MIN: Duration = Duration::from_millis(100);
const SLOW_ROUND_TRIPS: u32 = 3;

/// The evidence for one cause in one region.
#[derive(Debug, Default)]
pub(super) struct Finding {
    pub(super) evidence: Vec<String>,
    /// The requests that failed because of it, without those that a rule rejects on purpose.
    pub(super) failed: u64,
    pub(super) mitigation: Option<Mitigation>,
}

/// The findings of one region.
#[derive(Debug, Default)]
pub(super) struct RegionFindings(pub(super) BTreeMap<ProblemCause, Finding>);

/// Whether `count` of `total` requests are enough for a problem.
pub(super) fn is_significant(count: u64, total: u64) -> bool {
    reaches_percent(count, total, PERCENT_MIN)
}

fn reaches_percent(count: u64, total: u64, percent: u64) -> bool {
    let count_min = if reaches_share(count, total, 50) {
        COUNT_MAJORITY_MIN
    } else {
        COUNT_MIN
    };
    count >= count_min && reaches_share(count, total, percent)
}

fn reaches_share(count: u64, total: u64, percent: u64) -> bool {
    count > 0 && count.saturating_mul(100) >= total.saturating_mul(percent)
}

/// Tests whether a count of a total reaches a percentage.
type Threshold = fn(u64, u64, u64) -> bool;

/// Whether enough of these requests failed to call their service failing.
#[must_use]
pub fn is_failing(stats: &RequestStats) -> bool {
    fails_by(stats, reaches_percent)
}

/// Like [`is_failing`], but however few the requests are. For a part of a period that is then judged as a whole.
#[must_use]
pub fn has_failing_share(stats: &RequestStats) -> bool {
    fails_by(stats, reaches_share)
}

fn fails_by(stats: &RequestStats, reaches: Threshold) -> bool {
    reaches(
        count_failures_by_cause(stats, reaches).values().sum(),
        stats.slo_total(None),
        PERCENT_MIN,
    )
}

/// Whether the abandoned and waiting requests among those of the last seconds are enough to count as failed.
#[must_use]
pub fn is_hanging(stats: &RequestStats) -> bool {
    hangs_by(stats, reaches_percent)
}

fn hangs_by(stats: &RequestStats, reaches: Threshold) -> bool {
    let (total, outcomes) = (stats.slo_total(None), stats.outcomes());
    reaches(outcomes.abandoned, total, ABANDONED_PERCENT_MIN)
        || reaches(outcomes.abandoned + outcomes.waiting, total, WAITING_PERCENT_MIN)
}

impl RegionFindings {
    pub(super) fn add(&mut self, cause: ProblemCause, evidence: String, mitigation: Option<Mitigation>) {
        let finding = self.0.entry(cause).or_default();
        finding.evidence.push(evidence);
        finding.mitigation = finding.mitigation.max(mitigation);
    }

    /// Whether requests cannot get to all of the region's endpoints.
    pub(super) fn is_down(&self) -> bool {
        self.0.contains_key(&ProblemCause::NoEndpoints) || self.0.contains_key(&ProblemCause::Unreachable)
    }

    /// Adds what proxies avoid, and why. `is_replaced` tells whether another region serves in this one's place.
    /// The gateways of a region that is not `is_needed` are no problem of this service.
    pub(super) fn add_avoided_endpoints(&mut self, region: &RegionEvidence, is_replaced: bool, is_needed: bool) {
        let ready = region.ready;
        let ejected = region.count_endpoints(|condition| classify_ejection(condition).is_some());
        let ejection = match is_replaced && ejected.max(region.without_gateway) >= ready {
            true => Mitigation::Failover,
            false => Mitigation::Ejection,
        };
        if region.without_gateway > 0 && is_needed {
            let text = format!(
                "no gateway responds for {} of {ready} endpoints",
                region.without_gateway
            );
            self.add(ProblemCause::Unreachable, text, Some(ejection));
        }
        // Without a gateway, whatever else proxies observe is a consequence.
        if region.without_gateway >= ready {
            return;
        }
        for cause in [ProblemCause::Unreachable, ProblemCause::Hanging, ProblemCause::Errors] {
            let count = region.count_endpoints(|condition| classify_ejection(condition) == Some(cause));
            if count > 0 {
                self.add(
                    cause,
                    format!("{count} of {ready} endpoints are ejected"),
                    Some(ejection),
                );
            }
        }
        for (symptom, cause, behavior) in [
            (DegradedCause::Stalled, ProblemCause::Hanging, "stopped responding"),
            (
                DegradedCause::Errors,
                ProblemCause::Errors,
                "together fail more than the others",
            ),
            (DegradedCause::Slow, ProblemCause::Slow, "are slower than the others"),
        ] {
            let count = region.count_endpoints(|condition| condition == Some(EndpointCondition::Diverted(symptom)));
            if count > 0 {
                let text = format!("{count} of {ready} endpoints {behavior} and get only probes");
                self.add(cause, text, Some(Mitigation::Failover));
            }
        }
    }

    /// Adds the causes of failed requests: the largest one, and each that is significant by itself.
    pub(super) fn add_failed_requests(
        &mut self,
        region: &RegionEvidence,
        stats: &RequestStats,
        are_denials_intended: bool,
    ) {
        // A flood that a limit rejects must not dilute the failures of the admitted requests.
        let (all, admitted) = (stats.slo_total(None), count_admitted(stats));
        let total_for = |cause| {
            if cause == ProblemCause::RateLimited {
                all
            } else {
                admitted
            }
        };
        let injected = stats.failed.get("fault-injected").map_or(0, |count| u64::from(*count));
        let mut failures = count_failures_by_cause(stats, reaches_percent);
        let mut move_count = |from, to| {
            if let Some(count) = failures.remove(&from) {
                *failures.entry(to).or_default() += count;
            }
        };
        if self.0.contains_key(&ProblemCause::NoEndpoints) {
            move_count(ProblemCause::Unreachable, ProblemCause::NoEndpoints);
        } else if region.ready > 0 && region.without_gateway >= region.ready {
            move_count(ProblemCause::Hanging, ProblemCause::Unreachable);
        } else if self.0.contains_key(&ProblemCause::Overloaded) && stats.slo_misses(None) * 2 < all {
            // Most requests get a response, so the others are in a queue.
            move_count(ProblemCause::Hanging, ProblemCause::Overloaded);
        }
        if !is_significant(failures.values().sum(), admitted) {
            return;
        }
        let largest = failures.values().copied().max().unwrap_or_default();
        for (cause, count) in failures {
            let total = total_for(cause);
            if count == largest || is_significant(count, total) {
                let result = match cause {
                    ProblemCause::Hanging => "got no response in time",
                    ProblemCause::Denied => "were rejected by a policy",
                    ProblemCause::RateLimited => "exceeded a rate limit",
                    _ => "failed",
                };
                let percent = format_share(count, total);
                let finding = self.0.entry(cause).or_default();
                finding.failed = match cause {
                    ProblemCause::RateLimited => 0,
                    ProblemCause::Denied if are_denials_intended => 0,
                    ProblemCause::Errors => count.saturating_sub(injected),
                    _ => count,
                };
                finding
                    .evidence
                    .push(format!("{count} of {total} requests ({percent}) {result}"));
                if cause == ProblemCause::Errors && injected > 0 {
                    finding
                        .evidence
                        .push(format!("{injected} of them by a route's fault injection"));
                }
            }
        }
    }

    /// Adds requests that went elsewhere for lack of capacity.
    pub(super) fn add_spills(&mut self, stats: &RequestStats) {
        let spilled = u64::from(stats.spilled);
        if is_significant(spilled, stats.requests() + spilled) {
            let text = format!("{spilled} requests found no capacity and went elsewhere");
            self.add(ProblemCause::Overloaded, text, Some(Mitigation::Spill));
        }
    }

    /// Adds a slowdown that proxies report, but that no other tier would cure.
    pub(super) fn add_slowdown(&mut self, region: &RegionEvidence, stats: &RequestStats) {
        let slow = Some(EndpointCondition::Degraded(DegradedCause::Slow));
        let limit = SLOW_MEDIAN_MIN + region.round_trip * SLOW_ROUND_TRIPS;
        let is_explained = |cause| self.0.contains_key(&cause);
        if region.count_endpoints(|condition| condition == slow) > 0
            && ![ProblemCause::Overloaded, ProblemCause::Hanging]
                .into_iter()
                .any(is_explained)
            && let Some(median) = stats.times.percentile(0.5).filter(|median| *median > limit)
        {
            let text = format!("the median is {} ms, far above the usual", median.as_millis());
            self.add(ProblemCause::Slow, text, None);
        }
    }
}

/// The requests that no rate limit rejected.
pub(super) fn count_admitted(stats: &RequestStats) -> u64 {
    stats.slo_total(None).saturating_sub(stats.outcomes().rate_limited)
}

/// The cause of an ejection; `None` for other conditions.
fn classify_ejection(condition: Option<EndpointCondition>) -> Option<ProblemCause> {
    match condition {
        None | Some(EndpointCondition::Ejected(FailureKind::Connect | FailureKind::Lost)) => {
            Some(ProblemCause::Unreachable)
        }
        Some(EndpointCondition::Ejected(FailureKind::Stalled)) => Some(ProblemCause::Hanging),
        Some(EndpointCondition::Ejected(_)) => Some(ProblemCause::Errors),
        Some(_) => None,
    }
}

/// Counts failed requests by cause. Abandoned and waiting ones count only above their own thresholds.
fn count_failures_by_cause(stats: &RequestStats, reaches: Threshold) -> BTreeMap<ProblemCause, u64> {
    let mut counts = BTreeMap::<ProblemCause, u64>::new();
    let mut abandoned = 0;
    for (reason, count) in &stats.failed {
        let cause = match (FailureClass::from_reason(reason), &**reason) {
            (FailureClass::Abandoned, _) => {
                abandoned += u64::from(*count);
                continue;
            }
            (FailureClass::Error, _) => ProblemCause::Errors,
            (FailureClass::Denied, _) => ProblemCause::Denied,
            (FailureClass::RateLimited, _) => ProblemCause::RateLimited,
            (FailureClass::Unavailable, "timed-out") => ProblemCause::Hanging,
            (FailureClass::Unavailable, "over-capacity") => ProblemCause::Overloaded,
            (FailureClass::Unavailable, _) => ProblemCause::Unreachable,
        };
        *counts.entry(cause).or_default() += u64::from(*count);
    }
    if hangs_by(stats, reaches) {
        *counts.entry(ProblemCause::Hanging).or_default() += abandoned + u64::from(stats.waiting.overdue);
    }
    counts
}

/// Formats a share in whole percent. Only all requests are 100 %.
pub(super) fn format_share(count: u64, total: u64) -> String {
    let percent = (100.0 * count as f64 / total.max(1) as f64).round();
    format!("{} %", if count < total { percent.min(99.0) } else { percent })
}
