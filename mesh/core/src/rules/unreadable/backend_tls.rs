//! The fail-closed form of a BackendTLSPolicy, without which an ingress would send plaintext. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{UnreadableFallback, node::FieldWithErrors};
use crate::model::Namespace;

/// Keeps the services and trusts nothing, so that requests to them fail.
pub(super) fn rewrite_backend_tls_policy(object: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let written = object.value["spec"]["targetRefs"].as_array()?.iter();
    let named = written.filter(|target| {
        target["name"]
            .as_str()
            .is_some_and(|name| Namespace::parse(name).is_ok())
    });
    let keep = |target: &Value| {
        let mut kept = json!({"group": "", "kind": "Service", "name": target["name"]});
        if target["sectionName"].is_string() {
            kept["sectionName"] = target["sectionName"].clone();
        }
        kept
    };
    let authority = json!({"group": "", "kind": "Unreadable", "name": "unreadable"});
    let validation = json!({"hostname": "unreadable.invalid", "caCertificateRefs": [authority]});
    let targets: Vec<_> = named.map(keep).collect();
    Some((
        json!({"targetRefs": targets, "validation": validation}),
        UnreadableFallback::Closed,
    ))
}
