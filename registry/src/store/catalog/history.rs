//! Which history of a region is current. Incarnations have no order, so a restore lists the ones that it replaces.
//! Deterministic, no I/O.

use mesh::{
    model::{Incarnation, RegionId, Revision},
    net::nodes::history::REPLACED_MAX,
};
use serde::{Deserialize, Serialize};

use super::{AccountGrant, WorkloadAccount};

/// Enough for the nodes of a few restores in a row.
const FORMER_NODES_MAX: usize = 16;

/// How far a restore has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum RestoreStage {
    /// Serves only operators, until one promotes it.
    Standby,
    /// Nothing that used the original has connected, so this may be a test of a backup.
    Unconfirmed,
    /// Machines register again, and keep routing by the views that they have.
    Gathering,
    /// It has taken over, and refreshes its imports before those machines get a new view.
    Importing,
    #[default]
    Current,
}

/// A change to a region's history record, or to what a restore has lost.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum HistoryChange {
    /// Does nothing in any other stage than `from`.
    SetStage {
        from: RestoreStage,
        to: RestoreStage,
    },
    Promote,
    Readmit,
    /// The original's machines or peers have shown that this restore is no rehearsal.
    Claim,
    AddPredecessors {
        region: RegionId,
        incarnations: Vec<Incarnation>,
    },
    /// Adds to an account's grant, unless an operator has set it since the restore.
    Regrant {
        account: WorkloadAccount,
        grant: AccountGrant,
    },
}

/// A region's last restore. A peer's record has only `predecessors`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HistoryRecord {
    pub(crate) stage: RestoreStage,
    /// The snapshot's incarnation, and any other that machines or peers came from.
    pub(crate) predecessors: Vec<Incarnation>,
    /// The incarnations that were already replaced when the snapshot was taken.
    pub(crate) ancestors: Vec<Incarnation>,
    /// The API addresses of earlier histories' nodes.
    pub(crate) former_nodes: Vec<String>,
    /// Machines may not know the restored node's address.
    pub(crate) has_new_address: bool,
    pub(crate) snapshot_revision: Revision,
    /// A lease with a higher epoch has attached since the restore.
    pub(crate) snapshot_epoch: u64,
    /// Machines may rejoin with certificates that expired before the restore.
    pub(crate) readmits: bool,
}

impl HistoryRecord {
    pub(crate) fn has_taken_over(&self) -> bool {
        self.stage >= RestoreStage::Importing
    }

    /// The incarnations that nothing may return to, oldest first.
    pub(crate) fn replaced(&self) -> impl Iterator<Item = Incarnation> {
        let all = self.ancestors.iter().chain(&self.predecessors);
        all.copied().filter(|_| self.has_taken_over())
    }

    pub(crate) fn has_replaced(&self, incarnation: Incarnation) -> bool {
        self.replaced().any(|it| it == incarnation)
    }

    /// Carries the lists of a snapshot's record over to its restore.
    pub(super) fn successor(&self, incarnation: Incarnation, nodes: &[String]) -> Self {
        let mut next = self.clone();
        if next.has_taken_over() {
            append_new(
                &mut next.ancestors,
                &std::mem::take(&mut next.predecessors),
                REPLACED_MAX / 2,
            );
        }
        next.add_predecessors(&[incarnation]);
        append_new(&mut next.former_nodes, nodes, FORMER_NODES_MAX);
        next
    }

    pub(super) fn add_predecessors(&mut self, incarnations: &[Incarnation]) {
        append_new(
            &mut self.predecessors,
            incarnations,
            REPLACED_MAX - self.ancestors.len(),
        );
    }
}

/// Keeps the last `max` items.
fn append_new<T: Clone + PartialEq>(list: &mut Vec<T>, items: &[T], max: usize) {
    list.retain(|known| !items.contains(known));
    list.extend_from_slice(items);
    list.drain(..list.len().saturating_sub(max));
}
