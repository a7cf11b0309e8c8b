//! Decides, for one route of one client, how much traffic each tier gets and which endpoints to eject. Deterministic,
//! no I/O.
//!
//! There is one rule: a tier gets requests as often as it is likely to be the best place for them. Trial requests,
//! probes and the return after a recovery all follow from it.

mod evidence;
mod refusals;
mod steer;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proto::registry::v1 as pb;

use self::refusals::RefusalClass;
use super::{
    history::{EndpointHistories, OutcomeHistory},
    judge::{Judge, Judgment, StallTimeouts},
    kind::{RequestKind, UsualLatencies},
    tier::{PlannedTier, REPORT_TIME, TierState, UpdateTime},
    window::OutcomeWindow,
};
use crate::{
    model::EndpointId,
    route::{
        DegradedCause, EvidenceKinds, FailoverPlan, LocalityTier, RampConfig, TierKey, TierSteering,
        eject::MonotonicTime, report::TierFigures,
    },
    traffic::AttemptOutcome,
    view::View,
};

/// A tier that loses more is no place for requests that others have no room for. They wait instead.
const USABLE_LOSS_MAX: f64 = 0.9;
/// The time over which the requests of the region's clients are counted. It ends with a period of the history.
const POOLED_RATE_TIME: Duration = Duration::from_millis(11_500);
/// A client with this many requests per second finds any problem soon by itself.
const BUSY_RATE: f64 = 50.0;
/// The share of reads is an average over about this many successes.
const READ_SHARE_SAMPLES: f64 = 10.0;

/// A decision of the [`OutcomeController`].
#[derive(Clone, Debug, PartialEq)]
pub enum OutcomeEvent {
    /// Traffic moves away from a tier.
    Diverted(TierKey, DegradedCause),
    /// Traffic starts to ramp back to a tier.
    Restored(TierKey),
    /// A tier is degraded, but no alternative does better, so its traffic stays.
    NoBetterTier(TierKey, DegradedCause),
    /// An endpoint does worse than the rest of its tier. The caller ejects it.
    Outlier(EndpointId, DegradedCause),
}

/// The diversions that a proxy reports for clients of earlier releases, which do not pool their outcomes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiversionReport {
    /// The endpoints of the tiers that it has diverted.
    pub diverted: BTreeSet<EndpointId>,
    /// The endpoints that it would leave, or stay away from, if other clients have diverted them.
    pub suspected: BTreeSet<EndpointId>,
}

#[derive(Clone, Debug, Default)]
struct EndpointState {
    judgment: Judgment,
    /// Earlier outcomes have led to a decision already.
    cleared_at: Option<MonotonicTime>,
}

/// A problem of the tier in use. The other tiers may have it too, until their outcomes show otherwise.
#[derive(Clone, Debug)]
struct Incident {
    tier: TierKey,
    began: MonotonicTime,
    /// The probability that another tier is healthy all the same.
    spared: f64,
}

/// The failover state of one route in one client.
#[derive(Clone, Debug, Default)]
pub struct OutcomeController {
    /// In order of preference.
    tiers: Vec<(PlannedTier, TierState)>,
    /// Boxed, because the smallest node of the map has room for eleven.
    endpoints: BTreeMap<EndpointId, Box<EndpointState>>,
    latencies: UsualLatencies,
    /// Learned only after all endpoints have been judged. One that was judged by another yardstick would be an outlier.
    new_waits: Vec<(RequestKind, Duration, MonotonicTime)>,
    /// The share of reads among the latest successes.
    pub(crate) read_share: f64,
    evidence: EvidenceKinds,
    /// With consistent hashing, the zones of the client's region form one tier.
    is_hashed: bool,
    /// A drill is injecting a fault into the service.
    #[doc(hidden)]
    pub has_injected_fault: bool,
    incident: Option<Incident>,
    /// Whether the outcomes of other clients were used.
    is_pooled: bool,
    cleared_at: Option<MonotonicTime>,
    pub(crate) updated_at: MonotonicTime,
}

