//! The state machine of one drill: what the leader must commit next. Deterministic, no I/O.

use std::time::Duration;

use mesh::{codes::VerdictCause, model::Timestamp, rules::drill::drill_length};
use proto::admin::v1 as pb;

use super::{
    commands::lease_length,
    report::{DrillEnding, FAILED, INCONCLUSIVE, INTERRUPTED, LEASE, SKIPPED, StoredDrill, planned_percent},
};
use crate::store::catalog::DrillPhase;

/// How long the last reports may take to arrive after the effect has ended.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long the counts of a peer may take after a link cut. It must reconnect first.
const PEER_SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long before a step or the end checkpoints are built, so that its commit includes one.
const CHECKPOINT_LEAD: Duration = Duration::from_secs(1);
/// How often the leader renews a traffic override. Most of its lease remains for an election.
const OVERRIDE_RENEWAL: Duration = Duration::from_secs(2);
const EFFECT_RENEWAL: Duration = Duration::from_secs(5);
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(5);
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Checkpoints per drill, within the two limits above.
const CHECKPOINTS: u32 = 120;

/// What the monitor has found so far.
#[derive(Clone, Debug, Default)]
pub(super) struct DrillObservation {
    pub(super) measurements: pb::DrillMeasurements,
    /// Built only if [`needs_checkpoint`] holds.
    pub(super) checkpoint: Option<Vec<u8>>,
    /// The first guard that was missed.
    pub(super) breach: Option<pb::DrillVerdict>,
    /// Set once the last reports have had time to arrive.
    pub(super) judged: Option<DrillEnding>,
}

/// Everything that [`next_action`] decides on.
pub(super) struct DrillInputs<'a> {
    pub(super) drill: &'a StoredDrill,
    pub(super) lease_expiry: Timestamp,
    pub(super) has_effect: bool,
    /// `None` until the monitor has its baseline.
    pub(super) observed: Option<&'a DrillObservation>,
    /// This leader's Raft term, and when it began to run the drill.
    pub(super) term: u64,
    pub(super) leading_since: Timestamp,
    pub(super) now: Timestamp,
}

/// One change to a drill.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum DrillAction {
    Start,
    Renew,
    /// Note that this node has taken over from another leader.
    Resume,
    /// Move this percentage of the traffic.
    Step(u32),
    Checkpoint,
    /// Remove the effect, which ended at this time. Without an ending, the drill ran as planned.
    End(Timestamp, Option<DrillEnding>),
    /// Store the verdict.
    Finish(DrillEnding),
}

/// The most urgent change that is due, if any.
pub(super) fn next_action(inputs: &DrillInputs<'_>) -> Option<DrillAction> {
    match inputs.drill.phase {
        DrillPhase::Preparing if inputs.now >= inputs.lease_expiry => {
            let text = "no leader started the drill in time; check the registry with `isthmus status`";
            let ending = DrillEnding::new(SKIPPED, VerdictCause::RegistryUnavailable, text);
            Some(DrillAction::End(inputs.lease_expiry, Some(ending)))
        }
        DrillPhase::Preparing => inputs.observed.map(|_| DrillAction::Start),
        DrillPhase::InEffect => find_end(inputs).or_else(|| find_upkeep(inputs)),
        DrillPhase::Settling => inputs.observed?.judged.clone().map(DrillAction::Finish),
        DrillPhase::Finished | DrillPhase::NotStarted => None,
    }
}

