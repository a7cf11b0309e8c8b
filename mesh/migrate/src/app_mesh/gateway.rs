//! Converts virtual gateways. An ingress does not apply the routes of its backends, so each gateway route is combined
//! with the routes of its virtual service. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    caller::MeshCaller,
    nodes::{read_client_names, read_listener},
    resources::{MeshResource, MeshResources, to_label},
    routes::{RouteRule, RouteTarget, find_protocol_route, read_http_match, sort_routes},
    services::VirtualServices,
};
use crate::{
    ingress::{add_gateway, add_gateway_routes, build_server, build_server_tls},
    input::peek_labels,
    names::{ServiceRef, selects},
    output::Output,
    source::Field,
};

/// Returns the gateways as callers of their nodes.
pub(super) fn convert<'a>(
    resources: &'a MeshResources<'a>,
    services: &VirtualServices,
    output: &mut Output,
) -> Vec<MeshCaller<'a>> {
    let mut routes: BTreeMap<usize, Vec<Field<'a>>> = BTreeMap::new();
    for route in resources.of_kind("gatewayRoute") {
        match find_gateway(resources, route) {
            Some(index) => routes.entry(index).or_default().push(route.spec.clone()),
            None => route.spec.ignore(),
        }
    }
    let mut callers = Vec::new();
    for resource in resources.of_kind("virtualGateway") {
        let (spec, id) = (
            &resource.spec,
            ServiceRef::new(resource.namespace, &to_label(&resource.name)),
        );
        spec.ignore_keys(&["namespaceSelector", "gatewayRouteSelector", "podSelector"]);
        spec.get("logging")
            .note_if_nonzero("is left out; set telemetry.access_log for the ingress");
        let listeners = spec.get("listeners").required().items();
        let servers: Vec<Value> = listeners.iter().filter_map(|it| read_server(it, &id)).collect();
        let mut specs = routes.remove(&resource.index).unwrap_or_default();
        sort_routes(&mut specs);
        let (mut rules, mut targets) = (Vec::new(), BTreeSet::new());
        for route in specs
            .iter()
            .filter_map(|it| read_route(resources, services, it))
            .flatten()
        {
            rules.push(route.rule);
            // An ingress sends only what its routes match.
            targets.extend(route.targets.iter().map(|it| RouteTarget::new(it.node, it.port)));
        }
        if !servers.is_empty() {
            add_gateway(output, spec, &id, &servers);
            if !rules.is_empty() {
                add_gateway_routes(output, spec, &id, json!({"hosts": ["*"], "http": rules}));
            }
        }
        callers.push(MeshCaller {
            resource,
            node: None,
            backends: Vec::new(),
            backend_policies: BTreeMap::new(),
            targets,
        });
    }
    callers
}

fn find_gateway(resources: &MeshResources<'_>, route: &MeshResource<'_>) -> Option<usize> {
    if !route.is_crd() || route.spec.get("virtualGatewayRef").is_some() {
        route.spec.get("virtualGatewayRef").ignore();
        let parent = if route.is_crd() { &route.spec } else { &route.body };
        return Some(resources.follow(parent, "virtualGateway")?.index);
    }
    let matches = |selector: &Value, object: &Value| {
        selector["matchExpressions"].is_null()
            && selects(
                &peek_labels(&selector["matchLabels"]),
                &peek_labels(&object["metadata"]["labels"]),
            )
    };
    let mut gateways = resources.of_kind("virtualGateway");
    gateways.retain(|gateway| {
        let spec = gateway.spec.peek();
        let selector = &spec["namespaceSelector"];
        let has_namespace = match resources.namespaces.get(route.namespace) {
            Some(namespace) => matches(selector, namespace),
            None => gateway.namespace == route.namespace || matches(selector, &Value::Null),
        };
        !selector.is_null() && has_namespace && matches(&spec["gatewayRouteSelector"], route.body.peek())
    });
    match gateways.as_slice() {
        [only] => Some(only.index),
        _ => route
            .spec
            .fail("is not selected by exactly one virtual gateway; add it and the Namespace, or set virtualGatewayRef"),
    }
}

fn read_server(field: &Field<'_>, id: &ServiceRef) -> Option<Value> {
    let port = read_listener(field)?.port;
    field
        .get("connectionPool")
        .note_if_present("is left out; set limits in [ingress]");
    let (tls, validation) = (field.get("tls"), field.get("tls").get("validation"));
    tls.get("certificate").ignore();
    validation.get("trust").ignore();
    let (mode, names) = (tls.get("mode").text(), read_client_names(&validation));
    if mode == Some("PERMISSIVE") {
        tls.get("mode").note("accepts only TLS");
    }
    let settings = (tls.is_some() && mode != Some("DISABLED")).then(|| {
        let mut settings = build_server_tls(&tls, id, if validation.is_some() { "MUTUAL" } else { "SIMPLE" });
        if !names.is_empty() {
            settings["subjectAltNames"] = json!(names);
        }
        settings
    });
    tls.is_clean().then(|| build_server(port, true, settings))
}

