//! The retry budget, which keeps retries from amplifying a small failure into a retry storm. Deterministic, no I/O.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use super::GcraLimiter;

/// Length of one counting window.
const WINDOW: Duration = Duration::from_secs(10);
/// Retries per second that are always allowed, since a ratio of low traffic would allow none.
const FLOOR_PER_SECOND: f64 = 10.0;

/// Limits retries to a ratio of the requests in the last 10 s, plus a fixed minimum. Approximates a sliding window with
/// two buckets; a count may be lost when they rotate.
#[derive(Debug)]
pub struct RetryBudget {
    ratio: f64,
    floor: GcraLimiter,
    window: AtomicU64,
    requests: [AtomicU64; 2],
    retries: [AtomicU64; 2],
}

impl RetryBudget {
    /// The default of `outbound.retry_ratio`.
    pub const DEFAULT_RATIO: f64 = 0.2;

    #[must_use]
    pub fn new(ratio: f64) -> Self {
        Self {
            ratio,
            floor: GcraLimiter::new(FLOOR_PER_SECOND, FLOOR_PER_SECOND),
            window: AtomicU64::new(0),
            requests: Default::default(),
            retries: Default::default(),
        }
    }

    /// Rotates the buckets if due. Returns the current bucket's index and the weight of the previous one.
    fn rotate(&self, now: Duration) -> (usize, f64) {
        let window = now.as_secs() / WINDOW.as_secs();
        let known = self.window.load(Ordering::Relaxed);
        let slot = usize::from(window % 2 == 1);
        let advance = |index: &AtomicU64| index.compare_exchange(known, window, Ordering::Relaxed, Ordering::Relaxed);
        if window > known && advance(&self.window).is_ok() {
            self.requests[slot].store(0, Ordering::Relaxed);
            self.retries[slot].store(0, Ordering::Relaxed);
            if window > known + 1 {
                self.requests[1 - slot].store(0, Ordering::Relaxed);
                self.retries[1 - slot].store(0, Ordering::Relaxed);
            }
        }
        let passed = (now.as_secs_f64() % WINDOW.as_secs_f64()) / WINDOW.as_secs_f64();
        (slot, 1.0 - passed)
    }

    pub fn record_request(&self, now: Duration) {
        let (slot, _) = self.rotate(now);
        self.requests[slot].fetch_add(1, Ordering::Relaxed);
    }

    /// Withdraws one retry, or returns `false` if the budget is exhausted.
    pub fn try_withdraw(&self, now: Duration) -> bool {
        let (slot, old) = self.rotate(now);
        let sum = |counts: &[AtomicU64; 2]| {
            #[expect(clippy::cast_precision_loss, reason = "counts cover only 10 s")]
            let count = |slot: usize| counts[slot].load(Ordering::Relaxed) as f64;
            count(slot) + count(1 - slot) * old
        };
        let allowed = sum(&self.retries) < self.ratio * sum(&self.requests) || self.floor.admit(now).is_ok();
        if allowed {
            self.retries[slot].fetch_add(1, Ordering::Relaxed);
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_allows_ratio_of_requests_plus_minimum() {
        let budget = RetryBudget::new(0.2);
        let now = Duration::from_secs(1_000);
        for _ in 0..1_000 {
            budget.record_request(now);
        }
        let taken = (0..1_000).filter(|_| budget.try_withdraw(now)).count();
        assert!((200..=211).contains(&taken), "{taken}");
        let later = now + Duration::from_secs(1);
        let floor = (0..100).filter(|_| budget.try_withdraw(later)).count();
        assert!(
            (9..=11).contains(&floor),
            "ten retries per second are always allowed: {floor}"
        );
        let much_later = now + Duration::from_secs(60);
        let idle = (0..100).filter(|_| budget.try_withdraw(much_later)).count();
        assert!(idle <= 11, "expired requests earn no retries: {idle}");
    }
}
