//! The stored state of an apply set: its members, and how to undo its last revisions. Membership is not a label on the
//! members, so it covers catalog records and survives manual changes. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// An object keeps ten generations, so older revisions could not always be undone.
const REVISIONS_MAX: usize = 9;

/// Kind, namespace and name.
pub(super) type MemberKey = (String, String, String);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SetInventory {
    /// Counts the set's commits, including repairs and rollbacks.
    pub(super) generation: u64,
    pub(super) members: BTreeSet<MemberKey>,
    /// Oldest first.
    pub(super) revisions: Vec<SetRevision>,
}

/// One version of a set's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SetRevision {
    /// The same in all regions.
    pub(super) id: u64,
    pub(super) digest: String,
    /// The members that it added or removed.
    toggled: BTreeSet<MemberKey>,
    pub(super) replaced: Vec<(MemberKey, EarlierVersion)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum EarlierVersion {
    Absent,
    /// Identifies a body in the object's history.
    Digest(String),
    /// Catalog records have no history.
    Body(String),
}

impl SetInventory {
    pub(super) fn revision(&self) -> u64 {
        self.revisions.last().map_or(0, |it| it.id)
    }

    pub(super) fn digest(&self) -> &str {
        self.revisions.last().map_or("", |it| it.digest.as_str())
    }

    /// Records an apply. Applying the same files again adds no revision, so that a rollback does not restore drift.
    /// Other files add one even if they change nothing, so that a rollback does not undo the apply before them.
    pub(super) fn record(
        &mut self,
        id: u64,
        digest: String,
        members: BTreeSet<MemberKey>,
        replaced: BTreeMap<MemberKey, EarlierVersion>,
    ) {
        let toggled = &self.members ^ &members;
        if toggled.is_empty() && (members.is_empty() || digest == self.digest()) {
            return;
        }
        self.members = members;
        let replaced = replaced.into_iter().collect();
        self.revisions.push(SetRevision {
            id,
            digest,
            toggled,
            replaced,
        });
    }

    /// Removes the last revision if it is `id`, and restores the members from before it.
    pub(super) fn undo(&mut self, id: u64) -> Option<SetRevision> {
        let revision = self.revisions.pop_if(|it| it.id == id)?;
        self.members = &self.members ^ &revision.toggled;
        Some(revision)
    }

    /// Drops old revisions to fit the limits. Returns `None` if the last one alone is too large.
    pub(super) fn encode(&mut self, bytes_max: usize) -> Option<String> {
        loop {
            let body = serde_json::to_string(&*self).ok()?;
            if body.len() <= bytes_max && self.revisions.len() <= REVISIONS_MAX {
                return Some(body);
            }
            if self.revisions.len() <= 1 {
                return None;
            }
            self.revisions.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(inventory: &mut SetInventory, id: u64, names: &[&str]) {
        let keys = names
            .iter()
            .map(|name| ("Tenant".to_owned(), String::new(), (*name).to_owned()));
        let replaced = keys.clone().map(|key| (key, EarlierVersion::Absent)).collect();
        inventory.record(id, names.concat(), keys.collect(), replaced);
    }

    #[test]
    fn undo_restores_members_only_for_the_named_revision() {
        let mut inventory = SetInventory::default();
        record(&mut inventory, 1, &["a", "b"]);
        let first = inventory.clone();
        record(&mut inventory, 2, &["b", "c"]);
        assert_eq!(inventory.undo(3), None);
        assert!(inventory.undo(2).is_some());
        assert_eq!(inventory.undo(2), None);
        assert_eq!(inventory, first);
    }

    #[test]
    fn repair_adds_no_revision() {
        let mut inventory = SetInventory::default();
        record(&mut inventory, 1, &["a"]);
        record(&mut inventory, 2, &["a"]);
        assert_eq!(inventory.revision(), 1);
    }

    #[test]
    fn files_that_match_a_manual_edit_add_a_revision() {
        let mut inventory = SetInventory::default();
        record(&mut inventory, 1, &["a"]);
        let first = inventory.clone();
        inventory.record(2, "edited".to_owned(), first.members.clone(), BTreeMap::new());
        assert!(inventory.undo(2).unwrap().replaced.is_empty());
        assert_eq!(inventory, first);
    }

    #[test]
    fn oldest_revisions_are_dropped_to_fit() {
        let mut inventory = SetInventory::default();
        for id in 1..=20_u64 {
            record(&mut inventory, id, &[id.to_string().as_str()]);
        }
        let body = inventory.encode(usize::MAX).unwrap();
        assert_eq!(serde_json::from_str::<SetInventory>(&body).unwrap(), inventory);
        assert!(inventory.encode(body.len() - 1).is_some());
        assert_eq!(
            (inventory.revisions.len(), inventory.revision()),
            (REVISIONS_MAX - 1, 20)
        );
        assert_eq!(inventory.encode(10), None);
    }
}
