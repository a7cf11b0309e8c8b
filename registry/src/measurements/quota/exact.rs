//! The leader's counters for small rate limits. Each service account has its own table, so that its clients cannot
//! evict the counters of a smaller one. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use mesh::quota::exact::{ExactCounters, SWEEP_INTERVAL};
use proto::registry::v1::LimitCheck;

use crate::store::catalog::WorkloadAccount;

/// An eviction leaves three quarters, which is well over 100,000 clients.
const COUNTERS_PER_TABLE_MAX: usize = 200_000;
/// Maximum counters of all tables, at 24 bytes each. Beyond it, the largest table shrinks.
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
            return vec![0; checks.len()];
        }
        let table = self
            .tables
            .entry(key)
            .or_insert_with(|| ExactCounters::new(COUNTERS_PER_TABLE_MAX));
        self.total -= table.count();
        let waits = checks
            .iter()
            .map(|check| table.admit(check, now).err().unwrap_or_default());
        let waits = waits
            .map(|wait| u32::try_from(wait.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX))
            .collect();
        self.total += table.count();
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
        while self.total > COUNTERS_MAX
            && let Some(largest) = self.tables.values_mut().max_by_key(|it| it.count())
        {
            self.total -= largest.count();
            largest.evict(now);
            self.total += largest.count();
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
            })
            .collect();
        for (account, wait_ms) in [("shop/pay", 0), ("shop/pay", 0), ("shop/pay", 30_000), ("shop/web", 0)] {
            let waits = tables.admit((account.parse().unwrap(), LimitScope::Region), &checks, Duration::ZERO);
            assert!(waits.iter().all(|it| *it == wait_ms), "{account}");
        }
        tables.make_room(SWEEP_INTERVAL);
        assert_eq!((tables.total, tables.tables.len()), (0, 0));
    }
}
