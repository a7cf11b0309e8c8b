//! Shares an application port's [`AdmissionGate`] between the worker threads, and lets requests wait at it.

use std::{sync::Arc, time::Duration};

pub(crate) use mesh::quota::gate::{CallerClass, Fallback};
use mesh::{
    quota::gate::{Admission, AdmissionGate, GateDecision, HOLD_MAX},
    route::outcome::RequestKind,
    runtime::{TaskSupervisor, clock},
    traffic::AttemptOutcome,
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::starvation::StarvationMonitor;

/// `inbound.streams_max` and `inbound.connections_max` bound the number of waiters.
type Gate = AdmissionGate<oneshot::Sender<Admission>>;

/// The adaptive limits of one application port.
pub(crate) struct ConcurrencyGate {
    origin: Instant,
    /// A leaf lock.
    state: Mutex<Gate>,
    starvation: Arc<StarvationMonitor>,
}

/// Admits waiting requests while there is room.
fn wake_waiters(gate: &mut Gate, now: Duration) {
    while let Some((waiter, admission)) = gate.admit_next(now) {
        if waiter.send(admission).is_err() {
            gate.finish(admission, AttemptOutcome::Ignored, now);
        }
    }
}

/// The result of a request's arrival at the gate.
pub(crate) enum GateEntry<'a> {
    Admitted(ConcurrencyPermit<'a>),
    Queued(QueuedRequest<'a>),
    /// The request is to be returned unprocessed.
    Shed,
    /// See [`GateDecision::Redirected`].
    Redirected,
}

impl ConcurrencyGate {
    pub(crate) fn new(tasks: TaskSupervisor) -> Self {
        Self {
            origin: clock::now(),
            state: Mutex::default(),
            starvation: StarvationMonitor::new(tasks),
        }
    }

    pub(crate) fn enter(&self, caller: CallerClass, kind: RequestKind) -> GateEntry<'_> {
        let (now, mut receiver) = (self.now(), None);
        let waiter = || {
            let (sender, admitted) = oneshot::channel();
            receiver = Some(admitted);
            sender
        };
        self.starvation.record_arrival(self.origin + now);
        let gate = &mut *self.state.lock();
        wake_waiters(gate, now);
        let decision = gate.enter(caller, kind, (waiter, oneshot::Sender::is_closed), now);
        match (decision, receiver) {
            (GateDecision::Admitted(admission), _) => GateEntry::Admitted(self.permit(admission)),
            (GateDecision::Queued(hold), Some(admitted)) => GateEntry::Queued(QueuedRequest {
                gate: self,
                admitted,
                hold,
                since: now,
            }),
            (GateDecision::Redirected, _) => GateEntry::Redirected,
            (GateDecision::Shed | GateDecision::Queued(_), _) => GateEntry::Shed,
        }
    }

    /// See [`AdmissionGate::learned_capacity`].
    pub(crate) fn learned_capacity(&self) -> Option<f64> {
        self.state.lock().learned_capacity()
    }

    /// Records a request that no adaptive limit applies to.
    pub(crate) fn pass(&self) {
        self.starvation.record_arrival(clock::now());
    }

    /// Whether this proxy has recently been short of CPU.
    pub(crate) fn is_starved(&self) -> bool {
        self.starvation.is_starved(clock::now())
    }

    /// See [`AdmissionGate::record_gave_up`].
    pub(super) fn record_gave_up(&self, waited: Duration) {
        self.state.lock().record_gave_up(waited, self.now());
    }

    /// See [`AdmissionGate::serves_newest_first`].
    pub(super) fn serves_newest_first(&self) -> bool {
        self.state.lock().serves_newest_first(self.now())
    }

    fn now(&self) -> Duration {
        clock::now().duration_since(self.origin)
    }

    fn permit(&self, admission: Admission) -> ConcurrencyPermit<'_> {
        ConcurrencyPermit {
            gate: self,
            admission,
            outcome: AttemptOutcome::Abandoned,
        }
    }
}

/// A request that waits for the application to have room. Dropping it gives up its place.
pub(crate) struct QueuedRequest<'a> {
    gate: &'a ConcurrencyGate,
    admitted: oneshot::Receiver<Admission>,
    /// How long it waits before it is returned; `None` until its client leaves.
    hold: Option<Duration>,
    since: Duration,
}

