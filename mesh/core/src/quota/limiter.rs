//! One proxy's limiter for a mesh-wide rate limit. Each proxy allows the full rate until the proxies together exceed
//! it; the registry then gives each a lower cap. Deterministic, no I/O.

use std::time::Duration;

use parking_lot::Mutex;

use super::GcraLimiter;
use crate::model::TenantQuota;

/// A rate cap that the registry stops refreshing doubles in this time. Longer than most registry outages, yet short
/// enough that a tenant back under its limit soon recovers.
const CAP_DOUBLING_TIME: Duration = Duration::from_secs(60);

/// Returns the effective cap when the registry last refreshed it `age` ago.
#[must_use]
pub fn relaxed_cap(cap: f64, age: Duration) -> f64 {
    cap * (age.as_secs_f64() / CAP_DOUBLING_TIME.as_secs_f64()).exp2()
}

/// A rate limiter that the registry can cap below its configured limit. Times are relative to any fixed origin.
#[derive(Debug)]
pub struct CappedRateLimiter {
    gcra: GcraLimiter,
    /// The configured limit and the cap, from which the effective rate is computed. `admit` does not take this lock.
    params: Mutex<LimiterParams>,
    /// Whether the burst is one allowance for all proxies together. If so, a proxy gets no burst while the registry
    /// caps its rate.
    shares_burst: bool,
}

#[derive(Debug)]
struct LimiterParams {
    quota: TenantQuota,
    /// The cap in requests per second, and when it was received.
    cap: Option<(f64, Duration)>,
}

impl CappedRateLimiter {
    /// Creates an uncapped limiter with the full rate and burst. A rate of 0 is unlimited.
    #[must_use]
    pub fn new(quota: TenantQuota) -> Self {
        Self {
            gcra: GcraLimiter::new(quota.requests_per_second, quota.burst),
            params: Mutex::new(LimiterParams { quota, cap: None }),
            shares_burst: false,
        }
    }

    /// Creates a limiter whose burst is shared by all proxies. The burst can be as large as a day's quota.
    #[must_use]
    pub fn with_shared_burst(quota: TenantQuota) -> Self {
        Self {
            shares_burst: true,
            ..Self::new(quota)
        }
    }

    /// Admits one request, or returns how long to wait if the limit is exceeded.
    pub fn admit(&self, now: Duration) -> Result<(), Duration> {
        self.gcra.admit(now)
    }

    /// Admits `hits` if at least one is available, and charges all of them. Requiring all would starve large requests
    /// under a cap, which leaves almost no burst. Must not overlap with other calls.
    pub(super) fn admit_hits(&self, hits: u64, now: Duration) -> Result<(), Duration> {
        self.admit(now)?;
        match hits {
            0 => self.gcra.refund(),
            1 => {}
            _ => self.gcra.charge((hits - 1) as f64, now),
        }
        Ok(())
    }

    /// Returns the hits that are available, and the time until the whole burst is.
    pub(super) fn balance(&self, now: Duration) -> (f64, Duration) {
        self.gcra.balance(now)
    }

    /// Changes the configured limit.
    pub fn set_quota(&self, quota: TenantQuota, now: Duration) {
        self.update_params(now, |params| params.quota = quota);
    }

    /// Sets or clears the registry's cap.
    pub fn set_cap(&self, cap: Option<f64>, now: Duration) {
        self.update_params(now, |params| params.cap = cap.map(|cap| (cap, now)));
    }

    /// Raises the rate cap according to how long ago the registry refreshed it.
    pub fn relax_cap(&self, now: Duration) {
        self.update_params(now, |_| {});
    }

    fn update_params(&self, now: Duration, change: impl FnOnce(&mut LimiterParams)) {
        let mut params = self.params.lock();
        change(&mut params);
        let (limit, burst) = (params.quota.requests_per_second, params.quota.burst);
        let relaxed = |(cap, received_at)| relaxed_cap(cap, now.saturating_sub(received_at));
        let (before, _) = self.balance(now);
        match params.cap.map(relaxed).filter(|cap| *cap <= limit) {
            Some(cap) if self.shares_burst => self.gcra.set_rate(cap, burst.min(cap), now),
            // Scale the burst so that all proxies' bursts add up to the configured one.
            Some(cap) => self.gcra.set_rate(cap, burst * cap / limit, now),
            None => self.gcra.set_rate(limit, burst, now),
        }
        // A new rate drops the hits that were charged beyond the burst, so charge them again.
        if self.shares_burst && before < 0.0 {
            self.gcra.charge(self.balance(now).0 - before, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn build_quota(rate: f64, burst: f64) -> TenantQuota {
        TenantQuota {
            requests_per_second: rate,
            burst,
            ..TenantQuota::default()
        }
    }

    /// Sends 10,000 requests during second `from` and checks the number admitted, within one.
    fn assert_admits(limiter: &CappedRateLimiter, from: u32, expected: usize) {
        let times = (0..10_000).map(|at| SECOND * from + SECOND / 10_000 * at);
        let admitted = times.filter(|now| limiter.admit(*now).is_ok()).count();
        assert!(
            admitted.abs_diff(expected) <= 1,
            "{admitted} from {from} s on, not {expected}"
        );
    }

    #[test]
    fn full_limit_applies_while_uncapped() {
        let limiter = CappedRateLimiter::new(build_quota(100.0, 10.0));
        assert_admits(&limiter, 1, 110);
        limiter.set_cap(Some(20.0), SECOND * 2);
        assert_admits(&limiter, 2, 20);
        limiter.set_cap(None, SECOND * 3);
        assert_admits(&limiter, 3, 100);
        limiter.set_quota(build_quota(50.0, 10.0), SECOND * 4);
        assert_admits(&limiter, 4, 50);
    }

    #[test]
    fn stale_cap_doubles_each_minute() {
        let limiter = CappedRateLimiter::new(build_quota(100.0, 1.0));
        limiter.set_cap(Some(10.0), SECOND);
        for (after, expected) in [(1, 10), (61, 20), (121, 40), (181, 80), (241, 100), (3_600, 100)] {
            limiter.relax_cap(SECOND * after);
            assert_admits(&limiter, after, expected);
        }
    }

    #[test]
    fn lowering_limit_does_not_penalize_past_usage() {
        let limiter = CappedRateLimiter::new(build_quota(1_000.0, 1_000.0));
        let burst = (0..900).filter(|_| limiter.admit(SECOND).is_ok()).count();
        assert_eq!(burst, 900);
        limiter.set_quota(build_quota(10.0, 10.0), SECOND);
        let wait = limiter.admit(SECOND).unwrap_err();
        assert!(wait <= SECOND / 10, "{wait:?}");
    }
}
