//! The interface that the outcome controller had at feature level 11, on top of today's.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    model::EndpointId,
    route::{
        EvidenceKinds, RampConfig, TierKey,
        eject::{MonotonicTime, STALL_TIME_MIN},
        outcome::{
            AttemptOutcome, DiversionReport, EndpointHistories, OutcomeController, OutcomeEvent, OutcomeWindow,
            PlannedTier, RequestKind, SampleId,
        },
    },
};

#[deprecated = "use `OutcomeController::set_plan`"]
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OutcomeConfig {
    pub evidence: EvidenceKinds,
    pub pace: RampConfig,
}

#[deprecated = "use `OutcomeController::set_plan`"]
#[derive(Clone, Debug)]
pub struct TierEvidence {
    pub key: TierKey,
    pub round_trip: Duration,
    pub is_available: bool,
    pub has_share: bool,
    pub endpoints: Vec<(EndpointId, Vec<AttemptSample>)>,
}

#[deprecated = "use `OutcomeController::observe`"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttemptSample {
    pub started: MonotonicTime,
    pub latency: Duration,
    pub outcome: AttemptOutcome,
}

#[doc(hidden)]
impl OutcomeWindow {
    #[deprecated = "use `begin_kind`"]
    pub fn begin(&mut self, now: MonotonicTime) -> SampleId {
        self.begin_kind(RequestKind::default(), now)
    }

    #[deprecated = "the controller forgets the samples of an outlier itself"]
    pub fn clear(&mut self) {
        self.dropped += self.samples.drain(..).count() as u64;
    }

    #[deprecated = "use `OutcomeController::observe`"]
    pub fn snapshot(&self) -> Vec<AttemptSample> {
        let samples = self.samples.iter().map(|sample| AttemptSample {
            started: sample.updated.saturating_sub(sample.wait),
            latency: sample.wait,
            outcome: sample.outcome,
        });
        samples.collect()
    }
}

#[doc(hidden)]
impl OutcomeController {
    #[deprecated = "use `set_plan`, `observe` and `decide`"]
    pub fn update(
        &mut self,
        tiers: &[TierEvidence],
        rate: f64,
        config: &OutcomeConfig,
        now: MonotonicTime,
    ) -> Vec<OutcomeEvent> {
        let mut left = 1.0;
        let plan = |tier: &TierEvidence| {
            let share = f64::min(left, self.steering(&tier.key).keep) * f64::from(tier.has_share);
            left -= share;
            PlannedTier {
                key: tier.key.clone(),
                round_trip: tier.round_trip,
                is_available: tier.is_available,
                share,
                endpoints: tier.endpoints.iter().map(|(id, _)| (id.clone(), None)).collect(),
            }
        };
        let planned = tiers.iter().map(plan).collect();
        self.set_tiers(planned, config.evidence);
        for (id, samples) in tiers.iter().flat_map(|tier| &tier.endpoints) {
            let mut window = OutcomeWindow::default();
            for sample in samples {
                let begun = window.begin(sample.started);
                window.finish(begun, sample.outcome, sample.started + sample.latency);
            }
            window
                .samples
                .iter_mut()
                .for_each(|it| it.is_learned = it.updated < self.updated_at);
            self.observe(id, &mut window, now);
        }
        self.decide(&EndpointHistories::default(), rate, &config.pace, now)
    }

    #[deprecated = "an ejected endpoint no longer takes overflow"]
    pub fn endpoint_overflow_rank(&self, _: &EndpointId) -> Option<u8> {
        None
    }

    #[deprecated = "use `stall_timeouts`"]
    pub fn stall_timeout(&self, tiers: &[TierEvidence]) -> Duration {
        let ids = tiers.iter().flat_map(|tier| &tier.endpoints);
        let timeouts = ids.filter_map(|(id, _)| self.stall_timeouts(id)?.get(RequestKind::default()));
        timeouts.max().unwrap_or(STALL_TIME_MIN)
    }

    /// Reports the diverted tiers. Clients no longer follow such reports, but pool their outcomes.
    #[deprecated = "use `report`, and pass the pool to `decide`"]
    pub fn share_diversions(
        &mut self,
        tiers: &[TierEvidence],
        _rate: f64,
        _shared: &BTreeSet<EndpointId>,
        _config: &OutcomeConfig,
        report: &mut DiversionReport,
    ) -> Vec<OutcomeEvent> {
        let diverted = tiers.iter().filter(|tier| self.steering(&tier.key).diverted.is_some());
        report
            .diverted
            .extend(diverted.flat_map(|tier| &tier.endpoints).map(|(id, _)| id.clone()));
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_written_for_level_11_leaves_a_failing_tier() {
        let peer = TierKey::Peer("us".parse().unwrap());
        let tiers = [
            (TierKey::Zone, AttemptOutcome::Failed),
            (peer, AttemptOutcome::Succeeded),
        ];
        let evidence = tiers.map(|(key, outcome)| {
            let mut window = OutcomeWindow::default();
            for started in (0..100).map(|step| Duration::from_millis(10 * step)) {
                let sample = window.begin(started);
                window.finish(sample, outcome, started + Duration::from_millis(5));
            }
            TierEvidence {
                round_trip: Duration::ZERO,
                is_available: true,
                has_share: key == TierKey::Zone,
                endpoints: vec![(
                    format!("{outcome:?}").to_lowercase().parse().unwrap(),
                    window.snapshot(),
                )],
                key,
            }
        });
        let config = OutcomeConfig {
            evidence: EvidenceKinds::default(),
            pace: RampConfig::default(),
        };
        let (mut controller, mut report) = (OutcomeController::default(), DiversionReport::default());
        let events = controller.update(&evidence, 100.0, &config, Duration::from_secs(1));
        assert!(
            matches!(events[..], [OutcomeEvent::Diverted(TierKey::Zone, _)]),
            "{events:?}"
        );
        controller.share_diversions(&evidence, 100.0, &BTreeSet::new(), &config, &mut report);
        assert_eq!(report.diverted, BTreeSet::from(["failed".parse().unwrap()]));
    }
}
