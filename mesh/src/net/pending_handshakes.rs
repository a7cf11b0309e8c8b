//! Limits unauthenticated connections, per source and in total. At a limit, a new connection evicts the oldest one of
//! its own or the largest source. Legitimate clients authenticate within milliseconds, so idle connections cannot lock
//! them out.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maps an address to the source that it counts against. IPv6 addresses are grouped by /64, which one host may own.
#[must_use]
pub fn client_source_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX))),
        v4 => v4,
    }
}

/// Limits on unauthenticated connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandshakeLimits {
    /// Maximum unauthenticated connections from all sources together.
    pub total_max: usize,
    /// Maximum unauthenticated connections from one source address.
    pub source_max: usize,
}

/// Shared handle to a listener's table of unauthenticated connections.
#[derive(Clone, Debug)]
pub struct PendingHandshakes {
    limits: HandshakeLimits,
    /// Locked only to add or remove one entry.
    table: Arc<Mutex<HandshakeTable>>,
}

#[derive(Debug, Default)]
struct HandshakeTable {
    next: u64,
    total: usize,
    /// For each source address, the channels that evict its connections, oldest connection first.
    sources: HashMap<IpAddr, BTreeMap<u64, oneshot::Sender<()>>>,
}

impl PendingHandshakes {
    /// Creates an empty table. Limits of 0 are raised to 1.
    #[must_use]
    pub fn new(limits: HandshakeLimits) -> Self {
        Self {
            limits: HandshakeLimits {
                total_max: limits.total_max.max(1),
                source_max: limits.source_max.max(1),
            },
            table: Arc::default(),
        }
    }

    /// Registers an unauthenticated connection. Also returns whether another one was evicted to make room.
    #[must_use]
    pub fn register(&self, address: IpAddr) -> (PendingHandshake, bool) {
        let source = client_source_key(address);
        let (evict_tx, evicted) = oneshot::channel();
        let mut table = self.table.lock();
        let own = table.sources.get(&source).map_or(0, BTreeMap::len);
        let victim = if own >= self.limits.source_max {
            Some(source)
        } else if table.total >= self.limits.total_max {
            let largest = table
                .sources
                .iter()
                .max_by_key(|(_, of)| (of.len(), Reverse(of.keys().next())));
            largest.map(|(source, _)| *source)
        } else {
            None
        };
        if let Some(victim) = victim {
            table.evict_oldest(victim);
        }
        let id = table.next;
        table.next += 1;
        table.total += 1;
        table.sources.entry(source).or_default().insert(id, evict_tx);
        drop(table);
        let handshake = PendingHandshake {
            table: Arc::clone(&self.table),
            source,
            id,
            evicted,
        };
        (handshake, victim.is_some())
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.table.lock().total
    }
}

impl HandshakeTable {
    fn evict_oldest(&mut self, source: IpAddr) {
        let oldest = self.sources.get_mut(&source).and_then(BTreeMap::pop_first);
        if let Some((_, evict_tx)) = oldest {
            // The send fails if the connection has just authenticated and dropped its receiver, which is harmless.
            let _ = evict_tx.send(());
            self.record_removal(source);
        }
    }

    fn record_removal(&mut self, source: IpAddr) {
        self.total -= 1;
        if self.sources.get(&source).is_some_and(BTreeMap::is_empty) {
            self.sources.remove(&source);
        }
    }
}

/// An entry in [`PendingHandshakes`]. Drop it when the client authenticates or disconnects.
#[derive(Debug)]
pub struct PendingHandshake {
    table: Arc<Mutex<HandshakeTable>>,
    source: IpAddr,
    id: u64,
    evicted: oneshot::Receiver<()>,
}

impl PendingHandshake {
    /// Resolves when this entry is evicted. Cancel-safe, and resolves at most once.
    pub async fn evicted(&mut self) {
        if (&mut self.evicted).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        let own = table.sources.get_mut(&self.source);
        if own.is_some_and(|own| own.remove(&self.id).is_some()) {
            table.record_removal(self.source);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const LIMITS: HandshakeLimits = HandshakeLimits {
        total_max: 4,
        source_max: 3,
    };

    fn parse_ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn full_table_evicts_oldest_of_largest_source() {
        let pending = PendingHandshakes::new(LIMITS);
        let mut idlers: Vec<_> = (0..3).map(|_| pending.register(parse_ip(1)).0).collect();
        let (known, full) = pending.register(parse_ip(2));
        assert!(!full);
        let (_third, full) = pending.register(parse_ip(3));
        assert!(full, "four in all");
        assert!(
            idlers[0].evicted().now_or_never().is_some(),
            "the oldest of the largest source"
        );
        assert!(idlers[1].evicted().now_or_never().is_none());
        drop(known);
        let (_fourth, full) = pending.register(parse_ip(1));
        assert!(!full, "a slot was released");
        let (_fifth, full) = pending.register(parse_ip(1));
        assert!(full, "three of one source");
        assert!(idlers[1].evicted().now_or_never().is_some());
        assert_eq!(pending.count(), 4);
    }

    #[test]
    fn pending_handshake_is_released_exactly_once() {
        let pending = PendingHandshakes::new(LIMITS);
        let all: Vec<_> = (0..50).map(|at| pending.register(parse_ip(at % 7)).0).collect();
        assert_eq!(pending.count(), 4);
        drop(all);
        assert_eq!(pending.count(), 0);
        assert!(pending.table.lock().sources.is_empty());
    }

    #[test]
    fn ipv6_64_prefix_is_one_source() {
        let address = |text: &str| client_source_key(text.parse().expect("an address"));
        assert_eq!(address("2001:db8::1"), address("2001:db8::ffff:1"));
        assert_ne!(address("2001:db8::1"), address("2001:db8:0:1::1"));
        assert_eq!(address("::ffff:10.0.0.1"), parse_ip(1));
    }
}
