//! A stored drill in decoded form, and the changes to its report. Deterministic, no I/O.

use std::time::Duration;

pub(super) use mesh::traffic::verdict::{FAILED, INCONCLUSIVE, INTERRUPTED, RUNNING, SKIPPED, SUCCEEDED};
use mesh::{
    codes::{PredictionCause, VerdictCause},
    model::{ObjectId, OverrideId, RegionId, Revision, Timestamp},
    route::what_if::is_pinned,
    rules::drill::{describe_drill, drill_length},
    traffic::promotion::is_promotion_event,
};
use prost::Message as _;
use proto::admin::v1 as pb;

use crate::store::catalog::{CatalogCommand, CatalogState, DrillPhase, DrillRunState};

/// The lease of an attached drill and of a traffic override. If renewals stop, traffic is back within this time.
pub(super) const LEASE: Duration = Duration::from_secs(10);
const WITHDRAWN_PROOF_LEVEL: u32 = 13;
const TIMELINE_EVENTS_MAX: usize = 50;
const PREDICTION_BYTES_MAX: usize = 32 << 10;
/// Further room for the names of the services that stay by policy, which the verdict needs: enough for 2,000.
const PINNED_BYTES_MAX: usize = 160 << 10;
const TEXT_CHARS_MAX: usize = 1_000;

/// How a drill ended, and why.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DrillEnding {
    pub(super) outcome: &'static str,
    pub(super) verdict: pb::DrillVerdict,
}

impl DrillEnding {
    pub(super) fn new(outcome: &'static str, cause: VerdictCause, text: &str) -> Self {
        let verdict = pb::DrillVerdict {
            cause: cause.into(),
            text: text.chars().take(TEXT_CHARS_MAX).collect(),
            ..pb::DrillVerdict::default()
        };
        Self { outcome, verdict }
    }
}

/// A decoded copy of a drill's record. Changes take effect when [`Self::to_command`] is committed.
#[derive(Clone, Debug)]
pub(super) struct StoredDrill {
    pub(super) id: OverrideId,
    /// The revision that this copy was read at; `None` for a new drill.
    pub(super) revision: Option<Revision>,
    pub(super) updated_at: Timestamp,
    pub(super) phase: DrillPhase,
    pub(super) term: u64,
    pub(super) spec: pb::DrillSpec,
    /// While the drill settles, this already holds the verdict of an early end; see [`Self::to_proto`].
    pub(super) run: pb::DrillRun,
    pub(super) checkpoint: Vec<u8>,
    pub(super) schedule: Option<ObjectId>,
    /// Not while the region has nodes that would take the withdrawal for a proof.
    may_withdraw_proof: bool,
}

impl StoredDrill {
    /// A drill that waits for the leader to start it.
    pub(super) fn new(id: OverrideId, spec: pb::DrillSpec, origin: &RegionId, by: &str, now: Timestamp) -> Self {
        let run = pb::DrillRun {
            id: id.to_string(),
            spec: Some(spec.clone()),
            origin: origin.to_string(),
            by: by.to_owned(),
            outcome: RUNNING.to_owned(),
            started_at_ms: now.0,
            ends_at_ms: now.plus(drill_length(&spec)).0,
            percent: planned_percent(&spec, Duration::ZERO),
            ..pb::DrillRun::default()
        };
        Self {
            id,
            revision: None,
            updated_at: now,
            phase: DrillPhase::Preparing,
            term: 0,
            spec,
            run,
            checkpoint: Vec::new(),
            schedule: None,
            may_withdraw_proof: false,
        }
    }

    pub(super) fn load(state: &CatalogState, id: &OverrideId) -> Option<Self> {
        let record = state.drill_run(id)?;
        let run = record.run.decode_report();
        Some(Self {
            id: id.clone(),
            revision: Some(record.revision),
            updated_at: record.updated_at,
            phase: record.run.phase,
            term: record.run.term,
            spec: run.spec.clone().unwrap_or_default(),
            run,
            checkpoint: record.run.checkpoint.clone(),
            schedule: record.run.schedule.clone(),
            may_withdraw_proof: state.level() >= WITHDRAWN_PROOF_LEVEL,
        })
    }

