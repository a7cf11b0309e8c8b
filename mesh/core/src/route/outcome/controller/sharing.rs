//! Lets a client with little traffic follow the diversions of the other clients in its region, since it would need tens
//! of seconds to compare the tiers itself. It follows only if one of its own requests to the tier went badly too, so
//! that a false report alone moves nothing. Deterministic, no I/O.

use std::{collections::BTreeSet, time::Duration};

use super::{MergedTier, OutcomeConfig, OutcomeController, OutcomeEvent, PROBE_INTERVAL_MAX, TierEvidence};
use crate::{
    model::EndpointId,
    route::{
        DegradedCause,
        eject::MonotonicTime,
        outcome::{
            compare::{BadOutcome, Comparison},
            diversion::HOLD_MAX,
            window::{AttemptOutcome, AttemptSample, samples_since},
        },
    },
};

/// A client with at least this many requests per second decides by itself within a few seconds.
const QUIET_RATE_MAX: f64 = 10.0;
/// After a bad request, a client asks about its tier for this long.
const SUSPICION_TIME: Duration = Duration::from_secs(10);
/// A diversion is shared for this long after its last bad request, which spans the longest gap between two probes.
const SHARING_TIME: Duration = PROBE_INTERVAL_MAX.saturating_add(Duration::from_secs(30));

/// What a client tells the other clients of its region, and asks them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiversionReport {
    /// The endpoints of the tiers that its own comparison has diverted.
    pub diverted: BTreeSet<EndpointId>,
    /// The endpoints that it would leave, or stay away from, if other clients have diverted them.
    pub suspected: BTreeSet<EndpointId>,
}

impl OutcomeController {
    /// Follows the diversions of other clients and adds this route to `report`. Call it after [`Self::update`], with
    /// the same evidence. `shared` holds the suspected endpoints that other clients have diverted.
    pub fn share_diversions(
        &mut self,
        tiers: &[TierEvidence],
        rate: f64,
        shared: &BTreeSet<EndpointId>,
        config: &OutcomeConfig,
        report: &mut DiversionReport,
    ) -> Vec<OutcomeEvent> {
        let (now, mut events) = (self.updated_at, Vec::new());
        for (rank, evidence) in tiers.iter().enumerate() {
            let ids = || evidence.endpoints.iter().map(|(id, _)| id.clone());
            let is_diverted = self.steering(&evidence.key).diverted.is_some();
            // A cooldown means that this client's own trial has just found no better tier.
            if !is_diverted && (rate >= QUIET_RATE_MAX || self.cooldown.is_some()) {
                continue;
            }
            // A client in another zone groups the same endpoints into other tiers, so half of them are enough.
            let is_shared = ids().filter(|id| shared.contains(id)).count() * 2 >= ids().count().max(1);
            let tier = self.merge_samples(rank, evidence);
            if !is_diverted {
                let Some((cause, comparison)) = self.find_suspicion(&tier, tiers, config, now) else {
                    continue;
                };
                report.suspected.extend(ids());
                if is_shared {
                    self.divert(&tier, cause, comparison, config, now);
                    self.state(&tier).is_following = true;
                    events.push(OutcomeEvent::Diverted(evidence.key.clone(), cause));
                }
            } else if self.state(&tier).is_following {
                report.suspected.extend(ids());
                // The report also ends when the registry is unreachable, so only a good probe shows recovery.
                let has_recovered = !is_shared && !self.is_newest_bad(evidence, now);
                let state = self.state(&tier);
                if has_recovered && state.diversion.as_ref().is_some_and(|it| !it.is_held_down(now)) {
                    state.restore(now);
                    events.push(OutcomeEvent::Restored(evidence.key.clone()));
                }
            } else {
                let recent = samples_since(&tier.samples, now.saturating_sub(SHARING_TIME));
                let late = BadOutcome::LaterThan(self.deadline(evidence.round_trip));
                if late.count(recent, now).bad > 0 {
                    report.diverted.extend(ids());
                }
            }
        }
        events
    }

    /// Whether the newest request to a tier failed or was late.
    fn is_newest_bad(&self, tier: &TierEvidence, now: MonotonicTime) -> bool {
        let late = BadOutcome::LaterThan(self.deadline(tier.round_trip));
        let samples = tier.endpoints.iter().flat_map(|(_, samples)| samples);
        let recent = samples.filter(|sample| now < sample.started + HOLD_MAX);
        let judged = recent.filter_map(|sample| Some((sample.started, late.is_bad(sample, now)?)));
        judged.max().is_some_and(|(_, is_bad)| is_bad)
    }

    /// Describes the recent bad requests to a tier, if there are any and another tier could take its traffic.
    fn find_suspicion(
        &self,
        tier: &MergedTier<'_>,
        tiers: &[TierEvidence],
        config: &OutcomeConfig,
        now: MonotonicTime,
    ) -> Option<(DegradedCause, Comparison)> {
        let alternative = tiers.iter().enumerate().find(|(rank, other)| {
            (*rank > tier.rank || *rank < tier.rank && tier.evidence.has_share)
                && other.is_available
                && self.steering(&other.key).diverted.is_none()
                && !self.is_newest_bad(other, now)
        });
        let deadline = self.deadline(tier.evidence.round_trip.max(alternative?.1.round_trip));
        let recent = samples_since(&tier.samples, now.saturating_sub(SUSPICION_TIME));
        let cause_of = |sample: &AttemptSample| match sample.outcome {
            AttemptOutcome::Failed => config.evidence.errors.then_some(DegradedCause::Errors),
            _ if !config.evidence.latency => None,
            AttemptOutcome::InFlight if now > sample.started + deadline => Some(DegradedCause::Stalled),
            AttemptOutcome::Abandoned if sample.latency > deadline => Some(DegradedCause::Stalled),
            AttemptOutcome::Succeeded if sample.latency > deadline => Some(DegradedCause::Slow),
            _ => None,
        };
        let cause = recent.iter().rev().find_map(cause_of)?;
        let criterion = match cause {
            DegradedCause::Errors => BadOutcome::Failed,
            DegradedCause::Slow | DegradedCause::Stalled => BadOutcome::LaterThan(deadline),
        };
        let comparison = Comparison {
            criterion,
            subject: criterion.count(recent, now),
            significance: 0.0,
        };
        // One slow response is ordinary tail latency.
        (cause != DegradedCause::Slow || comparison.subject.bad > 1).then_some((cause, comparison))
    }
}

#[cfg(test)]
mod tests;
