//! The state of a tier that traffic has moved away from: probing with a few real requests, a hold-down, then a ramp
//! back. Deterministic, no I/O.

use std::time::Duration;

use super::{
    compare::{BadOutcome, Comparison, IMPROVEMENT, SLOW_FACTOR},
    symptom::loss_rate,
    window::{AttemptSample, samples_since, success_latency},
};
use crate::route::{DegradedCause, RampConfig, eject::MonotonicTime};

/// The share of probes doubles with each good one up to this, and starts over after a bad one. However many of its
/// requests a tier fails, clients therefore see about one failure in `1 / probe_share` requests.
const PROBE_SHARE_MAX: f64 = 0.1;
/// Probes must make recovery this much more likely than continued degradation, as a natural logarithm (1,000 to 1).
const RECOVERY_SIGNIFICANCE: f64 = 6.9;
/// This many good probes in a row are enough too, since a window may not hold more.
const RECOVERY_STREAK: i32 = 60;
/// The hold-down doubles with each relapse, up to this.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(300);
/// The tiers in use are no longer better if this many of their samples show less than this significance.
const REFERENCE_SAMPLES_MIN: u32 = 60;
const REFERENCE_SIGNIFICANCE: f64 = 2.5;
/// A diverted tier is the better choice if the tier in use loses this much more of the requests.
const LOSS_MARGIN: f64 = 0.25;

/// A tier that did worse than an alternative.
#[derive(Clone, Debug)]
pub(super) struct Diversion {
    pub(super) cause: DegradedCause,
    comparison: Comparison,
    since: MonotonicTime,
    hold: Duration,
    /// Since when the tier in use has done clearly worse than this one did.
    better_since: Option<MonotonicTime>,
    /// The fraction of its traffic that the tier keeps.
    pub(super) keep: f64,
}

impl Diversion {
    /// `relapses` counts the tier's recent diversions before this one.
    pub(super) fn new(
        cause: DegradedCause,
        comparison: Comparison,
        relapses: u32,
        pace: &RampConfig,
        now: MonotonicTime,
    ) -> Self {
        Self {
            cause,
            comparison,
            since: now,
            hold: pace
                .hold
                .saturating_mul(1 << relapses.min(16))
                .min(HOLD_MAX.max(pace.hold)),
            better_since: None,
            keep: 0.0,
        }
    }

    /// Updates the share of probes and returns whether the tier is as good as the others again. `reference` holds the recent samples of
    /// the tiers that serve instead.
    pub(super) fn probe(
        &mut self,
        samples: &[AttemptSample],
        reference: &[AttemptSample],
        probe_share: f64,
        now: MonotonicTime,
    ) -> bool {
        // The bar moves with the alternatives: there is no reason to stay away once they are just as slow.
        let criterion = match (self.comparison.criterion, success_latency(reference, 80)) {
            (BadOutcome::LaterThan(deadline), Some(usual)) => BadOutcome::LaterThan(deadline.max(usual * SLOW_FACTOR)),
            (criterion, _) => criterion,
        };
        let degraded = self.comparison.subject.bad_rate().min(0.8);
        let reference = criterion.count(reference, now);
        let is_no_better = criterion == BadOutcome::Failed
            && reference.total >= REFERENCE_SAMPLES_MIN
            && Comparison::new(criterion, self.comparison.subject, reference)
                .is_none_or(|comparison| comparison.significance < REFERENCE_SIGNIFICANCE);
        let healthy = reference.bad_rate().clamp(degraded / 100.0, degraded * IMPROVEMENT);

        // A cumulative sum of log-likelihood ratios (Page's test).
        let (gain, loss) = (((1.0 - healthy) / (1.0 - degraded)).ln(), (healthy / degraded).ln());
        let probes = samples_since(samples, self.since);
        let outcomes = probes.iter().filter_map(|sample| criterion.is_bad(sample, now));
        let (score, streak) = outcomes.fold((0.0_f64, 0), |(score, streak), is_bad| match is_bad {
            true => ((score + loss).max(0.0), 0),
            false => ((score + gain).min(RECOVERY_SIGNIFICANCE), streak + 1),
        });
        self.keep = (probe_share * 2.0_f64.powi(streak.min(32))).min(PROBE_SHARE_MAX.max(probe_share));

        score >= RECOVERY_SIGNIFICANCE || streak >= RECOVERY_STREAK || is_no_better
    }

    /// Returns for how long the tier in use, which loses the fraction `loss` of its requests, has done clearly worse than
    /// this one did when it was diverted.
    pub(super) fn track_advantage(&mut self, loss: f64, now: MonotonicTime) -> Option<Duration> {
        let is_better = loss_rate(self.cause, self.comparison.subject.bad_rate()) + LOSS_MARGIN < loss;
        self.better_since = is_better.then(|| self.better_since.unwrap_or(now));
        Some(now.saturating_sub(self.better_since?))
    }

    pub(super) fn is_held_down(&self, now: MonotonicTime) -> bool {
        now < self.since + self.hold
    }
}
