//! Admits requests to an application port within the capacity that it has shown. Deterministic, no I/O.
//!
//! Excess requests wait here, where they can still be dropped when their client disconnects, or are returned unprocessed
//! to a client that has another endpoint. Clients of this region go first, so a failover into it does not hurt them.

use std::{collections::VecDeque, time::Duration};

use super::{
    adaptive::{AdaptiveLimit, AdmittedCall},
    bypass::BypassDetector,
    occupancy::Occupancy,
    rejection::RejectionLimit,
};
use crate::{route::outcome::RequestKind, traffic::AttemptOutcome};

/// A request that can go elsewhere waits for this many responses, but no longer than [`HOLD_MAX`].
const HOLD_RESPONSES: u32 = 2;
pub const HOLD_MAX: Duration = Duration::from_millis(100);
/// For this long after a request of this region, those of other regions leave room for the next.
const LOCAL_CLIENT_TIME: Duration = Duration::from_secs(30);
/// While the oldest request has waited longer, the newest goes first. In order of arrival, each would be served only
/// when its client is about to leave.
const IN_ORDER_WAIT_MAX: Duration = Duration::from_millis(200);

/// What decides whether an excess request waits or is returned.
#[derive(Clone, Copy, Debug)]
pub struct CallerClass {
    /// The client is in this region.
    pub is_local: bool,
    /// The client's proxy will send the request to another endpoint if it is returned.
    pub can_spill: bool,
}

/// A request that the application is processing. Pass it to [`AdmissionGate::finish`].
#[derive(Clone, Copy, Debug)]
pub struct Admission {
    call: AdmittedCall,
    kind: RequestKind,
    /// Its number in the [`Occupancy`], unless it bypasses the queue.
    number: Option<u64>,
    /// It exceeds what the application is known to accept, so its rejection says nothing new.
    is_excess: bool,
    is_guest: bool,
}

impl Admission {
    /// Whether it comes from another region, and yields to the clients of this one.
    #[must_use]
    pub fn is_guest(&self) -> bool {
        self.is_guest
    }
}

/// The result of a request's arrival.
#[derive(Clone, Copy, Debug)]
pub enum GateDecision {
    Admitted(Admission),
    /// It waits for [`AdmissionGate::admit_next`], and is returned after this time unless it has nowhere else to go.
    Queued(Option<Duration>),
    /// It is to be returned unprocessed.
    Shed,
}

/// The limits of one application port and its waiting requests, each identified by a `W`. All times are relative to one
/// origin.
#[derive(Debug)]
pub struct AdmissionGate<W> {
    queue_limit: AdaptiveLimit,
    rejection_limit: RejectionLimit,
    occupancy: Occupancy,
    bypass: BypassDetector,
    /// Waiting requests of local and of remote clients with their arrival, oldest first.
    waiters: [VecDeque<(W, RequestKind, Duration)>; 2],
    local_until: Duration,
}

impl<W> Default for AdmissionGate<W> {
    fn default() -> Self {
        Self {
            queue_limit: AdaptiveLimit::default(),
            rejection_limit: RejectionLimit::default(),
            occupancy: Occupancy::default(),
            bypass: BypassDetector::default(),
            waiters: Default::default(),
            local_until: Duration::ZERO,
        }
    }
}

