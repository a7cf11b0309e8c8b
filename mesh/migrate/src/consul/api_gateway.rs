//! Converts the Gateways and routes of Consul's API gateway in Kubernetes, replacing their references to Consul's own
//! kinds. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{defaults::has_denying_extension, entries::ConfigEntries, resolver::read_duration};
use crate::{
    detect::SourceMesh,
    input::peek_items,
    matching::read_attempts,
    names::{LabelMap, ServiceRef},
    output::{Output, non_empty},
    source::{Field, Source},
};

const GATEWAY_API: &str = "gateway.networking.k8s.io";
const CONSUL_GROUP: &str = "consul.hashicorp.com";

pub(super) fn convert(entries: &ConfigEntries<'_>, output: &mut Output) {
    let mut gateways = entries.input.of_kind(GATEWAY_API, "Gateway");
    gateways.retain(|gateway| has_consul_class(entries, gateway));
    for gateway in &gateways {
        convert_gateway(entries, gateway, output);
    }
    for kind in ["HTTPRoute", "TCPRoute"] {
        for route in entries.input.of_kind(GATEWAY_API, kind) {
            let is_attached = peek_items(&route.spec().peek()["parentRefs"]).iter().any(|parent| {
                let namespace = parent["namespace"].as_str().unwrap_or(route.namespace());
                parent["kind"] != "Service"
                    && gateways
                        .iter()
                        .any(|it| parent["name"] == it.name() && it.namespace() == namespace)
            });
            if is_attached {
                route.attribute_to(SourceMesh::Consul);
                let mut spec = route.spec().raw().clone();
                spec["rules"] = route
                    .spec()
                    .get("rules")
                    .items()
                    .iter()
                    .map(|it| convert_rule(entries, it))
                    .collect();
                output.add(&route.spec(), kind, route.namespace(), route.name(), spec);
            }
        }
    }
}

fn has_consul_class(entries: &ConfigEntries<'_>, gateway: &Source) -> bool {
    let name = &gateway.spec().peek()["gatewayClassName"];
    let classes = entries.input.of_kind(GATEWAY_API, "GatewayClass");
    let class = classes.iter().find(|class| *name == class.name());
    let controller = class.and_then(|class| class.spec().peek()["controllerName"].as_str());
    controller.map_or(*name == "consul", |it| it.starts_with(CONSUL_GROUP))
}

fn convert_gateway(entries: &ConfigEntries<'_>, gateway: &Source, output: &mut Output) {
    gateway.attribute_to(SourceMesh::Consul);
    let (origin, namespace, name) = (gateway.spec(), gateway.namespace(), gateway.name());
    let mut policies = entries.all.iter().filter(|it| it.kind == "gatewaypolicy");
    if policies.any(|it| it.body.peek()["targetRef"]["name"] == name)
        || has_denying_extension(entries, &ServiceRef::new(namespace, name))
    {
        return origin.error("is left out, because its GatewayPolicy or Envoy extension is not converted");
    }
    origin.note(format!(
        "does not apply its backends' routers and splitters; for intentions, pass --account {name}={namespace}/{name}-isthmus"
    ));
    for listener in origin.get("listeners").items() {
        listener.get("tls").get("options").note_if_nonzero("has no effect");
    }
    let mut spec = origin.raw().clone();
    spec["gatewayClassName"] = json!("isthmus");
    output.add(&origin, "Gateway", namespace, name, spec);
    let selector = LabelMap::from([(format!("{GATEWAY_API}/gateway-name"), name.to_owned())]);
    output.allow(
        &origin,
        namespace,
        &format!("{name}-ingress"),
        &selector,
        vec![json!({})],
    );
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
            let port = entries
                .input
                .service(&id)
                .map(|it| &it.source.spec().peek()["ports"][0]["port"]);
            json!({"group": "", "kind": "Service", "name": id.name, "namespace": id.namespace, "port": port})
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
