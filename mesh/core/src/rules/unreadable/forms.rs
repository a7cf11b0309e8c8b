//! The fail-closed forms of the security-relevant kinds other than AuthorizationPolicy. Each function returns a `spec`.
//! Deterministic, no I/O.

use serde_json::{Map, Value, json};

use super::{
    UnreadableFallback,
    node::{FieldWithErrors, PartlyParsedPolicy, collect_readable_labels, is_unknown_field},
};
use crate::rules::{
    access::{PolicyTarget, ROOT_NAMESPACES},
    guardrail,
};

/// A JWK set without a usable key, so that every token is rejected.
const NO_KEYS: &str = r#"{"keys": [{"kty": "unreadable"}]}"#;
/// A provider address that never resolves (RFC 6761), so that every authorization check fails.
const NO_PROVIDER: &str = "unreadable.invalid:1";
/// A CA certificate path that does not exist, so that no server is trusted.
const NO_ROOTS: &str = "/dev/null/unreadable-tls-settings";

/// Fail-closed PeerAuthentication: an unreadable mode becomes STRICT.
pub(super) fn rewrite_peer_authentication(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let outline =
        PartlyParsedPolicy::analyze(root, &["mtls", "portLevelMtls"]).filter(|it| it.references.is_empty())?;
    let (mtls, ports) = (outline.spec.get("mtls"), outline.spec.get("portLevelMtls"));
    let may_be_strict = |field: &FieldWithErrors<'_>| {
        field.any_leaf(&|leaf| !matches!(leaf.as_str(), Some("PERMISSIVE" | "DISABLE" | "UNSET")))
    };
    let strict = json!({"mode": "STRICT"});
    let has_strict_extra = outline.extras.iter().any(may_be_strict);
    if outline.is_spec_unreadable || outline.is_widened {
        let namespace = &root.value["metadata"]["namespace"];
        let is_root = ROOT_NAMESPACES.iter().any(|name| namespace == name);
        let is_strict = outline.is_spec_unreadable || has_strict_extra || may_be_strict(&mtls) || may_be_strict(&ports);
        // In a root namespace, a policy with a selector has no effect. Dropping its unreadable selector must not make
        // it apply to the whole region.
        let protects = is_strict && !(is_root && outline.is_widened);
        let form = outline.with_selector(json!({ "mtls": strict }));
        return protects.then_some((form, UnreadableFallback::Closed));
    }
    let mut form = json!({});
    let mut is_strict = has_strict_extra || may_be_strict(&mtls) || ports.has_error() && may_be_strict(&ports);
    // Kubernetes prunes a misspelled field, which leaves a guardrail without a mode.
    is_strict |= mtls.is_blank() && guardrail::is_marked(&root.value["metadata"]);
    for (port, mode) in ports.entries().into_iter().filter(|_| !ports.has_error()) {
        if !port.parse::<u16>().is_ok_and(|port| port > 0) {
            is_strict |= may_be_strict(&mode);
        } else if may_be_strict(&mode) {
            form["portLevelMtls"][port] = strict.clone();
        } else if let Some(mode) = mode.value_if_valid().filter(|_| outline.extras.is_empty()) {
            form["portLevelMtls"][port] = mode.clone();
        }
    }
    if is_strict {
        form["mtls"] = strict;
    } else if let Some(mtls) = mtls.value_if_valid().filter(|_| outline.extras.is_empty()) {
        form["mtls"] = mtls.clone();
    }
    Some((outline.with_selector(form), UnreadableFallback::Partial))
}

/// Fail-closed RequestAuthentication: an unreadable rule accepts no token, but still looks for tokens and strips the
/// headers that it would set.
pub(super) fn rewrite_request_authentication(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let outline = PartlyParsedPolicy::analyze(root, &["jwtRules"])?;
    let rules = outline.spec.get("jwtRules");
    let is_closed = outline.is_spec_unreadable || outline.is_widened || rules.has_error() || !outline.extras.is_empty();
    let mut has_required = false;
    let mut kept = Vec::new();
    for rule in rules.items() {
        if let Some(rule) = rule.value_if_valid().filter(|_| !is_closed) {
            kept.push(rule.clone());
            continue;
        }
        let mut form = json!({ "jwks": NO_KEYS });
        for key in ["fromHeaders", "fromParams", "fromCookies", "outputClaimToHeaders"] {
            form[key] = rule.get(key).readable_items().into();
        }
        if let Some(header) = rule.get("outputPayloadToHeader").value_if_valid() {
            form["outputPayloadToHeader"] = header.clone();
        }
        let presence = rule.get("presence");
        if (presence.value == "REQUIRED" || presence.has_error()) && !std::mem::replace(&mut has_required, true) {
            form["presence"] = "REQUIRED".into();
        }
        kept.push(form);
    }
    if is_closed && kept.is_empty() {
        kept.push(json!({ "jwks": NO_KEYS }));
    }
    let form = outline.with_selector(json!({ "jwtRules": kept }));
    Some((form, UnreadableFallback::closed_or_partial(is_closed)))
}

