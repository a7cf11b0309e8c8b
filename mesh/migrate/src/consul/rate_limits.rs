//! Converts a service's rate limits to a RequestLimit or, if they have routes, to Envoy's local rate limit, which can
//! count several paths together. Deterministic, no I/O.

use serde_json::{Value, json};

use super::entries::ConfigEntries;
use crate::{
    names::ServiceRef,
    output::{Output, match_labels},
    source::Field,
};

/// Each route repeats the paths before it, and the object has a size limit.
const ROUTES_MAX: usize = 64;

pub(super) fn convert(entries: &ConfigEntries<'_>, service: &ServiceRef, limits: &Field<'_>, output: &mut Output) {
    let routes = limits.get("routes").items();
    if routes.is_empty() {
        return write_shared_limit(entries, service, limits, output);
    } else if routes.len() > ROUTES_MAX {
        return limits.error(format!("has over {ROUTES_MAX} routes; combine them with pathRegex"));
    }
    let (mut actions, mut descriptors, mut earlier) = (Vec::new(), Vec::new(), Vec::new());
    // Only the first matching route counts a request, and the service's own limit counts the rest.
    let routes = routes.iter().filter_map(|route| Some((route, read_path(route)?)));
    for (at, (field, path)) in routes.chain([(limits, json!({"prefix": "/"}))]).enumerate() {
        let name = format!("route-{at}");
        if let Some(bucket) = read_bucket(field) {
            let headers = [&earlier[..], &[json!({"name": ":path", "string_match": path})]].concat();
            actions.push(json!({"actions": [{"header_value_match": {"descriptor_value": name, "headers": headers}}]}));
            descriptors.push(json!({"entries": [{"key": "header_match", "value": name}], "token_bucket": bucket}));
        }
        earlier.push(json!({"name": ":path", "string_match": path, "invert_match": true}));
    }
    let always = json!({"default_value": {"numerator": 100}});
    let config = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit",
        "filter_enabled": always,
        "filter_enforced": always,
        "rate_limits": actions,
        "descriptors": descriptors,
    });
    let patch = json!({
        "applyTo": "HTTP_FILTER",
        "match": {"context": "SIDECAR_INBOUND"},
        "patch": {"operation": "INSERT_BEFORE", "value": {"typed_config": config}},
    });
    let spec = json!({"workloadSelector": {"labels": entries.selector(limits, service)}, "configPatches": [patch]});
    output.add(limits, "EnvoyFilter", &service.namespace, &service.name, spec);
}

fn write_shared_limit(entries: &ConfigEntries<'_>, service: &ServiceRef, limits: &Field<'_>, output: &mut Output) {
    let selector = entries.selector(limits, service);
    let replicas = entries.input.count_replicas(&service.namespace, &selector);
    limits.note(format!(
        "is multiplied by {replicas}, because all replicas share the limit"
    ));
    let [rate, burst] = read_rate_and_burst(limits).map(|it| Some(it?.saturating_mul(replicas)));
    let limit = json!({"unit": "second", "requests_per_unit": rate, "burst": burst});
    let spec =
        json!({"selector": match_labels(&selector), "descriptors": [{"key": "generic_key", "rate_limit": limit}]});
    output.add(limits, "RequestLimit", &service.namespace, &service.name, spec);
}

fn read_rate_and_burst(field: &Field<'_>) -> [Option<u64>; 2] {
    ["requestsPerSecond", "requestsMaxBurst"].map(|key| field.get(key).nonzero()?.integer())
}

fn read_path(route: &Field<'_>) -> Option<Value> {
    match ["pathExact", "pathPrefix", "pathRegex"].map(|key| route.get(key).nonempty_text()) {
        [Some(path), None, None] => Some(json!({"exact": path})),
        [None, Some(prefix), None] => Some(json!({"prefix": prefix})),
        [None, None, Some(regex)] => Some(json!({"safe_regex": {"regex": regex}})),
        _ => route.fail("needs exactly one of pathExact, pathPrefix and pathRegex"),
    }
}

fn read_bucket(field: &Field<'_>) -> Option<Value> {
    let [rate, burst] = read_rate_and_burst(field);
    Some(json!({"tokens_per_fill": rate?, "max_tokens": burst.or(rate), "fill_interval": "1s"}))
}
