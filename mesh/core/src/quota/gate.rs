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
/// A guest with nowhere else to go is returned after this time. Local clients could keep it waiting forever, while its
/// own region may have room again.
const GUEST_HOLD: Duration = Duration::from_secs(2);
/// For this long after a client has given up waiting, the newest request goes first. In order of arrival, each would
/// be served only when its client is about to leave.
const NEWEST_FIRST_TIME: Duration = Duration::from_secs(5);
/// A client that leaves sooner has its own reasons.
const GIVE_UP_WAIT_MIN: Duration = Duration::from_millis(200);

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
    /// It waits for [`AdmissionGate::admit_next`], and is returned after this time, if there is one.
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
    /// Waiting requests of local and of remote clients, oldest first.
    waiters: [VecDeque<(W, RequestKind)>; 2],
    local_until: Duration,
    newest_first_until: Duration,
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
            newest_first_until: Duration::ZERO,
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
        while waiters.front().is_some_and(|(waiter, _)| has_left(waiter)) {
            waiters.pop_front();
        }
        // Those behind a patient one are removed before the queue would grow.
        if waiters.len() == waiters.capacity() {
            waiters.retain(|(waiter, _)| !has_left(waiter));
            waiters.reserve(waiters.len());
        }
        if is_spillover || caller.can_spill && waiters.len() >= HOLD_RESPONSES as usize {
            return GateDecision::Shed;
        }
        waiters.push_back((waiter(), kind));
        let interval = self.queue_limit.response_interval();
        let hold = interval.map_or(HOLD_MAX, |interval| HOLD_MAX.min(interval * HOLD_RESPONSES));
        GateDecision::Queued(caller.can_spill.then_some(hold).or(is_guest.then_some(GUEST_HOLD)))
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
        // Guests leave after their hold, so the oldest is always about to.
        let (waiter, kind) = match is_guest || now < self.newest_first_until {
            true => waiters.pop_back()?,
            false => waiters.pop_front()?,
        };
        Some((waiter, self.admit(kind, false, is_guest, now)))
    }

    /// Records that the client of a waiting request has left after `waited`.
    pub fn record_gave_up(&mut self, waited: Duration, now: Duration) {
        if waited >= GIVE_UP_WAIT_MIN {
            self.newest_first_until = now + NEWEST_FIRST_TIME;
        }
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
                let (guests, unloaded) = (&mut self.queue_limit.guests, self.bypass.unloaded_latency(kind));
                guests.record_response(call.concurrency, latency.as_secs_f64(), unloaded);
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
mod tests;
