//! Renders the registry's verdict as an object's `status`: an `Accepted` condition, or one per Service parent for
//! Gateway API routes. Other controllers' entries are preserved. Deterministic, no I/O.

use kube::{ResourceExt, core::DynamicObject};
use mesh::rules::FindingSeverity;
use serde_json::{Value, json};

use super::super::{
    condition::{StatusCondition, patch_if_different},
    objects::{ObjectSyncOutcome, format_findings},
};
use crate::rule_object::{
    GATEWAY_API, is_mesh_parent, is_relevant_finding, is_service_reference, list_service_parents,
};

/// The `controllerName` of our GatewayClass, and of our entries in a route's `status.parents`.
pub(in crate::controller) const CONTROLLER: &str = "isthmus.dev/controller";

/// The status fields that must change, or `None` if up to date. `state` is a Rollout's RolloutState.
pub(in crate::controller) fn build_status_patch(
    object: &DynamicObject,
    outcome: &ObjectSyncOutcome,
    state: Option<&Value>,
    now: &str,
) -> Option<Value> {
    let held = &object.data["status"];
    if is_gateway_api_route(object) {
        let own = list_service_parents(&object.data).map(|(_, parent)| {
            let old = filter_parent_statuses(held, true).find(|old| old["parentRef"] == *parent);
            let old = old.map_or(&Value::Null, |old| &old["conditions"]);
            let conditions = [build_accepted_condition, resolved_refs_condition];
            let conditions = conditions.map(|build| build(object, outcome).to_json(&object.metadata, old, now));
            json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": conditions})
        });
        let parents = filter_parent_statuses(held, false).cloned().chain(own);
        return patch_if_different(object, json!({"parents": Value::from_iter(parents)}));
    }
    let accepted = build_accepted_condition(object, outcome);
    let conditions = held["conditions"].as_array().into_iter().flatten();
    let others = conditions.filter(|condition| condition["type"] != accepted.condition_type);
    let own = accepted.to_json(&object.metadata, &held["conditions"], now);
    let conditions: Value = others.cloned().chain([own]).collect();
    let mut status = patch_if_different(object, json!({"conditions": conditions}));
    for key in ["phase", "step", "weight", "reason"] {
        let value = state.map_or(&Value::Null, |state| &state["spec"][key]);
        if *value != held[key] && !value.is_null() {
            status.get_or_insert_with(|| json!({}))[key] = value.clone();
        }
    }
    status
}

/// Removes our entries from the status of a route that no longer has a Service parent.
pub(super) fn cleanup_status_patch(object: &DynamicObject) -> Option<Value> {
    let held = &object.data["status"];
    filter_parent_statuses(held, true).next()?;
    Some(json!({"parents": Vec::from_iter(filter_parent_statuses(held, false))}))
}

fn is_gateway_api_route(object: &DynamicObject) -> bool {
    let types = object.types.as_ref();
    types.is_some_and(|types| types.api_version.starts_with(GATEWAY_API))
}

fn filter_parent_statuses(status: &Value, own: bool) -> impl Iterator<Item = &Value> {
    let all = status["parents"].as_array().into_iter().flatten();
    all.filter(move |parent| (parent["controllerName"] == CONTROLLER && !is_gateway_parent_status(parent)) == own)
}

/// Whether an entry of `status.parents` is about a Gateway or ListenerSet, and so belongs to the gateway reconciler.
pub(in crate::controller) fn is_gateway_parent_status(entry: &Value) -> bool {
    entry["parentRef"].is_object() && !is_mesh_parent(&entry["parentRef"])
}

pub(in crate::controller) fn build_accepted_condition(
    object: &DynamicObject,
    outcome: &ObjectSyncOutcome,
) -> StatusCondition {
    // `UnsupportedValue` is the Gateway API's standard reason.
    let invalid = if is_gateway_api_route(object) {
        "UnsupportedValue"
    } else {
        "Invalid"
    };
    let (is_true, reason, message) = match outcome {
        ObjectSyncOutcome::Accepted(findings) => {
            let mut warnings = findings.clone();
            warnings.retain(|finding| is_relevant_finding(&object.data, finding));
            match format_findings(&warnings, FindingSeverity::Warned) {
                warnings if warnings.is_empty() => (true, "Accepted", "in effect".to_owned()),
                warnings => (true, "Accepted", format!("in effect with warnings: {warnings}")),
            }
        }
        ObjectSyncOutcome::Refused { findings, has_older } => {
            let faults = format_findings(findings, FindingSeverity::Refused);
            let older = "; the previous version stays in effect";
            (false, invalid, faults + if *has_older { older } else { "" })
        }
        ObjectSyncOutcome::FailedClosed(findings, fallback) => {
            let errors = format_findings(findings, FindingSeverity::Refused);
            (false, invalid, format!("{errors}; until this is fixed, {fallback}"))
        }
        ObjectSyncOutcome::NameConflict => {
            let kind = object.types.as_ref().map_or("", |types| &types.kind);
            let (namespace, name) = (object.namespace().unwrap_or_default(), object.name_any());
            let message = format!(
                "an object of this name was applied with `isthmus apply` and stays in effect; to replace it, \
                 run `isthmus delete {kind} {namespace}/{name}`"
            );
            (false, "Conflict", message)
        }
    };
    StatusCondition::new("Accepted", is_true, reason, message)
}

/// Whether all backends of a route exist.
fn resolved_refs_condition(object: &DynamicObject, outcome: &ObjectSyncOutcome) -> StatusCondition {
    let findings = match outcome {
        ObjectSyncOutcome::Accepted(findings)
        | ObjectSyncOutcome::Refused { findings, .. }
        | ObjectSyncOutcome::FailedClosed(findings, _) => findings.as_slice(),
        ObjectSyncOutcome::NameConflict => &[],
    };
    let rules = object.data["spec"]["rules"].as_array().into_iter().flatten();
    let backends = rules.enumerate().flat_map(|(rule, fields)| {
        let backends = fields["backendRefs"].as_array().into_iter().flatten();
        let path = move |at| format!("spec.rules[{rule}].backendRefs[{at}]");
        backends.enumerate().map(move |(at, backend)| (path(at), backend))
    });
    let missing = backends.filter_map(|(path, backend)| {
        let finding = findings.iter().find(|finding| finding.path == path)?;
        Some((backend, format!("{path}: {}", finding.text)))
    });
    let missing: Vec<_> = missing.collect();
    let reason = match missing.first() {
        None => "ResolvedRefs",
        Some((backend, _)) if is_service_reference(backend, "") => "BackendNotFound",
        Some(_) => "InvalidKind",
    };
    let texts: Vec<_> = missing.into_iter().map(|(_, text)| text).collect();
    StatusCondition::new("ResolvedRefs", texts.is_empty(), reason, texts.join("; "))
}
