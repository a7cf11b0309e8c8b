//! The tokens and keys that the registry has sent. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use mesh::model::Timestamp;

/// An application has a few audiences, or one for each service that it calls.
const ENTRIES_MAX: usize = 256;
/// Far less than the time for which a key is published before it signs.
const KEYS_FRESH_FOR: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum JwtItem {
    Keys,
    Token { audience: Vec<String> },
}

#[derive(Clone)]
pub(super) struct CachedJwtItem {
    pub(super) text: String,
    pub(super) requested_at: Timestamp,
    /// `None` for keys, which stay in use during an outage.
    pub(super) lifetime: Option<Duration>,
    /// The sequence number of the region's X.509 bundle at that time. A new one can mean new keys.
    pub(super) sequence: u64,
}

impl CachedJwtItem {
    pub(super) fn is_fresh(&self, now: Timestamp, sequence: u64) -> bool {
        self.sequence == sequence && self.is_younger(now, self.lifetime.map_or(KEYS_FRESH_FOR, |it| it / 2))
    }

    /// The last tenth of a token's lifetime is left for the application to use it.
    fn is_usable(&self, now: Timestamp) -> bool {
        self.lifetime.is_none_or(|it| self.is_younger(now, it - it / 10))
    }

    /// If the clock was set back, the age is unknown.
    fn is_younger(&self, now: Timestamp, age: Duration) -> bool {
        (self.requested_at..self.requested_at.plus(age)).contains(&now)
    }
}

#[derive(Default)]
pub(super) struct JwtCache(BTreeMap<JwtItem, CachedJwtItem>);

impl JwtCache {
    pub(super) fn get(&self, item: &JwtItem, now: Timestamp) -> Option<CachedJwtItem> {
        self.0.get(item).filter(|it| it.is_usable(now)).cloned()
    }

    /// Returns whether a usable token was evicted.
    pub(super) fn insert(&mut self, item: JwtItem, entry: CachedJwtItem) -> bool {
        self.0
            .retain(|key, it| *key != item && it.is_usable(entry.requested_at));
        let is_full = self.0.len() >= ENTRIES_MAX;
        let tokens = self.0.iter().filter(|(key, _)| **key != JwtItem::Keys);
        let oldest = tokens.min_by_key(|(_, it)| it.requested_at).map(|(key, _)| key.clone());
        if let Some(oldest) = oldest.filter(|_| is_full) {
            self.0.remove(&oldest);
        }
        self.0.insert(item, entry);
        is_full
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token_for(number: i64) -> JwtItem {
        JwtItem::Token {
            audience: vec![number.to_string()],
        }
    }

    fn build_entry(at: i64, seconds: Option<u64>) -> CachedJwtItem {
        CachedJwtItem {
            text: String::new(),
            requested_at: Timestamp(at),
            lifetime: seconds.map(Duration::from_secs),
            sequence: 1,
        }
    }

    #[test]
    fn token_is_renewed_halfway_and_dropped_before_it_expires() {
        let mut cache = JwtCache::default();
        cache.insert(token_for(0), build_entry(0, Some(300)));
        for (seconds, sequence, is_fresh) in [
            (149, 1, Some(true)),
            (1, 2, Some(false)),
            (150, 1, Some(false)),
            (269, 1, Some(false)),
            (270, 1, None),
            (-1, 1, None),
        ] {
            let now = Timestamp(seconds * 1000);
            let found = cache.get(&token_for(0), now);
            assert_eq!(found.map(|it| it.is_fresh(now, sequence)), is_fresh, "{seconds} s");
        }
    }

    #[test]
    fn full_cache_evicts_the_oldest_token_and_never_the_keys() {
        let mut cache = JwtCache::default();
        cache.insert(JwtItem::Keys, build_entry(0, None));
        for number in 1..=300 {
            assert_eq!(
                cache.insert(token_for(number), build_entry(number, Some(300))),
                number > 255
            );
        }
        let has = |item| cache.get(&item, Timestamp(300)).is_some();
        assert_eq!(
            [JwtItem::Keys, token_for(45), token_for(46)].map(has),
            [true, false, true]
        );
    }
}
