//! Abort conditions for failover drills. Each service is evaluated like a rollout's canary. A service that was already
//! failing counts only if it gets much worse. Deterministic, no I/O.

mod fault;

use std::{collections::BTreeMap, time::Duration};

use proto::admin::v1::{self as pb, Objective};
use serde::Serialize;

pub use self::fault::FaultTargetStats;
pub(super) use self::fault::{EARLY_TIME, TargetResult};
use super::{RequestStats, TrafficEdge, budget::MISSED_MIN};
use crate::rules::{
    SloTarget,
    rollout::{LatencyObjective, ObjectiveResult, RolloutObjectives},
};

#[doc(hidden)]
pub use crate::compat::traffic_guard::*;

/// How often a client evaluates the SLO guards of a drill that the registry does not judge.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A failover drill with SLO guards is aborted after this long without measurements.
pub const NO_DATA_TIMEOUT: Duration = Duration::from_secs(30);
/// Time windows before a failover drill in which each service's baseline is measured. The short one catches recent
/// failures.
pub const BASELINE_WINDOWS: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(10)];
/// Minimum requests needed to evaluate an SLO guard. Lower than for rollouts, because failing endpoints are ejected
/// after a few requests.
pub const REQUESTS_MIN: u64 = 20;
/// A service that already missed an SLO guard before a failover drill aborts the drill only if its miss rate grows, or
/// its success rate shrinks, by this factor. Smaller changes are noise.
const DEGRADATION_FACTOR: f64 = 2.0;
/// The length of [`GuardWindow::Recent`]: two reports of each proxy.
pub const RECENT_WINDOW: Duration = Duration::from_secs(2);
/// The miss rate that [`GuardWindow::Recent`] tolerates under any guard. A few seconds say nothing about lower rates.
const RECENT_MISS_RATE_MIN: f64 = 0.01;
/// Fewer misses are strays, even if they are all of a service's requests.
const MAJORITY_MISSES_MIN: u64 = 3;

/// Request statistics by service name.
pub type StatsByService = BTreeMap<String, RequestStats>;

/// An SLO guard: an objective that must hold during a failover drill, or the drill is aborted.
#[derive(Clone, Debug)]
pub struct DrillGuard {
    /// Name shown to the operator.
    pub name: String,
    /// The service that must meet the objective; `None` checks every service separately.
    pub service: Option<String>,
    /// The success or latency target.
    pub promise: SloTarget,
}

/// A violation of a failover drill's SLO guard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GuardBreach {
    /// Name of the violated SLO guard.
    pub guard: String,
    pub service: String,
    /// Human-readable description of the measurement.
    pub measured: String,
    /// The latency limit, if the violated objective has one.
    pub limit_ms: Option<u128>,
}

impl GuardBreach {
    #[must_use]
    pub fn to_verdict(&self, cause: &str) -> pb::DrillVerdict {
        pb::DrillVerdict {
            cause: cause.to_owned(),
            text: match self.guard.as_str() {
                "" => format!("{} was not served: {}", self.service, self.measured),
                guard => format!("{} violated the guard {guard}: {}", self.service, self.measured),
            },
            service: self.service.clone(),
            guard: self.guard.clone(),
            limit_ms: self.limit_ms.map_or(0, |limit| limit as u64),
            open_streams: 0,
        }
    }
}

/// The period that statistics cover, which decides how much evidence a breach needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardWindow {
    /// Since the start of the drill.
    Whole,
    /// The last [`RECENT_WINDOW`]. It is evaluated many times, so only a clear violation counts.
    Recent,
    /// The finished drill. A few misses count if they are most of the requests, and so do a few in the baseline.
    Final,
}

/// The requests during a drill, per service.
#[derive(Clone, Debug, Default)]
pub struct DrillStats {
    pub all: StatsByService,
    /// The part served outside the evacuated region. It is checked separately, because requests that fall back to that
    /// region would hide failures elsewhere.
    outside: StatsByService,
    evacuated: Option<String>,
    /// The target of a fault. It is judged by `fault`.
    pub(super) exempt: Option<String>,
    pub fault: FaultTargetStats,
}

impl DrillStats {
    #[must_use]
    pub fn for_drill(spec: &pb::DrillSpec) -> Self {
        let scope = spec.evacuate.as_ref().and_then(|evacuation| evacuation.scope.as_ref());
        Self {
            evacuated: scope.map(|scope| scope.region.clone()),
            exempt: spec.fault.as_ref().map(|fault| fault.service.clone()),
            ..Self::default()
        }
    }