    /// Stores this copy, unless the record has changed since it was read.
    pub(super) fn to_command(&self) -> CatalogCommand {
        let run = DrillRunState {
            phase: self.phase,
            target: drill_target(&self.spec),
            proves: self.run.origin.parse().ok().filter(|_| self.decides_proof()),
            schedule: self.schedule.clone(),
            term: self.term,
            report: self.run.encode_to_vec(),
            checkpoint: self.checkpoint.clone(),
        };
        CatalogCommand::PutDrillRun {
            id: self.id.clone(),
            expected: self.revision,
            run: Box::new(run),
        }
    }

    /// A full evacuation that has tested everything proves the region, and any failed one withdraws that. A drill sees
    /// only the shared services of another region, so it decides nothing there.
    fn decides_proof(&self) -> bool {
        let is_full = evacuated_region(&self.spec).is_some() && planned_percent(&self.spec, Duration::MAX) == 100;
        let is_complete = self
            .run
            .verdict
            .as_ref()
            .is_some_and(|it| it.open_streams == 0 && it.service.is_empty());
        match self.run.outcome.as_str() {
            _ if drill_target(&self.spec) != region_target(&self.run.origin) => false,
            SUCCEEDED => is_full && is_complete,
            FAILED => {
                self.may_withdraw_proof
                    && self
                        .run
                        .verdict
                        .as_ref()
                        .is_some_and(|it| it.cause != VerdictCause::NoMeasurements)
            }
            _ => false,
        }
    }

    /// The report as clients see it. It has no verdict until the last measurements are in.
    pub(super) fn to_proto(&self) -> pb::DrillRun {
        let mut run = self.run.clone();
        if !self.phase.is_final() {
            (run.outcome, run.verdict) = (RUNNING.to_owned(), None);
        }
        run
    }

    pub(super) fn is_attached(&self) -> bool {
        self.run.lease_ms > 0
    }

    pub(super) fn ends_at(&self) -> Timestamp {
        Timestamp(self.run.ends_at_ms)
    }

    /// Adds an event to the timeline. A full timeline keeps its first event, those of a promotion and the newest ones.
    pub(super) fn add_event(&mut self, at: Timestamp, text: &str) {
        let timeline = &mut self.run.timeline;
        if timeline.len() >= TIMELINE_EVENTS_MAX {
            let oldest = (1..timeline.len()).find(|at| !is_promotion_event(&timeline[*at].text));
            timeline.remove(oldest.unwrap_or(1));
        }
        let text = text.chars().take(TEXT_CHARS_MAX).collect();
        let index = timeline.partition_point(|event| event.at_ms <= at.0);
        timeline.insert(index, pb::DrillEvent { at_ms: at.0, text });
    }

    /// Stores as many services of the prediction as fit. Those with problems come first. Of the others, those that stay
    /// by policy keep their names.
    pub(super) fn set_prediction(&mut self, mut prediction: pb::Prediction) {
        let mut bytes = 0;
        let fitting = prediction.services.iter().take_while(|service| {
            bytes += service.encoded_len();
            bytes <= PREDICTION_BYTES_MAX
        });
        let kept = fitting.count();
        let (listed, mut bytes) = (prediction.services.len(), 0);
        let pinned = prediction.services.split_off(kept).into_iter().filter(is_pinned);
        let pinned = pinned.map(|service| pb::ServicePrediction {
            service: service.service,
            problems: vec![pb::PredictedProblem {
                cause: PredictionCause::Residency.into(),
                text: "stays by policy".to_owned(),
                ..pb::PredictedProblem::default()
            }],
            ..pb::ServicePrediction::default()
        });
        prediction.services.extend(pinned.take_while(|service| {
            bytes += service.encoded_len();
            bytes <= PINNED_BYTES_MAX
        }));
        let omitted = listed - prediction.services.len();
        if omitted > 0 {
            prediction
                .missing
                .push(format!("{omitted} more services are not listed"));
        }
        self.run.prediction = Some(prediction);
    }

