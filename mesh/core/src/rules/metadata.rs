//! The parsed `apiVersion`, `kind` and `metadata` of an object. Deterministic, no I/O.

use serde_json::{Value, json};

use crate::model::{Labels, Namespace, ServiceName};

/// The `apiVersion` of Isthmus kinds.
pub const API_VERSION: &str = "isthmus.dev/v1";
/// The label of the objects that the controller has copied from Kubernetes.
pub const MANAGED_BY: (&str, &str) = ("isthmus.dev/managed-by", "controller");

/// The kind and metadata of a configuration object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectMetadata {
    /// The kind, such as `VirtualService`.
    pub kind: String,
    /// The API group, such as `networking.istio.io`.
    pub group: String,
    pub namespace: Namespace,
    pub name: String,
    pub labels: Labels,
    pub annotations: Labels,
}

impl ObjectMetadata {
    /// Returns the service that the object is named after. The object's name is `<service>`, or `<service>.<cluster>`
    /// if several clusters of a region each write one.
    pub(super) fn service(&self) -> Option<ServiceName> {
        let name = self.name.split('.').next()?;
        ServiceName::new(name, self.namespace.clone()).ok()
    }
}

/// Builds a namespaced object of an Isthmus kind.
pub(super) fn wrap_spec(kind: &str, namespace: &str, name: &str, spec: &Value) -> Value {
    let metadata = json!({"name": name, "namespace": namespace});
    json!({"apiVersion": API_VERSION, "kind": kind, "metadata": metadata, "spec": spec})
}
