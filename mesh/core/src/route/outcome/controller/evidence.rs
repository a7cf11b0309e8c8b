//! Turns the histories of a route's endpoints into an estimate for each tier. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Incident, OutcomeController, OutcomeEvent};
use crate::{
    model::EndpointId,
    route::{
        DegradedCause, TierKey,
        eject::{FailureKind, MonotonicTime},
        outcome::{
            estimate::{CommonCause, TierEstimate},
            history::{EndpointHistories, OutcomeHistory},
            outlier::detect_outlier,
            pool::contradicts,
            tier::{PlannedTier, TierState, UpdateTime},
        },
    },
};

/// How often a tier's health is assumed to change: per request of the route, and at least per second. About one
/// request in 300 then probes a tier that is down.
const CHANGES_PER_REQUEST: f64 = 3e-5;
const CHANGES_PER_SECOND_MIN: f64 = 2e-4;
/// Most failures are short. This, divided by the cube of a diversion's age in seconds, is added.
const EARLY_RECOVERY: f64 = 0.7;
/// The pause between a quiet client's probes, as a part of the diversion's age, and its minimum in seconds.
const PROBE_PAUSE: f64 = 0.5;
const PROBE_PAUSE_MIN: f64 = 12.0;
/// With fewer requests per second, trials can take all traffic before there is enough evidence for a diversion.
const QUIET_RATE: f64 = 5.0;
/// The more the tiers in use lose, the more a better one is worth. This, times the square of their loss rate, is added.
const SEARCH_FOR_BETTER: f64 = 0.05;
/// An incident is noticed about this long after its cause.
const DETECTION_TIME: Duration = Duration::from_secs(1);

type Histories = BTreeMap<EndpointId, OutcomeHistory>;

impl OutcomeController {
    /// Returns each endpoint's history, with the outcomes of other clients unless this one's differ from them.
    pub(super) fn merge_pool(&mut self, pool: &EndpointHistories, now: MonotonicTime) -> Histories {
        let EndpointHistories(mut histories) = self.own_histories();
        let disagrees = |(tier, _): &(PlannedTier, _)| {
            let sum = |all: &Histories| OutcomeHistory::sum(tier.endpoints.iter().filter_map(|it| all.get(&it.0)));
            contradicts(&sum(&histories), &sum(&pool.0))
        };
        // Other clients may have another policy.
        let follows_outcomes = self.evidence.errors || self.evidence.latency;
        self.is_pooled = follows_outcomes && !pool.0.is_empty() && !self.tiers.iter().any(disagrees);
        for (id, pooled) in pool.0.iter().filter(|_| self.is_pooled) {
            let history = histories.entry(id.clone()).or_default();
            // The pool includes this client's outcomes, except for the latest.
            for (own, pooled) in history.0.iter_mut().zip(pooled.0) {
                *own = own.combine(pooled, f32::max);
            }
        }
        for (id, history) in &mut histories {
            if let Some(at) = self.cleared_at.max(self.endpoints.get(id).and_then(|it| it.cleared_at)) {
                history.clear_from(now.saturating_sub(at));
            }
        }
        histories
    }

    /// Forgets the outcomes of the endpoints whose ejection ends with `planned`. They would eject it a second time.
    pub(super) fn clear_returning_endpoints(&mut self, planned: &[PlannedTier]) {
        let tiers = self.tiers.iter().filter(|(_, state)| !state.has_shared_errors);
        let before = tiers.flat_map(|(tier, _)| &tier.endpoints);
        let ejected: BTreeSet<_> = before.filter_map(|(id, ejection)| ejection.and(Some(id))).collect();
        for (id, ejection) in planned.iter().flat_map(|tier| &tier.endpoints) {
            if ejection.is_none() && ejected.contains(id) {
                self.endpoints.entry(id.clone()).or_default().cleared_at = Some(self.updated_at);
            }
        }
    }