    pub(super) fn mark_started(&mut self, now: Timestamp, term: u64) {
        (self.phase, self.term) = (DrillPhase::InEffect, term);
        (self.run.started_at_ms, self.run.ends_at_ms) = (now.0, now.plus(drill_length(&self.spec)).0);
        let text = format!("started by {}: {}", self.run.by, describe_drill(&self.spec));
        self.add_event(now, &text);
    }

    /// Records that the effect ended at `at`, or that it will never start. Without an `ending`, the monitor decides later.
    pub(super) fn mark_ended(&mut self, at: Timestamp, ending: Option<DrillEnding>) {
        self.phase = match self.phase {
            DrillPhase::InEffect => DrillPhase::Settling,
            _ => DrillPhase::NotStarted,
        };
        self.run.ended_at_ms = at.0;
        let Some(ending) = ending else {
            return self.add_event(at, "ended as planned");
        };
        let what = match self.phase {
            DrillPhase::Settling => "ended early",
            _ => "not started",
        };
        self.add_event(at, &format!("{what}: {}", ending.verdict.text));
        (self.run.outcome, self.run.verdict) = (ending.outcome.to_owned(), Some(ending.verdict));
    }

    /// Records the monitor's verdict, unless the drill got one when it ended early.
    pub(super) fn mark_finished(&mut self, judged: DrillEnding) {
        (self.phase, self.checkpoint) = (DrillPhase::Finished, Vec::new());
        if self.run.verdict.is_none() {
            (self.run.outcome, self.run.verdict) = (judged.outcome.to_owned(), Some(judged.verdict));
        }
    }
}

/// The percentage of the step that is due `elapsed` after the start; 0 unless the drill is an evacuation.
pub(super) fn planned_percent(spec: &pb::DrillSpec, elapsed: Duration) -> u32 {
    let Some(pb::Evacuation { steps, .. }) = &spec.evacuate else {
        return 0;
    };
    let index = elapsed.as_millis() * steps.len() as u128 / drill_length(spec).as_millis();
    let step = usize::try_from(index).ok().and_then(|index| steps.get(index));
    step.or(steps.last()).copied().unwrap_or(100)
}

/// The region that a drill evacuates as a whole, without a cluster, zone or service.
pub(super) fn evacuated_region(spec: &pb::DrillSpec) -> Option<RegionId> {
    let scope = spec.evacuate.as_ref()?.scope.as_ref()?;
    let is_whole = scope.cluster.is_empty() && scope.zone.is_empty() && scope.service.is_empty();
    scope.region.parse().ok().filter(|_| is_whole)
}

/// The target of every evacuation within a region. Two at once would distort each other's measurements.
pub(super) fn region_target(region: &str) -> String {
    format!("region {region}")
}

/// Names what a drill acts on.
pub(super) fn drill_target(spec: &pb::DrillSpec) -> String {
    let scope = spec.evacuate.as_ref().and_then(|evacuation| evacuation.scope.as_ref());
    let target = scope.map(|scope| region_target(&scope.region));
    let target = target.or_else(|| Some(format!("the link to {}", spec.cut_link.as_ref()?.peer)));
    let target = target.or_else(|| Some(gateway_target(&spec.gateway.as_ref()?.id)));
    let target = target.or_else(|| Some(format!("service {}", spec.fault.as_ref()?.service)));
    target.unwrap_or_default()
}

pub(super) fn gateway_target(id: &str) -> String {
    format!("gateway {id}")
}
