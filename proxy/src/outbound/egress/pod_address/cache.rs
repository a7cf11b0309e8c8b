//! What this proxy knows about the holders of addresses.
//!
//! A pod's entry does not expire: each handshake verifies it, a failed one replaces it, and so it outlasts a registry
//! outage. Nothing verifies that an address has no such pod, so that entry expires.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use mesh::identity::SpiffeId;
use tokio::time::Instant;

/// Maximum entries of each table. A full table drops its older half.
const ENTRIES_MAX: usize = 16_384;
/// First and maximum lifetime of a negative entry. It doubles with each equal answer: a new pod is found quickly, and a
/// busy address outside the mesh costs few lookups.
const NEGATIVE_TTL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(8));
/// How long a port that takes no mutual TLS is called in plain text before the next attempt.
const PLAINTEXT_TTL: Duration = Duration::from_secs(10);

/// A pod with a sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MeshedPod {
    pub(crate) name: String,
    pub(crate) identity: SpiffeId,
}

/// The cached answer for an address.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CachedHolder {
    Pod(Arc<MeshedPod>),
    NoPod,
    /// The registry has to be asked.
    Unknown,
}

enum AddressHolder {
    Pod { pod: Arc<MeshedPod>, has_connected: bool },
    NoPod { ttl: Duration },
}

struct AddressEntry {
    holder: AddressHolder,
    /// The last use of a pod's entry, or the time of a negative answer.
    at: Instant,
    /// The inbound port has timed out since a negative answer.
    is_silent: bool,
}

/// The registry's answers by address, and the ports that take no mutual TLS.
#[derive(Default)]
pub(super) struct PodAddressCache {
    addresses: HashMap<IpAddr, AddressEntry>,
    plaintext_since: HashMap<SocketAddr, Instant>,
}

impl PodAddressCache {
    pub(super) fn get(&mut self, address: IpAddr, now: Instant) -> CachedHolder {
        let Some(entry) = self.addresses.get_mut(&address) else {
            return CachedHolder::Unknown;
        };
        match &entry.holder {
            AddressHolder::Pod { pod, .. } => {
                entry.at = now;
                CachedHolder::Pod(Arc::clone(pod))
            }
            AddressHolder::NoPod { ttl } if now < entry.at + *ttl => CachedHolder::NoPod,
            AddressHolder::NoPod { .. } => CachedHolder::Unknown,
        }
    }

    /// Stores a lookup result, and returns the number of entries that were evicted for it.
    pub(super) fn insert(&mut self, address: IpAddr, pod: Option<Arc<MeshedPod>>, now: Instant) -> usize {
        let before = self.addresses.remove(&address).map(|entry| entry.holder);
        let holder = match (pod, before) {
            (Some(pod), before) => AddressHolder::Pod {
                has_connected: matches!(before, Some(AddressHolder::Pod { pod: known, has_connected: true }) if known == pod),
                pod,
            },
            (None, Some(AddressHolder::NoPod { ttl })) => AddressHolder::NoPod {
                ttl: (ttl * 2).min(NEGATIVE_TTL.1),
            },
            (None, _) => AddressHolder::NoPod { ttl: NEGATIVE_TTL.0 },
        };
        let evicted = make_room(&mut self.addresses, |entry| entry.at);
        self.addresses.insert(
            address,
            AddressEntry {
                holder,
                at: now,
                is_silent: false,
            },
        );
        evicted
    }

    /// Records that the pod at `address` has accepted mutual TLS.
    pub(super) fn mark_connected(&mut self, address: IpAddr) {
        let holder = self.addresses.get_mut(&address).map(|entry| &mut entry.holder);
        if let Some(AddressHolder::Pod { has_connected, .. }) = holder {
            *has_connected = true;
        }
    }

    pub(super) fn has_connected(&self, address: IpAddr) -> bool {
        let holder = self.addresses.get(&address).map(|entry| &entry.holder);
        matches!(holder, Some(AddressHolder::Pod { has_connected, .. }) if *has_connected)
    }

    /// Whether the registry's last result was negative, even if it has expired.
    pub(super) fn had_no_pod(&self, address: IpAddr) -> bool {
        self.addresses
            .get(&address)
            .is_some_and(|entry| matches!(entry.holder, AddressHolder::NoPod { .. }))
    }

    /// Records a timeout. If the registry's last answer was negative too, the address is not tried again before the next.
    pub(super) fn mark_silent(&mut self, address: IpAddr) {
        if let Some(entry) = self.addresses.get_mut(&address) {
            entry.is_silent = matches!(entry.holder, AddressHolder::NoPod { .. });
        }
    }

