//! The `timeoutSeconds` of a Service's session affinity.

use std::time::Duration;

use mesh::runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Notices when a workload has not used one load balancer, or those that it replaced, for the timeout.
pub(super) struct SessionTimer {
    timeout: Duration,
    /// The last use, and whether the session has ever timed out in this load balancer.
    state: Mutex<(Instant, bool)>,
}

impl SessionTimer {
    pub(super) fn new(timeout: Duration, previous: Option<&Self>) -> Self {
        let last_use = previous.map_or_else(clock::now, |previous| previous.state.lock().0);
        Self {
            timeout,
            state: Mutex::new((last_use, false)),
        }
    }

    pub(super) fn record_use(&self) {
        let (now, mut state) = (clock::now(), self.state.lock());
        *state = (now, state.1 || now.saturating_duration_since(state.0) >= self.timeout);
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.state.lock().1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_traffic_extends_a_session() {
        let (timeout, pause) = (Duration::from_secs(10), Duration::from_secs(6));
        let first = SessionTimer::new(timeout, None);
        for _ in 0..3 {
            first.record_use();
            tokio::time::advance(pause).await;
        }
        assert!(!first.has_timed_out());
        let second = SessionTimer::new(timeout, Some(&first));
        tokio::time::advance(pause).await;
        for _ in 0..2 {
            second.record_use();
            assert!(second.has_timed_out());
        }
        let third = SessionTimer::new(timeout, Some(&second));
        third.record_use();
        assert!(!third.has_timed_out());
    }
}