    /// Adds the requests that `region` served; an empty one means that no endpoint was found.
    pub fn add(&mut self, service: &str, region: &str, counts: &RequestStats) {
        self.all.entry(service.to_owned()).or_default().merge(counts);
        if !self.is_guarded(service) {
            self.fault.add_latest(region, counts);
        }
        if !region.is_empty() && self.evacuated.as_ref().is_some_and(|evacuated| evacuated != region) {
            self.outside.entry(service.to_owned()).or_default().merge(counts);
        }
    }

    fn is_guarded(&self, service: &str) -> bool {
        self.exempt.as_deref() != Some(service)
    }
}

/// The guards of `--min-success` and `--max-p99`.
#[must_use]
pub fn build_flag_guards(flags: &pb::DrillGuards) -> Vec<DrillGuard> {
    let mut guards = Vec::new();
    if flags.min_success > 0.0 {
        let name = format!("--min-success {}", flags.min_success);
        guards.push(DrillGuard::for_all_services(name, flags.min_success, None));
    }
    if flags.max_p99_ms > 0 {
        let name = match flags.max_p99_ms {
            ms @ 0..1_000 => format!("--max-p99 {ms}ms"),
            ms @ 1_000..10_000 => format!("--max-p99 {:.1}s", ms as f64 / 1e3),
            ms => format!("--max-p99 {}s", ms / 1_000),
        };
        let limit = Duration::from_millis(flags.max_p99_ms);
        guards.push(DrillGuard::for_all_services(name, 99.0, Some(limit)));
    }
    guards
}

/// Sums the statistics of service graph edges per destination service.
pub fn sum_by_service<'a>(edges: impl Iterator<Item = (&'a TrafficEdge, &'a RequestStats)>) -> StatsByService {
    let mut services = StatsByService::new();
    for (edge, counts) in edges {
        let service = edge.callee.service.to_string();
        services.entry(service).or_default().merge(counts);
    }
    services
}

/// Returns the first violated SLO guard. `before` holds the baselines from before the failover drill, of which the
/// worst applies. Traffic served outside the `evacuated` region is also checked separately, because requests that fall
/// back to that region would hide failures elsewhere.
pub fn find_breach<'a>(
    guards: &[DrillGuard],
    before: &[StatsByService],
    since: impl Iterator<Item = (&'a TrafficEdge, &'a RequestStats)> + Clone,
    evacuated: &str,
) -> Option<GuardBreach> {
    let mut stats = DrillStats {
        evacuated: Some(evacuated.to_owned()),
        ..DrillStats::default()
    };
    for (edge, counts) in since {
        stats.add(&edge.callee.service.to_string(), &edge.callee.region, counts);
    }
    find_breach_in(guards, before, &stats, GuardWindow::Whole)
}

/// Returns the first guard that `stats` violate.
#[must_use]
pub fn find_breach_in(
    guards: &[DrillGuard],
    before: &[StatsByService],
    stats: &DrillStats,
    window: GuardWindow,
) -> Option<GuardBreach> {
    let mut breaches = guards
        .iter()
        .flat_map(|guard| guard.find_breaches(before, stats, window));
    breaches.next()
}

impl From<&Objective> for DrillGuard {
    fn from(objective: &Objective) -> Self {
        let limit = (objective.limit_ms > 0).then(|| Duration::from_millis(objective.limit_ms));
        let name = format!("ServiceLevelObjective {}", objective.name);
        Self {
            service: Some(objective.service.clone()),
            ..Self::for_all_services(name, objective.percent, limit)
        }
    }
}

impl DrillGuard {
    /// Creates an SLO guard that requires `percent` of each service's requests to succeed or, if `limit` is set, to
    /// finish within it.
    #[must_use]
    pub fn for_all_services(name: String, percent: f64, limit: Option<Duration>) -> Self {
        let part = percent / 100.0;
        Self {
            name,
            service: None,
            promise: SloTarget { part, limit },
        }
    }

    /// The services that already violated this SLO guard before the failover drill.
    pub fn already_violating<'a>(&'a self, before: &'a [StatsByService]) -> impl Iterator<Item = &'a str> {
        let services = before.iter().flat_map(|span| self.guarded_services(span));
        let services = services.map(|(service, _)| service.as_str());
        services.filter(|service| self.baseline_miss_ratio(service, before, None).is_some())
    }

