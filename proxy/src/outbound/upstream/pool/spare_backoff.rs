//! Spaces out failed dials of a spare connection. Otherwise every request beside a large transfer would start one.

use std::time::Duration;

use mesh::{route::eject::MonotonicTime, runtime::ExponentialBackoff};

const FIRST_WAIT: Duration = Duration::from_millis(500);
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Decides when a pool may dial a spare connection again.
pub(super) struct SpareDialBackoff {
    backoff: ExponentialBackoff,
    not_before: MonotonicTime,
}

impl Default for SpareDialBackoff {
    fn default() -> Self {
        Self {
            backoff: ExponentialBackoff::new(FIRST_WAIT, WAIT_MAX),
            not_before: Duration::ZERO,
        }
    }
}

impl SpareDialBackoff {
    pub(super) fn may_dial(&self, now: MonotonicTime) -> bool {
        now >= self.not_before
    }

    pub(super) fn record_failure(&mut self, now: MonotonicTime) {
        self.not_before = now + self.backoff.next_wait();
    }

    pub(super) fn record_success(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_lengthen_the_wait_and_a_success_ends_it() {
        let (mut backoff, now) = (SpareDialBackoff::default(), Duration::from_secs(100));
        assert!(backoff.may_dial(now));
        backoff.record_failure(now);
        assert!(!backoff.may_dial(now) && backoff.may_dial(now + FIRST_WAIT));
        for _ in 0..10 {
            backoff.record_failure(now);
        }
        assert!(!backoff.may_dial(now + WAIT_MAX / 3) && backoff.may_dial(now + WAIT_MAX));
        backoff.record_success();
        assert!(backoff.may_dial(now));
    }
}
