//! Starts and ends drills in the test mesh.

use std::time::Duration;

use mesh::{
    model::{CatalogResource, ConfigObject, ObjectId, Timestamp},
    rules::{API_VERSION, drill_effect},
    runtime::clock,
};
use serde_json::{Value, json};

use super::ProxyTestMesh;

impl ProxyTestMesh {
    /// Publishes the effect of a drill that `origin` runs, in place of any other. `action` is its spec without the expiry.
    pub(crate) fn start_drill(&mut self, origin: &str, action: &Value, length: Duration) {
        self.remove_drill_effects();
        let (kind, namespace) = (drill_effect::KIND, drill_effect::NAMESPACE);
        let mut spec = action.clone();
        spec["expiresAtMs"] = clock::wall().plus(length).0.into();
        let metadata = json!({"name": "drill-1", "namespace": namespace});
        let body = json!({"apiVersion": API_VERSION, "kind": kind, "metadata": metadata, "spec": spec});
        self.resources.push(CatalogResource::Object(ConfigObject {
            id: ObjectId::new(kind, namespace.parse().unwrap(), "drill-1", origin.parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        }));
        self.publish_catalog_view();
    }

    pub(crate) fn end_drill(&mut self) {
        self.remove_drill_effects();
        self.publish_catalog_view();
    }

    fn remove_drill_effects(&mut self) {
        self.resources
            .retain(|it| !matches!(it, CatalogResource::Object(object) if object.id.kind() == drill_effect::KIND));
    }
}