fn read_route(resources: &MeshResources<'_>, services: &VirtualServices, spec: &Field<'_>) -> Option<Vec<RouteRule>> {
    let (route, _) = find_protocol_route(spec)?;
    let (target, rewrite) = (route.get("action").get("target"), route.get("action").get("rewrite"));
    let (conditions, port) = (read_http_match(&route.get("match")), target.get("port").port());
    let paths = read_paths(&route, &conditions["uri"]);
    if rewrite.peek().to_string().contains("${") {
        rewrite.error("has a parameter without a value; pass --parameter");
    }
    let keeps_host = rewrite.get("hostname").get("defaultTargetHostname").text() == Some("DISABLED");
    let service = services.get(&resources.follow(&target.get("virtualService"), "virtualService")?.index)?;
    let Some(id) = service
        .id
        .as_ref()
        .filter(|_| service.rules.iter().any(|it| it.is_http))
    else {
        return target.fail("is not a service of the mesh with an HTTP route");
    };
    let mut rules = Vec::new();
    for inner in service.rules.iter().filter(|it| it.is_http) {
        let inner_match = &inner.rule["match"][0];
        if port
            .zip(inner_match["port"].as_u64())
            .is_some_and(|(port, other)| u64::from(port) != other)
        {
            continue;
        }
        for path in paths
            .iter()
            .filter_map(|path| path.narrow(&inner_match["uri"], &target))
        {
            let (mut combined, authority) = (inner.clone(), (!keeps_host).then(|| id.host()));
            combined.rule["match"][0] = combine_conditions(&conditions, inner_match, &target);
            combined.rule["match"][0]["uri"] = path.uri;
            if path.rewrite.is_some() || authority.is_some() {
                combined.rule["rewrite"] = json!({"uri": path.rewrite, "authority": authority});
            }
            rules.push(combined);
        }
    }
    reject_unmatched(&mut rules, &conditions, paths);
    spec.is_clean().then_some(rules)
}

/// A request that matches no route of the virtual service gets 404, instead of trying the next gateway route.
fn reject_unmatched(rules: &mut Vec<RouteRule>, conditions: &Value, paths: Vec<RewrittenPath>) {
    for path in paths {
        let mut rest = RouteRule {
            rule: json!({"match": [conditions], "directResponse": {"status": 404}}),
            is_http: true,
            targets: Vec::new(),
        };
        rest.rule["match"][0]["uri"] = path.uri;
        if !rules.iter().any(|rule| rule.shadows(&rest)) {
            rules.push(rest);
        }
    }
}

/// A path match, and the text that replaces what it matched.
#[derive(Clone)]
struct RewrittenPath {
    uri: Value,
    rewrite: Option<String>,
}

/// By default, App Mesh replaces a matched prefix with `/`.
fn read_paths(route: &Field<'_>, uri: &Value) -> Vec<RewrittenPath> {
    let rewrite = route.get("action").get("rewrite");
    let build = |uri: Value, to: Option<&str>| RewrittenPath {
        uri,
        rewrite: to.map(str::to_owned),
    };
    let is_disabled = rewrite.get("prefix").get("defaultPrefix").text() == Some("DISABLED");
    let Some(prefix) = route.get("match").get("prefix").text() else {
        return vec![build(uri.clone(), rewrite.get("path").get("exact").text())];
    };
    let to = rewrite
        .get("prefix")
        .get("value")
        .text()
        .or((!is_disabled).then_some("/"))
        .filter(|to| *to != prefix);
    if to.is_none() || prefix.ends_with('/') {
        return vec![build(uri.clone(), to)];
    }
    vec![
        build(json!({"exact": prefix}), to),
        build(json!({"prefix": format!("{prefix}/")}), to),
    ]
}

impl RewrittenPath {
    /// Keeps the requests whose rewritten path matches `inner`. Returns `None` if there are none.
    fn narrow(&self, inner: &Value, origin: &Field<'_>) -> Option<Self> {
        if inner["prefix"] == "/" {
            return Some(self.clone());
        }
        if self.uri["prefix"] == "/" && self.rewrite.is_none() {
            return Some(Self {
                uri: inner.clone(),
                rewrite: None,
            });
        }
        let ((kind, text), (inner_kind, inner_text)) = (split_match(&self.uri)?, split_match(inner)?);
        if inner_kind == "regex" || (kind == "regex" && self.rewrite.is_none()) {
            return origin
                .fail("has a route whose path cannot be combined with this one; replace the regex with a prefix");
        }
        let sent = self.rewrite.as_deref().unwrap_or(text);
        if (inner_kind == "prefix" && sent.starts_with(inner_text)) || (kind != "prefix" && sent == inner_text) {
            return Some(self.clone());
        }
        let rest = inner_text.strip_prefix(sent).filter(|_| kind == "prefix")?;
        Some(Self {
            uri: json!({inner_kind: format!("{text}{rest}")}),
            rewrite: self.rewrite.is_some().then(|| inner_text.to_owned()),
        })
    }
}

fn split_match(matcher: &Value) -> Option<(&str, &str)> {
    let (kind, text) = matcher.as_object()?.iter().next()?;
    Some((kind.as_str(), text.as_str()?))
}

/// Adds the conditions of `inner` other than its path and port.
fn combine_conditions(outer: &Value, inner: &Value, origin: &Field<'_>) -> Value {
    let mut combined = outer.clone();
    for key in ["method", "scheme", "headers", "withoutHeaders", "queryParams"] {
        for (name, matcher) in inner[key].as_object().into_iter().flatten() {
            let earlier = std::mem::replace(&mut combined[key][name], matcher.clone());
            if !earlier.is_null() && earlier != *matcher {
                origin.error(format!(
                    "has a route that also tests {key}.{name}; keep one of the tests"
                ));
            }
        }
    }
    combined
}