    pub(super) fn is_silent(&self, address: IpAddr) -> bool {
        self.addresses.get(&address).is_some_and(|entry| entry.is_silent)
    }

    /// Records that a port takes no mutual TLS, and returns the number of entries that were evicted for it.
    pub(super) fn mark_plaintext(&mut self, to: SocketAddr, now: Instant) -> usize {
        let evicted = make_room(&mut self.plaintext_since, |since| *since);
        self.plaintext_since.insert(to, now);
        evicted
    }

    pub(super) fn is_plaintext(&self, to: SocketAddr, now: Instant) -> bool {
        let since = self.plaintext_since.get(&to);
        since.is_some_and(|since| now < *since + PLAINTEXT_TTL)
    }
}

/// Drops the older half of a full table, and returns how many entries that were.
fn make_room<K: Copy + Eq + std::hash::Hash, V>(table: &mut HashMap<K, V>, time_of: impl Fn(&V) -> Instant) -> usize {
    if table.len() < ENTRIES_MAX {
        return 0;
    }
    let mut keys: Vec<_> = table.iter().map(|(key, value)| (time_of(value), *key)).collect();
    let (older, ..) = keys.select_nth_unstable_by_key(ENTRIES_MAX / 2, |(at, _)| *at);
    for (_, key) in &*older {
        table.remove(key);
    }
    older.len()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mesh::runtime::clock;

    use super::*;

    #[test]
    fn timeout_outside_the_mesh_is_remembered_until_the_next_answer() {
        let (mut cache, address, now) = (
            PodAddressCache::default(),
            IpAddr::from([10, 0, 0, 9]),
            mesh::runtime::clock::now(),
        );
        for was_answered in [false, true] {
            cache.mark_silent(address);
            assert_eq!(cache.is_silent(address), was_answered);
            cache.insert(address, None, now);
            assert!(!cache.is_silent(address));
        }
    }

    const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 5));

    fn build_pod(name: &str) -> Arc<MeshedPod> {
        Arc::new(MeshedPod {
            name: name.to_owned(),
            identity: SpiffeId::parse("spiffe://eu/ns/shop/sa/db").unwrap(),
        })
    }

    #[test]
    fn negative_entries_expire_after_a_growing_but_limited_time() {
        let (mut cache, mut now) = (PodAddressCache::default(), clock::now());
        for seconds in [1, 2, 4, 8, 8] {
            cache.insert(ADDRESS, None, now);
            now += Duration::from_secs(seconds);
            assert_eq!(cache.get(ADDRESS, now - Duration::from_millis(1)), CachedHolder::NoPod);
            assert_eq!(cache.get(ADDRESS, now), CachedHolder::Unknown);
        }
    }

    #[test]
    fn a_new_pod_does_not_inherit_the_history_of_its_address() {
        let (mut cache, now) = (PodAddressCache::default(), clock::now());
        cache.insert(ADDRESS, Some(build_pod("db-0")), now);
        cache.mark_connected(ADDRESS);
        cache.insert(ADDRESS, Some(build_pod("db-0")), now);
        assert!(cache.has_connected(ADDRESS));
        cache.insert(ADDRESS, Some(build_pod("db-1")), now);
        assert!(!cache.has_connected(ADDRESS));
    }

    #[test]
    fn plaintext_is_remembered_for_one_port_and_a_limited_time() {
        let (mut cache, now) = (PodAddressCache::default(), clock::now());
        cache.mark_plaintext((ADDRESS, 80).into(), now);
        assert!(cache.is_plaintext((ADDRESS, 80).into(), now));
        assert!(!cache.is_plaintext((ADDRESS, 81).into(), now));
        assert!(!cache.is_plaintext((ADDRESS, 80).into(), now + PLAINTEXT_TTL));
    }

    #[test]
    fn full_cache_keeps_the_pods_in_use() {
        let (mut cache, began) = (PodAddressCache::default(), clock::now());
        cache.insert(ADDRESS, Some(build_pod("db-0")), began);
        let mut evicted = 0;
        for at in 1..=u32::try_from(ENTRIES_MAX).unwrap() {
            let now = began + Duration::from_millis(at.into());
            assert_eq!(cache.get(ADDRESS, now), CachedHolder::Pod(build_pod("db-0")));
            evicted += cache.insert(Ipv4Addr::from(at).into(), None, now);
        }
        assert_eq!((evicted, cache.addresses.len()), (ENTRIES_MAX / 2, ENTRIES_MAX / 2 + 1));
        assert_eq!(cache.get(ADDRESS, began), CachedHolder::Pod(build_pod("db-0")));
    }
}
