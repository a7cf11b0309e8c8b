//! Lets the requests of a starved proxy wait for an HTTP/1 connection to the application. A new connection costs about
//! as much CPU as a request. If each waiting request opened one, a small backlog would halve the throughput, and so grow.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use mesh::runtime::{ExitPolicy, TaskSupervisor, clock};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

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
/// Once a request has waited this long, the newest go first. In order of arrival, all would soon be too late.
const IN_ORDER_WAIT_MAX: Duration = Duration::from_secs(3);

/// The requests of one thread that wait for their turn at one application port.
pub(super) struct ReuseQueue {
    gate: Arc<ConcurrencyGate>,
    tasks: TaskSupervisor,
    /// Only locked by tasks of one thread.
    state: Mutex<QueueState>,
}

#[derive(Default)]
struct QueueState {
    /// Each receives the number of its turn.
    waiters: VecDeque<(Instant, oneshot::Sender<u64>)>,
    /// The number of the newest turn, and of the newest that has ended.
    newest: u64,
    newest_ended: u64,
    prompt_responses: u64,
    is_watched: bool,
}

impl QueueState {
    fn is_window_open(&self) -> bool {
        self.newest - self.newest_ended < WINDOW
    }

    /// Returns `false` if no request waits.
    fn start_next(&mut self) -> bool {
        loop {
            while self.waiters.pop_front_if(|(_, waiter)| waiter.is_closed()).is_some() {}
            let next = match self.waiters.front() {
                Some((since, _)) if since.elapsed() >= IN_ORDER_WAIT_MAX => self.waiters.pop_back(),
                _ => self.waiters.pop_front(),
            };
            let Some((_, waiter)) = next else { return false };
            if waiter.send(self.newest + 1).is_ok() {
                self.newest += 1;
                return true;
            }
        }
    }

    fn start_up_to(&mut self, count: u64) {
        for _ in 0..count {
            if !self.start_next() {
                return;
            }
        }
    }
}

impl ReuseQueue {
    pub(super) fn new(gate: Arc<ConcurrencyGate>, tasks: TaskSupervisor) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { gate, tasks, state })
    }

    /// Starts a request without waiting.
    pub(super) fn skip(&self) -> ReuseTurn<'_> {
        let mut state = self.state.lock();
        state.newest += 1;
        ReuseTurn::new(self, state.newest, None)
    }

    /// Waits until a request may take an idle connection, or open one if there is none.
    pub(super) async fn wait(self: &Arc<Self>, has_idle_connection: bool) -> ReuseTurn<'_> {
        if let Some(started) = self.enqueue(has_idle_connection)
            && let Ok(number) = started.await
        {
            return ReuseTurn::new(self, number, Some(clock::now()));
        }
        self.skip()
    }

    fn enqueue(self: &Arc<Self>, has_idle_connection: bool) -> Option<oneshot::Receiver<u64>> {
        let mut state = self.state.lock();
        if state.waiters.is_empty() && (has_idle_connection || state.is_window_open()) {
            return None;
        }
        let (waiter, started) = oneshot::channel();
        state.waiters.push_back((clock::now(), waiter));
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
            let has_moved = state.newest_ended > seen;
            seen = seen.max(state.newest_ended);
            batch = if has_moved { 0 } else { (batch * 2).max(1) };
            state.start_up_to(if is_starved { batch } else { u64::MAX });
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
    /// Set if the request had to wait.
    started: Option<Instant>,
    has_response: bool,
}

impl<'a> ReuseTurn<'a> {
    fn new(queue: &'a ReuseQueue, number: u64, started: Option<Instant>) -> Self {
        Self {
            queue,
            number,
            started,
            has_response: false,
        }
    }

    /// Only a request with a response passes its turn on, so the pool shrinks when clients give up.
    pub(super) fn record_response(&mut self) {
        self.has_response = true;
        if self.started.is_some_and(|it| it.elapsed() < PROMPT_RESPONSE_MAX) {
            let mut state = self.queue.state.lock();
            state.prompt_responses += 1;
            if state.prompt_responses.is_multiple_of(RESPONSES_PER_DIAL) {
                state.start_next();
            }
        }
    }
}

impl Drop for ReuseTurn<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        state.newest_ended = state.newest_ended.max(self.number);
        if self.has_response {
            state.start_next();
        }
        while state.is_window_open() && state.start_next() {}
    }
}

#[cfg(test)]
mod tests;
