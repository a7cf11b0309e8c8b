//! What comes next in a rollout, and why. Never goes on without enough requests to the new version; goes back as soon as they show that an
//! objective cannot hold. Pure.

use std::{collections::BTreeMap, time::Duration};

use mesh::{
    model::{RegionId, Timestamp},
    rules::rollout::{OnBreach, Order, Phase, Progress, Rollout, Share, Verdict},
    traffic::Counts,
};
use serde_json::Value;

/// What an operator ordered last.
#[derive(Clone, Debug)]
pub(super) struct Ordered {
    /// Grows with each order.
    pub(super) number: u64,
    pub(super) order: Order,
    pub(super) by: String,
}

/// What is known of the two versions.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    /// Why it cannot begin.
    pub(super) blocked: Option<String>,
    /// Ready endpoints of the old version, and of the new one.
    pub(super) ready: (usize, usize),
    /// Requests to the new version since the step began.
    pub(super) step: Counts,
    /// And lately: in a long step what is new would drown.
    pub(super) lately: Counts,
    /// The same by the region that served them: a small one would drown, too.
    pub(super) by_region: BTreeMap<Box<str>, Counts>,
    /// The region that goes first, and where it stands, if this one can see that.
    pub(super) ahead: Option<(RegionId, Option<Progress>)>,
}

/// All that is needed.
pub(super) struct Facts<'a> {
    pub(super) plan: &'a Rollout,
    /// Of the plan's object.
    pub(super) generation: u64,
    pub(super) state: Option<&'a Progress>,
    pub(super) ordered: Option<&'a Ordered>,
    pub(super) seen: &'a Seen,
    pub(super) now: Timestamp,
}

/// The next state; the same as before when nothing is due.
pub(super) fn decide(facts: &Facts<'_>) -> Progress {
    let mut next = facts.take_up();
    facts.obey(&mut next);
    // What was measured is of the step in which the rollout was before.
    if facts
        .state
        .is_some_and(|state| (state.step, state.since) == (next.step, next.since))
    {
        facts.guard(&mut next);
    }
    facts.advance(&mut next);
    next
}

