//! What the controller and the validating webhook both need to know about rule objects in Kubernetes.
//! Deterministic, no I/O.

use mesh::rules::FieldFinding;
use serde_json::Value;

pub(crate) const GATEWAY_API: &str = "gateway.networking.k8s.io";
/// Annotation in which kubectl stores a copy of the whole object.
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// A route's Service, ServiceImport and ServiceEntry parents, each with its index in `parentRefs`.
pub(crate) fn list_service_parents(route: &Value) -> impl Iterator<Item = (usize, &Value)> {
    let refs = route["spec"]["parentRefs"].as_array().into_iter().flatten();
    refs.enumerate().filter(|(_, parent)| is_mesh_parent(parent))
}

pub(crate) fn is_mesh_parent(parent: &Value) -> bool {
    is_service_reference(parent, GATEWAY_API)
        || parent["group"] == "networking.istio.io" && parent["kind"] == "ServiceEntry"
}

/// Whether a reference is to a Service or ServiceImport. `group` is the default if it names none.
pub(crate) fn is_service_reference(reference: &Value, group: &str) -> bool {
    let text = |key: &str| reference[key].as_str();
    matches!(
        (text("group").unwrap_or(group), text("kind")),
        ("" | "core", None | Some("Service")) | ("multicluster.x-k8s.io", Some("ServiceImport"))
    )
}

/// False for findings about a route's Gateway parents, which belong to other controllers.
pub(crate) fn is_relevant_finding(object: &Value, finding: &FieldFinding) -> bool {
    let Some(rest) = finding.path.strip_prefix("spec.parentRefs[") else {
        return true;
    };
    let at = rest.split(']').next().and_then(|at| at.parse::<usize>().ok());
    list_service_parents(object).any(|(own, _)| Some(own) == at)
}

/// Formats a finding as `isthmus lint` does: the field's path, then the text.
pub(crate) fn format_finding(finding: &FieldFinding) -> String {
    match finding.path.as_str() {
        "" => finding.text.clone(),
        path => format!("{path}: {}", finding.text),
    }
}
