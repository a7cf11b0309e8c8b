//! Decides, for one service port of one client, which tiers to divert traffic from and which endpoints to eject.
//! Deterministic, no I/O.

mod degraded;
mod sharing;

use std::{collections::BTreeMap, time::Duration};

pub use sharing::DiversionReport;

use super::{
    compare::{Comparison, SLOW_FACTOR},
    diversion::{Diversion, HOLD_MAX},
    symptom::{Symptom, detect_delay, detect_errors, has_spillover, loss_rate},
    trial::{Trial, TrialCooldown},
    window::{AttemptSample, samples_since, success_latency},
};
use crate::{
    model::EndpointId,
    route::{DegradedCause, EvidenceKinds, RampConfig, TierKey, TierSteering, eject::MonotonicTime},
};

/// The significance that moves a tier's traffic: equal tiers reach it in about one of 700 trials.
const TIER_SIGNIFICANCE: f64 = 6.5;
/// Higher for an endpoint, because there are many and each is compared all the time.
const ENDPOINT_SIGNIFICANCE: f64 = 10.0;
/// No response is late before this, however fast the service usually is.
const DEADLINE_MIN: Duration = Duration::from_millis(100);
/// The latency assumed for a service that has not responded yet.
const UNKNOWN_LATENCY: Duration = Duration::from_secs(1);
/// Time constants with which the usual latency follows the observed one, downward and upward.
const BASELINE_FALL: Duration = Duration::from_secs(10);
const BASELINE_RISE: Duration = Duration::from_secs(120);
/// A tier that is slow but responding keeps its traffic for this long. If it is overloaded, its proxies start to shed
/// the excess meanwhile, which keeps its capacity in use.
const SLOW_CONFIRMATION: Duration = Duration::from_millis(2_500);
/// How long a trial waits for the responses to its last requests.
const TRIAL_SETTLE_TIME: Duration = Duration::from_secs(1);
const TRIAL_TIME_MAX: Duration = Duration::from_secs(300);
/// At most this many alternatives get trial requests at a time.
const ALTERNATIVES_MAX: usize = 3;
/// The initial share of requests that probe diverted tiers, and so the share that fails if they are still broken.
const PROBE_SHARE: f64 = 0.003;
/// A client with little traffic still probes this often.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Diverted tiers are compared with the samples that the others got in this time.
const REFERENCE_WINDOW: Duration = Duration::from_secs(5);

/// Which evidence moves traffic, and how fast it returns.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OutcomeConfig {
    pub evidence: EvidenceKinds,
    pub pace: RampConfig,
}

/// What a client has observed of one tier.
#[derive(Clone, Debug)]
pub struct TierEvidence {
    pub key: TierKey,
    /// The network round trip to the tier; zero within the region.
    pub round_trip: Duration,
    /// Whether it could take more traffic: it has a usable endpoint, and no drill evacuates it.
    pub is_available: bool,
    /// Whether the plan gives it requests other than trial requests.
    pub has_share: bool,
    /// The samples of each endpoint, oldest first.
    pub endpoints: Vec<(EndpointId, Vec<AttemptSample>)>,
}

/// A decision of [`OutcomeController::update`].
#[derive(Clone, Debug, PartialEq)]
pub enum OutcomeEvent {
    /// Traffic moves away from a tier.
    Diverted(TierKey, DegradedCause),
    /// Traffic starts to ramp back to a tier.
    Restored(TierKey),
    /// A tier is degraded, but no alternative does better, so its traffic stays.
    NoBetterTier(TierKey, DegradedCause),
    /// An endpoint does worse than the rest of its tier. The caller ejects it and clears its window.
    Outlier(EndpointId, DegradedCause),
}

#[derive(Clone, Debug, Default)]
struct TierState {
    steering: TierSteering,
    diversion: Option<Diversion>,
    /// The diversion rests on the comparison of another client.
    is_following: bool,
    /// When its last diversion ended.
    restored_at: Option<MonotonicTime>,
    relapses: u32,
    /// Earlier samples have led to a decision already, and are not used again.
    evidence_since: MonotonicTime,
    degradation: Option<degraded::Degradation>,
}

impl TierState {
    fn restore(&mut self, now: MonotonicTime) {
        (self.diversion, self.is_following) = (None, false);
        (self.restored_at, self.evidence_since) = (Some(now), now);
    }
}

