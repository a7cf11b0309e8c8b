//! Counters for limits so small that the registry decides each request. The leader holds the authoritative table, and
//! each proxy one that saves asking about requests that are certain to be rejected. Deterministic, no I/O.

use std::{collections::HashMap, time::Duration};

use proto::registry::v1::LimitCheck;

use super::{
    eviction::evict_fairly,
    request_limits::{compute_counter_key, hash_caller},
};
use crate::rules::access::DescriptorLimit;

/// Maximum checks in one call to the registry.
pub const CHECKS_MAX: usize = 512;
/// Above this rate, the few requests by which heartbeats overshoot are not worth a round trip for each request.
const PER_MINUTE_MAX: u64 = 100;
/// Refilled counters are equivalent to absent ones, so removing them only saves memory.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the check for one request against the counter `name`, or `None` unless the limit is shared and small.
#[must_use]
pub fn build_check(caller: &str, name: &str, limit: DescriptorLimit) -> Option<LimitCheck> {
    let (rate, burst) = match limit {
        DescriptorLimit::Shared(rate) => (rate, rate.requests),
        DescriptorLimit::SharedWithBurst(rate, burst) => (rate, burst),
        DescriptorLimit::PerCopy(_) => return None,
    };
    let most = u64::from(rate.seconds / 60) * PER_MINUTE_MAX;
    (1..=most).contains(&u64::from(rate.requests)).then(|| LimitCheck {
        name: compute_counter_key(name, limit),
        requests: rate.requests,
        seconds: rate.seconds,
        burst,
        creator: hash_caller(caller),
    })
}

/// A bounded table of GCRA counters. Times are relative to any fixed origin.
#[derive(Debug)]
pub struct ExactCounters {
    counters: HashMap<u64, ExactCounter>,
    counters_max: usize,
    swept_at: Duration,
    overflows: u64,
}

#[derive(Debug)]
struct ExactCounter {
    /// When the burst will have refilled.
    full_at_us: u64,
    /// How long a whole burst takes to refill.
    refill_us: u64,
    creator: u64,
}

fn to_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl ExactCounters {
    #[must_use]
    pub fn new(counters_max: usize) -> Self {
        Self {
            counters: HashMap::new(),
            counters_max,
            swept_at: Duration::ZERO,
            overflows: 0,
        }
    }

    /// Admits one request, or returns how long to wait and charges nothing.
    pub fn admit(&mut self, check: &LimitCheck, now: Duration) -> Result<(), Duration> {
        let (counter, interval_us) = self.get_or_create(check, now);
        let full_at_us = counter.full_at_us.max(to_micros(now)).saturating_add(interval_us);
        let wait_us = (full_at_us - to_micros(now)).saturating_sub(counter.refill_us);
        if wait_us > 0 {
            return Err(Duration::from_micros(wait_us));
        }
        counter.full_at_us = full_at_us;
        Ok(())
    }

    /// Adopts a rejection by the registry: the counter admits its next request after `wait`.
    pub fn reject_for(&mut self, check: &LimitCheck, wait: Duration, now: Duration) {
        let (counter, interval_us) = self.get_or_create(check, now);
        counter.full_at_us = to_micros(now + wait).saturating_add(counter.refill_us.saturating_sub(interval_us));
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.counters.len()
    }

    /// How often counters in use were evicted.
    #[must_use]
    pub fn overflow_count(&self) -> u64 {
        self.overflows
    }

    /// Removes the counters that have refilled.
    pub fn sweep(&mut self, now: Duration) {
        self.swept_at = now;
        self.counters.retain(|_, it| it.full_at_us > to_micros(now));
        self.counters.shrink_to_fit();
    }

    /// Removes at least a quarter of the counters.
    pub fn evict(&mut self, now: Duration) {
        let kept_max = self.count() * 3 / 4;
        self.sweep(now);
        if self.count() > kept_max {
            self.overflows += 1;
            evict_fairly(&mut self.counters, |it| {
                let used_us = it.full_at_us.saturating_sub(to_micros(now));
                (it.creator, used_us as f64 / it.refill_us as f64)
            });
            self.counters.shrink_to_fit();
        }
    }

    /// Also returns the emission interval.
    fn get_or_create(&mut self, check: &LimitCheck, now: Duration) -> (&mut ExactCounter, u64) {
        if self.count() >= self.counters_max && !self.counters.contains_key(&check.name) {
            self.evict(now);
        } else if now >= self.swept_at + SWEEP_INTERVAL {
            self.sweep(now);
        }
        let interval_us = (u64::from(check.seconds.max(1)) * 1_000_000).div_ceil(u64::from(check.requests.max(1)));
        let counter = self.counters.entry(check.name).or_insert(ExactCounter {
            full_at_us: 0,
            creator: check.creator,
            refill_us: interval_us.saturating_mul(u64::from(check.burst.max(1))),
        });
        (counter, interval_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::access::RequestRate;

    fn ten_per(seconds: u32, name: u64) -> LimitCheck {
        LimitCheck {
            name,
            requests: 10,
            seconds,
            burst: 10,
            creator: 0,
        }
    }

    #[test]
    fn only_small_limits_are_checked() {
        for (requests, seconds, is_small) in [(100, 60, true), (101, 60, false), (1, 1, false), (0, 60, false)] {
            let limit = DescriptorLimit::Shared(RequestRate { requests, seconds });
            assert_eq!(build_check("web", "a", limit).is_some(), is_small, "{limit:?}");
        }
    }

    #[test]
    fn heavy_client_stays_limited_among_100_000_visitors() {
        let (mut table, mut admitted) = (ExactCounters::new(10_000), 0);
        for name in 1..=100_000 {
            assert_eq!(table.admit(&ten_per(86_400, name), Duration::ZERO), Ok(()));
            admitted += u32::from(name % 2_000 == 0 && table.admit(&ten_per(60, 0), Duration::ZERO).is_ok());
            assert!(table.count() <= 10_000);
        }
        assert_eq!(admitted, 10);
    }

    #[test]
    fn adopted_rejection_lasts_until_its_retry_time() {
        let (mut table, check) = (ExactCounters::new(10), ten_per(60, 1));
        table.reject_for(&check, Duration::from_secs(4), Duration::ZERO);
        let results = [1, 4, 4].map(|at| table.admit(&check, Duration::from_secs(at)).map_err(|it| it.as_secs()));
        assert_eq!(results, [Err(3), Ok(()), Err(6)]);
    }

    #[test]
    fn neither_a_caller_nor_a_namespace_evicts_the_counters_of_others() {
        for (namespace, accounts) in [("shop", 1), ("blog", 1_000)] {
            let mut table = ExactCounters::new(100);
            let mut admit = |caller: &str, name: &str, requests: u32| {
                let limit = DescriptorLimit::Shared(RequestRate { requests, seconds: 60 });
                table
                    .admit(&build_check(caller, name, limit).unwrap(), Duration::ZERO)
                    .is_ok()
            };
            for expected in [true, true, false] {
                assert_eq!(admit("spiffe://eu/ns/shop/sa/web", "other", 2), expected);
                for at in 0..1_000 {
                    let caller = format!("spiffe://eu/ns/{namespace}/sa/a{}", at % accounts);
                    admit(&caller, &format!("{at}"), 1);
                }
            }
            assert!(table.overflow_count() > 0);
        }
    }
}