    /// Sums the histories of a tier's endpoints, without those that are or should be ejected.
    pub(super) fn sum_tier(
        &mut self,
        at: usize,
        histories: &Histories,
        now: MonotonicTime,
        events: &mut Vec<OutcomeEvent>,
    ) {
        let has_room = |(tier, it): &(PlannedTier, TierState)| {
            tier.is_available && it.steering.diverted.is_none() && !it.estimate.is_down() && !it.is_shedding(now)
        };
        // Ejecting an overloaded endpoint would leave even less capacity.
        let lacks_capacity = self.tiers[at].1.is_shedding(now) && !self.tiers.iter().any(has_room);
        let is_overloaded = |history: &OutcomeHistory| lacks_capacity && loses_only_excess(history);
        let refusing = self.find_refusing_endpoint(at, now);
        let (tier, state) = &mut self.tiers[at];
        let endpoints = |ejection| {
            let ids = tier.endpoints.iter().filter(move |it| it.1 == ejection);
            ids.filter_map(|(id, _)| histories.get_key_value(id))
        };
        let all = OutcomeHistory::sum(endpoints(None).map(|(_, history)| history));
        let (size, mut in_use) = (endpoints(None).count(), Vec::new());
        for (id, history) in endpoints(None) {
            let refuses = (refusing.as_ref() == Some(id)).then_some(DegradedCause::Errors);
            let outlier = detect_outlier(history, &all, size).or(refuses);
            match outlier.filter(|_| !self.evidence.is_report_only && !is_overloaded(history)) {
                Some(cause) => {
                    self.endpoints.entry(id.clone()).or_default().cleared_at = Some(now);
                    events.push(OutcomeEvent::Outlier(id.clone(), cause));
                }
                None => in_use.push(history),
            }
        }
        let usable = tier.endpoints.iter().filter(|it| it.1.is_none()).count();
        let ejected: Vec<_> = endpoints(Some(FailureKind::Errors)).map(|(_, it)| it).collect();
        let failing = in_use.iter().filter(|history| has_errors(history)).count();
        let is_ejection_futile = failing * 2 >= usable || ejected.iter().all(|history| is_overloaded(history));
        state.has_shared_errors = failing * 2 > usable || !ejected.is_empty() && is_ejection_futile;
        state.has_healthy_endpoint = in_use.iter().any(|history| is_healthy(history));
        in_use.extend(ejected.into_iter().filter(|_| state.has_shared_errors));
        state.set_history(OutcomeHistory::sum(in_use), now);
    }

    pub(super) fn estimate_tiers(&mut self, rate: f64, UpdateTime { elapsed, now }: UpdateTime) {
        let is_flawless = |state: &TierState| state.history.0.iter().all(|it| it.lost() + it.late <= 0.0);
        if self.is_settled() && self.tiers.iter().all(|(_, state)| is_flawless(state)) {
            self.incident = None;
            return self
                .tiers
                .iter_mut()
                .for_each(|(_, state)| state.set_estimate(TierEstimate::default(), now));
        }
        let trial = |tier: &PlannedTier, state: &TierState| (state.steering.trial_share - tier.share).max(0.0);
        let trials: f64 = self.tiers.iter().map(|(tier, state)| trial(tier, state)).sum();
        let loss = |(tier, it): &(PlannedTier, TierState)| {
            let share = tier.share * (1.0 - trials) + trial(tier, it);
            share * it.estimate.loss.mean()
        };
        let search = SEARCH_FOR_BETTER * self.tiers.iter().map(loss).sum::<f64>().powi(2);
        // There is no hurry to find out whether a tier has recovered while a nearer one does well.
        let is_sound = |(tier, it): &(PlannedTier, TierState)| {
            tier.share > 0.0 && it.steering.diverted.is_none() && it.problem_since(now).is_none()
        };
        let first_sound = self.tiers.iter().position(is_sound).unwrap_or(usize::MAX);
        let is_quiet = rate < QUIET_RATE && !self.is_pooled;
        let estimate = |at: usize, state: &TierState, cause: Option<&CommonCause>| {
            let since = state
                .diverted_since()
                .or(state.failing_since.filter(|_| is_quiet))
                .filter(|_| at <= first_sound);
            let change_rate = |age| {
                let diverted = since.and_then(|since| now.checked_sub(since + age));
                let early = diverted.map_or(0.0, |age| expect_recovery(age.as_secs_f64(), rate));
                (rate * CHANGES_PER_REQUEST).max(CHANGES_PER_SECOND_MIN) + search + early
            };
            TierEstimate::new(&state.history, change_rate, cause)
        };
        let mut failing = Vec::new();
        for (at, (tier, state)) in self.tiers.iter_mut().enumerate() {
            let had_problem = state.problem_since(now.saturating_sub(elapsed)).is_some();
            state.set_estimate(estimate(at, state, None), now);
            let is_in_use = (tier.share > 0.0 || state.has_shared_errors) && state.steering.diverted.is_none();
            failing.extend((is_in_use && state.problem_since(now).is_some()).then_some((at, had_problem)));
        }
        if let Some((key, cause)) = self.track_incident(&failing, now) {
            for (at, (_, state)) in self
                .tiers
                .iter_mut()
                .enumerate()
                .filter(|(_, (tier, _))| tier.key != key)
            {
                state.estimate = estimate(at, state, Some(&cause));
            }
        }
    }

