//! The registry's objects as a view, so that status comes from the code that routes requests. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    edge::{CompiledGateway, GatewaySelector},
    model::{
        CatalogResource, CatalogUpdate, ConfigObject, ObjectId, RegionId, ResourceKey, ServiceName, Timestamp, View,
    },
    rules::{Spec, gateway::ISTIO_GATEWAY_KIND},
};

use super::super::objects::{RegistryObjectKey, RegistryObjects};

/// Unlike the subscribed view, it is exactly as new as the registry's verdicts.
#[derive(Default)]
pub(super) struct StoredView {
    objects: RegistryObjects,
    view: View,
    /// The routing table of each Istio Gateway.
    istio_tables: BTreeMap<ObjectId, CompiledGateway>,
}

impl StoredView {
    pub(super) fn view(&self) -> &View {
        &self.view
    }

    /// Parses only the objects that have changed.
    pub(super) fn update(&mut self, region: &RegionId, objects: &RegistryObjects) {
        let to_id = |key: &RegistryObjectKey| {
            ObjectId::new(key.kind, key.namespace.parse().ok()?, &key.name, region.clone()).ok()
        };
        let changed = objects
            .iter()
            .filter(|(key, body)| self.objects.get(*key) != Some(*body));
        let upserts = changed.filter_map(|(key, body)| {
            Some(CatalogResource::Object(ConfigObject {
                id: to_id(key)?,
                body: body.to_string().into(),
                // The body's `creationTimestamp` takes precedence.
                created_at: Timestamp::default(),
                generation: 1,
            }))
        });
        let removed = self.objects.keys().filter(|key| !objects.contains_key(*key));
        let mut update = CatalogUpdate {
            region: region.clone(),
            held: self.view.cursor(),
            full: false,
            upserts: upserts.collect(),
            removed: removed.filter_map(to_id).map(ResourceKey::Object).collect(),
            committed_at: None,
        };
        if !update.upserts.is_empty() || !update.removed.is_empty() {
            update.held.revision.0 += 1;
            self.view = self.view.with_update(update);
            self.compile_istio_gateways();
        }
        self.objects.clone_from(objects);
    }

    fn compile_istio_gateways(&mut self) {
        let mut before = std::mem::take(&mut self.istio_tables);
        for parsed in self
            .view
            .objects()
            .filter(|it| it.object.id.kind() == ISTIO_GATEWAY_KIND)
        {
            let (id, Spec::IstioGateway(spec)) = (&parsed.object.id, &parsed.rule) else {
                continue;
            };
            let selector = GatewaySelector::Istio {
                namespace: id.namespace().clone(),
                labels: spec.selector.clone(),
            };
            let table = before.remove(id).filter(|table| *table.selector() == selector);
            let table = table.unwrap_or_else(|| CompiledGateway::new(selector));
            self.istio_tables.insert(id.clone(), table.with_view(&self.view));
        }
    }

    /// The destinations of the VirtualServices that are bound to Istio Gateways.
    pub(super) fn list_istio_backends(&self) -> BTreeSet<ServiceName> {
        let tables = self.istio_tables.values();
        tables.flat_map(CompiledGateway::services).cloned().collect()
    }
}
