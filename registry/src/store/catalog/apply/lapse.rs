//! Lease expiry with mass-loss protection. A few expired leases are removed immediately. When many expire together, a
//! network fault is more likely than that many crashes, so their endpoints stay and are marked unverified.
//! Deterministic, no I/O.

use std::{sync::Arc, time::Duration};

use super::{BatchTransaction, CommandResult, collect_matching_keys};
use crate::store::catalog::{CLOCK_JUMP_LEVEL, CatalogCommand, CommandReply, LeaseHolderId};

/// Expirations within this window are counted together. Longer than a lease, so that one network fault is one event.
const MASS_LOSS_WINDOW: Duration = Duration::from_secs(30);
/// Mass-loss protection starts when more than this percentage of the region's leases expire in one window.
const MASS_LOSS_PERCENT: u64 = 15;
/// Fewer expirations than this are never a mass loss, because one host is a large share of a small region.
const MASS_LOSS_MIN: u64 = 5;

impl BatchTransaction<'_> {
    /// Counts a batch's expirations before applying any, so that the first is treated like the last.
    pub(super) fn count_expirations(&mut self, commands: &[CatalogCommand]) {
        let lapses = commands.iter().filter(|command| match command {
            CatalogCommand::Lapse { lessee: holder, epoch } => self.is_lease_current(holder, *epoch),
            _ => false,
        });
        let count = u32::try_from(lapses.count()).unwrap_or(u32::MAX);
        if count == 0 {
            return;
        }
        let (at, level) = (self.at, self.state.level());
        let window = &mut self.region_metadata_mut().lapses;
        window.retain(|lapsed_at, _| at.since(*lapsed_at) < MASS_LOSS_WINDOW);
        if level >= CLOCK_JUMP_LEVEL {
            // What a clock that was ahead has recorded would otherwise count until that time comes.
            window.retain(|lapsed_at, _| lapsed_at.since(at) < 2 * MASS_LOSS_WINDOW);
        }
        window.entry(at).or_default().all += count;
    }

    /// Whether the lease has this epoch and is not already unverified.
    fn is_lease_current(&self, holder: &LeaseHolderId, epoch: u64) -> bool {
        let lease = self.state.lease(holder);
        lease.is_some_and(|lease| lease.epoch == epoch && !lease.unverified)
    }

    pub(super) fn expire_lease(&mut self, holder: &LeaseHolderId, epoch: u64) -> CommandResult {
        if !self.is_lease_current(holder, epoch) {
            return Ok(CommandReply::Done);
        }
        if self.is_mass_loss() {
            return self.mark_unverified(holder);
        }
        let at = self.at;
        self.region_metadata_mut().lapses.entry(at).or_default().believed += 1;
        self.remove_lease(holder)
    }

    pub(super) fn hold_lease(&mut self, holder: &LeaseHolderId, epoch: u64) -> CommandResult {
        match self.is_lease_current(holder, epoch) {
            true => self.mark_unverified(holder),
            false => Ok(CommandReply::Done),
        }
    }

    fn is_mass_loss(&self) -> bool {
        let window = self.state.meta.lapses.iter();
        let window = window.filter(|(lapsed_at, _)| self.at.since(**lapsed_at) < MASS_LOSS_WINDOW);
        let (mut all, mut believed) = (0_u64, 0_u64);
        for (_, lapses) in window {
            all += u64::from(lapses.all);
            believed += u64::from(lapses.believed);
        }
        // Number of leases at the start of the window.
        let leases = self.state.lease_count() as u64 + believed;
        all >= MASS_LOSS_MIN && all * 100 > leases * MASS_LOSS_PERCENT
    }

    fn mark_unverified(&mut self, holder: &LeaseHolderId) -> CommandResult {
        let region = self.own_region()?;
        match holder {
            LeaseHolderId::Workload(id) => {
                if let Some(hold) = self.state.workload(id) {
                    let (epoch, lease) = (hold.epoch, Arc::clone(&hold.lease));
                    self.put_endpoints(&region, &lease, true);
                    self.put_workload(epoch, lease, true);
                }
            }
            LeaseHolderId::Gateway(id) => {
                if let Some(hold) = self.state.gateway_lease(id) {
                    self.put_gateway_lease(hold.epoch, Arc::clone(&hold.lease), true);
                }
            }
        }
        Ok(CommandReply::Done)
    }

    pub(super) fn release_unverified(&mut self) -> CommandResult {
        for id in collect_matching_keys(&self.state.workloads, |hold| hold.unverified) {
            self.remove_lease(&LeaseHolderId::Workload(id))?;
        }
        for id in collect_matching_keys(&self.state.gateway_leases, |hold| hold.unverified) {
            self.remove_lease(&LeaseHolderId::Gateway(id))?;
        }
        Ok(CommandReply::Done)
    }
}
