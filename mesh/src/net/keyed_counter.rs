//! Per-key counters with a limit, such as tunnels per endpoint or connections per source. Keys at zero use no memory.
//! Deterministic, no I/O.

use std::{collections::HashMap, hash::Hash, sync::Arc};

use parking_lot::Mutex;

/// The key's count is at its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyLimitReached;

/// Counts by key, each at most `each_max`.
#[derive(Debug)]
pub struct KeyedCounter<K> {
    counts: HashMap<K, u32>,
    each_max: u32,
}

impl<K: Clone + Eq + Hash> KeyedCounter<K> {
    #[must_use]
    pub fn new(each_max: u32) -> Self {
        Self {
            counts: HashMap::new(),
            each_max,
        }
    }

    /// Increments the key's count, unless it is at the limit.
    pub fn try_increment(&mut self, key: &K) -> Result<(), KeyLimitReached> {
        match self.counts.get_mut(key) {
            Some(count) if *count < self.each_max => *count += 1,
            None if self.each_max > 0 => drop(self.counts.insert(key.clone(), 1)),
            _ => return Err(KeyLimitReached),
        }
        Ok(())
    }

    /// Decrements the key's count, removing the key at zero.
    pub fn decrement(&mut self, key: &K) {
        match self.counts.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.counts.remove(key)),
        }
    }

    #[must_use]
    pub fn count(&self, key: &K) -> u32 {
        self.counts.get(key).copied().unwrap_or(0)
    }
}

/// Shared handle to a [`KeyedCounter`] whose counts are held as permits. Locked only to take or release one.
#[doc(hidden)]
#[derive(Clone)]
pub struct KeyedLimiter<K>(Arc<Mutex<KeyedCounter<K>>>);

impl<K: Clone + Eq + Hash> KeyedLimiter<K> {
    #[must_use]
    pub fn new(each_max: u32) -> Self {
        Self(Arc::new(Mutex::new(KeyedCounter::new(each_max))))
    }

    /// Returns `None` if the key is at its limit.
    pub fn try_acquire(&self, key: K) -> Option<KeyedPermit<K>> {
        self.0.lock().try_increment(&key).ok()?;
        Some(KeyedPermit(self.clone(), key))
    }
}

/// Counts against its key's limit until dropped.
#[doc(hidden)]
pub struct KeyedPermit<K: Clone + Eq + Hash>(KeyedLimiter<K>, K);

impl<K: Clone + Eq + Hash> KeyedPermit<K> {
    pub fn key(&self) -> &K {
        &self.1
    }
}

impl<K: Clone + Eq + Hash> Drop for KeyedPermit<K> {
    fn drop(&mut self) {
        let Self(limiter, key) = self;
        limiter.0.lock().decrement(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_limited_independently_and_removed_at_zero() {
        let mut counter = KeyedCounter::new(2);
        assert_eq!(
            (
                counter.try_increment(&"a"),
                counter.try_increment(&"a"),
                counter.try_increment(&"a")
            ),
            (Ok(()), Ok(()), Err(KeyLimitReached))
        );
        assert_eq!(counter.try_increment(&"b"), Ok(()));
        assert_eq!(
            (counter.count(&"a"), counter.count(&"b"), counter.count(&"c")),
            (2, 1, 0)
        );
        counter.decrement(&"a");
        assert_eq!(counter.try_increment(&"a"), Ok(()));
        for key in ["a", "a", "b", "c"] {
            counter.decrement(&key);
        }
        assert!(counter.counts.is_empty());
        assert_eq!(KeyedCounter::new(0).try_increment(&"a"), Err(KeyLimitReached));
    }
}
