//! Begins a restore, and applies the commands that complete it. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use mesh::model::{RegionId, Revision, Timestamp};

use super::{BatchTransaction, CommandResult, collect_matching_keys};
use crate::store::catalog::{
    AccountGrant, CatalogCommand, CatalogState, CommandBatch, CommandReply, HistoryChange, HistoryRecord, LEVEL,
    LeaseHolderId, RestoreStage, WorkloadAccount, WorkloadLease, cutoff::CredentialCutoff, record_key::RecordKey,
};

impl CatalogState {
    pub(crate) fn history_of(&self, region: &RegionId) -> Arc<HistoryRecord> {
        self.histories.get(region).cloned().unwrap_or_default()
    }

    pub(crate) fn own_history(&self) -> Arc<HistoryRecord> {
        self.region().map(|own| self.history_of(own)).unwrap_or_default()
    }

    /// Whether this restore may be a rehearsal, whatever its stage. It then stops no node and dials no peer.
    pub(crate) fn is_unclaimed_restore(&self) -> bool {
        !self.own_history().predecessors.is_empty() && self.cutoff(CredentialCutoff::RestoreClaimed).is_none()
    }

    /// Records the restore in a snapshot's catalog, before that gets its new incarnation. `nodes` are the API addresses
    /// of the snapshot's members, and `address` is that of the restored node.
    pub(crate) fn begin_restore(
        &mut self,
        stage: RestoreStage,
        revision: Revision,
        nodes: &[String],
        address: &str,
        now: Timestamp,
    ) {
        let Some(region) = self.region().cloned() else { return };
        // The record needs the newest level, and the restored node is the only member.
        self.apply(
            revision,
            &CommandBatch::new(now, vec![CatalogCommand::RaiseLevel(LEVEL)]),
        );

        let record = HistoryRecord {
            stage,
            has_new_address: nodes.iter().all(|it| it != address),
            snapshot_revision: revision,
            snapshot_epoch: self.meta.next_epoch,
            readmits: false,
            ..self.own_history().successor(self.incarnation(), nodes)
        };
        let before = self.clone();
        self.histories.insert(region.clone(), Arc::new(record));
        self.digests
            .update(&before, &self.clone(), &[RecordKey::History(region)].into());
    }

    /// The number of leases that have attached since the last restore.
    pub(crate) fn count_returned_leases(&self) -> usize {
        let since = self.own_history().snapshot_epoch;
        let workloads = self.workloads.values().filter(|it| it.epoch > since);
        workloads.count() + self.gateway_leases.values().filter(|it| it.epoch > since).count()
    }

    /// Whether the snapshot's leases must not expire yet, because their holders had no chance to return.
    pub(crate) fn holds_snapshot_leases(&self) -> bool {
        let history = self.own_history();
        match history.stage {
            RestoreStage::Unconfirmed => self.meta.next_epoch == history.snapshot_epoch,
            _ => !history.has_taken_over(),
        }
    }

    /// The account's grant with `lost` added; `None` if that adds nothing, or an operator has set it since the restore.
    pub(crate) fn merge_lost_grant(&self, account: &WorkloadAccount, lost: &AccountGrant) -> Option<AccountGrant> {
        let known = self.account_grant(account);
        let mut merged = AccountGrant::clone(&known);
        merged.services.extend(lost.services.iter().cloned());
        merged.weight_max = merged.weight_max.max(lost.weight_max);
        (merged != *known && self.cutoff(CredentialCutoff::GrantSet(account)).is_none()).then_some(merged)
    }
}

impl BatchTransaction<'_> {
    pub(super) fn change_history(&mut self, change: &HistoryChange) -> CommandResult {
        let mut owner = self.own_region()?;
        if let HistoryChange::AddPredecessors { region, .. } = change
            && *region != owner
        {
            owner = self.known_peer(region)?.record.region.clone();
        }

        let mut record = HistoryRecord::clone(&self.state.history_of(&owner));
        match change {
            HistoryChange::SetStage { from, to } if record.stage == *from => {
                record.stage = *to;
                if *to == RestoreStage::Importing {
                    self.drop_stale_records(record.snapshot_epoch)?;
                }
            }
            HistoryChange::Promote if !record.has_taken_over() => {
                record.stage = RestoreStage::Gathering;
                record.has_new_address = false;
            }
            HistoryChange::SetStage { .. } | HistoryChange::Promote => {}
            HistoryChange::Claim => self.set_cutoff(CredentialCutoff::RestoreClaimed, Some(self.at)),
            HistoryChange::Readmit => {
                record.readmits = true;
                self.set_cutoff(CredentialCutoff::Readmitted, Some(self.at));
            }
            HistoryChange::AddPredecessors { incarnations, .. } => record.add_predecessors(incarnations),
            HistoryChange::Regrant { account, grant } => {
                if let Some(merged) = self.state.merge_lost_grant(account, grant) {
                    self.put_account(account, merged);
                }
            }
        }

        self.state.histories.insert(owner.clone(), Arc::new(record));
        self.mark_written(RecordKey::History(owner));
        Ok(CommandReply::Done)
    }

    /// Removes the snapshot's leases that returned ones stand in for, and requests all imports again. Other leases
    /// expire as usual, under mass-loss protection.
    fn drop_stale_records(&mut self, since: u64) -> CommandResult {
        let state = self.state.clone();
        let returned = state.workloads.values().filter(|it| it.epoch > since);
        let served: BTreeSet<_> = returned.flat_map(|it| &it.lease.services).map(|it| &it.name).collect();
        for (id, held) in state.workloads().filter(|(_, it)| it.epoch <= since) {
            if held.lease.services.iter().all(|it| served.contains(&it.name)) {
                self.remove_lease(&LeaseHolderId::Workload(id.clone()))?;
            }
        }

        let returned = state.gateway_leases.values().filter(|it| it.epoch > since);
        let clusters: BTreeSet<_> = returned.map(|it| &it.lease.gateway.cluster).collect();
        for (id, held) in state.gateway_leases() {
            if held.epoch <= since && clusters.contains(&held.lease.gateway.cluster) {
                self.remove_gateway_lease(id);
            }
        }

        for peer in state.peers.keys() {
            self.repair_peer(peer)?;
        }
        Ok(CommandReply::Done)
    }

    /// During a restore, workloads that may be long gone must not keep a running one out by their ports or their share
    /// of a quota. Those that still run attach again.
    pub(super) fn attach_workload_over_snapshot(&mut self, lease: &Arc<WorkloadLease>) -> CommandResult {
        let attached = self.attach_workload(lease);
        if attached.is_ok() || self.state.own_history().has_taken_over() {
            return attached;
        }

        let (since, owners) = (self.state.own_history().snapshot_epoch, &self.state.owners);
        let tenant = owners.get(&lease.namespace);
        let stale = collect_matching_keys(&self.state.workloads, |it| {
            let shares_quota = tenant.is_some() && owners.get(&it.lease.namespace) == tenant;
            it.epoch <= since && (it.lease.namespace == lease.namespace || shares_quota)
        });
        for id in stale {
            self.remove_lease(&LeaseHolderId::Workload(id))?;
        }
        self.attach_workload(lease)
    }
}
