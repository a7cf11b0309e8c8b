//! Writes GRPCRoutes as the rules of a VirtualService, since a GRPCRoute has no retries or timeouts. The first matching
//! rule applies there, so each match becomes a rule, in the Gateway API's order of precedence. Deterministic, no I/O.

use std::cmp::Reverse;

use serde_json::{Value, json};

use super::inbound_routes::items_or_default;
use crate::{matching::add_header_match, names::ServiceRef, source::Field};

/// The lengths of the service and method and the number of headers, then the route's creation time and name.
type Precedence<'a> = (Reverse<[usize; 3]>, Option<&'a str>, &'a str);

/// The rules of a route for one parent. Each also has the fields of `settings`.
pub(super) fn read_rules<'a>(
    parent: &Field<'a>,
    service: &ServiceRef,
    settings: &Value,
) -> Vec<(Precedence<'a>, Value)> {
    let (route, port, mut rules) = (parent.source, parent.get("port").port(), Vec::new());
    let created = route.root().peek()["metadata"]["creationTimestamp"].as_str();
    parent.ignore_keys(&["group", "kind"]);
    for rule in items_or_default(&route.spec().get("rules")) {
        let mut converted = settings.clone();
        converted["name"] = json!(rule.get("name").text().unwrap_or(route.name()));
        converted["headers"] = read_filters(&rule.get("filters"));
        converted["route"] = match &rule.get("backendRefs").items()[..] {
            [] => service.route(),
            backends => backends.iter().map(read_backend).collect(),
        };
        for item in items_or_default(&rule.get("matches")) {
            let (rank, conditions) = read_match(&item, port);
            converted["match"] = json!([conditions]);
            rules.push(((Reverse(rank), created, route.name()), converted.clone()));
        }
    }
    rules
}

fn is_regex(field: &Field<'_>) -> bool {
    let kind = field.get("type").text().unwrap_or("Exact");
    if !["Exact", "RegularExpression"].contains(&kind) {
        field.get("type").error("is not Exact or RegularExpression");
    }
    kind == "RegularExpression"
}

fn read_match(item: &Field<'_>, port: Option<u16>) -> ([usize; 3], Value) {
    let (method, headers) = (item.get("method"), item.get("headers").items());
    let parts = ["service", "method"].map(|key| method.get(key).text().unwrap_or_default());
    let segments = parts.map(|part| match (part, is_regex(&method)) {
        ("", _) => "[^/]+".to_owned(),
        (_, true) => format!("(?:{part})"),
        (_, false) => regex::escape(part),
    });
    let mut conditions = json!({"port": port, "uri": {"regex": format!("/{}", segments.join("/"))}});
    for header in &headers {
        let kind = if is_regex(header) { "regex" } else { "exact" };
        add_header_match(
            &mut conditions,
            header,
            json!({kind: header.get("value").required().text()}),
        );
    }
    ([parts[0].len(), parts[1].len(), headers.len()], conditions)
}

fn read_backend(backend: &Field<'_>) -> Value {
    backend.get("group").ignore();
    if backend.get("kind").text().is_some_and(|kind| kind != "Service") {
        backend.error("is not a Service");
    }
    let namespace = backend.namespace();
    let service = ServiceRef::new(namespace, backend.get("name").required().text().unwrap_or_default());
    json!({
        "destination": {"host": service.host(), "port": {"number": backend.get("port").required().port()}},
        "weight": backend.get("weight").integer().unwrap_or(1),
        "headers": read_filters(&backend.get("filters")),
    })
}

fn read_filters(filters: &Field<'_>) -> Value {
    let read_header = |item: &Field<'_>| {
        let [name, value] = ["name", "value"].map(|key| item.get(key).required().text());
        // In a VirtualService, `%` begins a variable.
        Some((name?.to_owned(), json!(value?.replace('%', "%%"))))
    };
    let mut headers = Value::Null;
    for filter in filters.items() {
        filter.get("type").ignore();
        for side in ["request", "response"] {
            for (operation, list) in filter.get(&format!("{side}HeaderModifier")).entries() {
                headers[side][operation] = match operation {
                    "remove" => json!(list.texts()),
                    _ => Value::from_iter(list.read_items(read_header)),
                };
            }
        }
    }
    headers
}
