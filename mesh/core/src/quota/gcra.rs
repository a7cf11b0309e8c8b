//! The generic cell rate algorithm (GCRA): a lock-free rate limiter with burst, whose state is one atomic word.
//! Rejected requests get a wait time and are not queued. Deterministic, no I/O.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Maximum emission interval in nanoseconds (11 days). Prevents overflow.
const INTERVAL_NANOS_MAX: f64 = 1e15;

/// A GCRA rate limiter. Its fields are read separately, so a concurrent `set` can mix the old burst with the new rate,
/// which is off by at most one request.
#[derive(Debug)]
pub struct GcraLimiter {
    /// The theoretical arrival time, in nanoseconds since the caller's origin.
    paid_at: AtomicU64,
    /// Emission interval in nanoseconds per request. 0 means unlimited.
    interval: AtomicU64,
    /// Burst tolerance: how far the theoretical arrival time may lie ahead of now, in nanoseconds.
    tolerance: AtomicU64,
}

/// Returns the GCRA emission interval and burst tolerance in nanoseconds. Rounded up, so that rounding never admits
/// more than the rate.
fn compute_gcra_params(rate_per_second: f64, burst: f64) -> (u64, u64) {
    // Only 0 means unlimited. NaN and negative rates are rejected on decoding, and are treated as the lowest rate here.
    if rate_per_second == 0.0 {
        return (0, 0);
    }
    let interval = (1e9 / rate_per_second.max(0.0)).ceil().clamp(1.0, INTERVAL_NANOS_MAX);
    let tolerance = interval * (burst.max(1.0) - 1.0).min(1e9);
    (interval as u64, tolerance.min(u64::MAX as f64 / 4.0) as u64)
}

fn to_nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2)
}

impl GcraLimiter {
    /// Creates a limiter with its full burst available. A rate of 0 is unlimited, and `burst` is at least 1.
    #[must_use]
    pub fn new(rate_per_second: f64, burst: f64) -> Self {
        let (interval, tolerance) = compute_gcra_params(rate_per_second, burst);
        Self {
            paid_at: AtomicU64::new(0),
            interval: AtomicU64::new(interval),
            tolerance: AtomicU64::new(tolerance),
        }
    }

    /// Admits one request. `now` is relative to any fixed origin.
    ///
    /// # Errors
    /// If the limit is exceeded, returns how long to wait and charges nothing.
    pub fn admit(&self, now: Duration) -> Result<(), Duration> {
        self.admit_within(100, now)
    }

    /// Like [`Self::admit`], but may use only `percent` of the burst.
    pub fn admit_within(&self, percent: u32, now: Duration) -> Result<(), Duration> {
        let interval = self.interval.load(Ordering::Relaxed);
        if interval == 0 {
            return Ok(());
        }
        let tolerance = self.tolerance.load(Ordering::Relaxed);
        // Subtract the share of the burst that may not be used, instead of multiplying, so that 100% is exact despite
        // rounding.
        let tolerance = tolerance - tolerance / 100 * u64::from(100_u32.saturating_sub(percent));
        let now = to_nanos(now);
        let ahead = |paid_at: u64| paid_at.saturating_sub(now);
        let charge = |paid_at| (ahead(paid_at) <= tolerance).then(|| paid_at.max(now).saturating_add(interval));
        // `Relaxed` suffices: no other memory is published through this value.
        match self.paid_at.try_update(Ordering::Relaxed, Ordering::Relaxed, charge) {
            Ok(_) => Ok(()),
            Err(paid_at) => Err(Duration::from_nanos(ahead(paid_at) - tolerance)),
        }
    }

    /// Returns the requests that are available, and the time until the whole burst is. The first is negative after
    /// [`Self::charge`] took more than there was. The limiter must have a rate.
    pub(super) fn balance(&self, now: Duration) -> (f64, Duration) {
        let interval = self.interval.load(Ordering::Relaxed).max(1);
        let capacity = self.tolerance.load(Ordering::Relaxed).saturating_add(interval);
        let used = self.paid_at.load(Ordering::Relaxed).saturating_sub(to_nanos(now));
        (
            (capacity as f64 - used as f64) / interval as f64,
            Duration::from_nanos(used),
        )
    }

    /// Charges `requests` whether or not they are available. Must not overlap with other calls.
    pub(super) fn charge(&self, requests: f64, now: Duration) {
        let cost = (requests * self.interval.load(Ordering::Relaxed) as f64) as u64;
        let paid_at = self.paid_at.load(Ordering::Relaxed).max(to_nanos(now));
        self.paid_at.store(paid_at.saturating_add(cost), Ordering::Relaxed);
    }

    /// Refunds one admitted request.
    pub fn refund(&self) {
        let interval = self.interval.load(Ordering::Relaxed);
        let less = |paid_at: u64| Some(paid_at.saturating_sub(interval));
        // The closure always gives a value, so the update cannot fail.
        let _ = self.paid_at.try_update(Ordering::Relaxed, Ordering::Relaxed, less);
    }

