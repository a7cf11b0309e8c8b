//! Converts the Gateways and routes of Consul's API gateway in Kubernetes, replacing their references to Consul's own
//! kinds. Deterministic, no I/O.

mod auth;
mod scope;

use mesh_core::rules::parse_object;
use serde_json::{Value, json};

use self::auth::{GatewayAuth, read_filter, read_policy_target};
use super::{
    entries::{CONSUL_GROUP, ConfigEntries},
    resolver::read_duration,
};
use crate::{
    detect::SourceMesh,
    input::peek_items,
    matching::read_attempts,
    names::{GATEWAY_API, ServiceRef},
    output::{Output, non_empty, remove_nulls},
    source::{Field, Source},
};

pub(super) fn convert(entries: &ConfigEntries<'_>, output: &mut Output) {
    let gateways = entries.api_gateways.iter();
    let mut gateways: Vec<_> = gateways
        .map(|(id, source)| GatewayAuth::read(entries, id, source))
        .collect();
    for kind in ["HTTPRoute", "TCPRoute"] {
        for route in entries.input.of_kind(GATEWAY_API, kind) {
            if gateways.iter().any(|it| find_parents(route, it.id).next().is_some()) {
                route.attribute_to(SourceMesh::Consul);
                let mut spec = route.spec().raw().clone();
                let rules = route.spec().get("rules").items();
                spec["rules"] = rules.iter().map(|it| convert_rule(entries, it)).collect();
                let object = output.add(&route.spec(), kind, route.namespace(), route.name(), spec);
                attach_route(&mut gateways, route, object);
            }
        }
    }
    for auth in gateways {
        let gateway = auth.gateway;
        gateway.attribute_to(SourceMesh::Consul);
        if auth.write(output).is_some() {
            convert_gateway(gateway, output);
        }
    }
}

pub(super) fn check_policy_target(entries: &ConfigEntries<'_>, body: &Field<'_>) {
    if let Some(id) = read_policy_target(body).filter(|id| !entries.api_gateways.contains_key(id)) {
        body.error(format!(
            "the Gateway {id} is not in the input; add it with its GatewayClass"
        ));
    }
}

fn find_parents<'a>(route: &'a Source, gateway: &ServiceRef) -> impl Iterator<Item = &'a Value> {
    peek_items(&route.spec().peek()["parentRefs"]).iter().filter(|parent| {
        let namespace = parent["namespace"].as_str().unwrap_or(route.namespace());
        parent["kind"] != "Service" && parent["name"] == gateway.name && namespace == gateway.namespace
    })
}

/// The listeners that the route asks for, and whether each surely accepts it.
fn find_listeners<'a>(gateway: &GatewayAuth<'a>, route: &Source) -> Vec<(Field<'a>, bool)> {
    let mut found = Vec::new();
    for parent in find_parents(route, gateway.id) {
        for listener in gateway.listeners(parent["sectionName"].as_str()) {
            let (spec, allowed) = (listener.peek(), &listener.peek()["allowedRoutes"]);
            let has_namespace = match allowed["namespaces"]["from"].as_str() {
                None | Some("Same") => route.namespace() == gateway.id.namespace,
                from => from == Some("All"),
            };
            let has_kind = peek_items(&allowed["kinds"])
                .iter()
                .all(|it| it["kind"] == route.kind());
            let is_gateway = parent.get("kind").is_none_or(|it| it == "Gateway")
                && parent.get("group").is_none_or(|it| it == GATEWAY_API);
            if (spec["protocol"] == "TCP") == (route.kind() == "TCPRoute")
                && parent.get("port").is_none_or(|it| *it == spec["port"])
            {
                found.push((listener, has_namespace && has_kind && is_gateway));
            }
        }
    }
    found
}

/// Tells the gateways about the route's rules, and adds their `ExternalAuth` filters to the converted `object`.
fn attach_route<'a>(gateways: &mut [GatewayAuth<'a>], route: &'a Source, object: &mut Value) {
    // A route that is left out exempts no request from the checks of other routes.
    let is_valid = parse_object(object).0.is_some();
    for (at, rule) in route.spec().get("rules").items().iter().enumerate() {
        let mut needed = Vec::new();
        for gateway in &mut *gateways {
            for (listener, is_accepted) in find_listeners(gateway, route) {
                needed.push(gateway.add_rule(&listener, rule, is_valid && is_accepted));
            }
        }
        needed.dedup();
        if needed.len() > 1 {
            rule.error("gets the external authorization of all its Gateways; write a route for each");
        }
        let converted = &mut object["spec"]["rules"][at];
        for mut filter in needed.into_iter().flatten() {
            remove_nulls(&mut filter);
            converted["filters"] = json!([&[filter], peek_items(&converted["filters"])].concat());
        }
    }
    let is_lost = parse_object(object).0.is_none();
    for gateway in gateways
        .iter_mut()
        .filter(|it| is_lost && find_parents(route, it.id).next().is_some())
    {
        gateway.lose_route();
    }
}

