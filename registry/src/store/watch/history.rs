//! Bounded history of recent changes, so that a reconnecting subscriber can resume without a snapshot. Clones are O(1).
//! Deterministic, no I/O.

use std::sync::Arc;

use imbl::Vector;
use mesh::model::{Revision, Timestamp};

use crate::store::catalog::ResourceChange;

/// The catalog changes made by one applied log entry.
#[derive(Clone, Debug)]
pub struct RevisionChanges {
    pub revision: Revision,
    /// When the entry was proposed.
    pub at: Timestamp,
    pub changes: Vec<ResourceChange>,
}

/// A bounded history of the most recent catalog changes.
#[derive(Clone, Debug)]
pub struct ChangeHistory {
    entries: Vector<Arc<RevisionChanges>>,
    /// The history holds every change after this revision.
    floor: Revision,
    changes: usize,
    changes_max: usize,
}

impl ChangeHistory {
    /// Creates an empty history that starts after `floor` and keeps about `changes_max` changes.
    #[must_use]
    pub fn new(floor: Revision, changes_max: usize) -> Self {
        Self {
            entries: Vector::new(),
            floor,
            changes: 0,
            changes_max,
        }
    }

    /// Appends an entry's changes, evicting the oldest entries over the limit.
    pub fn push(&mut self, revision: Revision, at: Timestamp, changes: Vec<ResourceChange>) {
        if changes.is_empty() {
            return;
        }
        self.changes += changes.len();
        let entry = RevisionChanges { revision, at, changes };
        self.entries.push_back(Arc::new(entry));
        while self.changes > self.changes_max
            && let Some(oldest) = self.entries.pop_front()
        {
            self.changes -= oldest.changes.len();
            self.floor = oldest.revision;
        }
    }

    /// What changed after revision `held`, oldest first; `None` if the history does not reach back that far.
    pub fn since(&self, held: Revision) -> Option<impl Iterator<Item = &Arc<RevisionChanges>>> {
        if held < self.floor {
            return None;
        }
        // Entries are sorted by revision, so scanning from the back skips the older ones.
        let newest_first = self.entries.iter().rev();
        let newer: Vec<_> = newest_first.take_while(|entry| entry.revision > held).collect();
        Some(newer.into_iter().rev())
    }

    /// The oldest revision that can be resumed from.
    #[must_use]
    pub fn floor(&self) -> Revision {
        self.floor
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh::model::{ExportAudience, RegionId, ResourceKey};

    fn build_region_change(region: &str) -> ResourceChange {
        ResourceChange {
            key: ResourceKey::Region(RegionId::parse(region).expect("valid")),
            audience_before: ExportAudience::Nobody,
        }
    }

    fn revisions_since(history: &ChangeHistory, held: u64) -> Option<Vec<u64>> {
        let entries = history.since(Revision(held))?;
        Some(entries.map(|entry| entry.revision.0).collect())
    }

    #[test]
    fn returns_newer_changes_or_none_after_eviction() {
        let mut history = ChangeHistory::new(Revision(10), 3);
        assert_eq!(revisions_since(&history, 10), Some(vec![]));
        assert_eq!(revisions_since(&history, 9), None, "before its time");
        for revision in [12, 13, 15] {
            history.push(Revision(revision), Timestamp(0), vec![build_region_change("eu")]);
        }
        history.push(Revision(16), Timestamp(0), vec![]);
        assert_eq!(revisions_since(&history, 10), Some(vec![12, 13, 15]));
        assert_eq!(revisions_since(&history, 13), Some(vec![15]));
        assert_eq!(revisions_since(&history, 99), Some(vec![]));
        history.push(
            Revision(17),
            Timestamp(0),
            vec![build_region_change("us"), build_region_change("ap")],
        );
        assert_eq!(history.floor(), Revision(13), "a bound of three changes");
        assert_eq!(revisions_since(&history, 12), None);
        assert_eq!(revisions_since(&history, 13), Some(vec![15, 17]));
    }

    #[test]
    fn oversized_entry_empties_the_history() {
        let mut history = ChangeHistory::new(Revision(0), 1);
        history.push(
            Revision(1),
            Timestamp(0),
            vec![build_region_change("us"), build_region_change("ap")],
        );
        assert_eq!(revisions_since(&history, 0), None);
        assert_eq!(revisions_since(&history, 1), Some(vec![]));
    }
}