    /// One breach for each service that violates this guard.
    pub fn find_breaches<'a>(
        &'a self,
        before: &'a [StatsByService],
        stats: &'a DrillStats,
        window: GuardWindow,
    ) -> impl Iterator<Item = GuardBreach> + 'a {
        let services = self.guarded_services(&stats.all);
        let services = services.filter(|(service, _)| stats.is_guarded(service));
        services.filter_map(move |(service, counts)| {
            let breach = self.check_service(service, before, &stats.fault.excuse_probes(counts), window);
            let breach = breach.or_else(|| self.check_stall(service, before, counts, window));
            let mut breach = breach.or_else(|| {
                let (evacuated, counts) = (stats.evacuated.as_ref()?, stats.outside.get(service)?);
                // The part outside may be a handful of requests, of which one failure proves nothing.
                let counts = Some(counts).filter(|it| it.slo_misses(self.promise.limit) >= MISSED_MIN)?;
                let mut breach = self.check_service(service, before, counts, window)?;
                breach.measured.insert_str(0, &format!("outside {evacuated}, "));
                Some(breach)
            })?;
            if window == GuardWindow::Recent {
                breach.measured = describe_recent(&breach.measured);
            }
            Some(breach)
        })
    }

    /// Judges the target of a fault, if this guard applies to it.
    pub(super) fn check_fault_target(&self, latest: &DrillStats) -> Option<TargetResult> {
        let target = latest.exempt.as_ref()?;
        let applies = self.service.as_ref().is_none_or(|service| service == target);
        applies.then(|| latest.fault.check(self, target))
    }

    pub(super) fn find_target_breach(&self, latest: &DrillStats) -> Option<GuardBreach> {
        match self.check_fault_target(latest)? {
            TargetResult::Missed(breach) => Some(breach),
            TargetResult::Met | TargetResult::Unsure => None,
        }
    }

    /// Describes the service with the highest miss rate, or returns `None` if no guarded service had requests.
    #[must_use]
    pub fn describe_worst(&self, stats: &DrillStats) -> Option<String> {
        let limit = self.promise.limit;
        let services = self.guarded_services(&stats.all);
        let services = services.map(|(service, counts)| (service, counts.slo_misses(limit), counts.slo_total(limit)));
        let (service, misses, total) = services
            .filter(|(service, _, total)| *total > 0 && stats.is_guarded(service))
            .max_by(|a, b| (a.1 as f64 / a.2 as f64).total_cmp(&(b.1 as f64 / b.2 as f64)))?;
        let missed = limit.map_or("failed".to_owned(), |limit| {
            format!("took longer than {} ms", limit.as_millis())
        });
        Some(format!("{service}: {misses} of {total} requests {missed}"))
    }

    fn guarded_services<'a>(
        &self,
        services: &'a StatsByService,
    ) -> impl Iterator<Item = (&'a String, &'a RequestStats)> {
        match &self.service {
            Some(service) => services.range::<String, _>(service..=service),
            None => services.range::<String, _>(..),
        }
    }

    /// The service's worst ratio of failed or slow requests before the failover drill, if that violated the SLO guard.
    /// A baseline with only a few misses counts if the requests of the finished drill are given.
    fn baseline_miss_ratio(&self, service: &str, before: &[StatsByService], finished: Option<u64>) -> Option<f64> {
        let limit = self.promise.limit;
        let parts = before.iter().filter_map(|span| {
            let counts = span.get(service)?;
            let sample_min = match counts.slo_misses(limit) {
                0 => return None,
                // One failed request must not excuse a drill with far more requests.
                1..MISSED_MIN => (finished? / 10).min(REQUESTS_MIN),
                _ => 0,
            };
            Some(counts.slo_misses(limit) as f64 / counts.slo_total(limit).max(sample_min) as f64)
        });
        // An outage that is clearly over excuses nothing.
        let latest = before.last()?.get(service);
        let is_over = |part: f64| {
            latest.is_some_and(|it| it.slo_misses(limit) == 0 && part * it.slo_total(limit) as f64 >= MISSED_MIN as f64)
        };
        parts
            .reduce(f64::max)
            .filter(|part| *part > 1.0 - self.promise.part && !is_over(*part))
    }

    /// Describes a service that has failed clearly more often than this guard allows, even if too few times for a breach.
    #[doc(hidden)]
    #[must_use]
    pub fn find_doubt(
        &self,
        before: &[StatsByService],
        stats: &DrillStats,
        applies: impl Fn(&str) -> bool,
    ) -> Option<String> {
        // The callers of a fault's target must fail a few requests.
        let services = self
            .guarded_services(&stats.all)
            .filter(|_| stats.exempt.is_none() && self.promise.limit.is_none());
        services
            .filter(|(service, _)| applies(service))
            .find_map(|(service, counts)| {
                let (misses, total) = (counts.slo_misses(None), counts.slo_total(None));
                let allowed = self
                    .baseline_miss_ratio(service, before, Some(total))
                    .unwrap_or(1.0 - self.promise.part);
                (misses >= MAJORITY_MISSES_MIN && is_clear_violation(misses, total, allowed))
                    .then(|| format!("{service}: {misses} of {total} requests failed"))
            })
    }

    /// Detects a busy service whose requests all hang. Clients that wait for each response then send no more, so the
    /// misses may never reach [`MISSED_MIN`].
    fn check_stall(
        &self,
        service: &str,
        before: &[StatsByService],
        counts: &RequestStats,
        window: GuardWindow,
    ) -> Option<GuardBreach> {
        let usual = before.last()?.get(service)?;
        let was_busy = usual.requests() >= REQUESTS_MIN && usual.waiting.overdue == 0;
        let is_stalled = counts.requests() == 0 && counts.waiting.overdue > 0;
        let waiting = counts.slo_misses(self.promise.limit);
        (window == GuardWindow::Recent && was_busy && is_stalled && waiting > 0).then(|| {
            let measured = format!("no request finished, with {waiting} still without a response");
            self.build_breach(service, measured)
        })
    }

    fn check_service(
        &self,
        service: &str,
        before: &[StatsByService],
        counts: &RequestStats,
        window: GuardWindow,
    ) -> Option<GuardBreach> {
        let SloTarget { part, limit } = self.promise;
        let (misses, total) = (counts.slo_misses(limit), counts.slo_total(limit));
        let is_final = window == GuardWindow::Final;
        if misses < MISSED_MIN && !(is_final && is_conclusive(counts, limit)) {
            return None;
        }
        let missed = self.baseline_miss_ratio(service, before, is_final.then_some(total));
        let part = missed.map_or(part, |missed| {
            (1.0 - missed * DEGRADATION_FACTOR).max((1.0 - missed) / DEGRADATION_FACTOR)
        });
        if window == GuardWindow::Recent && !is_clear_violation(misses, total, 1.0 - part) {
            return None;
        }
        let mut measured = self.describe_violation(counts, part)?;
        if let Some(missed) = missed {
            measured += &format!(", because {:.1} % failed before the drill", missed * 100.0);
        }
        Some(self.build_breach(service, measured))
    }

    /// Describes the misses, if less than `part` of the requests met this guard.
    fn describe_violation(&self, counts: &RequestStats, part: f64) -> Option<String> {
        let limit = self.promise.limit;
        let objectives = RolloutObjectives {
            success: if limit.is_none() { part } else { 0.0 },
            latency: limit.map(|limit| LatencyObjective { part, limit }),
            requests_min: REQUESTS_MIN,
        };
        match objectives.evaluate(counts) {
            ObjectiveResult::Breached(measured) => Some(measured),
            _ => None,
        }
    }

    fn build_breach(&self, service: &str, measured: String) -> GuardBreach {
        GuardBreach {
            guard: self.name.clone(),
            service: service.to_owned(),
            measured,
            limit_ms: self.promise.limit.map(|limit| limit.as_millis()),
        }
    }
}

/// Whether a finished drill has enough misses to be judged by them. A few are enough if they are most of the requests,
/// and so is one that hangs, since its client may send no other.
fn is_conclusive(counts: &RequestStats, limit: Option<Duration>) -> bool {
    let (misses, total) = (counts.slo_misses(limit), counts.slo_total(limit));
    misses >= MISSED_MIN || misses * 2 > total && (misses >= MAJORITY_MISSES_MIN || total > counts.requests())
}

fn describe_recent(measured: &str) -> String {
    format!("in the last {} s, {measured}", RECENT_WINDOW.as_secs())
}

/// Whether `misses` exceed twice the `allowed` rate by three standard deviations.
fn is_clear_violation(misses: u64, total: u64, allowed: f64) -> bool {
    let rate = (allowed * DEGRADATION_FACTOR).min(f64::midpoint(allowed, 1.0));
    let rate = rate.clamp(RECENT_MISS_RATE_MIN, 1.0);
    let expected = rate * total as f64;
    misses as f64 > expected + 3.0 * (expected * (1.0 - rate)).sqrt()
}

#[cfg(test)]
mod tests;