fn convert_gateway(gateway: &Source, output: &mut Output) {
    let (origin, namespace, name) = (gateway.spec(), gateway.namespace(), gateway.name());
    origin.note(format!(
        "does not apply its backends' routers and splitters; for intentions, pass --account {name}={namespace}/{name}-isthmus"
    ));
    for listener in origin.get("listeners").items() {
        listener.get("tls").get("options").note_if_nonzero("has no effect");
    }
    let mut spec = origin.raw().clone();
    spec["gatewayClassName"] = json!("isthmus");
    output.add(&origin, "Gateway", namespace, name, spec);
}

/// A rule with an error keeps only its matches, so that its requests fail and do not reach another rule.
fn convert_rule(entries: &ConfigEntries<'_>, field: &Field<'_>) -> Value {
    replace_references(entries, field).unwrap_or_else(|| {
        field.error("refers to an object that is missing or not converted, so its requests fail");
        json!({"matches": field.peek()["matches"]})
    })
}

fn replace_references(entries: &ConfigEntries<'_>, field: &Field<'_>) -> Option<Value> {
    let follow = |reference: &Value| {
        let namespace = reference["namespace"].as_str().unwrap_or(field.source.namespace());
        let (kind, name) = (reference["kind"].as_str()?, reference["name"].as_str()?);
        read_referenced(
            entries,
            &entries.input.find(CONSUL_GROUP, kind, namespace, name)?.spec(),
        )
    };
    let (mut rule, mut filters) = (Value::Object(field.peek().as_object()?.clone()), Vec::new());
    for filter in peek_items(&field.peek()["filters"]) {
        match filter.get("extensionRef") {
            Some(reference) => overwrite_fields(&mut rule, &follow(reference)?),
            None => filters.push(filter),
        }
    }
    rule["filters"] = json!(non_empty(filters));
    for backend in rule["backendRefs"].as_array_mut().into_iter().flatten() {
        if backend["kind"] == "MeshService" {
            let mut fields = follow(backend)?;
            if !backend["port"].is_null() {
                fields["port"] = backend["port"].take();
            }
            overwrite_fields(backend, &fields);
        } else if let Some(name) = backend["name"].as_str() {
            let namespace = backend["namespace"].as_str().unwrap_or(field.source.namespace());
            entries.require_meshed(field, &ServiceRef::new(namespace, name))?;
        }
    }
    Some(rule)
}

fn overwrite_fields(into: &mut Value, fields: &Value) {
    for (key, value) in fields.as_object().into_iter().flatten() {
        into[key] = value.clone();
    }
}

/// The fields of a rule or backend that replace a reference to this object.
pub(super) fn read_referenced(entries: &ConfigEntries<'_>, body: &Field<'_>) -> Option<Value> {
    let fields = match body.source.kind() {
        "MeshService" => {
            let id = entries.resolve(&body.get("name"), None, body.source.namespace())?;
            entries.require_meshed(body, &id)?;
            let port = entries.first_port(&id);
            json!({"group": "", "kind": "Service", "name": id.name, "namespace": id.namespace, "port": port})
        }
        "RouteAuthFilter" => {
            // Read for its findings. It becomes a policy, and no field of the rule.
            read_filter(entries, body, &mut Vec::new());
            json!({})
        }
        "RouteTimeoutFilter" => {
            body.get("idleTimeout")
                .note_if_nonzero("is left out: a route has no idle timeout");
            json!({"timeouts": {"request": read_duration(&body.get("requestTimeout"))}})
        }
        "RouteRetryFilter" => {
            for key in ["retryOn", "retryOnConnectFailure"] {
                body.get(key)
                    .note_if_present("is left out: an HTTPRoute retries connection errors and the listed codes");
            }
            json!({"retry": {"attempts": read_attempts(&body.get("numRetries")), "codes": body.get("retryOnStatusCodes").raw()}})
        }
        _ => return None,
    };
    body.note("becomes part of the routes that refer to it, if they and their Gateway are in the input");
    body.is_clean().then_some(fields)
}