impl Facts<'_> {
    /// The state as it was, or the beginning: for other versions, and for a plan that was changed after it had failed.
    fn take_up(&self) -> Progress {
        let plan = self.plan;
        let goes_on = |state: &&Progress| {
            let is_same = (&state.service, &state.from, &state.to) == (&plan.service, &plan.from, &plan.to);
            is_same && (state.generation == self.generation || state.phase != Phase::RolledBack)
        };
        let Some(state) = self.state.filter(goes_on) else {
            return Progress {
                service: plan.service.clone(),
                from: plan.from.clone(),
                to: plan.to.clone(),
                generation: self.generation,
                phase: Phase::Waiting,
                step: 0,
                since: self.now,
                weight: 0,
                headers: Value::Null,
                // Orders for what was before are not for this.
                obeyed: self.ordered.map_or(0, |ordered| ordered.number),
                reason: String::new(),
            };
        };
        let mut next = state.clone();
        if next.generation != self.generation {
            next.generation = self.generation;
            next.step = next.step.min(plan.steps.len());
            if next.step > 0 && matches!(next.phase, Phase::Progressing | Phase::Paused) {
                self.share(&mut next);
            }
        }
        next
    }

    fn obey(&self, next: &mut Progress) {
        let Some(Ordered { number, order, by }) = self.ordered.filter(|ordered| ordered.number > next.obeyed) else {
            return;
        };
        next.obeyed = *number;
        match (order, next.phase) {
            (Order::Pause, Phase::Progressing) => {
                (next.phase, next.reason) = (Phase::Paused, format!("paused by {by}"));
            }
            (Order::Resume, Phase::Paused) => {
                (next.phase, next.reason) = (Phase::Progressing, format!("resumed by {by}"));
            }
            // What was measured before does not count any more.
            (Order::Resume, Phase::Breached) => self.enter(next, next.step, &format!("resumed by {by}")),
            (Order::Resume, Phase::RolledBack) if self.awaited().is_some() => next.phase = Phase::Progressing,
            (Order::Resume, Phase::RolledBack) => self.enter(next, 1, &format!("resumed by {by}")),
            (Order::Promote, Phase::Progressing | Phase::Paused | Phase::Breached) if self.seen.ready.1 == 0 => {
                next.reason = format!("not promoted: {} has no ready endpoint", self.plan.to);
            }
            (Order::Promote, Phase::Progressing | Phase::Paused | Phase::Breached) => {
                self.enter(next, next.step + 1, &format!("promoted by {by}"));
            }
            (Order::Abort, Phase::Progressing | Phase::Paused | Phase::Breached | Phase::Done) => {
                self.go_back(next, &format!("aborted by {by}"));
            }
            _ => {}
        }
    }

    /// Looks whether the objectives hold.
    fn guard(&self, next: &mut Progress) {
        let (plan, seen) = (self.plan, self.seen);
        if next.step == 0 || !matches!(next.phase, Phase::Progressing | Phase::Paused) {
            return;
        }
        let breach = |counts| match plan.objectives.judge(counts) {
            Verdict::Breached(why) => Some(why),
            Verdict::Good | Verdict::Few => None,
        };
        // The few requests that reach a far region are often last tries, which fail everywhere.
        let mut regions = seen
            .by_region
            .iter()
            .filter(|(region, counts)| !region.is_empty() && counts.requests() >= plan.objectives.requests_min);
        let in_region = regions.find_map(|(region, counts)| Some(format!("in {region}, {}", breach(counts)?)));
        let breach = breach(&seen.lately).or_else(|| breach(&seen.step)).or(in_region);
        let breach = if seen.ready.1 == 0 {
            Some("it has no ready endpoint".to_owned())
        } else {
            breach
        };
        let Some(why) = breach else { return };
        let why = format!("{} in step {}: {why}", plan.to, next.step);
        match plan.on_breach {
            OnBreach::Rollback => self.go_back(next, &why),
            OnBreach::Pause => (next.phase, next.since, next.reason) = (Phase::Breached, self.now, why),
        }
    }

    fn advance(&self, next: &mut Progress) {
        let (plan, seen) = (self.plan, self.seen);
        if next.phase == Phase::Waiting {
            if let Some(why) = &seen.blocked {
                next.reason.clone_from(why);
                return;
            }
            if seen.ready.0 == 0 {
                next.reason = format!(
                    "{} has no ready endpoint, so there is nothing to change from",
                    plan.from
                );
                return;
            }
            next.phase = Phase::Progressing;
        }
        if next.phase != Phase::Progressing {
            return;
        }
        let Some(step) = next.step.checked_sub(1).and_then(|at| plan.steps.get(at)) else {
            match self.awaited() {
                Some(what) => next.reason = format!("waits for {what}; {} has all requests", plan.from),
                None => self.enter(next, 1, &format!("{} is ready", plan.to)),
            }
            return;
        };
        if self.now.since(next.since) < step.hold {
            return;
        }
        let requests = seen.step.requests();
        if plan.objectives.judge(&seen.step) == Verdict::Good {
            let why = format!(
                "{} held step {} for {} with {requests} requests, {} of them failed",
                plan.to,
                next.step,
                shown(self.now.since(next.since)),
                seen.step.failures(),
            );
            self.enter(next, next.step + 1, &why);
        } else {
            next.reason = format!(
                "step {} has lasted long enough; it waits until {} has had {} requests",
                next.step, plan.to, plan.objectives.requests_min
            );
        }
    }

    /// What is missing for the first step.
    fn awaited(&self) -> Option<String> {
        let Rollout { service, to, .. } = self.plan;
        if let Some((region, state)) = &self.seen.ahead {
            match state.as_ref().filter(|state| state.to == *to).map(|state| state.phase) {
                Some(Phase::Done) => {}
                Some(phase) => return Some(format!("region {region}, where the rollout is {}", phase.word())),
                None => {
                    return Some(format!(
                        "region {region}: check that it is a peer, apply the same Rollout there, and export {service} from there to this region"
                    ));
                }
            }
        }
        (self.seen.ready.1 == 0).then(|| format!("a ready endpoint of {to}"))
    }

    fn enter(&self, next: &mut Progress, step: usize, why: &str) {
        let steps = self.plan.steps.len();
        next.since = self.now;
        if step > steps {
            (next.phase, next.weight, next.headers) = (Phase::Done, 100, Value::Null);
            next.reason = format!("{why}; {} has all requests", self.plan.to);
            return;
        }
        (next.phase, next.step) = (Phase::Progressing, step.max(1));
        self.share(next);
        next.reason = format!("step {} of {steps} began: {why}", next.step);
    }

    /// Gives the new version what the step says.
    fn share(&self, next: &mut Progress) {
        match &self.plan.steps[next.step - 1].share {
            Share::Headers(headers) => (next.headers, next.weight) = (headers.clone(), 0),
            Share::Weight(weight) => next.weight = *weight,
        }
    }

    fn go_back(&self, next: &mut Progress, why: &str) {
        next.since = self.now;
        if self.seen.ready.0 == 0 {
            let text = format!(
                "{why}; but {} has no ready endpoint, so shares stay as they are",
                self.plan.from
            );
            (next.phase, next.reason) = (Phase::Breached, text);
            return;
        }
        (next.phase, next.step, next.weight, next.headers) = (Phase::RolledBack, 0, 0, Value::Null);
        next.reason = format!("{why}; {} has all requests again", self.plan.from);
    }
}

fn shown(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}

#[cfg(test)]
mod tests;
