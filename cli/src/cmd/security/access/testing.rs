//! Objects for the tests of the report.

use mesh::model::{ConfigObject, ObjectId, Timestamp};
use serde_json::{Value, json};

/// Builds a configuration object in namespace `shop` of region `eu`.
pub(super) fn build_test_object(at: i64, kind: &str, name: &str, spec: &Value) -> ConfigObject {
    let body = json!({"apiVersion": "security.istio.io/v1", "kind": kind,
        "metadata": {"name": name, "namespace": "shop"}, "spec": spec});
    let id = ObjectId::new(kind, "shop".parse().unwrap(), name, "eu".parse().unwrap());
    ConfigObject {
        id: id.unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(at),
        generation: 1,
    }
}