/// A tier's evidence with the samples of all its endpoints in order of their start.
struct MergedTier<'a> {
    evidence: &'a TierEvidence,
    /// Its position in the order of preference.
    rank: usize,
    samples: Vec<AttemptSample>,
}

/// The failover state of one service port in one client.
#[derive(Clone, Debug, Default)]
pub struct OutcomeController {
    tiers: BTreeMap<TierKey, TierState>,
    /// The service's usual latency (75th percentile), without the network round trip.
    baseline: Option<Duration>,
    trial: Option<Trial>,
    cooldown: Option<TrialCooldown>,
    updated_at: MonotonicTime,
}

impl OutcomeController {
    /// Evaluates the evidence. `tiers` is in order of preference, and `rate` is the client's requests per second.
    pub fn update(
        &mut self,
        tiers: &[TierEvidence],
        rate: f64,
        config: &OutcomeConfig,
        now: MonotonicTime,
    ) -> Vec<OutcomeEvent> {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.updated_at, now));
        let rate = rate.max(1e-3);
        self.tiers.retain(|key, _| tiers.iter().any(|tier| tier.key == *key));
        let mut merged: Vec<_> = tiers
            .iter()
            .enumerate()
            .map(|(rank, tier)| self.merge_samples(rank, tier))
            .collect();
        let mut events = Vec::new();
        for tier in &merged {
            self.find_outliers(tier.evidence, config, now, &mut events);
        }
        self.probe_diverted(&merged, rate, config, now, &mut events);
        // The samples of a tier that was just restored are from its diversion, and must not divert it again.
        for tier in &mut merged {
            if self.state(tier).restored_at == Some(now) {
                tier.samples.clear();
            }
        }
        // Ejecting the outliers may be enough.
        if !events.iter().any(|event| matches!(event, OutcomeEvent::Outlier(..))) {
            self.compare_tiers(&merged, rate, config, now, &mut events);
            self.restore_less_degraded(&merged, config, now, &mut events);
        }
        if let Some(trial) = &mut self.trial {
            let share: f64 = self.tiers.values().map(|tier| tier.steering.trial_share).sum();
            trial.requests += share * rate * elapsed.as_secs_f64();
        }
        self.probe_spillover_tiers(&merged, now);
        self.update_baseline(&merged, elapsed, now);
        self.track_degradation(&merged, config, now);
        events
    }

    #[must_use]
    pub fn steering(&self, tier: &TierKey) -> TierSteering {
        self.tiers.get(tier).map(|state| state.steering).unwrap_or_default()
    }

    /// How long a request waits for a stalled endpoint before it is sent elsewhere. It is well past being late in any
    /// of `tiers`, so that a probe still shows whether the endpoint has recovered.
    #[must_use]
    pub fn stall_timeout(&self, tiers: &[TierEvidence]) -> Duration {
        let farthest = tiers.iter().map(|tier| tier.round_trip).max();
        self.deadline(farthest.unwrap_or_default()) * 2
    }

    /// Whether the last trial found as many errors in the other tiers. Ejections and retries in other regions would
    /// then only move and multiply them.
    #[must_use]
    pub fn has_errors_everywhere(&self) -> bool {
        self.cooldown
            .as_ref()
            .is_some_and(|cooldown| cooldown.has_errors_everywhere)
    }

    /// Whether nothing will change until there are new samples.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_changing = |tier: &TierState| tier.steering != TierSteering::default() || tier.degradation.is_some();
        self.trial.is_none() && self.cooldown.is_none() && !self.tiers.values().any(is_changing)
    }

    fn state(&mut self, tier: &MergedTier<'_>) -> &mut TierState {
        self.tiers.entry(tier.evidence.key.clone()).or_default()
    }

    fn is_diverted(&self, tier: &MergedTier<'_>) -> bool {
        self.steering(&tier.evidence.key).diverted.is_some()
    }

    fn merge_samples<'a>(&mut self, rank: usize, evidence: &'a TierEvidence) -> MergedTier<'a> {
        let since = self.tiers.entry(evidence.key.clone()).or_default().evidence_since;
        let windows = evidence
            .endpoints
            .iter()
            .map(|(_, samples)| samples_since(samples, since));
        let samples = merge_by_start(windows);
        MergedTier {
            evidence,
            rank,
            samples,
        }
    }

    /// Returns the time after which a response is late, if the alternative is `round_trip` away.
    fn deadline(&self, round_trip: Duration) -> Duration {
        ((self.baseline.unwrap_or(UNKNOWN_LATENCY) + round_trip) * SLOW_FACTOR).max(DEADLINE_MIN)
    }

    fn detect_symptom(
        &self,
        samples: &[AttemptSample],
        round_trip: Duration,
        config: &OutcomeConfig,
        now: MonotonicTime,
    ) -> Option<Symptom> {
        let errors = detect_errors(samples, now).filter(|_| config.evidence.errors);
        let delay = detect_delay(samples, self.deadline(round_trip), now).filter(|_| config.evidence.latency);
        match delay {
            Some(delay) if delay.cause == DegradedCause::Stalled => Some(delay),
            _ => errors.or(delay),
        }
    }

    /// Returns the symptom of `subject` that a move to `alternative` might cure. A tier without a share only gets what
    /// nearer tiers could not serve, so those are no alternative to it.
    fn symptom_against(
        &self,
        subject: &MergedTier<'_>,
        alternative: &MergedTier<'_>,
        config: &OutcomeConfig,
        now: MonotonicTime,
    ) -> Option<Symptom> {
        let is_usable = !subject.samples.is_empty()
            && (alternative.rank > subject.rank || alternative.rank < subject.rank && subject.evidence.has_share)
            && alternative.evidence.is_available
            && !self.is_diverted(alternative)
            && !self.is_diverted(subject);
        let round_trip = subject.evidence.round_trip.max(alternative.evidence.round_trip);
        is_usable.then(|| self.detect_symptom(&subject.samples, round_trip, config, now))?
    }

    /// Finds endpoints that fail or stall while the rest of their tier does not. Load balancing avoids slow ones.
    fn find_outliers(
        &self,
        tier: &TierEvidence,
        config: &OutcomeConfig,
        now: MonotonicTime,
        events: &mut Vec<OutcomeEvent>,
    ) {
        let symptoms = tier.endpoints.iter();
        let symptoms = symptoms.map(|(_, samples)| self.detect_symptom(samples, tier.round_trip, config, now));
        let endpoints: Vec<_> = tier.endpoints.iter().zip(symptoms).collect();
        for ((id, samples), symptom) in &endpoints {
            let Some(symptom) = symptom.filter(|symptom| symptom.cause != DegradedCause::Slow) else {
                continue;
            };
            let healthy = endpoints.iter().filter(|(_, symptom)| symptom.is_none());
            let rest = merge_by_start(healthy.map(|((_, samples), _)| samples_since(samples, symptom.since)));
            let comparison = symptom.compare(samples_since(samples, symptom.since), &rest, now);
            if comparison.is_some_and(|comparison| comparison.significance >= ENDPOINT_SIGNIFICANCE) {
                events.push(OutcomeEvent::Outlier(id.clone(), symptom.cause));
            }
        }
    }

    /// Sets the share of each diverted or ramping tier, and restores those that have recovered.
    fn probe_diverted(
        &mut self,
        tiers: &[MergedTier<'_>],
        rate: f64,
        config: &OutcomeConfig,
        now: MonotonicTime,
        events: &mut Vec<OutcomeEvent>,
    ) {
        let (diverted, serving): (Vec<_>, Vec<_>) = tiers.iter().partition(|tier| self.is_diverted(tier));
        let budget = PROBE_SHARE
            .max(1.0 / (rate * PROBE_INTERVAL_MAX.as_secs_f64()))
            .min(0.5);
        let probe_share = budget / f64::from(u32::try_from(diverted.len()).unwrap_or(u32::MAX));
        let since = now.saturating_sub(REFERENCE_WINDOW);
        let recent = serving.iter().filter(|_| !diverted.is_empty());
        let reference = merge_by_start(recent.map(|tier| samples_since(&tier.samples, since)));
        let is_spilling = !diverted.is_empty() && is_any_shedding(tiers, now);
        for tier in tiers {
            let state = self.state(tier);
            // Nearer tiers take all requests, so there are none to probe with and the verdict would become stale.
            let is_unused = tier.evidence.is_available && !tier.evidence.has_share && !is_spilling;
            if let Some(diversion) = &mut state.diversion
                && (diversion.probe(&tier.samples, &reference, probe_share, now) || is_unused)
                && !diversion.is_held_down(now)
            {
                state.restore(now);
                events.push(OutcomeEvent::Restored(tier.evidence.key.clone()));
            }
            state.steering.diverted = state.diversion.as_ref().map(|diversion| diversion.cause);
            state.steering.keep = match (&state.diversion, state.restored_at) {
                (Some(diversion), _) => diversion.keep,
                (None, Some(restored_at)) => config.pace.fraction_at(now.saturating_sub(restored_at)),
                (None, None) => 1.0,
            };
        }
    }

    /// Sends probes as trial requests to the diverted tiers that have no share, but would get spillover if restored.
    fn probe_spillover_tiers(&mut self, tiers: &[MergedTier<'_>], now: MonotonicTime) {
        for tier in tiers.iter().filter(|tier| !tier.evidence.has_share) {
            if self.is_diverted(tier) && is_any_shedding(tiers, now) {
                let steering = &mut self.state(tier).steering;
                steering.trial_share = steering.keep;
            }
        }
    }

    /// Starts, continues or ends the trial, and diverts the tiers that it shows to be worse.
    fn compare_tiers(
        &mut self,
        tiers: &[MergedTier<'_>],
        rate: f64,
        config: &OutcomeConfig,
        now: MonotonicTime,
        events: &mut Vec<OutcomeEvent>,
    ) {
        for subject in tiers {
            if let Some((cause, comparison)) = self.find_better_tier(subject, tiers, config, now) {
                self.divert(subject, cause, comparison, config, now);
                events.push(OutcomeEvent::Diverted(subject.evidence.key.clone(), cause));
            }
        }
        self.tiers.values_mut().for_each(|tier| tier.steering.trial_share = 0.0);
        let symptoms_of = |subject| {
            let against = |other| Some((other, self.symptom_against(subject, other, config, now)?));
            let symptoms: Vec<_> = tiers.iter().filter_map(against).take(ALTERNATIVES_MAX).collect();
            Some((subject, symptoms.first()?.1, symptoms))
        };
        let Some((subject, symptom, alternatives)) = tiers.iter().find_map(symptoms_of) else {
            self.trial.take_if(|trial| now >= trial.last_active + TRIAL_SETTLE_TIME);
            self.cooldown.take_if(|cooldown| now >= cooldown.until);
            return;
        };
        if self.trial.is_none()
            && self
                .cooldown
                .as_ref()
                .is_some_and(|cooldown| cooldown.covers(&symptom, now))
        {
            return;
        }
        let mut trial = self.trial.take().unwrap_or_else(|| Trial::new(&symptom, now));
        for (alternative, _) in &alternatives {
            let deadline = self.deadline(alternative.evidence.round_trip);
            let share = trial.share_for(&alternative.samples, deadline, rate, now);
            if share > 0.0 && now < trial.started + TRIAL_TIME_MAX {
                self.state(alternative).steering.trial_share = share;
                trial.last_active = now;
            }
        }
        let is_everywhere = alternatives
            .iter()
            .all(|(other, _)| trial.saw_errors(&other.samples, now));
        let settled_at = trial.last_active + TRIAL_SETTLE_TIME;
        let ends_at = match symptom.cause {
            // Until the trial ends, consecutive errors keep ejecting endpoints and moving all their traffic.
            DegradedCause::Errors if is_everywhere => trial.last_active,
            DegradedCause::Slow => settled_at.max(trial.started + SLOW_CONFIRMATION),
            DegradedCause::Errors | DegradedCause::Stalled => settled_at,
        };
        if now <= ends_at {
            self.trial = Some(trial);
            return;
        }
        // Ejections for consecutive errors move more requests than the trial itself does.
        let moved = alternatives
            .iter()
            .map(|(other, _)| trial.count_requests(&other.samples));
        trial.requests = trial.requests.max(moved.sum());
        trial.requests += self
            .cooldown
            .as_ref()
            .map_or(0.0, |cooldown| cooldown.remaining_requests(rate, now));
        self.cooldown = Some(trial.into_cooldown(symptom, is_everywhere, rate, now));
        events.push(OutcomeEvent::NoBetterTier(subject.evidence.key.clone(), symptom.cause));
        // The alternatives' samples stop here, and must not look like a symptom later.
        for tier in tiers.iter().filter(|tier| tier.rank != subject.rank) {
            self.state(tier).evidence_since = now;
        }
    }

    /// Restores the diverted tiers that lost fewer requests than the tier in use has lost for a whole hold-down, if that
    /// has no other alternative. A tier that has just become slow looks stalled until its first late responses arrive.
    fn restore_less_degraded(
        &mut self,
        tiers: &[MergedTier<'_>],
        config: &OutcomeConfig,
        now: MonotonicTime,
        events: &mut Vec<OutcomeEvent>,
    ) {
        let has_diversion = tiers.iter().any(|tier| self.is_diverted(tier));
        let serving = tiers
            .iter()
            .find(|tier| has_diversion && tier.evidence.has_share && !self.is_diverted(tier));
        let symptom =
            serving.and_then(|tier| self.detect_symptom(&tier.samples, tier.evidence.round_trip, config, now));
        let loss = symptom.map_or(0.0, |symptom| loss_rate(symptom.cause, symptom.bad_rate));
        for (key, state) in &mut self.tiers {
            let diversion = state.diversion.as_mut();
            let better_for = diversion.and_then(|diversion| diversion.track_advantage(loss, now));
            if self.trial.is_none() && better_for.is_some_and(|time| time >= config.pace.hold) {
                state.restore(now);
                self.cooldown = None;
                events.push(OutcomeEvent::Restored(key.clone()));
            }
        }
    }

    fn find_better_tier(
        &self,
        subject: &MergedTier<'_>,
        tiers: &[MergedTier<'_>],
        config: &OutcomeConfig,
        now: MonotonicTime,
    ) -> Option<(DegradedCause, Comparison)> {
        let trial = self.trial.as_ref()?;
        let in_trial = |samples| samples_since(samples, trial.evidence_since);
        tiers.iter().find_map(|alternative| {
            let symptom = self.symptom_against(subject, alternative, config, now)?;
            let comparison = symptom.compare(in_trial(&subject.samples), in_trial(&alternative.samples), now)?;
            let is_confirmed = symptom.cause != DegradedCause::Slow || now >= trial.started + SLOW_CONFIRMATION;
            (is_confirmed && comparison.significance >= TIER_SIGNIFICANCE).then_some((symptom.cause, comparison))
        })
    }

    fn divert(
        &mut self,
        tier: &MergedTier<'_>,
        cause: DegradedCause,
        comparison: Comparison,
        config: &OutcomeConfig,
        now: MonotonicTime,
    ) {
        self.cooldown = None;
        let state = self.state(tier);
        let is_relapse = state
            .restored_at
            .is_some_and(|restored_at| now < restored_at + HOLD_MAX);
        state.relapses = if is_relapse { state.relapses + 1 } else { 0 };
        state.diversion = Some(Diversion::new(cause, comparison, state.relapses, &config.pace, now));
        (state.steering.keep, state.steering.diverted) = (PROBE_SHARE, Some(cause));
    }

    fn update_baseline(&mut self, tiers: &[MergedTier<'_>], elapsed: Duration, now: MonotonicTime) {
        let since = now.saturating_sub(BASELINE_FALL.max(self.baseline.unwrap_or(BASELINE_RISE) * 4));
        let observed = tiers.iter().filter(|tier| !self.is_diverted(tier)).find_map(|tier| {
            let latency = success_latency(samples_since(&tier.samples, since), 75)?;
            Some(latency.saturating_sub(tier.evidence.round_trip))
        });
        let Some(observed) = observed else { return };
        let baseline = self.baseline.unwrap_or(observed);
        let time_constant = if observed < baseline {
            BASELINE_FALL
        } else {
            BASELINE_RISE
        };
        let weight = elapsed.div_duration_f64(time_constant).min(1.0);
        self.baseline = Some(baseline.mul_f64(1.0 - weight) + observed.mul_f64(weight));
    }
}

fn is_any_shedding(tiers: &[MergedTier<'_>], now: MonotonicTime) -> bool {
    let mut endpoints = tiers.iter().flat_map(|tier| &tier.evidence.endpoints);
    endpoints.any(|(_, samples)| has_spillover(samples, now))
}

fn merge_by_start<'a>(windows: impl Iterator<Item = &'a [AttemptSample]>) -> Vec<AttemptSample> {
    let mut samples: Vec<_> = windows.flatten().copied().collect();
    samples.sort_by_key(|sample| sample.started);
    samples
}
