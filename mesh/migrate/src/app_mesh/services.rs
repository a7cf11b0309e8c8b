//! Converts each virtual service, with the router or node that provides it. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    hosts::HostNames,
    nodes::{VirtualNode, VirtualNodes},
    resources::{MeshResource, MeshResources},
    routes::{RouteRule, RouteTarget, read_route, sort_routes},
};
use crate::{
    names::ServiceRef,
    output::{Output, non_empty},
    source::Field,
};

#[derive(Clone, Default)]
pub(super) struct VirtualService {
    /// `None` for a host outside the mesh.
    pub(super) id: Option<ServiceRef>,
    pub(super) rules: Vec<RouteRule>,
    /// The spec of a ServiceEntry without its hosts, if its router leads outside the mesh.
    pub(super) external: Option<Value>,
    /// What its callers reach.
    pub(super) targets: BTreeSet<RouteTarget>,
}

/// By the index of the resource.
pub(super) type VirtualServices = BTreeMap<usize, VirtualService>;

pub(super) fn convert(
    resources: &MeshResources<'_>,
    nodes: &VirtualNodes<'_>,
    hosts: &mut HostNames<'_>,
    output: &mut Output,
) -> VirtualServices {
    let routers = read_routers(resources, nodes);
    let (mut services, mut unused) = (VirtualServices::new(), BTreeSet::from_iter(routers.keys().copied()));
    for resource in resources.of_kind("virtualService") {
        let (spec, service) = (&resource.spec, services.entry(resource.index).or_default());
        let provider = spec.get("provider");
        if let Some(field) = provider.get("virtualNode").present() {
            let Some(node) = nodes.follow(&field) else { continue };
            service.targets.insert(RouteTarget::new(node.resource.index, None));
            if node.is_external {
                spec.note(format!(
                    "is outside the mesh: callers must use {}, and get no timeout",
                    node.host
                ));
                continue;
            }
            service.rules = build_node_rules(node, &field);
        } else if let Some(field) = provider.get("virtualRouter").present() {
            let Some(router) = resources.follow(&field, "virtualRouter") else {
                continue;
            };
            unused.remove(&router.index);
            *service = routers.get(&router.index).cloned().unwrap_or_default();
            if service.external.is_some() {
                continue;
            }
        } else {
            // `v1beta1` has the router inside the service.
            spec.get("virtualRouter").ignore();
            service.rules = read_routes(nodes, spec.get("routes").items());
        }
        service
            .targets
            .extend(service.rules.iter().flat_map(|it| it.targets.clone()));
        service.id = hosts.resolve(spec, resource.kind, &resource.aws_name);
        write_service(resource, service, nodes, output);
    }
    for index in unused {
        resources.all[index]
            .spec
            .note("has no effect: it provides no virtual service of the input");
    }
    services
}

fn write_service(resource: &MeshResource<'_>, service: &VirtualService, nodes: &VirtualNodes<'_>, output: &mut Output) {
    let (origin, Some(id)) = (&resource.spec, &service.id) else {
        return;
    };
    if service.rules.is_empty() {
        return origin.note("has no route, so no VirtualService is written");
    }
    if !nodes.all.values().any(|node| node.service == service.id) {
        origin.note(format!("applies only once {id} has workloads; give its Service a selector for those of its nodes, or list it in their [[service]]"));
    }
    if service.rules.iter().any(RouteRule::is_conditional) {
        origin.note("its callers can also call its nodes by their own names, where only the ports, methods, literal paths and literal headers of its routes restrict them, in any order");
    }
    let [http, tcp] = [true, false].map(|is_http| {
        let rules = service.rules.iter().filter(|it| it.is_http == is_http);
        non_empty(rules.map(|it| &it.rule).collect::<Vec<&Value>>())
    });
    output.virtual_service(origin, id, json!({"http": http, "tcp": tcp}));
}

/// The virtual service that each router provides, without a name.
fn read_routers(resources: &MeshResources<'_>, nodes: &VirtualNodes<'_>) -> VirtualServices {
    let mut routes = BTreeMap::new();
    for router in resources.of_kind("virtualRouter") {
        // The service's ports take their place.
        router.spec.get("listeners").ignore();
        routes.insert(router.index, router.spec.get("routes").items());
    }
    for route in resources.of_kind("route") {
        match resources.follow(&route.body, "virtualRouter") {
            Some(router) => routes.entry(router.index).or_default().push(route.spec.clone()),
            None => route.spec.ignore(),
        }
    }
    let mut services = VirtualServices::new();
    for (index, specs) in routes {
        let service = services.entry(index).or_default();
        service.external = read_external_router(nodes, &resources.all[index], &specs);
        if service.external.is_none() {
            service.rules = read_routes(nodes, specs);
        }
    }
    services
}

fn read_routes(nodes: &VirtualNodes<'_>, mut specs: Vec<Field<'_>>) -> Vec<RouteRule> {
    sort_routes(&mut specs);
    let mut rules: Vec<RouteRule> = Vec::new();
    for spec in &specs {
        let Some(mut rule) = read_route(nodes, spec) else {
            continue;
        };
        if rules.iter().any(|earlier| earlier.shadows(&rule)) {
            spec.note("allows no caller, because an earlier route takes all its requests");
            rule.targets.clear();
        }
        rules.push(rule);
    }
    rules
}

fn build_node_rules(node: &VirtualNode<'_>, origin: &Field<'_>) -> Vec<RouteRule> {
    let rules = node.listeners.iter().filter_map(|listener| {
        let destination = node.destination(origin, Some(listener.port))?;
        let mut rule = json!({"match": [{"port": listener.port}], "route": [{"destination": destination}]});
        if listener.is_http {
            rule["match"][0]["uri"] = json!({"prefix": "/"});
            rule["timeout"] = json!(listener.timeout);
        }
        Some(RouteRule {
            rule,
            is_http: listener.is_http,
            targets: vec![RouteTarget::new(node.resource.index, Some(listener.port))],
        })
    });
    rules.collect()
}

/// The `ports` and `endpoints` of a ServiceEntry, if the router only has a TCP route to external hosts.
fn read_external_router(nodes: &VirtualNodes<'_>, router: &MeshResource<'_>, routes: &[Field<'_>]) -> Option<Value> {
    let listeners = router.spec.get("listeners").items();
    let ([spec], [listener]) = (routes, listeners.as_slice()) else {
        return None;
    };
    let (route, mut endpoints) = (spec.get("tcpRoute").present()?, Vec::new());
    for target in route.get("action").get("weightedTargets").items() {
        let node = nodes.follow(&target).filter(|node| node.is_external)?;
        let port = target.get("port").port().or(node.listeners.first().map(|it| it.port))?;
        let weight = target.get("weight").integer()?;
        endpoints.extend((weight > 0).then(|| json!({"address": node.host, "ports": {"tcp": port}, "weight": weight})));
    }
    spec.ignore_keys(&["name", "priority"]);
    let port = listener.get("portMapping").get("port").port()?;
    let is_matched = route.get("match").get("port").port().is_none_or(|it| it == port);
    let ports = json!([{"number": port, "name": "tcp", "protocol": "TCP"}]);
    (is_matched && !endpoints.is_empty()).then(|| json!({"resolution": "DNS", "ports": ports, "endpoints": endpoints}))
}