fn find_end(inputs: &DrillInputs<'_>) -> Option<DrillAction> {
    let (drill, expiry, now) = (inputs.drill, inputs.lease_expiry, inputs.now);
    // A link cut stays in effect until it is removed or its planned end, whatever its lease.
    let at = match drill.spec.cut_link {
        Some(_) => now.min(drill.ends_at()),
        None => now.min(expiry),
    };
    let end = |outcome, cause, text| Some(DrillAction::End(at, Some(DrillEnding::new(outcome, cause, text))));
    if let Some(verdict) = inputs.observed.and_then(|observed| observed.breach.clone()) {
        let outcome = FAILED;
        return Some(DrillAction::End(at, Some(DrillEnding { outcome, verdict })));
    }
    if now < expiry {
        return end(INTERRUPTED, VerdictCause::Ended, "its DrillEffect was deleted").filter(|_| !inputs.has_effect);
    }
    // A working leader acts on an expiry at once.
    let was_available = now.since(expiry) <= SETTLE_TIME;
    if was_available && expiry >= drill.ends_at() {
        Some(DrillAction::End(at, None))
    } else if was_available && drill.is_attached() && inputs.leading_since < expiry {
        end(
            INTERRUPTED,
            VerdictCause::LeaseExpired,
            "the attached client stopped renewing the drill",
        )
    } else {
        let text = "the registry was unavailable, so the drill ended by itself and its last part was not measured";
        end(INCONCLUSIVE, VerdictCause::RegistryUnavailable, text)
    }
}

fn find_upkeep(inputs: &DrillInputs<'_>) -> Option<DrillAction> {
    let (drill, expiry, now) = (inputs.drill, inputs.lease_expiry, inputs.now);
    let lease = lease_length(drill);
    let interval = if lease == LEASE {
        OVERRIDE_RENEWAL
    } else {
        EFFECT_RENEWAL
    };
    if !drill.is_attached() && expiry < drill.ends_at() && expiry.since(now) + interval <= lease {
        return Some(DrillAction::Renew);
    }
    if drill.term != inputs.term {
        return Some(DrillAction::Resume);
    }
    let percent = planned_percent(&drill.spec, now.since(Timestamp(drill.run.started_at_ms)));
    if percent > drill.run.percent {
        return Some(DrillAction::Step(percent));
    }
    let observed = inputs.observed.filter(|observed| observed.checkpoint.is_some())?;
    is_checkpoint_due(drill, observed, now).then_some(DrillAction::Checkpoint)
}

fn is_checkpoint_due(drill: &StoredDrill, observed: &DrillObservation, now: Timestamp) -> bool {
    let interval = (drill_length(&drill.spec) / CHECKPOINTS).clamp(CHECKPOINT_INTERVAL_MIN, CHECKPOINT_INTERVAL_MAX);
    find_new_shift(drill, observed).is_some() || now.since(drill.updated_at) >= interval
}

/// Whether the drill's record is about to be stored, so that a checkpoint is worth building.
pub(super) fn needs_checkpoint(drill: &StoredDrill, observed: &DrillObservation, now: Timestamp) -> bool {
    let soon = now.plus(CHECKPOINT_LEAD);
    let is_stepping = planned_percent(&drill.spec, soon.since(Timestamp(drill.run.started_at_ms))) > drill.run.percent;
    let is_ending = observed.breach.is_some() || soon >= drill.ends_at();
    match drill.phase {
        DrillPhase::Preparing => true,
        DrillPhase::InEffect => is_stepping || is_ending || is_checkpoint_due(drill, observed, now),
        _ => false,
    }
}

/// Whether the last reports have had time to arrive.
pub(super) fn has_settled(drill: &StoredDrill, is_awaiting_peer: bool, now: Timestamp) -> bool {
    let needed = if is_awaiting_peer {
        PEER_SETTLE_TIME
    } else {
        SETTLE_TIME
    };
    drill.phase == DrillPhase::Settling && now.since(Timestamp(drill.run.ended_at_ms)) >= needed
}

/// How long the traffic took to move, unless the stored report already says that it has.
pub(super) fn find_new_shift(drill: &StoredDrill, observed: &DrillObservation) -> Option<Duration> {
    let stored = drill.run.measurements.as_ref().and_then(|stored| stored.shift_ms);
    let shift_ms = observed.measurements.shift_ms.filter(|_| stored.is_none());
    shift_ms.map(Duration::from_millis)
}
