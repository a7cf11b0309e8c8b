//! Computes a rollout's next state and the reason for it. Advances only after enough requests to the new version, and
//! rolls back as soon as an objective cannot be met. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use mesh::{
    health::is_hanging,
    model::{RegionId, Timestamp},
    rules::rollout::{
        BreachAction, CanaryTraffic, ObjectiveResult, RolloutInstruction, RolloutPhase, RolloutProgress, RolloutSpec,
    },
    traffic::{RequestStats, WaitingRequests},
};
use serde_json::Value;

use crate::measurements::traffic::HEALTH_WINDOW;

/// The period of the recent requests.
pub(super) const RECENT_WINDOW: Duration = Duration::from_secs(60);
/// How much longer a step may last because of waiting requests. Some services always have a few.
const EXTRA_HOLD_MAX: Duration = Duration::from_secs(60);

/// The operator's latest command for a rollout.
#[derive(Clone, Debug)]
pub(super) struct OperatorCommand {
    /// Sequence number, increased with each command.
    pub(super) number: u64,
    pub(super) order: RolloutInstruction,
    pub(super) by: String,
}

/// Observed endpoints and traffic of the two versions.
#[derive(Clone, Debug, Default)]
pub(super) struct RolloutObservations {
    /// Why the rollout cannot start.
    pub(super) blocked: Option<String>,
    /// Ready endpoints of the old version, and of the new one.
    pub(super) ready: (usize, usize),
    /// Requests to the new version since the step began.
    pub(super) step: RequestStats,
    /// Requests of this step that a policy denied at the new version, while none passed, from callers that were served.
    pub(super) denied: u64,
    /// Counts of the new version's recent requests only, so that a long rollout step cannot mask new failures.
    pub(super) recent: RequestStats,
    /// Recent requests by serving region, so that a large region cannot mask a small one.
    pub(super) by_region: BTreeMap<Box<str>, RequestStats>,
    /// The same for the last [`HEALTH_WINDOW`]. Measured only while requests are overdue.
    pub(super) latest_by_region: BTreeMap<Box<str>, RequestStats>,
    /// The region whose rollout must finish before this one starts, and its progress if this region can see it.
    pub(super) preceding_region: Option<(RegionId, Option<RolloutProgress>)>,
}

pub(super) struct RolloutInputs<'a> {
    pub(super) plan: &'a RolloutSpec,
    /// The Rollout object's generation, which increases with each edit.
    pub(super) generation: u64,
    pub(super) state: Option<&'a RolloutProgress>,
    pub(super) command: Option<&'a OperatorCommand>,
    pub(super) observed: &'a RolloutObservations,
    pub(super) now: Timestamp,
}

/// Returns the next state, which equals the current one if nothing needs to change.
pub(super) fn next_rollout_state(inputs: &RolloutInputs<'_>) -> RolloutProgress {
    let mut next = inputs.resume_or_start();
    inputs.apply_operator_command(&mut next);
    // The measurements apply only if the rollout is still in the same step.
    let is_same_step = |state: &RolloutProgress| (state.step, state.since) == (next.step, next.since);
    if inputs.state.is_some_and(is_same_step) {
        inputs.check_objectives(&mut next);
    }
    inputs.advance(&mut next);
    next
}

/// Replaces the waiting requests of `counts`.
fn with_waiting(counts: &RequestStats, waiting: &WaitingRequests) -> RequestStats {
    RequestStats {
        waiting: waiting.clone(),
        ..counts.clone()
    }
}

