//! The leader's counters for small rate limits. Each service account has its own table, so that its clients cannot
//! evict the counters of a smaller one. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use mesh::quota::exact::{ExactCounters, SWEEP_INTERVAL};
use proto::registry::v1::LimitCheck;

use crate::store::catalog::WorkloadAccount;

/// An eviction leaves three quarters, which is well over 100,000 clients.
const COUNTERS_PER_TABLE_MAX: usize = 200_000;
/// Maximum counters of all tables, at 32 bytes each.
const COUNTERS_MAX: usize = 1_000_000;
/// A peer can name any number of accounts. Proxies enforce the limits of further ones locally.
const TABLES_MAX: usize = 10_000;

/// Who may count against a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LimitScope {
    Region,
    Mesh,
}

#[derive(Default)]
pub(crate) struct ExactLimitTables {
    tables: BTreeMap<(WorkloadAccount, LimitScope), ExactCounters>,
    total: usize,
    /// How often a table was full. The reader resets it.
    pub(crate) overflows: u64,
    swept_at: Duration,
}

impl ExactLimitTables {
    /// Returns the wait in milliseconds for each check, which is 0 if it is admitted.
    pub(crate) fn admit(
        &mut self,
        key: (WorkloadAccount, LimitScope),
        checks: &[LimitCheck],
        now: Duration,
    ) -> Vec<u32> {
        self.make_room(now);
        let is_full = key.1 == LimitScope::Mesh && self.tables.len() >= TABLES_MAX;
        if checks.is_empty() || (is_full && !self.tables.contains_key(&key)) {
            self.overflows += u64::from(!checks.is_empty());
            return vec![0; checks.len()];
        }
        let table = self
            .tables
            .entry(key)
            .or_insert_with(|| ExactCounters::new(COUNTERS_PER_TABLE_MAX));
        self.total -= table.count();
        let overflows = table.overflow_count();
        let waits = checks
            .iter()
            .map(|check| table.admit(check, now).err().unwrap_or_default());
        let waits = waits
            .map(|wait| u32::try_from(wait.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX))
            .collect();
        self.total += table.count();
        self.overflows += table.overflow_count() - overflows;
        waits
    }

    fn make_room(&mut self, now: Duration) {
        if now >= self.swept_at + SWEEP_INTERVAL {
            self.swept_at = now;
            self.tables.retain(|_, table| {
                table.sweep(now);
                table.count() > 0
            });
            self.total = self.tables.values().map(ExactCounters::count).sum();
        }
        while self.total > COUNTERS_MAX {
            self.shrink_largest(now);
        }
    }

    /// Shrinks the largest table of the largest namespace in the larger scope, so that neither a peer nor a namespace
    /// gains from spreading its counters over many accounts.
    fn shrink_largest(&mut self, now: Duration) {
        let regional = self.tables.iter().filter(|(key, _)| key.1 == LimitScope::Region);
        let regional: usize = regional.map(|(_, it)| it.count()).sum();
        let scope = if regional > self.total / 2 {
            LimitScope::Region
        } else {
            LimitScope::Mesh
        };
        let mut tables: Vec<_> = self.tables.iter_mut().filter(|(key, _)| key.1 == scope).collect();
        let namespaces = tables.chunk_by_mut(|(a, _), (b, _)| a.0.namespace == b.0.namespace);
        let namespace = namespaces.max_by_key(|all| all.iter().map(|(_, it)| it.count()).sum::<usize>());
        if let Some((_, largest)) = namespace.into_iter().flatten().max_by_key(|it| it.1.count()) {
            self.total -= largest.count();
            largest.evict(now);
            self.total += largest.count();
            self.overflows += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_of_100_000_clients_gets_its_limit_at_each_account() {
        let mut tables = ExactLimitTables::default();
        let checks: Vec<_> = (0..100_000)
            .map(|name| LimitCheck {
                name,
                requests: 2,
                seconds: 60,
                burst: 2,
                creator: 0,
            })
            .collect();
        for (account, wait_ms) in [("shop/pay", 0), ("shop/pay", 0), ("shop/pay", 30_000), ("shop/web", 0)] {
            let waits = tables.admit((account.parse().unwrap(), LimitScope::Region), &checks, Duration::ZERO);
            assert!(waits.iter().all(|it| *it == wait_ms), "{account}");
        }
        tables.make_room(SWEEP_INTERVAL);
        assert_eq!((tables.total, tables.tables.len()), (0, 0));
    }

    #[test]
    fn many_small_tables_do_not_shrink_that_of_another_namespace_or_scope() {
        let checks = [0, 1, 2].map(|name| LimitCheck {
            name,
            requests: 1,
            seconds: 60,
            burst: 1,
            creator: 0,
        });
        for (scope, accounts) in [
            (LimitScope::Region, ["blog/a", "blog/b"]),
            (LimitScope::Mesh, ["a/a", "b/b"]),
        ] {
            let mut tables = ExactLimitTables::default();
            let own: (WorkloadAccount, _) = ("shop/pay".parse().unwrap(), LimitScope::Region);
            tables.admit(own.clone(), &checks, Duration::ZERO);
            for account in accounts {
                tables.admit((account.parse().unwrap(), scope), &checks[..2], Duration::ZERO);
            }
            tables.shrink_largest(Duration::ZERO);
            assert_eq!((tables.tables[&own].count(), tables.total, tables.overflows), (3, 6, 1));
        }
    }
}
