//! Per-client DNS limits on query rate, TCP connections and forwarded requests. UDP source addresses can be spoofed, so
//! memory must not grow with their number: clients share a fixed set of buckets, chosen by a randomly keyed hash.
//! Deterministic, no I/O.

use std::{
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use crate::{net::pending_handshakes::client_source_key, quota::GcraLimiter};

/// Number of client buckets. Enough that two busy clients rarely collide; 32 KiB in total.
const BUCKETS: usize = 1_024;

/// The limits for one client address.
#[derive(Clone, Copy, Debug)]
pub(super) struct DnsClientLimits {
    /// Requests per second, which is also the burst size; 0 means unlimited.
    pub(super) per_second: u32,
    /// Concurrent TCP connections.
    pub(super) connections_max: u32,
    /// Concurrent forwarded requests.
    pub(super) forwards_max: u32,
}

struct DnsClientBucket {
    rate: GcraLimiter,
    connections: AtomicU32,
    forwards: AtomicU32,
}

/// Enforces `DnsClientLimits` for all clients.
pub(super) struct DnsClientLimiter {
    limits: DnsClientLimits,
    hash: RandomState,
    buckets: Vec<DnsClientBucket>,
}

/// Holds one connection or forwarding slot of a client until dropped.
pub(super) struct DnsClientPermit<'a>(&'a AtomicU32);

impl Drop for DnsClientPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn try_acquire_permit(count: &AtomicU32, max: u32) -> Option<DnsClientPermit<'_>> {
    let more = |held: u32| (held < max).then_some(held + 1);
    // Relaxed ordering suffices: the counter guards no other data.
    count.try_update(Ordering::Relaxed, Ordering::Relaxed, more).ok()?;
    Some(DnsClientPermit(count))
}

impl DnsClientLimiter {
    pub(super) fn new(limits: DnsClientLimits) -> Self {
        let rate = f64::from(limits.per_second);
        let bucket = || DnsClientBucket {
            rate: GcraLimiter::new(rate, rate),
            connections: AtomicU32::new(0),
            forwards: AtomicU32::new(0),
        };
        Self {
            limits,
            hash: RandomState::new(),
            buckets: (0..BUCKETS).map(|_| bucket()).collect(),
        }
    }

    /// Charges one request and returns whether it is allowed. `now` is the time since any fixed origin.
    pub(super) fn allow_query(&self, from: IpAddr, now: Duration) -> bool {
        self.bucket(from).rate.admit(now).is_ok()
    }

    pub(super) fn try_acquire_connection(&self, from: IpAddr) -> Option<DnsClientPermit<'_>> {
        try_acquire_permit(&self.bucket(from).connections, self.limits.connections_max)
    }

    pub(super) fn try_acquire_forward(&self, from: IpAddr) -> Option<DnsClientPermit<'_>> {
        try_acquire_permit(&self.bucket(from).forwards, self.limits.forwards_max)
    }

    fn bucket(&self, from: IpAddr) -> &DnsClientBucket {
        #[expect(clippy::cast_possible_truncation, reason = "a remainder below the number of buckets")]
        let at = (self.hash.hash_one(client_source_key(from)) % BUCKETS as u64) as usize;
        &self.buckets[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_client_exhausts_only_its_own_limits() {
        let limiter = DnsClientLimiter::new(DnsClientLimits {
            per_second: 10,
            connections_max: 2,
            forwards_max: 1,
        });
        let loud = IpAddr::from([10, 0, 0, 1]);
        let now = Duration::from_secs(1);
        let quiet = (0..=255)
            .map(|last| IpAddr::from([10, 0, 1, last]))
            .find(|quiet| !std::ptr::eq(limiter.bucket(*quiet), limiter.bucket(loud)))
            .expect("some address has another bucket");
        assert_eq!((0..100).filter(|_| limiter.allow_query(loud, now)).count(), 10);
        assert!(limiter.allow_query(quiet, now));
        let held = (
            limiter.try_acquire_connection(loud),
            limiter.try_acquire_connection(loud),
            limiter.try_acquire_forward(loud),
        );
        assert!(held.0.is_some() && held.1.is_some() && held.2.is_some());
        assert!(limiter.try_acquire_connection(loud).is_none() && limiter.try_acquire_forward(loud).is_none());
        assert!(limiter.try_acquire_connection(quiet).is_some() && limiter.try_acquire_forward(quiet).is_some());
        drop(held);
        assert!(limiter.try_acquire_connection(loud).is_some() && limiter.try_acquire_forward(loud).is_some());
    }
}
