//! Keeps requests and stored objects from before the ingress working. Its kinds were not validated then, and both kinds
//! of Gateway had one name. Deterministic, no I/O.

use std::cell::LazyCell;

use mesh::{
    codes::ApplyResult,
    model::{ObjectId, RegionId},
    rules::{IngressRole, gateway::ISTIO_GATEWAY_KIND},
};
use proto::admin::v1 as pb;
use serde_json::Value;

use super::{ApplyStep, extract_object_name, ingresses};
use crate::store::catalog::CatalogState;

pub(super) fn parse_body(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

pub(super) fn is_from_controller(body: &Value) -> bool {
    body["metadata"]["labels"]["isthmus.dev/managed-by"] == "controller"
}

pub(super) fn build_id(kind: &str, name: &pb::ObjectName, region: &RegionId) -> Option<ObjectId> {
    ObjectId::new(kind, name.namespace.parse().ok()?, &name.name, region.clone()).ok()
}

/// Skips the rejected objects that only an ingress reads, unless the region has an ingress or a Gateway for one. `steps`
/// are those of `objects`.
pub(super) fn skip_unused_objects(
    state: &CatalogState,
    region: &RegionId,
    objects: &[String],
    steps: &mut [ApplyStep],
) {
    let uses_ingress = LazyCell::new(|| {
        let is_own_gateway = |text: &str| IngressRole::of(&parse_body(text)) == IngressRole::OwnGateway;
        let mut stored = state.objects_of_kind("Gateway");
        stored.any(|object| object.id.region() == region && is_own_gateway(&object.body))
            || objects.iter().any(|text| is_own_gateway(text))
            || !ingresses::list_ingresses(state).is_empty()
    });
    for (text, step) in objects
        .iter()
        .zip(steps)
        .filter(|(_, step)| step.outcome.change == ApplyResult::Refused)
    {
        let body = parse_body(text);
        // The controller sends these kinds only for an ingress, and reports a rejection in the object's status.
        if IngressRole::of(&body) == IngressRole::IngressOnly && !is_from_controller(&body) && !*uses_ingress {
            mark_skipped(step);
        }
    }
}

/// Skips the removal of such an object if it cannot have been stored under its name.
pub(super) fn skip_invalid_name(region: &RegionId, name: &pb::ObjectName) -> Option<ApplyStep> {
    const KINDS: [&str; 5] = [
        "Namespace",
        "ConfigMap",
        "ListenerSet",
        "ReferenceGrant",
        "BackendTLSPolicy",
    ];
    (KINDS.contains(&name.kind.as_str()) && build_id(&name.kind, name, region).is_none()).then(|| {
        let mut step = ApplyStep::default();
        step.outcome.name = Some(name.clone());
        step.set_change(None, None);
        step.warn("", "no object can have this name and namespace");
        step
    })
}

fn mark_skipped(step: &mut ApplyStep) {
    for finding in &mut step.outcome.findings {
        finding.refused = false;
    }
    step.warn("kind", IngressRole::SKIPPED);
    (step.outcome.before, step.outcome.after, step.expiry_command) = (String::new(), String::new(), None);
    step.outcome.change = ApplyResult::Skipped.into();
}

/// For a client that may know only one kind, `Gateway` means Istio's, unless the Gateway API's has had that name.
pub(super) fn resolve_removed_name(
    state: &CatalogState,
    region: &RegionId,
    request: &pb::ApplyRequest,
    name: &pb::ObjectName,
) -> pb::ObjectName {
    let history = |kind: &str| state.object_history(&build_id(kind, name, region)?);
    let means_istio = || {
        let generations = history("Gateway").into_iter().flat_map(|history| &history.generations);
        let mut bodies = generations.filter_map(|generation| generation.body.as_deref());
        let of_istio = history(ISTIO_GATEWAY_KIND).and_then(|history| history.newest().body.as_deref());
        of_istio.is_some_and(|body| !is_from_controller(&parse_body(body)))
            && bodies.all(|body| extract_object_name(&parse_body(body)).kind == ISTIO_GATEWAY_KIND)
            && request.removed.iter().all(|other| other.kind != ISTIO_GATEWAY_KIND)
    };
    let mut resolved = name.clone();
    if name.kind == "Gateway" && !request.exact_kinds && means_istio() {
        ISTIO_GATEWAY_KIND.clone_into(&mut resolved.kind);
    }
    resolved
}

/// If `id` names an Istio Gateway that is not stored, returns the ID under which an earlier release stored it.
pub(super) fn find_earlier_istio_gateway(state: &CatalogState, id: &ObjectId) -> Option<ObjectId> {
    if id.kind() != ISTIO_GATEWAY_KIND || state.object_body(id).is_some() {
        return None;
    }
    let earlier = ObjectId::new("Gateway", id.namespace().clone(), id.name(), id.region().clone()).ok()?;
    let stored = parse_body(state.object_body(&earlier)?);
    (extract_object_name(&stored).kind == ISTIO_GATEWAY_KIND).then_some(earlier)
}

/// The Istio Gateways of an earlier release that the steps store under their new ID, and do not remove themselves.
pub(super) fn list_replaced_gateways(state: &CatalogState, steps: &[ApplyStep]) -> Vec<ObjectId> {
    let is_removed = |id: &ObjectId| steps.iter().any(|step| step.removed_id() == Some(id));
    let stored = steps.iter().filter_map(|step| step.object.as_ref());
    let earlier = stored.filter_map(|object| find_earlier_istio_gateway(state, &object.id));
    earlier.filter(|id| !is_removed(id)).collect()
}