/// Fail-closed ExternalAuthorization: `timeout` and `failOpen` fall back to safe defaults. Any other error disables the
/// provider, so its policies deny.
pub(super) fn rewrite_external_authorization(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let spec = root.get("spec");
    let has_extras = !spec.unreadable_fields_except(&["timeout", "failOpen"]).is_empty();
    if root.has_error() || has_extras || spec.get("address").value_if_valid().is_none() {
        return Some((json!({ "address": NO_PROVIDER }), UnreadableFallback::Closed));
    }
    Some((spec.readable_entries().into(), UnreadableFallback::Partial))
}

/// Fail-closed RequestLimit: an unreadable key or value matches every request, and an unreadable rate admits none.
/// A dry run stays a dry run.
pub(super) fn rewrite_request_limit(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let outline = PartlyParsedPolicy::analyze(root, &["descriptors", "dryRun", "homeRegion"])?;
    let list = outline.spec.get("descriptors");
    let is_closed = outline.is_spec_unreadable || list.has_error();
    let kept = if is_closed {
        vec![json!({"key": "generic_key", "rate_limit": build_zero_rate()})]
    } else {
        list.items().iter().map(rewrite_descriptor).collect()
    };
    let mut form = outline.with_selector(json!({ "descriptors": kept }));
    if let Some(home) = outline.spec.get("homeRegion").value_if_valid() {
        form["homeRegion"] = home.clone();
    }
    if outline.spec.value["dryRun"] == true {
        form["dryRun"] = true.into();
    }
    Some((form, UnreadableFallback::closed_or_partial(is_closed)))
}

fn build_zero_rate() -> Value {
    json!({"unit": "second", "requests_per_unit": 0})
}

fn rewrite_descriptor(item: &FieldWithErrors<'_>) -> Value {
    let (rate, below) = (item.get("rate_limit"), item.get("descriptors"));
    let mut form = json!({"key": "generic_key"});
    if let Some(key) = item.get("key").value_if_valid() {
        form["key"] = key.clone();
        if let Some(value) = item.get("value").value_if_valid() {
            form["value"] = value.clone();
        }
    }
    if let Some(requests) = rate.get("requests_per_unit").value_if_valid() {
        let unit = rate
            .get("unit")
            .value_if_valid()
            .cloned()
            .unwrap_or_else(|| "day".into());
        form["rate_limit"] = json!({"unit": unit, "requests_per_unit": requests});
        if let Some(burst) = rate.get("burst").value_if_valid() {
            form["rate_limit"]["burst"] = burst.clone();
        }
    } else if !rate.is_readable() || item.has_error() || below.has_error() {
        form["rate_limit"] = build_zero_rate();
    }
    if below.value.is_array() {
        form["descriptors"] = below.items().iter().map(rewrite_descriptor).collect();
    }
    form
}

/// Fail-closed EnvoyFilter, for rate limits only: unknown fields are dropped, and any other error limits each replica
/// to one request per day.
pub(super) fn rewrite_envoy_filter(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let spec = root.get("spec");
    let text = spec.get("configPatches").value.to_string().to_lowercase();
    let targets = spec.get("targetRefs");
    let names_gateway = targets
        .items()
        .iter()
        .any(|it| PolicyTarget::from_reference(it.value).is_some());
    if !text.contains("ratelimit") && !text.contains("rate_limit") || !targets.is_blank() && !names_gateway {
        return None;
    }
    let selector = json!({"labels": collect_readable_labels(&spec.get("workloadSelector").get("labels"))});
    let form = |patches| match names_gateway {
        true => json!({"targetRefs": targets.value, "configPatches": patches}),
        false => json!({"workloadSelector": selector, "configPatches": patches}),
    };
    if !root.has_error() {
        let patches = spec.get("configPatches").without_rejected_fields(is_unknown_field);
        return Some((form(patches), UnreadableFallback::Partial));
    }
    let always = json!({"default_value": {"numerator": 100}});
    let config = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit",
        "token_bucket": {"max_tokens": 1, "fill_interval": "24h"}, "filter_enabled": always, "filter_enforced": always,
    });
    let patch = json!({"applyTo": "HTTP_FILTER", "patch": {"value": {"typed_config": config}}});
    Some((form(json!([patch])), UnreadableFallback::Closed))
}

/// Fail-closed EgressPolicy: an unreadable default denies, an unreadable exception allows nothing, and an unreadable
/// gateway becomes one that does not exist, so that the hosts of ServiceEntries are not called directly.
pub(super) fn rewrite_egress_policy(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let spec = root.get("spec");
    let mut extras = root.unreadable_fields_except(&["apiVersion", "kind", "metadata", "spec"]);
    extras.extend(spec.unreadable_fields_except(&["default", "allow", "openUntil"]));
    if root.has_error() || extras.iter().any(|(_, field)| !field.value.is_null()) {
        let (mut form, gateway) = (json!({"default": "deny"}), spec.get("gateway"));
        if !gateway.value.is_null() {
            let missing = || "unreadable.isthmus-system".into();
            form["gateway"] = gateway.value_if_valid().cloned().unwrap_or_else(missing);
        }
        return Some((form, UnreadableFallback::Closed));
    }
    let mut form = spec.readable_entries();
    form.entry("default").or_insert_with(|| "deny".into());
    form.insert("allow".to_owned(), spec.get("allow").readable_items().into());
    Some((form.into(), UnreadableFallback::Partial))
}

