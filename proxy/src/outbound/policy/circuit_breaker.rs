//! Circuit breaker: enforces a DestinationRule's `connectionPool` limits for one port of a service or subset. Excess
//! requests fail immediately and are not retried, which would only add load.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use mesh::rules::{RetryBudgetSettings, TrafficPolicy};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::outbound::local_reply::CircuitBreakerOverflow;

/// Default limit on requests waiting for a connection.
const PENDING_MAX: u32 = 1_024;

/// Limits concurrent requests, pending requests, connections and retries.
#[derive(Debug)]
pub(crate) struct CircuitBreaker {
    requests: BoundedCounter,
    waiting: BoundedCounter,
    /// The connection limit and a semaphore with that many permits.
    connections: Option<(u32, Arc<Semaphore>)>,
    retries: BoundedCounter,
    budget: Option<RetryBudgetSettings>,
}

/// Held for the duration of a request.
#[derive(Debug)]
pub(crate) struct CircuitBreakerPermit<'a> {
    _request: BoundedCounterGuard<'a>,
    _connection: Option<SemaphorePermit<'a>>,
}

impl CircuitBreaker {
    pub(crate) fn new(policy: &TrafficPolicy) -> Self {
        let pool = policy.pool.clone().unwrap_or_default();
        Self {
            requests: BoundedCounter::new(pool.requests_max),
            waiting: BoundedCounter::new(Some(pool.waiting_max.unwrap_or(PENDING_MAX))),
            connections: pool
                .connections_max
                .map(|max| (max, Arc::new(Semaphore::new(max as usize)))),
            retries: BoundedCounter::new(pool.retries_max),
            budget: policy.budget.clone(),
        }
    }

    /// Acquires a permit for a request. `holds_connection` marks requests that would occupy a whole connection without
    /// multiplexing; these queue at the connection limit, up to the pending limit.
    pub(crate) async fn acquire(
        &self,
        holds_connection: bool,
    ) -> Result<CircuitBreakerPermit<'_>, CircuitBreakerOverflow> {
        let connection = match self.connections.as_ref().filter(|_| holds_connection) {
            None => None,
            Some((_, connections)) => match connections.try_acquire() {
                Ok(permit) => Some(permit),
                Err(_) => {
                    let overflow = CircuitBreakerOverflow("http1MaxPendingRequests", self.waiting.max);
                    let _waiting = self.waiting.try_acquire().ok_or(overflow)?;
                    // The semaphore is never closed.
                    connections.acquire().await.ok()
                }
            },
        };
        let overflow = CircuitBreakerOverflow("http2MaxRequests", self.requests.max);
        Ok(CircuitBreakerPermit {
            _request: self.requests.try_acquire().ok_or(overflow)?,
            _connection: connection,
        })
    }

    /// Acquires a connection permit for a tunnel, without waiting.
    pub(crate) fn try_acquire_tunnel(&self) -> Result<Option<OwnedSemaphorePermit>, CircuitBreakerOverflow> {
        let taken = self.connections.as_ref().map(|(max, connections)| {
            let permit = Arc::clone(connections).try_acquire_owned();
            permit.map_err(|_| CircuitBreakerOverflow("maxConnections", *max))
        });
        taken.transpose()
    }

    /// Whether the policy sets a retry limit or budget.
    pub(crate) fn limits_retries(&self) -> bool {
        self.budget.is_some() || self.retries.max < u32::MAX
    }

    /// Acquires a slot for a concurrent retry, if one is free.
    pub(crate) fn try_acquire_retry(&self) -> Option<BoundedCounterGuard<'_>> {
        let max = self.budget.as_ref().map_or(u32::MAX, |budget| {
            let running = u64::from(self.requests.current.load(Ordering::Relaxed));
            let share = running * u64::from(budget.share.0) / 10_000;
            u32::try_from(share).unwrap_or(u32::MAX).max(budget.floor)
        });
        self.retries.try_acquire_below(max.min(self.retries.max))
    }
}