impl RolloutInputs<'_> {
    /// Continues from the stored state. Starts over if the versions changed, or if the plan was edited after a
    /// rollback.
    fn resume_or_start(&self) -> RolloutProgress {
        let plan = self.plan;
        let goes_on = |state: &&RolloutProgress| {
            let is_same = (&state.service, &state.from, &state.to) == (&plan.service, &plan.from, &plan.to);
            is_same && (state.generation == self.generation || state.phase != RolloutPhase::RolledBack)
        };
        let Some(state) = self.state.filter(goes_on) else {
            return RolloutProgress {
                service: plan.service.clone(),
                from: plan.from.clone(),
                to: plan.to.clone(),
                generation: self.generation,
                phase: RolloutPhase::Waiting,
                step: 0,
                since: self.now,
                weight: 0,
                headers: Value::Null,
                // Ignore commands issued for an earlier rollout.
                obeyed: self.command.map_or(0, |ordered| ordered.number),
                reason: String::new(),
            };
        };
        let mut next = state.clone();
        if next.generation != self.generation {
            next.generation = self.generation;
            next.step = next.step.min(plan.steps.len());
            if next.step > 0 && matches!(next.phase, RolloutPhase::Progressing | RolloutPhase::Paused) {
                self.apply_traffic_share(&mut next);
            }
        }
        next
    }

    fn apply_operator_command(&self, next: &mut RolloutProgress) {
        use RolloutInstruction::{Abort, Pause, Promote, Resume};
        use RolloutPhase::{Breached, Done, Paused, Progressing, RolledBack};

        let Some(OperatorCommand { number, order, by }) = self.command.filter(|it| it.number > next.obeyed) else {
            return;
        };
        next.obeyed = *number;
        match (order, next.phase) {
            (Pause, Progressing) => (next.phase, next.reason) = (Paused, format!("paused by {by}")),
            (Resume, Paused) => (next.phase, next.reason) = (Progressing, format!("resumed by {by}")),
            // Restart the current rollout step, discarding its earlier measurements.
            (Resume, Breached) => self.enter_step(next, next.step, &format!("resumed by {by}")),
            (Resume, RolledBack) if self.unmet_precondition().is_some() => next.phase = Progressing,
            (Resume, RolledBack) => self.enter_step(next, 1, &format!("resumed by {by}")),
            (Promote, Progressing | Paused | Breached) if self.observed.ready.1 == 0 => {
                next.reason = format!("not promoted: {} has no ready endpoint", self.plan.to);
            }
            (Promote, Progressing | Paused | Breached) => {
                self.enter_step(next, next.step + 1, &format!("promoted by {by}"));
            }
            (Abort, Progressing | Paused | Breached | Done) => self.roll_back(next, &format!("aborted by {by}")),
            _ => {}
        }
    }

    /// The latest requests of the regions whose waiting requests count: those in which the new version hangs, or all if
    /// it has stalled. A step must have lasted for a window before that window says anything.
    fn find_hanging_regions(&self, next: &RolloutProgress) -> BTreeMap<&str, &RequestStats> {
        let (seen, age) = (self.observed, self.now.since(next.since));
        let has_stalled = age >= RECENT_WINDOW && seen.recent.requests() == 0;
        let regions = seen.latest_by_region.iter().map(|(region, counts)| (&**region, counts));
        regions
            .filter(|(_, counts)| has_stalled || age >= HEALTH_WINDOW && is_hanging(counts))
            .collect()
    }

    /// Pauses or rolls back the rollout if the new version misses one of its objectives.
    fn check_objectives(&self, next: &mut RolloutProgress) {
        let (plan, seen) = (self.plan, self.observed);
        if next.step == 0 || !matches!(next.phase, RolloutPhase::Progressing | RolloutPhase::Paused) {
            return;
        }
        let (hanging, mut latest) = (self.find_hanging_regions(next), RequestStats::default());
        hanging.values().for_each(|counts| latest.merge(counts));
        let breach = |counts: &RequestStats, waiting: &WaitingRequests| match plan
            .objectives
            .evaluate(&with_waiting(counts, waiting))
        {
            ObjectiveResult::Breached(why) => Some(why),
            ObjectiveResult::Good | ObjectiveResult::Few => None,
        };
        // Skip regions with little traffic: their requests are often final retries that would fail anywhere.
        let regions = seen.by_region.iter().filter(|(region, _)| !region.is_empty());
        let mut regions = regions.filter(|(_, counts)| counts.slo_total(None) >= plan.objectives.requests_min);
        let in_region = regions.find_map(|(region, counts)| {
            let waiting = hanging.get(&**region).map(|counts| counts.waiting.clone());
            Some(format!(
                "in {region}, {}",
                breach(counts, &waiting.unwrap_or_default())?
            ))
        });
        // Any client can cause denials, so they count only if no request passed for a whole hold.
        let is_over = plan
            .steps
            .get(next.step - 1)
            .is_some_and(|it| self.now.since(next.since) >= it.hold);
        let is_denied = is_over && seen.denied >= plan.objectives.requests_min.max(1);
        let breach = match seen.ready.1 {
            0 => Some("it has no ready endpoint".to_owned()),
            _ if is_denied => Some("a policy denied all its requests; see isthmus access report".to_owned()),
            _ => [&seen.recent, &seen.step, &latest]
                .into_iter()
                .find_map(|counts| breach(counts, &latest.waiting))
                .or(in_region),
        };
        let Some(why) = breach else { return };
        let why = format!("{} in step {}: {why}", plan.to, next.step);
        match plan.on_breach {
            BreachAction::Rollback => self.roll_back(next, &why),
            BreachAction::Pause => (next.phase, next.since, next.reason) = (RolloutPhase::Breached, self.now, why),
        }
    }

    fn advance(&self, next: &mut RolloutProgress) {
        let (plan, seen) = (self.plan, self.observed);
        if next.phase == RolloutPhase::Waiting {
            if let Some(why) = &seen.blocked {
                next.reason.clone_from(why);
                return;
            }
            if seen.ready.0 == 0 {
                next.reason = format!("{} has no ready endpoint, so there is no traffic to shift", plan.from);
                return;
            }
            next.phase = RolloutPhase::Progressing;
        }
        if next.phase != RolloutPhase::Progressing {
            return;
        }
        let Some(step) = next.step.checked_sub(1).and_then(|at| plan.steps.get(at)) else {
            match self.unmet_precondition() {
                Some(what) => next.reason = format!("waits for {what}; {} has all requests", plan.from),
                None => self.enter_step(next, 1, &format!("{} is ready", plan.to)),
            }
            return;
        };
        if self.now.since(next.since) < step.hold {
            return;
        }
        let requests = seen.step.requests();
        let would_breach =
            |counts: &RequestStats| matches!(plan.objectives.evaluate(counts), ObjectiveResult::Breached(_));
        let is_in_doubt =
            would_breach(&seen.step) || would_breach(&seen.recent) || !self.find_hanging_regions(next).is_empty();
        if is_in_doubt && self.now.since(next.since) < step.hold.saturating_add(EXTRA_HOLD_MAX) {
            next.reason = format!(
                "step {} has lasted long enough; it waits for requests to {} that have no response yet",
                next.step, plan.to
            );
        } else if plan
            .objectives
            .evaluate(&with_waiting(&seen.step, &WaitingRequests::default()))
            == ObjectiveResult::Good
        {
            let why = format!(
                "{} held step {} for {} with {requests} requests, {} of them failed",
                plan.to,
                next.step,
                format_duration(self.now.since(next.since)),
                seen.step.failures(),
            );
            self.enter_step(next, next.step + 1, &why);
        } else {
            next.reason = format!(
                "step {} has lasted long enough; it waits until {} has had {} requests",
                next.step, plan.to, plan.objectives.requests_min
            );
        }
    }

    /// Describes the unmet precondition for the first step, if any.
    fn unmet_precondition(&self) -> Option<String> {
        let RolloutSpec { service, to, .. } = self.plan;
        if let Some((region, state)) = &self.observed.preceding_region {
            match state.as_ref().filter(|state| state.to == *to).map(|state| state.phase) {
                Some(RolloutPhase::Done) => {}
                Some(phase) => return Some(format!("region {region}, where the rollout is {}", phase.as_str())),
                None => {
                    return Some(format!(
                        "region {region}: check that it is a peer, apply the same Rollout there, and export {service} from there to this region"
                    ));
                }
            }
        }
        (self.observed.ready.1 == 0).then(|| format!("a ready endpoint of {to}"))
    }

    fn enter_step(&self, next: &mut RolloutProgress, step: usize, why: &str) {
        let steps = self.plan.steps.len();
        next.since = self.now;
        if step > steps {
            (next.phase, next.weight, next.headers) = (RolloutPhase::Done, 100, Value::Null);
            next.reason = format!("{why}; {} has all requests", self.plan.to);
            return;
        }
        (next.phase, next.step) = (RolloutPhase::Progressing, step.max(1));
        self.apply_traffic_share(next);
        next.reason = format!("step {} of {steps} began: {why}", next.step);
    }

    /// Routes the current step's weight or header match to the new version.
    fn apply_traffic_share(&self, next: &mut RolloutProgress) {
        match &self.plan.steps[next.step - 1].share {
            CanaryTraffic::Headers(headers) => (next.headers, next.weight) = (headers.clone(), 0),
            CanaryTraffic::Weight(weight) => next.weight = *weight,
        }
    }

    fn roll_back(&self, next: &mut RolloutProgress, why: &str) {
        let from = &self.plan.from;
        next.since = self.now;
        if self.observed.ready.0 == 0 {
            let text = format!("{why}; but {from} has no ready endpoint, so shares stay as they are");
            (next.phase, next.reason) = (RolloutPhase::Breached, text);
            return;
        }
        (next.phase, next.step, next.weight, next.headers) = (RolloutPhase::RolledBack, 0, 0, Value::Null);
        next.reason = format!("{why}; {from} has all requests again");
    }
}

fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

#[cfg(test)]
mod tests;
