//! Finds the tiers that have a symptom but keep their traffic, for the health report. Moves no traffic. Deterministic,
//! no I/O.

use std::time::Duration;

use super::{MergedTier, OutcomeConfig, OutcomeController};
use crate::route::{DegradedCause, TierKey, eject::MonotonicTime, outcome::window::samples_since};

/// A symptom is confirmed once it has lasted this long.
const CONFIRMATION_TIME: Duration = Duration::from_secs(3);
/// Older samples are ignored, so that a report ends soon after the bad requests do, also if the traffic stops.
const EVIDENCE_WINDOW: Duration = Duration::from_secs(15);

/// A tier's uninterrupted symptom.
#[derive(Clone, Copy, Debug)]
pub(super) struct Degradation {
    since: MonotonicTime,
    /// `None` until it is confirmed.
    cause: Option<DegradedCause>,
}

impl OutcomeController {
    /// The confirmed symptom of a tier that keeps its traffic, because no other tier does better or there is none.
    #[must_use]
    pub fn degraded_cause(&self, tier: &TierKey) -> Option<DegradedCause> {
        self.tiers.get(tier)?.degradation?.cause
    }

    pub(super) fn track_degradation(&mut self, tiers: &[MergedTier<'_>], config: &OutcomeConfig, now: MonotonicTime) {
        // A trial may still move the traffic.
        let is_decided = self.trial.is_none();
        for tier in tiers {
            let is_serving = tier.evidence.has_share && !self.is_diverted(tier);
            let recent = samples_since(&tier.samples, now.saturating_sub(EVIDENCE_WINDOW));
            let symptom = is_serving.then(|| self.detect_symptom(recent, tier.evidence.round_trip, config, now));
            // Without a usual latency, late responses cannot be told from long polls.
            let symptom = symptom
                .flatten()
                .filter(|symptom| symptom.cause == DegradedCause::Errors || self.baseline.is_some());
            let state = self.state(tier);
            let before = state.degradation;
            state.degradation = symptom.map(|symptom| {
                let since = before.map_or(now, |before| before.since);
                let was_confirmed = before.is_some_and(|before| before.cause.is_some());
                let is_confirmed = was_confirmed || is_decided && now >= since + CONFIRMATION_TIME;
                Degradation {
                    since,
                    cause: is_confirmed.then_some(symptom.cause),
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::EndpointId,
        route::{
            EvidenceKinds, RampConfig, TierSteering,
            outcome::{AttemptOutcome, OutcomeWindow, TierEvidence},
        },
    };

    /// Sends 20 requests/s for 40 s to a route's only endpoint. `respond` maps the start in milliseconds to an outcome
    /// after 5 ms. Returns the cause at the start of each second.
    fn simulate_single_endpoint(respond: impl Fn(u64) -> AttemptOutcome) -> Vec<Option<DegradedCause>> {
        let config = OutcomeConfig {
            evidence: EvidenceKinds::default(),
            pace: RampConfig::default(),
        };
        let (mut controller, mut window) = (OutcomeController::default(), OutcomeWindow::default());
        let mut causes = Vec::new();
        for ms in (0..40_000).step_by(50) {
            let (id, now) = (window.begin(Duration::from_millis(ms)), Duration::from_millis(ms + 5));
            if respond(ms) != AttemptOutcome::InFlight {
                window.finish(id, respond(ms), now);
            }
            if ms % 250 == 0 {
                let tier = TierEvidence {
                    key: TierKey::Zone,
                    round_trip: Duration::ZERO,
                    is_available: true,
                    has_share: true,
                    endpoints: vec![(EndpointId::parse("ep-1").unwrap(), window.snapshot())],
                };
                assert_eq!(controller.update(&[tier], 20.0, &config, now), []);
                assert_eq!(controller.steering(&TierKey::Zone), TierSteering::default());
            }
            if ms % 1_000 == 0 {
                causes.push(controller.degraded_cause(&TierKey::Zone));
            }
        }
        causes
    }

    #[test]
    fn only_endpoint_is_degraded_while_it_fails_or_hangs() {
        for (outcome, cause) in [
            (AttemptOutcome::Failed, DegradedCause::Errors),
            (AttemptOutcome::InFlight, DegradedCause::Stalled),
        ] {
            let causes = simulate_single_endpoint(|ms| match ms {
                10_000..20_000 => outcome,
                _ => AttemptOutcome::Succeeded,
            });
            assert_eq!(
                [causes[9], causes[12], causes[16], causes[39]],
                [None, None, Some(cause), None]
            );
        }
    }

    #[test]
    fn long_polls_without_any_response_are_not_degraded() {
        let causes = simulate_single_endpoint(|_| AttemptOutcome::InFlight);
        assert!(causes.iter().all(Option::is_none), "{causes:?}");
    }
}
