//! Decides when a restore enters its next stage. Deterministic, no I/O.

use std::time::{Duration, Instant};

use crate::store::catalog::{CatalogState, RestoreStage};

/// Longer than a proxy's longest backoff, plus its timeouts for two nodes that are gone.
const QUIET: Duration = Duration::from_secs(12);
/// Allows for DNS caches, and for a tool that reconfigures one machine after another.
const QUIET_AT_NEW_ADDRESS: Duration = Duration::from_secs(60);
/// In a region that keeps starting workloads, gathering ends after this many quiet periods.
const QUIET_PERIODS_MAX: u32 = 10;
/// How long a peer that is down may delay the end of a restore.
const IMPORT_WAIT: Duration = Duration::from_secs(15);

/// The timers of one stage, on the leader.
pub(super) struct RestoreProgress {
    pub(super) stage: RestoreStage,
    began: Instant,
    returned: usize,
    last_return: Instant,
}

impl RestoreProgress {
    pub(super) fn new(stage: RestoreStage, now: Instant) -> Self {
        Self {
            stage,
            began: now,
            returned: 0,
            last_return: now,
        }
    }

    pub(super) fn next_stage(&mut self, state: &CatalogState, now: Instant) -> Option<RestoreStage> {
        match self.stage {
            RestoreStage::Gathering => {
                let returned = state.count_returned_leases();
                if returned > self.returned {
                    (self.returned, self.last_return) = (returned, now);
                }

                let may_be_searching = state.own_history().has_new_address && returned < state.lease_count();
                let quiet = if may_be_searching { QUIET_AT_NEW_ADDRESS } else { QUIET };
                let end = (self.last_return + quiet).min(self.began + quiet * QUIET_PERIODS_MAX);
                (now >= end).then_some(RestoreStage::Importing)
            }
            RestoreStage::Importing => {
                // The cursor is zero between the parts of a snapshot.
                let is_done = state.peers().all(|peer| peer.held.is_some_and(|it| it.revision.0 > 0));
                (is_done || now >= self.began + IMPORT_WAIT).then_some(RestoreStage::Current)
            }
            RestoreStage::Standby | RestoreStage::Unconfirmed | RestoreStage::Current => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::tests::history::{attach, build_restored_catalog};

    #[test]
    fn gathering_waits_longer_for_missing_machines_at_a_new_address() {
        for (address, returning, expected) in [("old:1", "other", 17), ("new:1", "other", 65), ("new:1", "pay-1", 17)] {
            let (mut world, began) = (build_restored_catalog(address), mesh::runtime::clock::now().into_std());
            let mut progress = RestoreProgress::new(RestoreStage::Gathering, began);
            attach(&mut world, returning, "pay.shop");
            let mut is_over = |seconds| {
                progress
                    .next_stage(&world.state, began + Duration::from_secs(seconds))
                    .is_some()
            };
            assert_eq!(
                (5..100).find(|it| is_over(*it)),
                Some(expected),
                "{address} {returning}"
            );
        }
    }
}