impl<'a> QueuedRequest<'a> {
    /// Returns `None` if the request is to be returned unprocessed.
    pub(crate) async fn wait(mut self) -> Option<ConcurrencyPermit<'a>> {
        loop {
            let pause = self.hold.map_or(HOLD_MAX, |hold| hold.min(HOLD_MAX));
            match tokio::time::timeout(pause, &mut self.admitted).await {
                Ok(admission) => return Some(self.gate.permit(admission.ok()?)),
                Err(_) if self.hold.is_some_and(|hold| self.gate.now() >= self.since + hold) => return None,
                Err(_) => wake_waiters(&mut self.gate.state.lock(), self.gate.now()),
            }
        }
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        if self.admitted.is_terminated() {
            return;
        }
        self.admitted.close();
        match self.admitted.try_recv() {
            Ok(admission) => self.gate.permit(admission).finish(AttemptOutcome::Ignored),
            Err(_) if self.hold.is_some() => {}
            Err(_) => self.gate.record_gave_up(self.gate.now() - self.since),
        }
    }
}

/// Counts a request as in flight until the application's response headers. It counts as abandoned if it is dropped sooner.
pub(crate) struct ConcurrencyPermit<'a> {
    gate: &'a ConcurrencyGate,
    admission: Admission,
    outcome: AttemptOutcome,
}

impl ConcurrencyPermit<'_> {
    pub(crate) fn is_guest(&self) -> bool {
        self.admission.is_guest()
    }

    pub(crate) fn finish(mut self, outcome: AttemptOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for ConcurrencyPermit<'_> {
    fn drop(&mut self) {
        let now = self.gate.now();
        let is_starved = self.gate.starvation.is_starved(self.gate.origin + now);
        let gate = &mut *self.gate.state.lock();
        if is_starved {
            gate.finish_starved(self.admission, self.outcome, now);
        } else {
            gate.finish(self.admission, self.outcome, now);
        }
        wake_waiters(gate, now);
    }
}

#[cfg(test)]
impl ConcurrencyGate {
    pub(super) fn assume_starved(&self, is_starved: bool) {
        self.starvation.assume(is_starved);
    }

    /// A gate whose application has so far served one `GET /` at a time. Real latencies would depend on the machine.
    pub(super) fn for_single_worker(tasks: TaskSupervisor) -> Self {
        let (mut gate, mut now) = (Self::new(tasks), Duration::ZERO);
        let caller = CallerClass {
            is_local: true,
            fallback: Fallback::None,
        };
        let (state, kind) = (gate.state.get_mut(), RequestKind::new("GET", "/"));
        for _ in 0..5 {
            let waiter = (|| oneshot::channel().0, oneshot::Sender::is_closed);
            for decision in [(); 4].map(|()| state.enter(caller, kind, waiter, now)) {
                let GateDecision::Admitted(admission) = decision else {
                    panic!("a burst must pass")
                };
                now += Duration::from_secs(2);
                state.finish(admission, AttemptOutcome::Succeeded, now);
            }
        }
        gate.origin -= now;
        gate
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use futures_util::FutureExt;
    use tokio::time::{advance, sleep};

    use super::*;

    const LOCAL: CallerClass = CallerClass {
        is_local: true,
        fallback: Fallback::Healthy,
    };
    const REMOTE: CallerClass = CallerClass {
        is_local: false,
        ..LOCAL
    };

    fn last_resort(caller: CallerClass) -> CallerClass {
        CallerClass {
            fallback: Fallback::None,
            ..caller
        }
    }

    fn queue(gate: &ConcurrencyGate, caller: CallerClass) -> QueuedRequest<'_> {
        match gate.enter(caller, RequestKind::default()) {
            GateEntry::Queued(queued) => queued,
            _ => panic!("{caller:?} must wait"),
        }
    }