impl<W> AdmissionGate<W> {
    /// `waiter` is only called if the request is queued. `has_left` tells the waiters that no longer wait.
    pub fn enter(
        &mut self,
        caller: CallerClass,
        kind: RequestKind,
        (waiter, has_left): (impl FnOnce() -> W, impl Fn(&W) -> bool),
        now: Duration,
    ) -> GateDecision {
        if caller.is_local {
            self.local_until = now + LOCAL_CLIENT_TIME;
        }
        let is_guest = !caller.is_local && now < self.local_until;
        let is_excess = !self.rejection_limit.has_room(self.occupancy.count(), is_guest, now);
        // An application that sheds load wants no queue, so it gets the other excess requests and decides itself.
        if is_excess && caller.can_spill {
            return GateDecision::Shed;
        }
        let is_spillover = caller.can_spill && !caller.is_local;
        if self.has_room(is_guest, is_spillover, now) || !caller.can_spill && self.bypass.bypasses(kind, now) {
            return GateDecision::Admitted(self.admit(kind, is_excess, is_guest, now));
        }
        let waiters = &mut self.waiters[usize::from(!caller.is_local)];
        while waiters.front().is_some_and(|(waiter, ..)| has_left(waiter)) {
            waiters.pop_front();
        }
        if is_spillover || caller.can_spill && waiters.len() >= HOLD_RESPONSES as usize {
            return GateDecision::Shed;
        }
        waiters.push_back((waiter(), kind, now));
        let interval = self.queue_limit.response_interval();
        let hold = interval.map_or(HOLD_MAX, |interval| HOLD_MAX.min(interval * HOLD_RESPONSES));
        GateDecision::Queued(caller.can_spill.then_some(hold))
    }

    /// Returns the next waiting request, if there is room for it. Call it after each other method until it returns
    /// `None`, and at least every [`HOLD_MAX`] while a request waits: the limit is lifted when nothing completes.
    pub fn admit_next(&mut self, now: Duration) -> Option<(W, Admission)> {
        let class = self.waiters.iter().position(|waiters| !waiters.is_empty())?;
        let is_guest = class == 1 && now < self.local_until;
        if !self.has_room(is_guest, false, now) {
            return None;
        }
        let waiters = &mut self.waiters[class];
        let (.., oldest) = waiters.front()?;
        let (waiter, kind, _) = match now > *oldest + IN_ORDER_WAIT_MAX {
            true => waiters.pop_back()?,
            false => waiters.pop_front()?,
        };
        Some((waiter, self.admit(kind, false, is_guest, now)))
    }

    /// Ends a request when its response begins, so that long responses hold no slot.
    pub fn finish(&mut self, admission: Admission, mut outcome: AttemptOutcome, now: Duration) {
        let Admission { call, kind, .. } = admission;
        let latency = now.saturating_sub(call.started);
        match outcome {
            AttemptOutcome::Succeeded => self.bypass.record_success(kind, latency, now),
            // An application sheds load at once. A 503 after the usual work is an error.
            AttemptOutcome::Rejected if self.bypass.was_processed(kind, latency) => outcome = AttemptOutcome::Failed,
            _ => {}
        }
        let was_in_queue = admission.number.is_some_and(|number| self.occupancy.end(number));
        match outcome {
            _ if self.bypass.bypasses(kind, now) => {}
            AttemptOutcome::Succeeded | AttemptOutcome::Failed if was_in_queue => {
                self.occupancy.record_response(call.started, now);
                self.queue_limit.record_response(call, now);
            }
            AttemptOutcome::Succeeded => self.occupancy.record_response(call.started, now),
            AttemptOutcome::Abandoned if was_in_queue => self.queue_limit.record_abandoned(call, now),
            _ => {}
        }
        if matches!(outcome, AttemptOutcome::Succeeded | AttemptOutcome::Rejected) && !admission.is_excess {
            self.rejection_limit
                .record(call, outcome == AttemptOutcome::Rejected, now);
        }
    }

    /// The responses per second when the application was last saturated.
    #[must_use]
    pub fn learned_capacity(&self) -> Option<f64> {
        self.rejection_limit
            .learned_capacity()
            .or(self.queue_limit.learned_capacity())
    }

    fn has_room(&mut self, is_guest: bool, is_spillover: bool, now: Duration) -> bool {
        let in_flight = self.occupancy.count();
        let has_short_queue = match self.queue_limit.current(in_flight, now) {
            // The last quarter is left to this region's clients.
            Some(limit) if is_guest || is_spillover => in_flight < (limit * 3).div_ceil(4),
            Some(limit) => in_flight < limit,
            None => !is_guest || self.queue_limit.has_room_for_guest(in_flight, now),
        };
        has_short_queue
            && match is_guest {
                true => self.rejection_limit.has_room(in_flight, true, now),
                // Where guests have taken the last worker, a request waits for one of them instead of being rejected.
                false => self.occupancy.guests() == 0 || !self.rejection_limit.is_busy(in_flight),
            }
    }

