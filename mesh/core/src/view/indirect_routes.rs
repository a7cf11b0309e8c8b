//! The view's index of VirtualServices that have a wildcard host, delegate or are a delegate. Deterministic, no I/O.

use std::sync::Arc;

use super::View;
use crate::{
    model::Namespace,
    rules::{ParsedObject, RouteSet},
};

impl View {
    /// Iterates over the indexed objects of all regions.
    pub(crate) fn indirect_routes(&self) -> impl Iterator<Item = &ParsedObject> {
        let objects = self.indirect_routes.values().flat_map(|objects| objects.values());
        objects.map(|parsed| &**parsed)
    }

    /// Iterates over the indexed objects of all regions in one namespace.
    pub(crate) fn indirect_routes_in<'a>(
        &'a self,
        namespace: &Namespace,
    ) -> impl Iterator<Item = &'a ParsedObject> + use<'a> {
        let objects = self.indirect_routes.get(namespace).into_iter();
        objects.flat_map(|objects| objects.values()).map(|parsed| &**parsed)
    }

    pub(super) fn index_indirect_routes(&mut self, parsed: &Arc<ParsedObject>) {
        let id = &parsed.object.id;
        if parsed.rule.routes().is_some_and(RouteSet::is_indirect) {
            let objects = self.indirect_routes.entry(id.namespace().clone()).or_default();
            objects.insert(id.clone(), Arc::clone(parsed));
        }
    }

    pub(super) fn unindex_indirect_routes(&mut self, parsed: &ParsedObject) {
        let id = &parsed.object.id;
        if parsed.rule.routes().is_some_and(RouteSet::is_indirect)
            && let Some(mut objects) = self.indirect_routes.remove(id.namespace())
        {
            objects.remove(id);
            if !objects.is_empty() {
                self.indirect_routes.insert(id.namespace().clone(), objects);
            }
        }
    }
}
