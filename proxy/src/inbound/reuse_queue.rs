//! Lets the requests of a starved proxy wait for an HTTP/1 connection to the application. A new connection costs about
//! as much CPU as a request. If each waiting request opened one, a small backlog would halve the throughput, and so grow.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use mesh::runtime::{ExitPolicy, TaskSupervisor, clock};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use super::concurrency::ConcurrencyGate;

/// This many requests may start after the newest one that has ended. Those that it has overtaken, such as long polls and
/// streams, do not count.
const WINDOW: u64 = 32;
/// The pool grows by one connection for this many prompt responses, in case the application waits for something other
/// than the CPU. If it does not, its responses get slower as the pool grows.
const RESPONSES_PER_DIAL: u64 = 8;
const PROMPT_RESPONSE_MAX: Duration = Duration::from_secs(1);
/// While the queue does not move, each interval starts twice as many requests as the last.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// An application that always takes this long needs more connections, so its responses do not count as movement.
const SLOW_RESPONSE_MIN: Duration = Duration::from_millis(250);
/// Newer requests could keep one waiting forever, and with it the entries of those behind it that have left.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The requests of one thread that wait for their turn at one application port.
pub(super) struct ReuseQueue {
    /// Decides whether the oldest or the newest request goes first.
    gate: Arc<ConcurrencyGate>,
    tasks: TaskSupervisor,
    /// Only locked by tasks of one thread.
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    /// Each receives the number of its turn.
    waiters: VecDeque<oneshot::Sender<u64>>,
    /// The number of the newest turn, and of the newest that has ended.
    newest: u64,
    newest_ended: u64,
    /// The newest that has ended, except with a response that was as slow as usual.
    newest_progress: u64,
    usual_duration: UsualDuration,
    prompt_responses: u64,
    is_watched: bool,
}

impl QueueState {
    fn is_window_open(&self) -> bool {
        self.newest - self.newest_ended < WINDOW
    }

    /// Returns `false` if no request waits.
    fn start_next(&mut self, gate: &ConcurrencyGate) -> bool {
        loop {
            while self.waiters.pop_front_if(|waiter| waiter.is_closed()).is_some() {}
            let next = match self.waiters.len() > 1 && gate.serves_newest_first() {
                true => self.waiters.pop_back(),
                false => self.waiters.pop_front(),
            };
            let Some(waiter) = next else { return false };
            if waiter.send(self.newest + 1).is_ok() {
                self.newest += 1;
                return true;
            }
        }
    }

    fn start_up_to(&mut self, count: u64, gate: &ConcurrencyGate) {
        for _ in 0..count {
            if !self.start_next(gate) {
                return;
            }
        }
    }
}

/// How long the application keeps a connection busy for a response, without the proxy's pauses.
#[derive(Default)]
struct UsualDuration {
    /// A moving average of the responses that ended while the proxy was not starved.
    average: Duration,
    /// A lower bound for a proxy that has always been starved.
    shortest: Option<Duration>,
}

impl UsualDuration {
    fn record(&mut self, duration: Duration, is_starved: bool) {
        self.shortest = Some(self.shortest.unwrap_or(duration).min(duration));
        if !is_starved {
            // One long poll must not make all responses seem slow.
            let sample = duration.min(self.average * 2 + SLOW_RESPONSE_MIN);
            self.average = (self.average * 15 + sample) / 16;
        }
    }

    fn is_slow_as_usual(&self, duration: Duration) -> bool {
        let usual = self.average.max(self.shortest.unwrap_or_default());
        (SLOW_RESPONSE_MIN..usual * 2).contains(&duration)
    }
}

