//! A fair concurrency limiter. Under contention, the client with the most permits is rejected first.
//! Deterministic, no I/O.

use std::{collections::HashMap, sync::Arc, time::Duration};

/// How long the last free permit is reserved for a waiting client that holds fewer permits. Longer than the one second
/// that rejected clients are told to wait.
const RESERVATION_TIME: Duration = Duration::from_secs(2);
/// Maximum tracked clients, including those that wait without a permit.
const WAITING_MAX: usize = 1_000;

/// Limits concurrent requests and shares permits fairly between clients. Times are relative to any fixed origin.
#[derive(Debug, Default)]
pub struct ConcurrencyLimiter {
    taken: u32,
    callers: HashMap<Arc<str>, ClientPermits>,
}

#[derive(Debug, Default)]
struct ClientPermits {
    held: u32,
    /// The concurrency limit and the time when this client last asked for the only remaining permit.
    contended: Option<(u32, Duration)>,
}

impl ClientPermits {
    fn is_waiting(&self, limit: u32, now: Duration) -> bool {
        self.contended
            .is_some_and(|(bound, at)| bound == limit && now.saturating_sub(at) < RESERVATION_TIME)
    }
}

impl ConcurrencyLimiter {
    /// Takes a permit if fewer than `limit` are in use and it is not reserved for another client. Return it with
    /// `release`.
    pub fn try_acquire(&mut self, name: &str, limit: u32, now: Duration) -> Option<Arc<str>> {
        if self.taken >= limit.saturating_sub(1) && !self.contend_for_last_permit(name, limit, now) {
            return None;
        }
        self.acquire_in_turn(name, limit)
    }

    /// Ignores reservations. The client that has one may be waiting in a queue behind this one.
    #[doc(hidden)]
    pub fn acquire_in_turn(&mut self, name: &str, limit: u32) -> Option<Arc<str>> {
        if self.taken >= limit {
            return None;
        }
        let known = self.callers.get_key_value(name);
        let name = known.map_or_else(|| name.into(), |(name, _)| Arc::clone(name));
        self.callers.entry(Arc::clone(&name)).or_default().held += 1;
        self.taken += 1;
        Some(name)
    }

    /// Records that a client wants the last permit, and returns whether it gets it.
    fn contend_for_last_permit(&mut self, name: &str, limit: u32, now: Duration) -> bool {
        if !self.callers.contains_key(name) {
            if self.callers.len() >= WAITING_MAX {
                self.callers.retain(|_, caller| {
                    caller.held > 0 || caller.contended.is_some_and(|(limit, _)| caller.is_waiting(limit, now))
                });
            }
            if self.callers.len() < WAITING_MAX {
                self.callers.insert(name.into(), ClientPermits::default());
            }
        }
        let has = self.callers.get_mut(name).map_or(0, |caller| {
            caller.contended = Some((limit, now));
            caller.held
        });
        let has_precedence = |other: &ClientPermits| other.held < has && other.is_waiting(limit, now);
        self.taken < limit && !self.callers.values().any(has_precedence)
    }