    /// `failing` has the tiers in use that have a problem, and whether they had it before. Returns the incident's tier.
    fn track_incident(&mut self, failing: &[(usize, bool)], now: MonotonicTime) -> Option<(TierKey, CommonCause)> {
        for (at, had_problem) in failing {
            let (tier, state) = &self.tiers[*at];
            // A trial that finds the same problem is no new incident.
            if !had_problem && (state.steering.trial_share <= tier.share || tier.share > 0.5) {
                self.incident = Some(Incident {
                    tier: tier.key.clone(),
                    began: now,
                    spared: 1.0,
                });
            }
        }
        let Incident { tier, began, .. } = self.incident.take()?;
        let failing = self.state(&tier).filter(|it| it.problem_since(now).is_some())?;
        // A large failure is more often a regional one, and a wrong guess then costs little.
        let spared = (failing.estimate.loss.mean() * 1.2).clamp(if failing.is_slow(now) { 0.2 } else { 0.15 }, 0.5);
        let cause = CommonCause {
            age: now.saturating_sub(began) + DETECTION_TIME,
            failing: failing.estimate,
            spared,
        };
        self.incident = Some(Incident {
            tier: tier.clone(),
            began,
            spared,
        });
        Some((tier, cause))
    }
}

/// The further changes per second to assume `age` seconds into a diversion. With `c` of them, probes are about
/// `sqrt(2 / (c * rate))` seconds apart.
fn expect_recovery(age: f64, rate: f64) -> f64 {
    let pause = (age * PROBE_PAUSE).max(PROBE_PAUSE_MIN);
    EARLY_RECOVERY / age.max(1.5).powi(3) + 2.0 / (rate.max(1.0) * pause.powi(2))
}

/// Whether an endpoint has served several requests in the last seconds, and has lost none.
fn is_healthy(history: &OutcomeHistory) -> bool {
    let latest = history.within(Duration::from_secs(2));
    latest.succeeded >= 5.0 && latest.lost() <= 0.0
}

/// Whether an endpoint has served a fifth of its requests in the last seconds, and most others were rejected or stalled.
fn loses_only_excess(history: &OutcomeHistory) -> bool {
    let latest = history.within(Duration::from_secs(2));
    latest.failed <= latest.lost() / 2.0 && latest.succeeded - latest.client_errors > latest.total() / 5.0
}

/// Whether more than one of an endpoint's last ten attempts was an error.
fn has_errors(history: &OutcomeHistory) -> bool {
    let latest = history.latest(10.0);
    latest.failed + latest.rejected > latest.total() / 10.0
}
