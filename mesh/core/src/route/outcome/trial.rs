//! Trial requests: a small share of traffic sent to the alternatives of a degraded tier, to learn whether they do
//! better. Deterministic, no I/O.

use std::time::Duration;

use super::{
    compare::BadOutcome,
    symptom::Symptom,
    window::{AttemptSample, samples_since},
};
use crate::route::{DegradedCause, eject::MonotonicTime};

/// Trial requests per second to each alternative, at most [`SHARE_MAX`] of all requests.
const REQUESTS_PER_SECOND: f64 = 20.0;
const SHARE_MAX: f64 = 0.25;
/// An alternative gets no more trial requests after this many bad ones, or this many in all.
const BAD_REQUESTS_MAX: u32 = 4;
const REQUESTS_MAX: usize = 100;
/// Trials that find no better tier are spaced out to stay below this share of all requests.
const LONG_TERM_SHARE: f64 = 0.02;
const COOLDOWN_MIN: Duration = Duration::from_secs(5);
const COOLDOWN_MAX: Duration = Duration::from_secs(600);
/// While most requests fail there is little to lose, and the first tier to recover should be found soon.
const OUTAGE_COOLDOWN_MAX: Duration = Duration::from_secs(60);
/// A cooldown ends early if the rate of bad requests rises by this much.
const WORSENING: f64 = 0.3;

/// One comparison of a degraded tier with its alternatives.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    pub(super) started: MonotonicTime,
    /// Only requests that started since then are compared, so that both sides are measured at the same time.
    pub(super) evidence_since: MonotonicTime,
    /// When the last trial request was due.
    pub(super) last_active: MonotonicTime,
    /// The estimated number of trial requests so far.
    pub(super) requests: f64,
}

impl Trial {
    pub(super) fn new(symptom: &Symptom, now: MonotonicTime) -> Self {
        Self {
            started: now,
            evidence_since: symptom.since,
            last_active: now,
            requests: 0.0,
        }
    }

    /// Returns the share of requests that an alternative with these samples still needs.
    pub(super) fn share_for(
        &self,
        samples: &[AttemptSample],
        deadline: Duration,
        rate: f64,
        now: MonotonicTime,
    ) -> f64 {
        let samples = samples_since(samples, self.evidence_since);
        let is_bad = |criterion: BadOutcome| criterion.count(samples, now).bad >= BAD_REQUESTS_MAX;
        let is_done =
            samples.len() >= REQUESTS_MAX || is_bad(BadOutcome::Failed) || is_bad(BadOutcome::LaterThan(deadline));
        if is_done {
            0.0
        } else {
            (REQUESTS_PER_SECOND / rate).min(SHARE_MAX)
        }
    }

    /// The number of requests that an alternative with these samples got for the comparison.
    pub(super) fn count_requests(&self, samples: &[AttemptSample]) -> f64 {
        samples_since(samples, self.evidence_since).len().min(REQUESTS_MAX) as f64
    }

    /// Whether an alternative with these samples has failed more than a stray request.
    pub(super) fn saw_errors(&self, samples: &[AttemptSample], now: MonotonicTime) -> bool {
        BadOutcome::Failed
            .count(samples_since(samples, self.evidence_since), now)
            .bad
            >= BAD_REQUESTS_MAX / 2
    }

    /// Ends a trial that found no better tier.
    pub(super) fn into_cooldown(
        self,
        symptom: Symptom,
        is_everywhere: bool,
        rate: f64,
        now: MonotonicTime,
    ) -> TrialCooldown {
        let is_outage = symptom.cause == DegradedCause::Errors && symptom.bad_rate + WORSENING >= 1.0;
        let longest = if is_outage { OUTAGE_COOLDOWN_MAX } else { COOLDOWN_MAX };
        let seconds = (self.requests / LONG_TERM_SHARE / rate).min(longest.as_secs_f64());
        TrialCooldown {
            symptom,
            has_errors_everywhere: is_everywhere && symptom.cause == DegradedCause::Errors,
            until: now + Duration::from_secs_f64(seconds).max(COOLDOWN_MIN),
        }
    }
}

/// The pause after a trial that found no better tier.
#[derive(Clone, Debug)]
pub(super) struct TrialCooldown {
    pub(super) symptom: Symptom,
    /// Every alternative failed requests too, as opposed to too little evidence either way.
    pub(super) has_errors_everywhere: bool,
    pub(super) until: MonotonicTime,
}

impl TrialCooldown {
    /// The trial requests that the rest of this pause would have made up for. If it ends early, the next one does.
    pub(super) fn remaining_requests(&self, rate: f64, now: MonotonicTime) -> f64 {
        self.until.saturating_sub(now).as_secs_f64() * rate * LONG_TERM_SHARE
    }

    /// Whether `symptom` is still the one that was found everywhere.
    pub(super) fn covers(&self, symptom: &Symptom, now: MonotonicTime) -> bool {
        let is_same = match (self.symptom.cause, symptom.cause) {
            (DegradedCause::Stalled, DegradedCause::Slow) => true,
            (before, after) => before == after,
        };
        now < self.until && is_same && symptom.bad_rate < self.symptom.bad_rate + WORSENING
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_knows_the_requests_that_it_has_not_made_up_for() {
        let (start, cause) = (Duration::ZERO, DegradedCause::Errors);
        let symptom = Symptom {
            cause,
            bad_rate: 0.5,
            since: start,
        };
        let trial = Trial {
            requests: 60.0,
            ..Trial::new(&symptom, start)
        };
        let cooldown = trial.into_cooldown(symptom, true, 100.0, start);
        let remaining =
            [0, 20, 40].map(|second| cooldown.remaining_requests(100.0, Duration::from_secs(second)).round());
        assert_eq!(remaining, [60.0, 20.0, 0.0]);
    }
}
