//! Enforces an application port's [`AdaptiveLimit`]. Excess requests wait here, where they can still be dropped when
//! their client disconnects, or returned unprocessed to a client that has another endpoint. Clients of this region go
//! first. A request with nowhere else to go is never rejected.

use std::{collections::VecDeque, time::Duration};

use mesh::{
    quota::adaptive::{AdaptiveLimit, AdmittedCall},
    runtime::clock,
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

/// A request that can go elsewhere waits for this many responses, but no longer than [`HOLD_MAX`].
const HOLD_RESPONSES: u32 = 2;
const HOLD_MAX: Duration = Duration::from_millis(100);

/// What decides whether an excess request waits or is returned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallerClass {
    /// The client is in this region.
    pub(crate) is_local: bool,
    /// The client's proxy will send the request to another endpoint if it is returned.
    pub(crate) can_spill: bool,
}

/// The adaptive concurrency limit of one application port, shared by all worker threads.
pub(crate) struct ConcurrencyGate {
    origin: Instant,
    /// A leaf lock.
    state: Mutex<AdmissionState>,
}

#[derive(Default)]
struct AdmissionState {
    limit: AdaptiveLimit,
    in_flight: u32,
    /// Waiting requests of local and of remote clients, oldest first. `inbound.streams_max` and
    /// `inbound.connections_max` bound their number.
    waiters: [VecDeque<oneshot::Sender<AdmittedCall>>; 2],
}

impl AdmissionState {
    fn admit(&mut self, now: Duration) -> AdmittedCall {
        self.in_flight += 1;
        AdmittedCall {
            started: now,
            concurrency: self.in_flight,
        }
    }

    /// Admits waiting requests while there is room.
    fn wake_waiters(&mut self, now: Duration) {
        while self.waiters.iter().any(|waiters| !waiters.is_empty())
            && self
                .limit
                .current(self.in_flight, now)
                .is_none_or(|limit| self.in_flight < limit)
            && let Some(waiter) = self.waiters.iter_mut().find_map(VecDeque::pop_front)
        {
            if waiter.send(self.admit(now)).is_err() {
                self.in_flight -= 1;
            }
        }
    }
}

/// The result of a request's arrival at the gate.
pub(crate) enum GateEntry<'a> {
    Admitted(ConcurrencyPermit<'a>),
    Queued(QueuedRequest<'a>),
    /// The request is to be returned unprocessed.
    Shed,
}

impl Default for ConcurrencyGate {
    fn default() -> Self {
        Self {
            origin: clock::now(),
            state: Mutex::default(),
        }
    }
}

impl ConcurrencyGate {
    /// `caller` is only called while there is a limit.
    pub(crate) fn enter(&self, caller: impl FnOnce() -> CallerClass) -> GateEntry<'_> {
        let now = self.now();
        let state = &mut *self.state.lock();
        let Some(limit) = state.limit.current(state.in_flight, now) else {
            return GateEntry::Admitted(self.permit(state.admit(now)));
        };
        let caller = caller();
        // Spillover from other regions leaves the last quarter to this region's clients.
        let is_spillover = caller.can_spill && !caller.is_local;
        let share = if is_spillover { (limit * 3).div_ceil(4) } else { limit };
        state.wake_waiters(now);
        if state.in_flight < share {
            return GateEntry::Admitted(self.permit(state.admit(now)));
        }
        let waiters = &mut state.waiters[usize::from(!caller.is_local)];
        while waiters.front().is_some_and(oneshot::Sender::is_closed) {
            waiters.pop_front();
        }
        if is_spillover || caller.can_spill && waiters.len() >= HOLD_RESPONSES as usize {
            return GateEntry::Shed;
        }
        let (sender, admitted) = oneshot::channel();
        waiters.push_back(sender);
        let hold = state
            .limit
            .response_interval()
            .map_or(HOLD_MAX, |interval| interval * HOLD_RESPONSES);
        GateEntry::Queued(QueuedRequest {
            gate: self,
            admitted,
            hold: caller.can_spill.then(|| hold.min(HOLD_MAX)),
        })
    }

    /// See [`AdaptiveLimit::learned_capacity`].
    pub(crate) fn learned_capacity(&self) -> Option<f64> {
        self.state.lock().limit.learned_capacity()
    }

    fn now(&self) -> Duration {
        clock::now().duration_since(self.origin)
    }

    fn permit(&self, call: AdmittedCall) -> ConcurrencyPermit<'_> {
        ConcurrencyPermit {
            gate: self,
            call,
            has_response: false,
        }
    }
}

