//! The Service of an InferencePool, through which its pods are discovered like any others. Deterministic, no I/O.

use std::collections::BTreeSet;

use kube::ResourceExt;
use mesh::{
    model::ServiceName,
    rules::{InferencePoolSpec, Spec, parse_stored_object},
};
use serde_json::{Value, json};

use super::{
    super::{kinds::ClusterObject, objects::MANAGED_BY, rules::object::convert_object},
    resources::{GATEWAY_ANNOTATION, INGRESS_LABEL},
};

/// Returns `None` unless the object is a pool among the `backends` of our Gateways.
pub(super) fn build_pool_service(
    (source, object): &ClusterObject<'_>,
    backends: &BTreeSet<ServiceName>,
) -> Option<Value> {
    if source.kind != InferencePoolSpec::KIND {
        return None;
    }
    let pool = match parse_stored_object(&convert_object(source, object)?.1)? {
        (_, Spec::InferencePool(pool)) if backends.contains(&pool.service) => pool,
        _ => return None,
    };
    let (name, protocol) = (pool.service.name(), pool.protocol.as_str());
    let ports = pool.ports.iter();
    let ports: Vec<_> = ports
        .map(|port| json!({"name": format!("{protocol}-{port}"), "port": port, "protocol": "TCP"}))
        .collect();
    let (version, selector) = (
        &source.resource.api_version,
        &object.data["spec"]["selector"]["matchLabels"],
    );
    let owner = json!({"apiVersion": version, "kind": source.kind, "name": object.name_any(), "uid": object.uid()});
    let metadata = json!({
        "name": name, "namespace": object.namespace(), "ownerReferences": [owner],
        "labels": {INGRESS_LABEL: name, MANAGED_BY.0: MANAGED_BY.1},
        // It belongs to no single Gateway, so it is deleted as soon as none uses it.
        "annotations": {GATEWAY_ANNOTATION: "/"},
    });
    let spec = json!({"selector": selector, "ports": ports});
    Some(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))
}
