//! Converts OSM's rate limits, which are Envoy's, to an EnvoyFilter. Its patches cannot select a route, so the first
//! entry of each descriptor does. Deterministic, no I/O.

use mesh_core::yaml::read_documents;
use serde_json::{Value, json};

use crate::{
    input::{Input, peek_items},
    names::ServiceRef,
    output::{Output, non_empty},
    source::Field,
};

const ALL_PATHS: &str = ".*";
const ROUTE_KEY: &str = "route";
const TYPE_PREFIX: &str = "type.googleapis.com/envoy.extensions.filters.http";
const FIXED_STATUS: &str = "is left out: the status is 429";

pub(super) fn convert_rate_limits(input: &Input<'_>, output: &mut Output, spec: &Field<'_>, service: &ServiceRef) {
    let mut patches = Vec::from_iter(build_local_patch(spec));
    patches.extend(build_global_patches(input, output, spec).into_iter().flatten());
    if patches.is_empty() {
        return;
    }
    let Some(selector) = input.selector(service) else {
        return spec.get("host").error(format!(
            "gets no rate limit without the selector of the Service {service}; add it to the input"
        ));
    };
    spec.get("host").note("has one rate limit for all ports of its pods");
    let filter = json!({"workloadSelector": {"labels": selector}, "configPatches": patches});
    output.add(spec, "EnvoyFilter", spec.source.namespace(), spec.source.name(), filter);
}

/// The `local` or `global` limits of the routes and the host, each with its path expression.
fn read_limits<'a>(spec: &Field<'a>, scope: &str) -> Vec<(&'a str, Field<'a>)> {
    let (host, mut limits) = (spec.get("rateLimit").get(scope), Vec::new());
    host.get("tcp")
        .error_if_present("has no equivalent: rate limits count requests, not connections");
    for route in spec.get("httpRoutes").items() {
        let path = route.get("path").required();
        path.note(
            "limits every matching request, in addition to the host's limit; in OSM it replaces that limit, but only \
             on a route with the same pathRegex",
        );
        limits.extend(path.text().zip(route.get("rateLimit").get(scope).present()));
    }
    limits.extend(host.get("http").present().map(|limit| (ALL_PATHS, limit)));
    limits
}

fn build_route_action(index: usize, path: &str) -> Value {
    let headers = json!([{"name": ":path", "string_match": {"safe_regex": {"regex": path}}}]);
    let entry = json!({"descriptor_key": ROUTE_KEY, "descriptor_value": index.to_string(), "headers": headers});
    json!({"header_value_match": entry})
}

fn build_filter_patch(name: &str, message: &str, mut config: Value) -> Value {
    config["@type"] = json!(format!("{TYPE_PREFIX}.{name}.v3.{message}"));
    let filter = json!({"name": format!("envoy.filters.http.{name}"), "typed_config": config});
    build_patch("HTTP_FILTER", "INSERT_BEFORE", &filter)
}

fn build_patch(target: &str, operation: &str, value: &Value) -> Value {
    let patch = json!({"operation": operation, "value": value});
    json!({"applyTo": target, "match": {"context": "SIDECAR_INBOUND"}, "patch": patch})
}

fn build_local_patch(spec: &Field<'_>) -> Option<Value> {
    let (mut actions, mut descriptors, mut headers) = (Vec::new(), Vec::new(), None);
    for (index, (path, limit)) in read_limits(spec, "local").iter().enumerate() {
        limit.get("responseStatusCode").note_if_nonzero(FIXED_STATUS);
        let read_header =
            |item: &Field<'_>| json!({"header": {"key": item.get("name").text(), "value": item.get("value").text()}});
        let own = non_empty(
            limit
                .get("responseHeadersToAdd")
                .items()
                .iter()
                .map(read_header)
                .collect(),
        );
        if *headers.get_or_insert_with(|| own.clone()) != own {
            limit.note("responds with the headers of the first route's limit");
        }
        if let Some(bucket) = read_bucket(limit) {
            let entry = json!({"key": ROUTE_KEY, "value": index.to_string()});
            actions.push(json!({"actions": [build_route_action(index, path)]}));
            descriptors.push(json!({"entries": [entry], "token_bucket": bucket}));
        }
    }
    let always = json!({"default_value": {"numerator": 100}});
    let config = json!({
        "filter_enabled": always,
        "filter_enforced": always,
        "rate_limits": actions,
        "descriptors": non_empty(descriptors)?,
        "response_headers_to_add": headers,
    });
    Some(build_filter_patch("local_ratelimit", "LocalRateLimit", config))
}