    /// Sends twice as many requests as one worker completes until a limit applies. Returns the requests in flight,
    /// which are exactly at the limit.
    async fn overload(gate: &ConcurrencyGate) -> VecDeque<ConcurrencyPermit<'_>> {
        let mut permits = VecDeque::new();
        for step in 0..500 {
            let GateEntry::Admitted(permit) = gate.enter(LOCAL, RequestKind::default()) else {
                break;
            };
            permits.push_back(permit);
            advance(Duration::from_millis(10)).await;
            if step % 2 == 1 {
                permits.pop_front().unwrap().finish(AttemptOutcome::Succeeded);
            }
        }
        for _ in 0..permits.len() {
            permits.pop_back().unwrap().finish(AttemptOutcome::Ignored);
            if let GateEntry::Admitted(permit) = gate.enter(LOCAL, RequestKind::default()) {
                permits.push_back(permit);
                break;
            }
        }
        permits
    }

    /// Whether a limit applies when two requests arrive for each that completes.
    async fn is_limited_with(wait: impl AsyncFn(Duration), outcome: AttemptOutcome) -> bool {
        let gate = ConcurrencyGate::new(TaskSupervisor::default());
        let mut permits = VecDeque::new();
        for _ in 0..200 {
            for _ in 0..2 {
                match gate.enter(LOCAL, RequestKind::default()) {
                    GateEntry::Admitted(permit) => permits.push_back(permit),
                    _ => return true,
                }
            }
            wait(Duration::from_millis(70)).await;
            permits.pop_front().unwrap().finish(outcome);
        }
        false
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_of_the_proxy_are_no_overload() {
        use AttemptOutcome::{Failed, Rejected, Succeeded};
        for outcome in [Succeeded, Failed, Rejected] {
            // Timers fire on time during a sleep, and late after an advance.
            assert!(is_limited_with(sleep, outcome).await, "{outcome:?}");
            assert!(!is_limited_with(advance, outcome).await, "{outcome:?}");
        }
    }

    fn admit(gate: &ConcurrencyGate) -> ConcurrencyPermit<'_> {
        match gate.enter(LOCAL, RequestKind::default()) {
            GateEntry::Admitted(permit) => permit,
            _ => panic!("a local request was held back"),
        }
    }

    /// Returns a gate that has served some requests, and has had enough CPU so far.
    async fn build_warm_gate() -> ConcurrencyGate {
        let gate = ConcurrencyGate::new(TaskSupervisor::default());
        for _ in 0..20 {
            let permit = admit(&gate);
            sleep(Duration::from_millis(70)).await;
            permit.finish(AttemptOutcome::Succeeded);
        }
        gate
    }

    #[tokio::test(start_paused = true)]
    async fn returned_guests_do_not_make_pauses_an_overload() {
        let gate = build_warm_gate().await;
        let (mut permits, mut returned) = (VecDeque::new(), 0);
        for _ in 0..200 {
            permits.extend([admit(&gate), admit(&gate)]);
            match gate.enter(REMOTE, RequestKind::default()) {
                GateEntry::Admitted(guest) => guest.finish(AttemptOutcome::Ignored),
                _ => returned += 1,
            }
            advance(Duration::from_millis(70)).await;
            permits.pop_front().unwrap().finish(AttemptOutcome::Succeeded);
        }
        assert!(returned > 0);
    }

    #[tokio::test(start_paused = true)]
    async fn starved_proxy_learns_a_limit_from_rejections() {
        let gate = build_warm_gate().await;
        for _ in 0..50 {
            let permits = [admit(&gate), admit(&gate)];
            advance(Duration::from_millis(70)).await;
            assert!(gate.is_starved());
            permits.into_iter().for_each(|it| it.finish(AttemptOutcome::Succeeded));
        }
        let _running = [admit(&gate), admit(&gate)];
        admit(&gate).finish(AttemptOutcome::Rejected);
        let entry = gate.enter(LOCAL, RequestKind::default());
        assert!(!matches!(entry, GateEntry::Admitted(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn limit_stays_in_force_while_the_proxy_is_starved() {
        let gate = ConcurrencyGate::new(TaskSupervisor::default());
        let mut permits = overload(&gate).await;
        for _ in 0..50 {
            while let GateEntry::Admitted(permit) = gate.enter(LOCAL, RequestKind::default()) {
                permits.push_back(permit);
                assert!(permits.len() < 200, "the limit was lifted");
            }
            advance(Duration::from_millis(70)).await;
            assert!(gate.is_starved());
            let done = permits.drain(..permits.len().min(3));
            done.for_each(|permit| permit.finish(AttemptOutcome::Succeeded));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn excess_is_returned_only_to_clients_with_an_alternative() {
        let gate = ConcurrencyGate::new(TaskSupervisor::default());
        let mut permits = overload(&gate).await;
        assert!(matches!(gate.enter(REMOTE, RequestKind::default()), GateEntry::Shed));
        assert!(queue(&gate, LOCAL).wait().await.is_none());
        let mut waiting = Box::pin(queue(&gate, last_resort(LOCAL)).wait());
        assert!(tokio::time::timeout(HOLD_MAX * 3, &mut waiting).await.is_err());
        permits.pop_front().unwrap().finish(AttemptOutcome::Succeeded);
        assert!(waiting.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn local_clients_go_first_and_abandoned_requests_take_no_slot() {
        let gate = ConcurrencyGate::new(TaskSupervisor::default());
        let mut permits = overload(&gate).await;
        let mut remote = Box::pin(queue(&gate, last_resort(REMOTE)).wait());
        let abandoned = queue(&gate, last_resort(LOCAL));
        let local = queue(&gate, last_resort(LOCAL));
        permits.pop_front().unwrap().finish(AttemptOutcome::Succeeded);
        drop(abandoned);
        let permit = local.wait().now_or_never().flatten().unwrap();
        assert!((&mut remote).now_or_never().is_none());
        drop(permit);
        assert!(remote.await.is_some());
        assert!(
            matches!(gate.enter(LOCAL, RequestKind::default()), GateEntry::Admitted(_)),
            "no slot has leaked"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_request_is_admitted_when_the_others_never_complete() {
        let gate = ConcurrencyGate::new(TaskSupervisor::default());
        let _permits = overload(&gate).await;
        assert!(queue(&gate, last_resort(LOCAL)).wait().await.is_some());
    }
}
