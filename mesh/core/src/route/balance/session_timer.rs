//! The `timeoutSeconds` of a Service's session affinity. Deterministic, no I/O.

use std::time::Duration;

use parking_lot::Mutex;

use crate::route::eject::MonotonicTime;

pub type MonotonicClock = Box<dyn Fn() -> MonotonicTime + Send + Sync>;

/// Notices when a workload has not used one load balancer, or those that it replaced, for the timeout.
pub(super) struct SessionTimer {
    timeout: Duration,
    clock: MonotonicClock,
    /// The last use, and whether the session has ever timed out in this load balancer.
    state: Mutex<(MonotonicTime, bool)>,
}

impl SessionTimer {
    pub(super) fn new(timeout: Duration, previous: Option<&Self>, clock: MonotonicClock) -> Self {
        let last_use = previous.map_or_else(&clock, |previous| previous.state.lock().0);
        Self {
            timeout,
            clock,
            state: Mutex::new((last_use, false)),
        }
    }

    pub(super) fn record_use(&self) {
        let (now, mut state) = ((self.clock)(), self.state.lock());
        *state = (now, state.1 || now.saturating_sub(state.0) >= self.timeout);
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.state.lock().1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_traffic_extends_a_session() {
        static NOW: Mutex<MonotonicTime> = Mutex::new(Duration::ZERO);
        let (timeout, pause) = (Duration::from_secs(10), Duration::from_secs(6));
        let first = SessionTimer::new(timeout, None, Box::new(|| *NOW.lock()));
        for _ in 0..3 {
            first.record_use();
            *NOW.lock() += pause;
        }
        assert!(!first.has_timed_out());
        let second = SessionTimer::new(timeout, Some(&first), Box::new(|| *NOW.lock()));
        *NOW.lock() += pause;
        for _ in 0..2 {
            second.record_use();
            assert!(second.has_timed_out());
        }
        let third = SessionTimer::new(timeout, Some(&second), Box::new(|| *NOW.lock()));
        third.record_use();
        assert!(!third.has_timed_out());
    }
}