fn read_bucket(limit: &Field<'_>) -> Option<Value> {
    let (requests, extra) = (limit.get("requests").required().integer(), limit.get("burst").integer());
    let interval = match limit.get("unit").required().text()? {
        "second" => "1s",
        "minute" => "60s",
        "hour" => "3600s",
        _ => return limit.get("unit").fail("is not second, minute or hour"),
    };
    let capacity = requests?.saturating_add(extra.unwrap_or_default());
    Some(json!({"max_tokens": capacity, "tokens_per_fill": requests, "fill_interval": interval}))
}

/// Also writes the ConfigMap that the patches refer to.
fn build_global_patches(input: &Input<'_>, output: &mut Output, spec: &Field<'_>) -> Option<[Value; 2]> {
    let mut limits = Vec::new();
    for (index, (path, limit)) in non_empty(read_limits(spec, "global"))?.iter().enumerate() {
        for descriptor in limit.get("descriptors").items() {
            let mut actions = vec![build_route_action(index, path)];
            actions.extend(descriptor.get("entries").items().iter().filter_map(read_action));
            limits.extend(descriptor.is_clean().then(|| json!({"actions": actions})));
        }
    }
    let host = spec.get("rateLimit").get("global").get("http");
    host.ignore_keys(&["timeout", "failOpen"]);
    host.get("responseStatusCode").note_if_nonzero(FIXED_STATUS);
    host.get("enableXRateLimitHeaders")
        .note_if_nonzero("is left out: a rejection has retry-after");
    host.get("rateLimitService")
        .note_if_present("is not called: the proxies share the counts, separately for each route and service account");
    let descriptors = find_descriptors(input, &host.get("domain").required())?;
    let limits = non_empty(limits)?;
    let (namespace, domain) = (spec.source.namespace(), format!("{}-rate-limits", spec.source.name()));
    let items: Vec<_> = descriptors.iter().map(|item| format!("  - {item}\n")).collect();
    let file = format!(
        "domain: {domain:?}\ndescriptors:\n- key: {ROUTE_KEY}\n  descriptors:\n{}",
        items.concat()
    );
    let map = output
        .add(&host, "ConfigMap", namespace, &domain, Value::Null)
        .as_object_mut()?;
    map.remove("spec");
    map.insert("data".to_owned(), json!({"config.yaml": file}));
    host.get("domain").note(format!(
        "is copied to the ConfigMap {domain}, which needs `isthmus apply`, also in Kubernetes"
    ));
    Some([
        build_filter_patch("ratelimit", "RateLimit", json!({"domain": domain})),
        build_patch("VIRTUAL_HOST", "MERGE", &json!({"rate_limits": limits})),
    ])
}

/// Finds a domain in the configuration of Envoy's rate limit service.
fn find_descriptors(input: &Input<'_>, domain: &Field<'_>) -> Option<Vec<Value>> {
    let (name, maps) = (domain.text()?, input.of_kind("", "ConfigMap"));
    let files = maps
        .iter()
        .filter_map(|map| map.root().peek()["data"].as_object())
        .flatten();
    let files = files.filter_map(|(_, text)| Some(read_documents(text.as_str()?).ok()?.first()?.value()));
    let mut files: Vec<_> = files
        .filter(|file| file["domain"] == name && file["descriptors"].is_array())
        .collect();
    files.dedup();
    match &files[..] {
        [file] => Some(peek_items(&file["descriptors"]).to_vec()),
        _ => domain.fail("must be in exactly one ConfigMap of the input; add that of the rate limit service"),
    }
}

fn read_action(entry: &Field<'_>) -> Option<Value> {
    let Some((kind, field)) = entry.entries().into_iter().next() else {
        return entry.fail("is empty; remove it");
    };
    let mut action =
        json!({"descriptor_key": field.get("key").nonempty_text(), "descriptor_value": field.get("value").text()});
    let name = match kind {
        "genericKey" => "generic_key",
        "remoteAddress" => "remote_address",
        "requestHeader" => {
            action["header_name"] = json!(field.get("name").text());
            "request_headers"
        }
        "headerValueMatch" => {
            action["expect_match"] = json!(field.get("expectMatch").boolean());
            action["headers"] = field.get("headers").items().iter().map(read_header_match).collect();
            "header_value_match"
        }
        _ => return field.fail("is not genericKey, remoteAddress, requestHeader or headerValueMatch"),
    };
    Some(json!({name: action}))
}

fn read_header_match(header: &Field<'_>) -> Value {
    let mut kinds = ["exact", "prefix", "suffix", "regex", "contains"].into_iter();
    let matcher = kinds.find_map(|kind| match (kind, header.get(kind).nonempty_text()?) {
        ("regex", text) => Some(json!({"safe_regex": {"regex": text}})),
        (_, text) => Some(json!({kind: text})),
    });
    let (name, present) = (header.get("name").text(), header.get("present").boolean());
    json!({"name": name, "string_match": matcher, "present_match": present})
}
