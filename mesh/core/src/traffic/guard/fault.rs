//! Judges the target of a fault by how its clients were served at the end of the drill. Clients that have left the
//! faulty region keep probing it with a few real requests, and those are not held against the drill.
//! Deterministic, no I/O.

use std::time::Duration;

use super::{DrillGuard, GuardBreach, describe_recent, is_conclusive};
use crate::traffic::RequestStats;

/// The largest share of requests that probes take, and the same in the first seconds of a failover.
const PROBE_SHARE: f64 = 0.03;
const EARLY_PROBE_SHARE: f64 = 0.1;
pub(in crate::traffic) const EARLY_TIME: Duration = Duration::from_secs(10);
/// A period without misses shows a recovery if this many were to be expected. Chance explains 5 % of those.
const RECOVERY_MISSES_MIN: f64 = 3.0;

/// The requests to the target in some period.
#[derive(Clone, Debug, Default)]
struct TargetRequests {
    faulted: RequestStats,
    elsewhere: RequestStats,
}

impl TargetRequests {
    fn add(&mut self, is_faulted: bool, counts: &RequestStats) {
        match is_faulted {
            true => self.faulted.merge(counts),
            false => self.elsewhere.merge(counts),
        }
    }
}

/// The requests to the target of a fault, by period and by whether the faulty region got them.
#[derive(Clone, Debug, Default)]
pub struct FaultTargetStats {
    region: String,
    /// The share of misses that probes can explain.
    probe_share: f64,
    requests: u64,
    failed_probes: u64,
    second_half: TargetRequests,
    latest: TargetRequests,
}

/// How the target did under one guard.
pub(in crate::traffic) enum TargetResult {
    Met,
    /// Too few requests to tell.
    Unsure,
    Missed(GuardBreach),
}

impl FaultTargetStats {
    /// Adds requests, by serving region, that finished `elapsed` into a drill of `length` in the region `faulted`.
    /// Unless all clients `may_leave` it, no request to that region is a probe.
    pub fn record<'a>(
        &mut self,
        (faulted, may_leave): (&str, bool),
        (elapsed, length): (Duration, Duration),
        counts: impl Iterator<Item = (&'a str, &'a RequestStats)>,
    ) {
        faulted.clone_into(&mut self.region);
        self.probe_share = match may_leave {
            true if elapsed < EARLY_TIME => EARLY_PROBE_SHARE,
            true => PROBE_SHARE,
            false => 0.0,
        };
        let mut new = TargetRequests::default();
        for (region, counts) in counts {
            new.add(region == faulted, counts);
            self.requests += counts.requests();
            if elapsed * 2 >= length {
                self.second_half.add(region == faulted, counts);
            }
        }
        if self.is_probing(&new, None) {
            self.failed_probes += new.faulted.failures();
        }
    }

    pub(super) fn add_latest(&mut self, region: &str, counts: &RequestStats) {
        self.latest.add(region == self.region, counts);
    }

    /// The most probes among so many requests, with three standard deviations.
    fn count_probes_max(&self, requests: u64) -> u64 {
        let expected = self.probe_share * requests as f64;
        (expected + 3.0 * expected.sqrt()) as u64
    }

    /// Whether other regions serve the clients, and the misses in the faulty one are few enough to be probes.
    fn is_probing(&self, period: &TargetRequests, limit: Option<Duration>) -> bool {
        let TargetRequests { faulted, elsewhere } = period;
        let finished = faulted.requests() + elsewhere.requests();
        // Probes that hang pile up over the whole drill.
        let waiting = faulted.slo_total(limit) - faulted.requests();
        elsewhere.requests() > faulted.requests()
            && faulted.slo_misses(limit) - waiting <= self.count_probes_max(finished)
            && waiting <= self.count_probes_max(self.requests)
    }

    fn without_probes(&self, period: &TargetRequests, limit: Option<Duration>) -> RequestStats {
        let mut counts = period.elsewhere.clone();
        if !self.is_probing(period, limit) {
            counts.merge(&period.faulted);
        }
        counts
    }

    /// Returns another service's requests without the failures that it may have passed on from probes.
    pub(super) fn excuse_probes(&self, counts: &RequestStats) -> RequestStats {
        let mut left = self.failed_probes.min(self.count_probes_max(counts.requests()));
        let mut counts = counts.clone();
        for count in counts.failed.values_mut() {
            let excused = u32::try_from(left).unwrap_or(u32::MAX).min(*count);
            (*count, left) = (*count - excused, left - u64::from(excused));
        }
        counts
    }

    /// The successful requests near the end.
    pub(in crate::traffic) fn count_succeeded(&self) -> u64 {
        let count = |period| self.without_probes(period, None).outcomes().succeeded;
        count(&self.latest).max(count(&self.second_half))
    }

    /// Whether the last seconds miss a guard by more than chance explains.
    pub(in crate::traffic) fn is_clearly_missing(&self, guard: &DrillGuard) -> bool {
        let (limit, allowed) = (guard.promise.limit, 1.0 - guard.promise.part);
        let latest = self.without_probes(&self.latest, limit);
        super::is_clear_violation(latest.slo_misses(limit), latest.slo_total(limit), allowed)
    }

    /// The last seconds decide. If their requests are too few for that, the second half of the drill counts too. The
    /// baseline is no excuse.
    pub(in crate::traffic) fn check(&self, guard: &DrillGuard, service: &str) -> TargetResult {
        let limit = guard.promise.limit;
        let [latest, half] = [&self.latest, &self.second_half].map(|period| self.without_probes(period, limit));
        let [at_end, in_half] = [&latest, &half].map(|counts| guard.describe_violation(counts, guard.promise.part));
        let missed = |measured| TargetResult::Missed(guard.build_breach(service, measured));
        let expected = half.slo_misses(limit) as f64 / half.slo_total(limit).max(1) as f64 * latest.requests() as f64;
        match (at_end, in_half) {
            (Some(measured), _) if is_conclusive(&latest, limit) => missed(describe_recent(&measured)),
            (Some(_), Some(measured)) if is_conclusive(&half, limit) => {
                missed(format!("in the second half of the drill, {measured}"))
            }
            (Some(_), Some(_)) => TargetResult::Unsure,
            (Some(_), None) if half.requests() <= latest.requests() => TargetResult::Unsure,
            (None, Some(_)) if is_conclusive(&half, limit) && expected < RECOVERY_MISSES_MIN => TargetResult::Unsure,
            _ => TargetResult::Met,
        }
    }
}
