//! Admits requests to an application port within the capacity that it has shown. Deterministic, no I/O.
//!
//! Excess requests wait here, where they can still be dropped when their client disconnects, or are returned unprocessed
//! to a client that has another endpoint. Clients of this region go first, so a failover into it does not hurt them.

use std::{collections::VecDeque, time::Duration};

use super::{
    adaptive::{AdaptiveLimit, AdmittedCall},
    occupancy::Occupancy,
    parallelism::KindRole,
    rejection::RejectionLimit,
};
pub use crate::route::balance::Fallback;
use crate::{route::outcome::RequestKind, traffic::AttemptOutcome};

/// How long a request of this region waits that has a healthy fallback, and one that has a degraded one.
pub const HOLD_MAX: Duration = Duration::from_millis(100);
const DEGRADED_HOLD: Duration = Duration::from_millis(400);
/// Traffic between zones costs money, so without overload only this share of it is redirected.
const REDIRECT_SHARE_MAX: f64 = 0.25;
const REDIRECT_BURST: f64 = 20.0;
/// For this long after a request of this region, those of other regions leave room for the next.
const LOCAL_CLIENT_TIME: Duration = Duration::from_secs(30);
/// A guest with nowhere else to go is returned after this time, or two service times. Local clients could keep it waiting forever, while its
/// own region may have room again.
const GUEST_HOLD: Duration = Duration::from_secs(2);
/// For this long after a client has given up waiting, the newest request goes first. In order of arrival, each would
/// be served only when its client is about to leave.
const NEWEST_FIRST_TIME: Duration = Duration::from_secs(5);
/// A client that leaves sooner has its own reasons.
const GIVE_UP_WAIT_MIN: Duration = Duration::from_millis(200);

/// An application sheds load at once. A 503 after half the usual work, and at least this many seconds, is an error.
const PROCESSING_TIME_MIN: f64 = 0.02;

/// What decides whether an excess request waits or is returned.
#[derive(Clone, Copy, Debug)]
pub struct CallerClass {
    /// The client is in this region.
    pub is_local: bool,
    pub fallback: Fallback,
}

/// A request that the application is processing. Pass it to [`AdmissionGate::finish`].
#[derive(Clone, Copy, Debug)]
pub struct Admission {
    call: AdmittedCall,
    kind: RequestKind,
    /// Its number in the [`Occupancy`], if its kind counts.
    number: Option<u64>,
    /// It exceeds what the application is known to accept, so its rejection says nothing new.
    is_excess: bool,
    is_guest: bool,
    /// Its time at the gate.
    waited: Duration,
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
    /// The same, but only to save it a short wait. That is load balancing, and no sign of overload.
    Redirected,
}

/// The limits of one application port and its waiting requests, each identified by a `W`. All times are relative to one
/// origin.
#[derive(Debug)]
pub struct AdmissionGate<W> {
    queue_limit: AdaptiveLimit,
    rejection_limit: RejectionLimit,
    occupancy: Occupancy,
    /// The requests in flight that are not in the [`Occupancy`] because of their kind.
    uncounted: u32,
    /// The redirected requests beyond their share.
    redirected: f64,
    /// Waiting requests of local and of remote clients, oldest first.
    waiters: [VecDeque<(W, RequestKind, Duration)>; 2],
    local_until: Duration,
    newest_first_until: Duration,
}