impl ReuseQueue {
    pub(super) fn new(gate: Arc<ConcurrencyGate>, tasks: TaskSupervisor) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { gate, tasks, state })
    }

    /// Starts a request at once.
    pub(super) fn skip(&self) -> ReuseTurn<'_> {
        ReuseTurn::new(self, self.take_number(), TurnKind::Immediate)
    }

    fn take_number(&self) -> u64 {
        let mut state = self.state.lock();
        state.newest += 1;
        state.newest
    }

    /// Waits until a request may take an idle connection, or open one if there is none.
    pub(super) async fn wait(self: &Arc<Self>, has_idle_connection: bool) -> ReuseTurn<'_> {
        let Some(started) = self.enqueue(has_idle_connection) else {
            return self.skip();
        };
        // The turn exists before it has a number, so that it notices a client that leaves meanwhile.
        let mut turn = ReuseTurn::new(self, 0, TurnKind::Waiting);
        turn.number = match timeout(WAIT_MAX, started).await {
            Ok(Ok(number)) => number,
            _ => self.take_number(),
        };
        (turn.kind, turn.started) = (TurnKind::Waited(turn.started.elapsed()), clock::now());
        turn
    }

    fn enqueue(self: &Arc<Self>, has_idle_connection: bool) -> Option<oneshot::Receiver<u64>> {
        let mut state = self.state.lock();
        if state.waiters.is_empty() && (has_idle_connection || state.is_window_open()) {
            return None;
        }
        let (waiter, started) = oneshot::channel();
        state.waiters.push_back(waiter);
        if !std::mem::replace(&mut state.is_watched, true) {
            let watch = Arc::clone(self).watch(state.newest.saturating_sub(WINDOW));
            self.tasks.spawn("inbound-reuse", ExitPolicy::Ignore, watch);
        }
        Some(started)
    }

    /// Runs while requests wait. Ends of turns up to number `seen` are no progress: they may be old long polls.
    async fn watch(self: Arc<Self>, mut seen: u64) {
        let mut batch = 0_u64;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let is_starved = self.gate.is_starved();
            let mut state = self.state.lock();
            let has_moved = state.newest_progress > seen;
            seen = seen.max(state.newest_progress);
            batch = match (is_starved, has_moved) {
                (true, true) => 0,
                (true, false) => (batch * 2).max(1),
                // The whole backlog at once could starve the proxy again.
                (false, _) => (batch * 2).max(WINDOW),
            };
            state.start_up_to(batch, &self.gate);
            if state.waiters.is_empty() {
                state.is_watched = false;
                return;
            }
        }
    }
}

/// Held while a request uses a connection. Return the connection to its pool before dropping this.
pub(super) struct ReuseTurn<'a> {
    queue: &'a ReuseQueue,
    number: u64,
    kind: TurnKind,
    /// When its wait ended, or else when it arrived.
    started: Instant,
    has_response: bool,
}

#[derive(Clone, Copy)]
enum TurnKind {
    Immediate,
    Waiting,
    Waited(Duration),
}

impl<'a> ReuseTurn<'a> {
    fn new(queue: &'a ReuseQueue, number: u64, kind: TurnKind) -> Self {
        Self {
            queue,
            number,
            kind,
            started: clock::now(),
            has_response: false,
        }
    }

    /// Only a request with a response passes its turn on, so the pool shrinks when clients give up.
    pub(super) fn record_response(&mut self) {
        self.has_response = true;
        if matches!(self.kind, TurnKind::Waited(_)) && self.started.elapsed() < PROMPT_RESPONSE_MAX {
            let mut state = self.queue.state.lock();
            state.prompt_responses += 1;
            if state.prompt_responses.is_multiple_of(RESPONSES_PER_DIAL) {
                state.start_next(&self.queue.gate);
            }
        }
    }
}

impl Drop for ReuseTurn<'_> {
    fn drop(&mut self) {
        let (gate, duration) = (&self.queue.gate, self.started.elapsed());
        let mut state = self.queue.state.lock();
        state.newest_ended = state.newest_ended.max(self.number);
        if !(self.has_response && state.usual_duration.is_slow_as_usual(duration)) {
            state.newest_progress = state.newest_progress.max(self.number);
        }
        match self.kind {
            _ if self.has_response => {
                state.usual_duration.record(duration, gate.is_starved());
                state.start_next(gate);
            }
            TurnKind::Waiting => gate.record_gave_up(duration),
            TurnKind::Waited(waited) => gate.record_gave_up(waited),
            TurnKind::Immediate => {}
        }
        while state.is_window_open() && state.start_next(gate) {}
    }
}

#[cfg(test)]
mod tests;