impl OutcomeController {
    /// Takes over the tiers of a new plan.
    pub fn set_plan(&mut self, plan: &FailoverPlan, view: &View, is_hashed: bool) {
        if (self.evidence, self.is_hashed) != (plan.evidence, is_hashed) {
            self.tiers.clear();
        }
        self.is_hashed = is_hashed;
        let tiers = PlannedTier::from_plan(plan, view, |key| steered_tier(key, is_hashed));
        self.set_tiers(tiers, plan.evidence);
    }

    pub(crate) fn set_tiers(&mut self, tiers: Vec<PlannedTier>, evidence: EvidenceKinds) {
        self.clear_returning_endpoints(&tiers);
        let known = self.tiers.drain(..).map(|(tier, state)| (tier.key, state));
        let mut states: BTreeMap<_, _> = known.collect();
        let endpoints = tiers.iter().flat_map(|tier| &tier.endpoints);
        let endpoints: BTreeSet<_> = endpoints.map(|(id, _)| id).collect();
        self.endpoints.retain(|id, _| endpoints.contains(id));
        self.tiers.reserve_exact(tiers.len());
        for tier in tiers {
            let state = states.remove(&tier.key).unwrap_or_default();
            self.tiers.push((tier, state));
        }
        self.evidence = evidence;
    }

    /// Forgets all outcomes and diversions up to `now`, also those of other clients.
    pub fn reset(&mut self, now: MonotonicTime) {
        self.tiers
            .iter_mut()
            .for_each(|(_, state)| *state = TierState::default());
        self.endpoints.clear();
        (self.incident, self.cleared_at) = (None, Some(now));
    }

    /// Reads the samples of one endpoint. Call it for each before [`Self::decide`].
    pub fn observe(&mut self, id: &EndpointId, window: &mut OutcomeWindow, now: MonotonicTime) {
        let has_endpoint = |(tier, _): &(PlannedTier, _)| tier.endpoints.iter().any(|(own, _)| own == id);
        let position = (!window.samples.is_empty()).then(|| self.tiers.iter().position(has_endpoint));
        let Some(at) = position.flatten() else {
            return self
                .endpoints
                .get_mut(id)
                .into_iter()
                .for_each(|it| it.judgment = Judgment::default());
        };
        let alternative = self
            .alternatives(at)
            .find(|(_, state)| state.steering.diverted.is_none());
        let alternative_trip = alternative.map(|(tier, _)| tier.round_trip).unwrap_or_default();
        let (tier, state) = &mut self.tiers[at];
        for sample in &mut window.samples {
            if sample.outcome == AttemptOutcome::Shed {
                state.shed_at = state.shed_at.max(Some(sample.updated));
            } else if sample.outcome == AttemptOutcome::Succeeded {
                state.responded_at = state.responded_at.max(sample.updated);
                if !std::mem::replace(&mut sample.is_learned, true) {
                    let wait = sample.wait.saturating_sub(tier.round_trip);
                    self.new_waits.push((sample.kind, wait, sample.updated));
                }
            }
        }

        let judge = Judge {
            latencies: &self.latencies,
            evidence: self.evidence,
            round_trip: tier.round_trip.max(alternative_trip),
            own_round_trip: tier.round_trip,
            is_on_trial: state.steering.diverted.is_some() || self.incident.is_some() && tier.share < 0.25,
            is_local: !tier.key.is_remote(),
            tier_responded: state.responded_at,
            now,
        };
        self.endpoints.entry(id.clone()).or_default().judgment = judge.judge(window, self.is_pooled);
    }