/// A counter with an upper limit.
#[derive(Debug)]
struct BoundedCounter {
    current: AtomicU32,
    max: u32,
}

/// Decrements its `BoundedCounter` when dropped.
#[derive(Debug)]
pub(crate) struct BoundedCounterGuard<'a>(&'a AtomicU32);

impl Drop for BoundedCounterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BoundedCounter {
    fn new(max: Option<u32>) -> Self {
        Self {
            current: AtomicU32::new(0),
            max: max.unwrap_or(u32::MAX),
        }
    }

    fn try_acquire(&self) -> Option<BoundedCounterGuard<'_>> {
        self.try_acquire_below(self.max)
    }

    fn try_acquire_below(&self, max: u32) -> Option<BoundedCounterGuard<'_>> {
        let next = |now: u32| (now < max).then(|| now + 1);
        let entered = self.current.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        entered.ok().map(|_| BoundedCounterGuard(&self.current))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use mesh::rules::{BasisPoints, ConnectionPoolSettings};

    use super::*;

    fn build_test_breaker(
        connections_max: Option<u32>,
        waiting_max: Option<u32>,
        requests_max: Option<u32>,
    ) -> CircuitBreaker {
        let pool = Some(ConnectionPoolSettings {
            connections_max,
            waiting_max,
            requests_max,
            ..ConnectionPoolSettings::default()
        });
        CircuitBreaker::new(&TrafficPolicy {
            pool,
            ..TrafficPolicy::default()
        })
    }

    #[test]
    fn excess_requests_fail_fast_without_leaking_permits() {
        let room = build_test_breaker(None, None, Some(2));
        let one = room.acquire(true).now_or_never().unwrap().unwrap();
        let _two = room.acquire(true).now_or_never().unwrap().unwrap();
        for _ in 0..3 {
            let full = room.acquire(true).now_or_never().unwrap().unwrap_err();
            assert_eq!(full, CircuitBreakerOverflow("http2MaxRequests", 2));
        }
        drop(one);
        assert!(room.acquire(true).now_or_never().unwrap().is_ok());
    }

    #[tokio::test]
    async fn requests_queue_for_connection_up_to_pending_limit() {
        let room = build_test_breaker(Some(1), Some(1), None);
        let first = room.acquire(true).await.unwrap();
        let mut second = Box::pin(room.acquire(true));
        assert!(second.as_mut().now_or_never().is_none(), "it waits");
        let third = room.acquire(true).now_or_never().unwrap();
        assert_eq!(third.unwrap_err(), CircuitBreakerOverflow("http1MaxPendingRequests", 1));
        assert!(
            room.acquire(false).now_or_never().is_some(),
            "requests that share a connection do not wait"
        );
        drop(first);
        let second = second.await.unwrap();
        assert_eq!(
            room.try_acquire_tunnel().unwrap_err(),
            CircuitBreakerOverflow("maxConnections", 1)
        );
        drop(second);
        assert!(room.try_acquire_tunnel().unwrap().is_some());
    }

    #[test]
    fn canceled_waiter_releases_pending_slot() {
        let room = build_test_breaker(Some(1), Some(1), None);
        let _first = room.acquire(true).now_or_never().unwrap().unwrap();
        for _ in 0..3 {
            let mut waiting = Box::pin(room.acquire(true));
            assert!(waiting.as_mut().now_or_never().is_none());
        }
        assert_eq!(room.waiting.current.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn retry_budget_is_share_of_active_requests_with_minimum() {
        let breaker = CircuitBreaker::new(&TrafficPolicy {
            budget: Some(RetryBudgetSettings {
                share: BasisPoints(2_000),
                floor: 3,
            }),
            ..TrafficPolicy::default()
        });
        let retries = || {
            let held: Vec<_> = std::iter::from_fn(|| breaker.try_acquire_retry()).collect();
            held.len()
        };
        assert_eq!(retries(), 3);
        let running: Vec<_> = (0..50).filter_map(|_| breaker.acquire(true).now_or_never()).collect();
        assert_eq!((running.len(), retries()), (50, 10));
    }
}
