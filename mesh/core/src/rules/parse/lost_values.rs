//! Detects values that were lost before an object reached the parser: a list whose only entry is commented out, an
//! empty template variable, or text in the wrong encoding. Kubernetes treats `null` as absent, and an absent
//! restriction matches everything. Deterministic, no I/O.

use serde_json::Value;

use super::kinds::is_security_kind;
use crate::{
    input::NOT_UTF8,
    rules::{FieldFinding, join_field_path},
};

/// Fields directly below `spec` that may be null, because leaving them out grants no access.
const SAFE_WHEN_ABSENT: [&str; 4] = ["allow", "failOpen", "openUntil", "rules"];

/// Fields that narrow or secure a rule in kinds that are not security-relevant. Nothing in them may be null.
const RESTRICTING_FIELDS: [&str; 11] = [
    "exportTo",
    "gateways",
    "labels",
    "match",
    "matches",
    "objectives",
    "portLevelSettings",
    "regions",
    "selector",
    "tls",
    "workloadSelector",
];

/// Fields of a route match that may be null, because tools write them that way when they are unset.
const OPTIONAL_IN_ITEMS: [&str; 2] = ["ignoreUriCase", "method"];

/// Kinds that are not checked for null values, because their `spec` has no effect or is written by a program.
const UNCHECKED_KINDS: [&str; 3] = ["ClusterExport", "IstioOperator", "RolloutState"];

/// Fields directly below `spec` that are not checked: Envoy's configuration, which uses the same field names with other
/// meanings, and the fields of a Sidecar that have no effect.
const UNCHECKED_FIELDS: [&str; 4] = ["configPatches", "egress", "inboundConnectionPool", "ingress"];

/// Maximum errors reported per object.
const FINDINGS_MAX: usize = 20;

const NULL_MESSAGE: &str =
    "has no value, which would remove this restriction; give it a value, or delete the key if that is intended";

/// Returns an error for each value in `spec` that seems lost by accident, such as a null left by an empty template
/// variable.
pub(super) fn find_lost_values(kind: &str, spec: &Value) -> Vec<FieldFinding> {
    let mut findings = Vec::new();
    // No field of a security-relevant kind's `spec` may be null, except those in `SAFE_WHEN_ABSENT`.
    let is_protecting = is_security_kind(kind);
    let fields = spec.as_object().filter(|_| !UNCHECKED_KINDS.contains(&kind));
    for (key, value) in fields.into_iter().flatten() {
        let is_safe = value.is_null() && SAFE_WHEN_ABSENT.contains(&key.as_str());
        if !is_safe && !UNCHECKED_FIELDS.contains(&key.as_str()) {
            let restricts = is_protecting || RESTRICTING_FIELDS.contains(&key.as_str());
            collect_lost_values(value, &mut join_field_path("spec", key), restricts, &mut findings);
        }
    }
    findings
}

fn collect_lost_values(value: &Value, path: &mut String, restricts: bool, findings: &mut Vec<FieldFinding>) {
    let is_item = path.ends_with(']');
    let mut below = |step: String, value: &Value, restricts: bool| {
        let length = path.len();
        path.push_str(&step);
        collect_lost_values(value, path, restricts, findings);
        path.truncate(length);
    };
    let error = match value {
        Value::Null if restricts => NULL_MESSAGE,
        Value::String(text) if text.contains(char::REPLACEMENT_CHARACTER) => NOT_UTF8,
        Value::Array(items) => {
            // The parsers reject a null item themselves.
            let items = items.iter().enumerate().filter(|(_, item)| !item.is_null());
            return items.for_each(|(at, item)| below(format!("[{at}]"), item, restricts));
        }
        Value::Object(fields) => {
            let is_optional = |key: &str| is_item && OPTIONAL_IN_ITEMS.contains(&key) && fields[key].is_null();
            let restricts = |key: &str| (restricts || RESTRICTING_FIELDS.contains(&key)) && !is_optional(key);
            return (fields.iter()).for_each(|(key, value)| below(format!(".{key}"), value, restricts(key)));
        }
        _ => return,
    };
    if findings.len() < FINDINGS_MAX {
        findings.push(FieldFinding::error(path, error));
    }
}