impl<W> Default for AdmissionGate<W> {
    fn default() -> Self {
        Self {
            queue_limit: AdaptiveLimit::default(),
            rejection_limit: RejectionLimit::default(),
            occupancy: Occupancy::default(),
            uncounted: 0,
            redirected: 0.0,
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
        let is_spillover = caller.fallback != Fallback::None && !caller.is_local;
        let has_room = self.has_room(kind, is_guest, is_spillover, now);
        let bypasses = self.queue_limit.estimate.role(kind) == KindRole::Bypassing;
        if has_room && !bypasses && caller.fallback == Fallback::Nearby && self.redirects(now) {
            return GateDecision::Redirected;
        }
        if has_room || bypasses {
            return GateDecision::Admitted(self.admit(kind, false, is_guest, now));
        }
        self.enqueue(caller, kind, (waiter, has_left), now)
    }

    #[cold]
    fn enqueue(
        &mut self,
        caller: CallerClass,
        kind: RequestKind,
        (waiter, has_left): (impl FnOnce() -> W, impl Fn(&W) -> bool),
        now: Duration,
    ) -> GateDecision {
        let is_guest = !caller.is_local && now < self.local_until;
        let two_service_times = Duration::from_secs_f64(self.queue_limit.service_time() * 2.0);
        let hold = match caller.fallback {
            Fallback::Healthy if caller.is_local => HOLD_MAX,
            Fallback::Nearby | Fallback::Healthy => return GateDecision::Shed,
            // The wait adds to a round trip, and leaves the fallback less of the client's timeout.
            Fallback::Degraded if !caller.is_local => two_service_times.clamp(HOLD_MAX, DEGRADED_HOLD),
            Fallback::Degraded | Fallback::None => DEGRADED_HOLD,
        };
        let rejects = !self.rejection_limit.has_room(self.occupancy.count(), is_guest, now);
        let capacity = self.rejection_limit.capacity().unwrap_or(self.queue_limit.capacity());
        let waiters = &mut self.waiters[usize::from(!caller.is_local)];
        while waiters.front().is_some_and(|(waiter, ..)| has_left(waiter)) {
            waiters.pop_front();
        }
        // Those behind a patient one are removed before the queue would grow.
        if waiters.len() == waiters.capacity() {
            waiters.retain(|(waiter, ..)| !has_left(waiter));
            waiters.reserve(waiters.len());
        }
        // A request is returned at once if its turn is not expected within half of its hold. A limit from rejections may be
        // far too low, so the wait for its next free place counts too.
        let is_in_time = waiters.len() as f64 + f64::from(rejects) / 2.0 < hold.as_secs_f64() * capacity / 2.0;
        let hold = match caller.fallback {
            Fallback::None if is_guest => Some(GUEST_HOLD.max(two_service_times)),
            // An application that sheds load wants no long queue, so it decides itself.
            Fallback::None if rejects && !is_in_time => {
                return GateDecision::Admitted(self.admit(kind, true, false, now));
            }
            Fallback::None => None,
            _ if is_in_time => Some(hold),
            _ => return GateDecision::Shed,
        };
        waiters.push_back((waiter(), kind, now));
        GateDecision::Queued(hold)
    }

    /// Returns the next waiting request, if there is room for it. Call it after each other method until it returns
    /// `None`, and at least every [`HOLD_MAX`] while a request waits: the limit is lifted when nothing completes.
    pub fn admit_next(&mut self, now: Duration) -> Option<(W, Admission)> {
        let class = self.waiters.iter().position(|waiters| !waiters.is_empty())?;
        let is_guest = class == 1 && now < self.local_until;
        // Guests leave after their hold, so the oldest is always about to.
        let next = match is_guest || self.serves_newest_first(now) {
            true => self.waiters[class].len() - 1,
            false => 0,
        };
        if !self.has_room(self.waiters[class][next].1, is_guest, false, now) {
            return None;
        }
        let (waiter, kind, since) = self.waiters[class].remove(next)?;
        let mut admission = self.admit(kind, false, is_guest, now);
        admission.waited = now.saturating_sub(since);
        Some((waiter, admission))
    }

    /// Records that the client of a waiting request has left after `waited`.
    pub fn record_gave_up(&mut self, waited: Duration, now: Duration) {
        if waited >= GIVE_UP_WAIT_MIN {
            self.newest_first_until = now + NEWEST_FIRST_TIME;
        }
    }

    /// Whether a client has recently given up waiting.
    #[must_use]
    pub fn serves_newest_first(&self, now: Duration) -> bool {
        now < self.newest_first_until
    }

    /// Ends a request when its response begins, so that long responses hold no slot.
    pub fn finish(&mut self, admission: Admission, outcome: AttemptOutcome, now: Duration) {
        self.record_end(admission, outcome, true, now);
    }

    /// The same in a proxy that is short of CPU. Its pauses look like a queue in the application, and must not start a
    /// limit. One that applies already needs every response, or the application would seem to hang.
    pub fn finish_starved(&mut self, admission: Admission, outcome: AttemptOutcome, now: Duration) {
        let is_limited = admission.is_guest || self.queue_limit.is_in_force();
        self.record_end(admission, outcome, is_limited, now);
    }

    fn record_end(&mut self, admission: Admission, outcome: AttemptOutcome, uses_latency: bool, now: Duration) {
        let Admission { call, kind, .. } = admission;
        let was_in_queue = admission.number.is_some_and(|number| self.occupancy.end(number));
        self.uncounted -= u32::from(admission.number.is_none());
        let is_immediate = || {
            now.saturating_sub(call.started).as_secs_f64()
                < PROCESSING_TIME_MIN.max(self.queue_limit.service_time() / 2.0)
        };
        match outcome {
            AttemptOutcome::Rejected if is_immediate() => {
                let is_expected = self.queue_limit.estimate.is_always_rejected(kind) || admission.is_excess;
                self.rejection_limit.record_rejected(call, is_expected, now);
            }
            // It has passed no queue.
            AttemptOutcome::Failed if is_immediate() => {}
            AttemptOutcome::Succeeded | AttemptOutcome::Failed | AttemptOutcome::Rejected => {
                if uses_latency {
                    self.queue_limit.record_kind(kind, call, was_in_queue, now);
                }
                if was_in_queue {
                    self.occupancy.record_response(call.started, now);
                    self.rejection_limit.record_served(call, now);
                }
            }
            AttemptOutcome::Abandoned => {
                self.record_gave_up(admission.waited, now);
                if was_in_queue {
                    self.queue_limit.record_abandoned(call, now);
                }
            }
            AttemptOutcome::InFlight | AttemptOutcome::Shed | AttemptOutcome::Ignored => {}
        }
    }

    /// The responses per second when the application was last saturated.
    #[must_use]
    pub fn learned_capacity(&self) -> Option<f64> {
        self.rejection_limit
            .learned_capacity()
            .or(self.queue_limit.learned_capacity())
    }

    /// Whether a request would wait, and its zone has not sent too many to others.
    fn redirects(&mut self, now: Duration) -> bool {
        let would_wait = self
            .queue_limit
            .nearby_limit(now)
            .is_some_and(|limit| self.occupancy.count() >= limit);
        let redirects = would_wait && self.redirected < REDIRECT_BURST;
        self.redirected = (self.redirected + f64::from(redirects) - REDIRECT_SHARE_MAX).max(0.0);
        redirects
    }

    fn has_room(&mut self, kind: RequestKind, is_guest: bool, is_spillover: bool, now: Duration) -> bool {
        let in_flight = self.occupancy.count();
        let mut limit = self.queue_limit.limit_beside(self.occupancy.guests(), in_flight, now);
        if is_guest || is_spillover && limit.is_some() {
            limit = self.queue_limit.guest_limit(now);
        }
        limit.is_none_or(|limit| in_flight < limit)
            && (self.queue_limit.estimate.is_unlimited(kind) || self.rejection_limit.has_room(in_flight, is_guest, now))
    }

    fn admit(&mut self, kind: RequestKind, is_excess: bool, is_guest: bool, now: Duration) -> Admission {
        let number =
            (self.queue_limit.estimate.role(kind) == KindRole::Queued).then(|| self.occupancy.begin(is_guest, now));
        self.uncounted += u32::from(number.is_none());
        if !self.queue_limit.estimate.is_unlimited(kind) {
            self.rejection_limit.charge(now);
        }
        let call = AdmittedCall {
            started: now,
            // Those that bypass one queue may have another.
            concurrency: self.occupancy.count() + number.map_or(self.uncounted, |_| 0),
        };
        Admission {
            call,
            kind,
            number,
            is_excess,
            is_guest,
            waited: Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests;
