//! An index of some of a view's objects by namespace. Deterministic, no I/O.

use std::sync::Arc;

use imbl::OrdMap;

use crate::{
    model::{Namespace, ObjectId},
    rules::ParsedObject,
};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct NamespaceIndex(pub(super) OrdMap<Namespace, OrdMap<ObjectId, Arc<ParsedObject>>>);

impl NamespaceIndex {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ParsedObject> {
        self.0.values().flat_map(OrdMap::values).map(|parsed| &**parsed)
    }

    pub(crate) fn get<'a>(&'a self, namespace: &Namespace) -> impl Iterator<Item = &'a ParsedObject> + use<'a> {
        let objects = self.0.get(namespace).into_iter();
        objects.flat_map(OrdMap::values).map(|parsed| &**parsed)
    }

    pub(super) fn insert(&mut self, parsed: &Arc<ParsedObject>) {
        let objects = self.0.entry(parsed.object.id.namespace().clone()).or_default();
        objects.insert(parsed.object.id.clone(), Arc::clone(parsed));
    }

    pub(super) fn remove(&mut self, id: &ObjectId) {
        if let Some(mut objects) = self.0.remove(id.namespace()) {
            objects.remove(id);
            if !objects.is_empty() {
                self.0.insert(id.namespace().clone(), objects);
            }
        }
    }
}