    /// Changes the rate and burst without granting a fresh burst: used capacity carries over, up to the new burst, and
    /// added capacity must refill first. Calls must be serialized, but may overlap with `admit`.
    pub fn set_rate(&self, rate_per_second: f64, burst: f64, now: Duration) {
        let (interval, tolerance) = compute_gcra_params(rate_per_second, burst);
        let before = self.interval.swap(interval, Ordering::Relaxed);
        let burst_before = self.tolerance.swap(tolerance, Ordering::Relaxed);
        if before == 0 || (before == interval && burst_before == tolerance) {
            return;
        }
        let now = to_nanos(now);
        // Rescale the used capacity to the new emission interval, rounding up so that no extra request is admitted.
        let at_new = |span: u64| u128::from(span) * u128::from(interval);
        let grown = u128::from(tolerance).saturating_sub(at_new(burst_before) / u128::from(before));
        let scaled = |paid_at: u64| {
            let debt = at_new(paid_at.saturating_sub(now)).div_ceil(u128::from(before)) + grown;
            let most = tolerance.saturating_add(interval);
            Some(now.saturating_add(u64::try_from(debt).map_or(most, |debt| debt.min(most))))
        };
        // The closure always gives a value, so the update cannot fail.
        let _ = self.paid_at.try_update(Ordering::Relaxed, Ordering::Relaxed, scaled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn to_duration_ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn count_admitted(limiter: &GcraLimiter, at: Duration, attempts: usize) -> usize {
        (0..attempts).filter(|_| limiter.admit(at).is_ok()).count()
    }

    #[test]
    fn admits_burst_then_steady_rate() {
        let limiter = GcraLimiter::new(10.0, 5.0);
        assert_eq!(count_admitted(&limiter, to_duration_ms(1000), 100), 5, "the burst");
        let wait = limiter.admit(to_duration_ms(1000)).expect_err("spent");
        assert_eq!(wait, to_duration_ms(100), "one request's worth");
        assert!(
            limiter.admit(to_duration_ms(1000) + wait).is_ok(),
            "the wait that it named is enough"
        );
        assert_eq!(count_admitted(&limiter, to_duration_ms(1200), 100), 1);
        limiter.refund();
        assert_eq!(
            count_admitted(&limiter, to_duration_ms(1200), 100),
            1,
            "what was given back"
        );
        assert_eq!(
            count_admitted(&limiter, to_duration_ms(60_000), 100),
            5,
            "an idle hour saves up no more than the burst"
        );
    }

    #[test]
    fn partial_burst_leaves_capacity_for_others() {
        let (limiter, now) = (GcraLimiter::new(3.0, 100.0), to_duration_ms(1000));
        let low = (0..200).filter(|_| limiter.admit_within(60, now).is_ok()).count();
        assert_eq!((low, count_admitted(&limiter, now, 200)), (60, 40));
    }

    #[test]
    fn sustained_load_admits_rate_plus_burst() {
        for (rate, burst) in [(100.0, 1.0), (100.0, 20.0), (0.5, 1.0), (7.3, 3.0), (100_000.0, 10.0)] {
            let limiter = GcraLimiter::new(rate, burst);
            let total: usize = (0..100_000_u64)
                .map(|step| count_admitted(&limiter, Duration::from_micros(step * 100), 20))
                .sum();
            let most = rate * 10.0 + burst;
            assert!(total as f64 <= most + 1e-6, "{total} of {most}");
            assert!(total as f64 >= (rate * 10.0).floor() * 0.99, "{total} of {most}");
        }
    }

    #[test]
    fn zero_is_unlimited_and_a_tiny_rate_is_not() {
        assert_eq!(
            count_admitted(&GcraLimiter::new(0.0, 0.0), to_duration_ms(0), 1000),
            1000
        );
        for rate in [1e-30, f64::NAN, -1.0] {
            assert_eq!(
                count_admitted(&GcraLimiter::new(rate, 0.0), to_duration_ms(0), 1000),
                1,
                "{rate}"
            );
        }
    }

    #[test]
    fn rate_change_keeps_used_capacity() {
        let limiter = GcraLimiter::new(10.0, 5.0);
        assert_eq!(count_admitted(&limiter, to_duration_ms(0), 100), 5);
        limiter.set_rate(20.0, 5.0, to_duration_ms(0));
        assert_eq!(count_admitted(&limiter, to_duration_ms(0), 100), 0, "no fresh burst");
        let wait = limiter.admit(to_duration_ms(0)).expect_err("spent");
        assert!(
            wait.abs_diff(to_duration_ms(50)) < to_duration_ms(1),
            "at the new rate: {wait:?}"
        );
        limiter.set_rate(0.0, 0.0, to_duration_ms(0));
        assert_eq!(
            count_admitted(&limiter, to_duration_ms(0), 100),
            100,
            "unlimited at once"
        );
    }

    #[test]
    fn increased_burst_must_refill() {
        let limiter = GcraLimiter::new(10.0, 5.0);
        limiter.set_rate(20.0, 10.0, to_duration_ms(0));
        assert_eq!(
            count_admitted(&limiter, to_duration_ms(0), 100),
            5,
            "the old burst is still there, the rest is earned"
        );
        assert_eq!(count_admitted(&limiter, to_duration_ms(60_000), 100), 10);
    }

    #[test]
    fn threads_share_one_budget() {
        let limiter = GcraLimiter::new(1.0, 1000.0);
        let total: usize = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| scope.spawn(|| count_admitted(&limiter, to_duration_ms(0), 1000)))
                .collect();
            threads.into_iter().map(|thread| thread.join().expect("counts")).sum()
        });
        assert_eq!(total, 1000);
    }
}
