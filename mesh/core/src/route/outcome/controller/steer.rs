//! Turns the estimates of a route's tiers into their shares. Deterministic, no I/O.

use super::{OutcomeController, OutcomeEvent};
use crate::route::{
    RampConfig, TierKey,
    eject::MonotonicTime,
    outcome::{RequestKind, tier::UpdateTime},
};

/// Trial requests per second to each alternative. They are enough to compare it within a few seconds.
const TRIAL_RATE_MAX: f64 = 20.0;
/// A route that loses fewer requests per second has little to gain, so it risks fewer in a region that may be broken.
const FULL_TRIAL_LOSS_RATE: f64 = 0.25;
/// The part of a silent tier's requests that another takes. The rest shows whether it hangs.
const STAND_IN_SHARE: f64 = 0.85;
/// A smaller share of trial requests is none.
const TRIAL_SHARE_MIN: f64 = 1e-4;
/// An alternative is compared once it is less likely than this to be better.
const COMPARED_PROBABILITY: f64 = 0.1;

impl OutcomeController {
    pub(super) fn steer(
        &mut self,
        rate: f64,
        pace: &RampConfig,
        UpdateTime { elapsed, now }: UpdateTime,
        events: &mut Vec<OutcomeEvent>,
    ) {
        let mut trials = vec![0.0; self.tiers.len()];
        for at in 0..self.tiers.len() {
            if let Some(other) = self.find_stand_in(at) {
                trials[other] += self.tiers[at].0.share * STAND_IN_SHARE;
            }
            let state = &mut self.tiers[at].1;
            // A warm-up would send each session back and forth, and no traffic cures an injected delay.
            if self.is_hashed || self.has_injected_fault {
                state.postpone_warm_up(now);
            }
            let has_problem = state.problem_since(now).is_some();
            if !has_problem && state.diverted_since().is_none() {
                state.has_no_alternative = false;
                continue;
            }
            let (chances, is_needed) = (self.compare_alternatives(at, now), self.is_needed(at, now));
            let worse = chances.iter().map(|(_, chance)| *chance).fold(0.0, f64::max);
            let (tier, state) = &mut self.tiers[at];
            if let Some(cause) = state.try_divert(worse, pace, now) {
                events.push(OutcomeEvent::Diverted(tier.key.clone(), cause));
            }
            if state.adjust_share(worse, is_needed, pace, UpdateTime { elapsed, now }) {
                events.push(OutcomeEvent::Restored(tier.key.clone()));
            }
            let is_kept = has_problem && state.steering.diverted.is_none() && tier.share > 0.0;
            let is_compared = worse < COMPARED_PROBABILITY || state.has_no_alternative && worse < 0.5;
            if !std::mem::replace(&mut state.has_no_alternative, is_kept && is_compared) && state.has_no_alternative {
                events.push(OutcomeEvent::NoBetterTier(tier.key.clone(), state.cause()));
            }
            // Trial requests ignore sessions, and would take them from a healthy endpoint.
            if is_kept && !(self.is_hashed && state.has_healthy_endpoint) {
                self.plan_trials(at, &chances, rate, &mut trials);
            }
        }
        for ((tier, state), trial) in self.tiers.iter_mut().zip(trials) {
            state.steering.trial_share = if trial > TRIAL_SHARE_MIN {
                tier.share + trial
            } else {
                0.0
            };
        }
    }

    /// Adds to `trials` the shares that the tier at `at` gives to its alternatives. One gets less if a nearer one is likely
    /// to decide, or if it has turned out less promising than an unknown tier.
    fn plan_trials(&self, at: usize, chances: &[(usize, f64)], rate: f64, trials: &mut [f64]) {
        let spared = self.incident.as_ref().map_or(0.5, |incident| incident.spared);
        let (tier, state) = &self.tiers[at];
        let (mut left, is_slow) = (tier.share, state.is_slow(self.updated_at));
        for &(other, chance) in chances {
            // The limit on trials fades as the alternative proves to lose fewer requests.
            let share_max = (TRIAL_RATE_MAX / rate).max(left * chance.powi(6) * f64::from(!is_slow));
            let mut share = (left * chance * (chance / spared).min(1.0)).min(share_max);
            if self.tiers[other].0.key.is_remote() && !is_slow {
                share *= (state.estimate.loss.mean() * rate / FULL_TRIAL_LOSS_RATE).min(1.0);
            }
            trials[other] += share;
            left = (left - share) * (1.0 - chance / 2.0);
        }
    }

    /// A tier that has fallen silent may only be pausing. But another in the client's own region costs so little that it
    /// takes the new requests until that is known.
    fn find_stand_in(&self, at: usize) -> Option<usize> {
        let is_sound = |other: &usize| {
            let (tier, state) = &self.tiers[*other];
            !matches!(tier.key, TierKey::Peer(_)) && !state.is_silent() && state.estimate.failing() < 0.5
        };
        let state = &self.tiers[at].1;
        let needs_one = state.is_silent() && state.steering.diverted.is_none() && !self.is_hashed;
        needs_one.then(|| self.alternative_positions(at).find(is_sound))?
    }

    /// The position of each alternative to the tier at `at`, and the probability that it is the better place.
    fn compare_alternatives(&self, at: usize, now: MonotonicTime) -> Vec<(usize, f64)> {
        let state = &self.tiers[at].1;
        let counts_latency = state.is_slow(now) || state.steering.diverted.is_some();
        let compare = |other: usize| {
            (
                other,
                state.estimate.worse_than(&self.tiers[other].1.estimate, counts_latency),
            )
        };
        self.alternative_positions(at).map(compare).collect()
    }

    /// Whether every other tier in use has a problem, and loses at least as much as the one at `at`.
    fn is_needed(&self, at: usize, now: MonotonicTime) -> bool {
        let loss = self.tiers[at].1.estimate.loss.mean();
        let mut in_use = self.alternatives(at).filter(|(tier, _)| tier.share > 0.0);
        in_use.all(|(_, other)| other.problem_since(now).is_some() && other.estimate.loss.mean() >= loss)
    }

    /// A kind that has never succeeded and keeps waiting, and the tier that should try it. Only a response from there shows
    /// whether the kind hangs here, or is slow everywhere.
    #[doc(hidden)]
    #[must_use]
    pub fn trial_kind(&self) -> Option<(&TierKey, RequestKind)> {
        let unknown_kinds = |at: usize| {
            let endpoints = self.tiers[at]
                .0
                .endpoints
                .iter()
                .filter_map(|(id, _)| self.endpoints.get(id));
            endpoints.flat_map(|it| it.judgment.unknown_kinds.iter().copied())
        };
        let at = self.tiers.iter().position(|(tier, _)| tier.share > 0.0)?;
        let other = self
            .alternative_positions(at)
            .find(|it| self.tiers[*it].1.steering.diverted.is_none())?;
        let is_untried = |kind| unknown_kinds(other).all(|(tried, _)| tried != kind);
        let (kind, _) = unknown_kinds(at).find(|(kind, keeps_coming)| *keeps_coming && is_untried(*kind))?;
        Some((&self.tiers[other].0.key, kind))
    }
}