/// Fail-closed Sidecar: `REGISTRY_ONLY`, for every workload that the readable labels select.
pub(super) fn rewrite_sidecar(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let spec = root.get("spec");
    let selector = spec.get("workloadSelector");
    let labels = collect_readable_labels(&selector.get("labels"));
    let is_widened = !selector.is_readable() && !selector.is_blank();
    // In a root namespace, a selector limits the object to that namespace. Dropping it must not block the whole region.
    let namespace = &root.value["metadata"]["namespace"];
    if is_widened && labels.is_empty() && ROOT_NAMESPACES.iter().any(|name| namespace == name) {
        return None;
    }
    // Any other unreadable field may be a misplaced selector.
    let known = ["workloadSelector", "outboundTrafficPolicy"];
    let has_extras = !spec.unreadable_fields_except(&known).is_empty()
        || !root.unreadable_fields_except(&["metadata", "spec"]).is_empty();
    let is_closed = is_widened || has_extras || root.has_error() || spec.has_error();
    let mut form = json!({"workloadSelector": {"labels": labels}, "outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}});
    // A port with TLS closes, so that it does not fall back to plaintext.
    let listeners = spec.value["ingress"].as_array().into_iter().flatten();
    let ports = listeners.filter_map(|it| it.get("tls").and(it["port"]["number"].as_u64()));
    let closed = Vec::from_iter(ports.map(|port| json!({"port": {"number": port}, "tls": {"mode": "UNREADABLE"}})));
    if !closed.is_empty() {
        form["ingress"] = closed.into();
    }
    Some((form, UnreadableFallback::closed_or_partial(is_closed)))
}

/// Fail-closed DestinationRule: unreadable TLS settings trust no server, so traffic never falls back to plaintext.
/// Rules without TLS have no fail-closed form.
pub(super) fn rewrite_destination_rule(root: &FieldWithErrors<'_>) -> Option<(Value, UnreadableFallback)> {
    let spec = root.get("spec");
    let host = spec.get("host").value_if_valid()?;
    let mut misplaced = root.unreadable_fields_except(&["spec"]);
    misplaced.extend(spec.unreadable_fields_except(&["trafficPolicy", "subsets"]));
    let is_closed = root.has_error() || misplaced.iter().any(|(key, field)| has_tls(key, field));
    if !has_tls("", root) {
        return None;
    }
    let mut form = json!({"host": host, "trafficPolicy": rewrite_traffic_policy(&spec.get("trafficPolicy"))});
    if !spec.get("exportTo").is_readable() {
        form["exportTo"] = json!(["."]);
    }
    for key in ["exportTo", "workloadSelector"] {
        if let Some(value) = spec.get(key).value_if_valid() {
            form[key] = value.clone();
        }
    }
    if is_closed {
        form["trafficPolicy"]["tls"] = tls_trusting_no_server();
    }
    if root.has_error() {
        form["trafficPolicy"] = json!({ "tls": tls_trusting_no_server() });
    } else {
        form["subsets"] = spec.get("subsets").readable_items().into();
    }
    if form["trafficPolicy"] == json!({}) {
        form.as_object_mut()?.remove("trafficPolicy");
    }
    Some((form, UnreadableFallback::closed_or_partial(is_closed)))
}

fn tls_trusting_no_server() -> Value {
    json!({"mode": "SIMPLE", "caCertificates": NO_ROOTS})
}

/// Whether a field, or one below it, may ask for TLS to a host outside the mesh.
fn has_tls(key: &str, field: &FieldWithErrors<'_>) -> bool {
    if key.to_lowercase().contains("tls") && !field.is_blank() {
        return !field.is_readable() || matches!(field.value["mode"].as_str(), Some("SIMPLE" | "MUTUAL"));
    }
    field.entries().iter().any(|(key, field)| has_tls(key, field)) || field.items().iter().any(|item| has_tls("", item))
}

fn rewrite_traffic_policy(policy: &FieldWithErrors<'_>) -> Map<String, Value> {
    let mut form = policy.readable_entries();
    let mut unreadable = policy.unreadable_fields_except(&["portLevelSettings"]);
    let list = policy.get("portLevelSettings");
    let has_port = |item: &FieldWithErrors<'_>| item.get("port").value_if_valid().is_some();
    let (ports, unnamed): (Vec<_>, Vec<_>) = list.items().into_iter().partition(has_port);
    unreadable.extend(unnamed.into_iter().map(|item| ("", item)));
    if !ports.is_empty() {
        let ports = ports.iter().map(|port| Value::from(rewrite_traffic_policy(port)));
        form.insert("portLevelSettings".to_owned(), ports.collect());
    }
    if unreadable.iter().any(|(key, field)| has_tls(key, field)) || list.has_error() && has_tls("", &list) {
        form.insert("tls".to_owned(), tls_trusting_no_server());
    }
    form
}