    /// Updates the shares. `pool` has the outcomes of the region's clients, and `rate` is this one's requests per second.
    pub fn decide(
        &mut self,
        pool: &EndpointHistories,
        rate: f64,
        pace: &RampConfig,
        now: MonotonicTime,
    ) -> Vec<OutcomeEvent> {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.updated_at, now));
        self.count_unusual_refusals(RefusalClass::ClientError, elapsed);
        self.count_unusual_refusals(RefusalClass::Redirect, elapsed);
        let histories = self.merge_pool(pool, now);
        let all = OutcomeHistory::sum(histories.values());
        let pooled_rate = f64::from(all.within(POOLED_RATE_TIME).total()) / POOLED_RATE_TIME.as_secs_f64();
        let rate = rate.max(pooled_rate).max(1e-3);
        let mut events = Vec::new();
        for at in 0..self.tiers.len() {
            self.sum_tier(at, &histories, now, &mut events);
        }
        self.estimate_tiers(rate, UpdateTime { elapsed, now });
        self.steer(rate, pace, UpdateTime { elapsed, now }, &mut events);

        for (kind, wait, ended) in std::mem::take(&mut self.new_waits) {
            self.latencies.learn(kind, wait, ended);
            self.read_share += (f64::from(kind.is_read()) - self.read_share) / READ_SHARE_SAMPLES;
        }
        self.latencies.forget_unused(now);
        events
    }

    /// This client's own outcomes, for the pool. A busy client that loses nothing has no need of it, and reports none.
    #[must_use]
    pub fn report(&self, rate: f64) -> Vec<pb::EndpointOutcomes> {
        let has_lost = |(_, state): &(_, TierState)| state.history.within(Duration::from_secs(60)).lost() > 0.0;
        match rate < BUSY_RATE || self.tiers.iter().any(has_lost) || !self.is_settled() {
            true => self.own_histories().to_report(),
            false => Vec::new(),
        }
    }

    fn own_histories(&self) -> EndpointHistories {
        let own = self.endpoints.iter();
        EndpointHistories(own.map(|(id, it)| (id.clone(), it.judgment.history.clone())).collect())
    }

    #[must_use]
    pub fn steering(&self, tier: &TierKey) -> TierSteering {
        self.state(tier).map(|state| state.steering).unwrap_or_default()
    }

    /// What is compared of a tier that gets this share of the requests.
    #[doc(hidden)]
    #[must_use]
    pub fn figures(&self, tier: &TierKey, share: f64) -> Option<TierFigures> {
        let (state, to_thousandths) = (self.state(tier)?, |rate: f64| (rate * 1e3).round() as u16);
        let estimates = [state.estimate.loss, state.estimate.lateness].map(|it| to_thousandths(it.mean()));
        Some(TierFigures {
            is_same_zone: *tier == TierKey::Zone,
            share: to_thousandths(share),
            estimates: (state.history != OutcomeHistory::default()).then_some(estimates),
            hold_seconds: state
                .hold_left(self.updated_at)
                .map(|it| it.as_secs_f64().ceil() as u16),
        })
    }

    /// The rank of a diverted tier for requests that the others have no room for, best first. `None` if it is down.
    #[must_use]
    pub fn overflow_rank(&self, tier: &TierKey) -> Option<u8> {
        let loss = self.state(tier)?.estimate.loss;
        (loss.probability(|rate| rate < USABLE_LOSS_MAX) > 0.5).then_some((loss.mean() * 10.0) as u8)
    }

    /// Whether another tier loses requests or any is full, so that the endpoints of this one should return at once.
    #[doc(hidden)]
    #[must_use]
    pub fn is_missed(&self, tier: &TierKey) -> bool {
        let key = steered_tier(tier, self.is_hashed);
        let mut tiers = self.tiers.iter();
        tiers.any(|(other, it)| other.key != *key && it.failing_since.is_some() || it.is_shedding(self.updated_at))
    }

    /// Whether a tier is diverted, and loses nearly all requests.
    #[must_use]
    pub fn is_down(&self, tier: &TierKey) -> bool {
        self.steering(tier).diverted.is_some() && self.overflow_rank(tier).is_none()
    }

    /// The cause of a lasting problem of a tier that keeps its traffic, because no other does better or there is none.
    #[must_use]
    pub fn degraded_cause(&self, tier: &TierKey) -> Option<DegradedCause> {
        self.state(tier)?.degraded_cause(self.updated_at)
    }

    /// Why a tier's traffic goes elsewhere: it is diverted, or trials have taken most of it.
    #[must_use]
    pub fn moved_cause(&self, tier: &LocalityTier) -> Option<DegradedCause> {
        let is_left = tier.share < tier.planned_share / 4.0;
        let state = self.state(&tier.key);
        let lasting = || state.filter(|_| is_left)?.lasting_cause(self.updated_at);
        let cause = tier.steering.diverted.or_else(lasting)?;
        // A trial counts as stalled long before a poll would end.
        let trials = state.filter(|_| cause == DegradedCause::Stalled && tier.planned_share <= 0.0);
        (!trials.is_some_and(|it| self.may_be_long_polls(&it.history))).then_some(cause)
    }

    /// Whether `trials` stall about as often as requests are late in a tier that keeps its traffic, and is neither slow nor full.
    fn may_be_long_polls(&self, trials: &OutcomeHistory) -> bool {
        self.tiers.iter().any(|(tier, state)| {
            tier.share > 0.0
                && state.steering.diverted.is_none()
                && state.history.explains_stalls_of(trials, REPORT_TIME)
                && state.estimate.slow() < 0.5
                && !state.is_shedding(self.updated_at)
        })
    }

    /// Whether a tier has lost more requests in the last seconds than an unlucky trial.
    #[must_use]
    pub fn has_recent_loss(&self, tier: &TierKey) -> bool {
        self.state(tier)
            .is_some_and(|it| it.history.within(REPORT_TIME).lost() >= 3.0)
    }

    /// Whether a tier's errors are not those of single endpoints, so that consecutive errors should eject none.
    #[must_use]
    pub fn has_shared_errors(&self, tier: &TierKey) -> bool {
        self.state(tier).is_some_and(|state| state.has_shared_errors)
    }

    /// Whether the tier in use fails requests, and the others were found to do so too. Retries in other regions would
    /// then only multiply the errors.
    #[must_use]
    pub fn has_errors_everywhere(&self) -> bool {
        let mut states = self.tiers.iter().enumerate();
        states.any(|(at, (_, state))| {
            state.has_no_alternative && state.cause() == DegradedCause::Errors && self.alternatives(at).next().is_some()
        })
    }

    /// Whether nothing will change until there are new samples.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_settled = |state: &TierState| {
            state.steering == TierSteering::default() && state.problem_since(self.updated_at).is_none()
        };
        self.tiers.iter().all(|(_, state)| is_settled(state))
    }

    /// Whether a tier has a problem, has just fallen silent, or has not got all of its traffic back.
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_doubt(&self, tier: &TierKey) -> bool {
        self.state(tier).is_some_and(|it| {
            it.problem_since(self.updated_at).is_some() || it.is_silent() || it.diverted_since().is_some()
        })
    }

    /// Whether other clients should learn of this one's outcomes soon, or this one of theirs.
    #[must_use]
    pub fn is_troubled(&self) -> bool {
        let has_lost = |state: &TierState| {
            let latest = state.history.within(Duration::from_secs(2));
            latest.lost() > latest.total() / 20.0
        };
        !self.is_settled() || self.tiers.iter().any(|(_, state)| has_lost(state))
    }

    /// The kinds of requests that an endpoint has stopped responding to. Call it only for one that is ejected or diverted.
    #[must_use]
    pub fn stall_timeouts(&self, id: &EndpointId) -> Option<&StallTimeouts> {
        // Where all responses are late, those that wait may be long polls.
        let is_prompt = |(_, it): &(_, TierState)| {
            it.steering.diverted.is_none() && it.estimate.slow() < 0.5 && !it.estimate.is_down()
        };
        Some(&self.endpoints.get(id)?.judgment.stalls)
            .filter(|stalls| !stalls.is_empty() && self.tiers.iter().any(is_prompt))
    }

    fn state(&self, tier: &TierKey) -> Option<&TierState> {
        let key = steered_tier(tier, self.is_hashed);
        self.tiers.iter().find(|(tier, _)| tier.key == *key).map(|(_, it)| it)
    }

    /// The tiers that could take the traffic of the one at `at`, in order of preference.
    fn alternatives(&self, at: usize) -> impl Iterator<Item = &(PlannedTier, TierState)> {
        self.alternative_positions(at).map(|other| &self.tiers[other])
    }

    fn alternative_positions(&self, at: usize) -> impl Iterator<Item = usize> {
        (0..self.tiers.len()).filter(move |other| *other != at && self.tiers[*other].0.is_available)
    }
}

fn steered_tier(tier: &TierKey, is_hashed: bool) -> &TierKey {
    match tier {
        TierKey::Zone if is_hashed => &TierKey::Region,
        _ => tier,
    }
}