    fn admit(&mut self, kind: RequestKind, is_excess: bool, is_guest: bool, now: Duration) -> Admission {
        let number = (!self.bypass.bypasses(kind, now)).then(|| self.occupancy.begin(is_guest, now));
        self.rejection_limit.charge(is_guest);
        let call = AdmittedCall {
            started: now,
            concurrency: self.occupancy.count(),
        };
        Admission {
            call,
            kind,
            number,
            is_excess,
            is_guest,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: CallerClass = CallerClass {
        is_local: true,
        can_spill: true,
    };
    const REMOTE: CallerClass = CallerClass {
        is_local: false,
        ..LOCAL
    };
    const STEP: Duration = Duration::from_millis(5);

    fn enter(gate: &mut AdmissionGate<()>, caller: CallerClass, now: Duration) -> Option<Admission> {
        match gate.enter(caller, RequestKind::default(), (|| (), |()| false), now) {
            GateDecision::Admitted(admission) => Some(admission),
            _ => None,
        }
    }

    /// Sends 200 requests per second for 20 s, which the application ends at once as `respond` says. Returns how many
    /// were served, rejected and shed in the last 10 s.
    fn run(gate: &mut AdmissionGate<()>, mut respond: impl FnMut(Duration) -> AttemptOutcome) -> [usize; 3] {
        let send = |step| {
            let now = STEP * step;
            let Some(admission) = enter(gate, LOCAL, now) else {
                return AttemptOutcome::Shed;
            };
            let outcome = respond(now);
            gate.finish(admission, outcome, now + STEP / 2);
            outcome
        };
        let outcomes: Vec<_> = (0..4_000).map(send).collect();
        [
            AttemptOutcome::Succeeded,
            AttemptOutcome::Rejected,
            AttemptOutcome::Shed,
        ]
        .map(|outcome| outcomes[2_000..].iter().filter(|it| **it == outcome).count())
    }

    #[test]
    fn excess_of_a_rate_limited_application_is_shed_for_it() {
        let mut due = Duration::ZERO;
        // It serves 100 per second, in bursts of up to ten.
        let [served, rejected, _] = run(&mut AdmissionGate::default(), |now| match now + STEP * 20 >= due {
            true => {
                due = due.max(now) + STEP * 2;
                AttemptOutcome::Succeeded
            }
            false => AttemptOutcome::Rejected,
        });
        assert!(served > 850 && rejected < 20, "{served} served, {rejected} rejected");
    }

    #[test]
    fn rejections_that_do_not_depend_on_load_set_no_lasting_limit() {
        let random = &mut fastrand::Rng::with_seed(1);
        let outcomes = [AttemptOutcome::Succeeded, AttemptOutcome::Rejected];
        let [.., shed] = run(&mut AdmissionGate::default(), |_| {
            outcomes[usize::from(random.f64() < 0.3)]
        });
        assert_eq!(shed, 0);
    }

    #[test]
    fn guests_cause_only_a_short_queue_unless_the_application_hangs() {
        let (mut gate, now) = (AdmissionGate::default(), Duration::from_secs(20));
        assert_eq!(run(&mut gate, |_| AttemptOutcome::Succeeded), [2_000, 0, 0]);
        let guests = (0..1_000).map_while(|_| enter(&mut gate, REMOTE, now)).count();
        assert!((30..60).contains(&guests), "{guests} guests at 200 requests per second");
        assert!(enter(&mut gate, LOCAL, now).is_some());
        assert!(enter(&mut gate, REMOTE, now + Duration::from_secs(2)).is_some_and(|it| it.is_guest()));
    }

    #[test]
    fn remote_clients_are_no_guests_where_there_are_no_local_ones() {
        let mut gate = AdmissionGate::default();
        assert!((0..1_000).all(|_| enter(&mut gate, REMOTE, STEP).is_some_and(|it| !it.is_guest())));
    }
}
