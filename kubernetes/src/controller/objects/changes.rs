//! Syncs the desired objects that have changed, without listing or resubmitting the others. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use mesh::model::RegionId;
use proto::admin::v1 as pb;

use super::{FallbackRuleAttempts, RegistryObjectKey, RegistryObjects, RegistrySyncState, key_from_proto};

/// The keys that were added, changed or removed.
pub(in crate::controller) fn list_changed_keys(
    old: &RegistryObjects,
    new: &RegistryObjects,
) -> BTreeSet<RegistryObjectKey> {
    let (mut old, mut changed) = (old.iter().peekable(), BTreeSet::new());
    for (key, object) in new {
        while let Some((removed, _)) = old.next_if(|(other, _)| *other < key) {
            changed.insert(removed.clone());
        }
        if old
            .next_if(|(other, _)| *other == key)
            .is_none_or(|(_, before)| before != object)
        {
            changed.insert(key.clone());
        }
    }
    changed.extend(old.map(|(removed, _)| removed.clone()));
    changed
}

impl RegistrySyncState {
    /// Like [`Self::reset_from_list`] for `keys` only. `rows` must include those of them that the registry has. Rejected
    /// objects are resubmitted too, since the change may have made them valid.
    pub(in crate::controller) fn reset_keys(
        &mut self,
        region: &RegionId,
        keys: &BTreeSet<RegistryObjectKey>,
        rows: Vec<pb::ObjectRow>,
    ) {
        self.substitutes = FallbackRuleAttempts::default();
        if let Some(findings) = &mut self.findings {
            for key in keys.iter().chain(self.refused.keys()) {
                findings.remove(key);
            }
        }
        for key in keys {
            self.objects.remove(key);
            self.refused.remove(key);
        }
        let own = rows.into_iter().filter(|row| row.region == region.as_str());
        self.objects.extend(own.filter_map(|row| {
            let key = key_from_proto(&row.name?).filter(|key| keys.contains(key))?;
            Some((key, Arc::new(serde_json::from_str(&row.body).ok()?)))
        }));
    }
}
