//! The configuration objects that a full catalog snapshot replaces. They are kept as last good versions, in case their
//! replacements fail to parse. Deterministic, no I/O.

use std::sync::Arc;

use imbl::OrdMap;

use super::{View, packed_selectors::PackedSelectors};
use crate::{
    model::{CatalogUpdate, ObjectId},
    rules::ParsedObject,
};

/// The configuration objects from before a full catalog snapshot. Kept until the revision changes, since more chunks of
/// the snapshot may follow.
#[derive(Clone, Debug, Default)]
pub(super) struct PreSnapshotObjects {
    objects: OrdMap<ObjectId, Arc<ParsedObject>>,
    pub(super) selectors: PackedSelectors,
}

impl PreSnapshotObjects {
    /// Returns the configuration objects to keep as last good versions after `update` is applied to `view`.
    pub(super) fn after_update(&self, view: &View, update: &CatalogUpdate) -> Self {
        if update.full {
            Self {
                objects: view.objects.clone(),
                selectors: view.packed_selectors.clone(),
            }
        } else if update.held == view.cursor {
            self.clone()
        } else {
            Self::default()
        }
    }

    pub(super) fn get(&self, id: &ObjectId) -> Option<Arc<ParsedObject>> {
        // A snapshot looks up every selector, so the result must not stay in the packed one.
        let parse = || Some(Arc::new(ParsedObject::parse(self.selectors.get(id)?.object())));
        self.objects.get(id).cloned().or_else(parse)
    }
}

/// Always compares equal, so that the retained objects do not affect comparisons of catalog views.
impl PartialEq for PreSnapshotObjects {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