    pub fn release(&mut self, name: &Arc<str>) {
        self.taken = self.taken.saturating_sub(1);
        if let Some(caller) = self.callers.get_mut(name) {
            caller.held = caller.held.saturating_sub(1);
            if caller.held == 0 && caller.contended.is_none() {
                self.callers.remove(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use proptest::prelude::*;

    use super::*;

    /// Simulates clients with constant demand `wants`, the first starting early. Returns each one's average number of
    /// permits.
    fn simulate_permit_shares(limit: u32, wants: &[u32], seed: u64) -> Vec<f64> {
        const STEPS: u32 = 4_000;
        let (mut limiter, mut rng) = (ConcurrencyLimiter::default(), Rng::with_seed(seed));
        let mut held: Vec<Vec<Arc<str>>> = wants.iter().map(|_| Vec::new()).collect();
        let mut sums = vec![0; wants.len()];
        for step in 0..STEPS {
            let now = Duration::from_millis(5) * step;
            for held in &mut held {
                // Each request takes about 50 ms.
                held.retain(|name| {
                    rng.u8(..10) > 0 || {
                        limiter.release(name);
                        false
                    }
                });
            }
            let mut order: Vec<usize> = (0..wants.len()).collect();
            rng.shuffle(&mut order);
            for at in order.into_iter().filter(|at| *at == 0 || step > 100) {
                while held[at].len() < wants[at] as usize
                    && let Some(name) = limiter.try_acquire(&at.to_string(), limit, now)
                {
                    held[at].push(name);
                }
            }
            assert!(held.iter().map(Vec::len).sum::<usize>() <= limit as usize);
            if step >= STEPS / 2 {
                sums.iter_mut().zip(&held).for_each(|(sum, held)| *sum += held.len());
            }
        }
        sums.iter().map(|sum| *sum as f64 / f64::from(STEPS / 2)).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn every_client_gets_its_fair_share(
            limit in 10..60_u32, wants in prop::collection::vec(1..200_u32, 1..6), seed: u64,
        ) {
            let shares = simulate_permit_shares(limit, &wants, seed);
            let even = f64::from(limit) / wants.len() as f64;
            for (share, want) in shares.iter().zip(&wants) {
                let due = f64::from(*want).min(even);
                prop_assert!(*share >= due * 0.7 - 0.5, "{shares:?} of {limit} for {wants:?}");
            }
            let all = wants.iter().sum::<u32>().min(limit);
            prop_assert!(shares.iter().sum::<f64>() >= f64::from(all) * 0.8 - 1.5, "{shares:?} of {limit} for {wants:?}");
        }
    }

    #[test]
    fn one_client_may_use_all_uncontended_permits() {
        let mut limiter = ConcurrencyLimiter::default();
        let mut take = |name, seconds| limiter.try_acquire(name, 3, Duration::from_secs(seconds));
        let taken: Vec<_> = (0..3).filter_map(|_| take("greedy", 0)).collect();
        assert_eq!((taken.len(), take("greedy", 0), take("modest", 0)), (3, None, None));
        limiter.release(&taken[0]);
        assert_eq!(
            limiter.try_acquire("greedy", 3, Duration::from_secs(1)),
            None,
            "kept for the other one"
        );
        assert!(limiter.try_acquire("modest", 3, Duration::from_secs(1)).is_some());
        limiter.release(&taken[1]);
        assert!(
            limiter.try_acquire("greedy", 3, Duration::from_secs(4)).is_some(),
            "nobody else asked lately"
        );
    }

    #[test]
    fn waiting_clients_expire() {
        let mut limiter = ConcurrencyLimiter::default();
        let first = limiter.try_acquire("first", 1, Duration::ZERO).expect("is free");
        for name in 0..WAITING_MAX * 2 {
            assert_eq!(limiter.try_acquire(&name.to_string(), 1, Duration::from_secs(1)), None);
        }
        assert_eq!(limiter.callers.len(), WAITING_MAX);
        limiter.try_acquire("late", 1, Duration::from_secs(9));
        assert_eq!(limiter.callers.len(), 2);
        limiter.release(&first);
        assert!(limiter.try_acquire("late", 1, Duration::from_secs(9)).is_some());
    }

    #[test]
    fn reservation_does_not_stall_a_queue() {
        let (mut limiter, now) = (ConcurrencyLimiter::default(), Duration::ZERO);
        limiter.try_acquire("a", 2, now).unwrap();
        let other = limiter.try_acquire("b", 2, now).unwrap();
        limiter.release(&other);
        assert!(limiter.try_acquire("a", 2, now).is_none());
        assert!(limiter.acquire_in_turn("a", 2).is_some());
        assert!(limiter.acquire_in_turn("b", 2).is_none());
    }
}