/// A request that waits for the application to have room. Dropping it gives up its place.
pub(crate) struct QueuedRequest<'a> {
    gate: &'a ConcurrencyGate,
    admitted: oneshot::Receiver<AdmittedCall>,
    /// How long it waits before it is returned; `None` if it has nowhere else to go.
    hold: Option<Duration>,
}

impl<'a> QueuedRequest<'a> {
    /// Returns `None` if the request is to be returned unprocessed.
    pub(crate) async fn wait(mut self) -> Option<ConcurrencyPermit<'a>> {
        loop {
            match tokio::time::timeout(self.hold.unwrap_or(HOLD_MAX), &mut self.admitted).await {
                Ok(call) => return Some(self.gate.permit(call.ok()?)),
                Err(_) if self.hold.is_some() => return None,
                // The limit is lifted when nothing completes, and then no response would wake the waiters.
                Err(_) => self.gate.state.lock().wake_waiters(self.gate.now()),
            }
        }
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        self.admitted.close();
        if let Ok(call) = self.admitted.try_recv() {
            drop(self.gate.permit(call));
        }
    }
}

/// Counts a request as in flight until the application's response headers, so that long responses hold no slot.
pub(crate) struct ConcurrencyPermit<'a> {
    gate: &'a ConcurrencyGate,
    call: AdmittedCall,
    has_response: bool,
}

impl ConcurrencyPermit<'_> {
    pub(crate) fn record_response(mut self) {
        self.has_response = true;
    }
}

impl Drop for ConcurrencyPermit<'_> {
    fn drop(&mut self) {
        let now = self.gate.now();
        let mut state = self.gate.state.lock();
        if self.has_response {
            state.limit.record_response(self.call, now);
        } else {
            state.limit.record_abandoned(self.call, now);
        }
        state.in_flight -= 1;
        state.wake_waiters(now);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const LOCAL: CallerClass = CallerClass {
        is_local: true,
        can_spill: true,
    };
    const REMOTE: CallerClass = CallerClass {
        is_local: false,
        ..LOCAL
    };

    fn last_resort(caller: CallerClass) -> CallerClass {
        CallerClass {
            can_spill: false,
            ..caller
        }
    }

    fn queue(gate: &ConcurrencyGate, caller: CallerClass) -> QueuedRequest<'_> {
        match gate.enter(|| caller) {
            GateEntry::Queued(queued) => queued,
            _ => panic!("{caller:?} must wait"),
        }
    }

    /// Sends twice as many requests as one worker completes until a limit applies. Returns the requests in flight,
    /// which are exactly at the limit.
    async fn overload(gate: &ConcurrencyGate) -> VecDeque<ConcurrencyPermit<'_>> {
        let mut permits = VecDeque::new();
        for step in 0..500 {
            let GateEntry::Admitted(permit) = gate.enter(|| LOCAL) else {
                break;
            };
            permits.push_back(permit);
            tokio::time::advance(Duration::from_millis(10)).await;
            if step % 2 == 1 {
                permits.pop_front().unwrap().record_response();
            }
        }
        let limit = gate.state.lock().limit.current(1, gate.now());
        let excess = permits.split_off(limit.expect("the overload is detected") as usize);
        excess.into_iter().for_each(ConcurrencyPermit::record_response);
        permits
    }

    #[tokio::test(start_paused = true)]
    async fn excess_is_returned_only_to_clients_with_an_alternative() {
        let gate = ConcurrencyGate::default();
        let mut permits = overload(&gate).await;
        assert!(matches!(gate.enter(|| REMOTE), GateEntry::Shed));
        assert!(queue(&gate, LOCAL).wait().await.is_none());
        let mut waiting = Box::pin(queue(&gate, last_resort(LOCAL)).wait());
        assert!(tokio::time::timeout(HOLD_MAX * 3, &mut waiting).await.is_err());
        permits.pop_front().unwrap().record_response();
        assert!(waiting.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn local_clients_go_first_and_abandoned_requests_take_no_slot() {
        let gate = ConcurrencyGate::default();
        let mut permits = overload(&gate).await;
        let mut remote = Box::pin(queue(&gate, last_resort(REMOTE)).wait());
        let abandoned = queue(&gate, last_resort(LOCAL));
        let local = queue(&gate, last_resort(LOCAL));
        permits.pop_front().unwrap().record_response();
        drop(abandoned);
        let permit = local.wait().now_or_never().flatten().unwrap();
        assert!((&mut remote).now_or_never().is_none());
        drop(permit);
        assert!(remote.await.is_some());
        drop(permits);
        assert_eq!(gate.state.lock().in_flight, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_request_is_admitted_when_the_others_never_complete() {
        let gate = ConcurrencyGate::default();
        let _permits = overload(&gate).await;
        assert!(queue(&gate, last_resort(LOCAL)).wait().await.is_some());
    }
}
