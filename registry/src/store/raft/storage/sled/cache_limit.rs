//! Keeps sled's page cache near its capacity. sled queues accesses per cache shard and evicts only when a queue fills,
//! so about 10,000 pages stay cached regardless of capacity. After many pages were accessed, this reads dummy entries until
//! every queue has filled. Records are unaffected.

use std::{cell::RefCell, collections::HashSet, hash::BuildHasher};

/// Capacity of each of sled's access queues.
const ACCESS_QUEUE_LEN: u32 = 64;
/// Minimum entries per leaf: a full leaf of 16 is split in half.
pub(super) const LEAF_ENTRIES_MIN: usize = 8;
/// Number of dummy entries: enough half-full leaves for two pages in each of sled's 256 shards.
const DUMMY_ENTRIES: u32 = 4_096;
const PAGES_PER_SHARD: u32 = 2;
/// Pages that may stay cached beyond the capacity: about 10 MB.
const TOUCHED_MAX: usize = 2_048;

/// Counts accessed pages and periodically forces sled to evict.
pub(super) struct SledCacheLimiter {
    small: sled::Tree,
    /// Hashes of the keys accessed since the last eviction. Accessing a key again caches no further page, so a small
    /// database never needs the dummy entries, which take 2.5 MB.
    touched: RefCell<HashSet<u64>>,
}

impl SledCacheLimiter {
    /// Creates a limiter that keeps its dummy entries in the tree `small`, which must hold nothing else.
    pub(super) fn new(small: sled::Tree) -> Self {
        Self {
            small,
            touched: RefCell::default(),
        }
    }

    /// Records an access to the page that holds `key`.
    pub(super) fn record_access(&self, key: &[u8]) {
        let mut touched = self.touched.borrow_mut();
        if touched.len() < TOUCHED_MAX {
            let hash = touched.hasher().hash_one(key);
            touched.insert(hash);
        }
    }

    /// Makes sled evict pages if many were accessed.
    pub(super) fn evict_if_due(&self) -> sled::Result<()> {
        if self.touched.borrow().len() < TOUCHED_MAX {
            return Ok(());
        }
        self.touched.borrow_mut().clear();
        if self.small.is_empty() {
            for entry in 0..DUMMY_ENTRIES {
                self.small.insert(entry.to_be_bytes(), &[])?;
            }
        }
        for _ in 0..ACCESS_QUEUE_LEN / PAGES_PER_SHARD {
            for entry in (0..DUMMY_ENTRIES).step_by(LEAF_ENTRIES_MIN) {
                self.small.get(entry.to_be_bytes())?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_distinct_keys_cause_an_eviction() {
        let database = sled::Config::new().temporary(true).open().unwrap();
        let limiter = SledCacheLimiter::new(database.open_tree("small").unwrap());
        for (distinct, is_evicted) in [(10, false), (TOUCHED_MAX, true)] {
            for number in 0..2 * TOUCHED_MAX {
                limiter.record_access(&(number % distinct).to_be_bytes());
                limiter.evict_if_due().unwrap();
            }
            assert_eq!(!limiter.small.is_empty(), is_evicted);
        }
    }
}
