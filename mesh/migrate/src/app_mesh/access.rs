//! Converts backends, listener TLS and the egress filter. In App Mesh, a caller's proxy reaches only its backends. Here,
//! each node allows the callers that have it as one. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    caller::{MeshCaller, list_backends},
    egress::NamespaceEgress,
    nodes::{VirtualNode, VirtualNodes, read_client_names},
    resources::MeshResources,
    routes::RouteTarget,
    services::VirtualServices,
};
use crate::{
    input::Input,
    names::{LabelMap, is_root_namespace},
    options::DefaultPolicy,
    output::{Output, match_labels},
    source::Field,
};

pub(super) fn convert<'a>(
    input: &Input<'_>,
    nodes: &'a VirtualNodes<'a>,
    services: &VirtualServices,
    mut callers: Vec<MeshCaller<'a>>,
    output: &mut Output,
) {
    let resources = nodes.resources;
    let is_open = allows_all(input, resources);
    for group in resources.of_kind("backendGroup") {
        group.spec.get("virtualservices").ignore();
    }
    for node in nodes.all.values().filter(|node| !node.is_external) {
        let backends = read_backends(resources, &node.resource.spec);
        let targets = backends
            .iter()
            .filter_map(|index| services.get(index))
            .flat_map(|it| &it.targets);
        callers.push(MeshCaller {
            resource: node.resource,
            node: Some(node),
            targets: targets.cloned().collect(),
            backends,
            backend_policies: read_backend_policies(resources, services, &node.resource.spec),
        });
    }
    let mut namespaces = BTreeMap::new();
    for caller in &callers {
        caller.note_client_policies(nodes, services);
        if is_root_namespace(caller.namespace()) {
            output.withhold(
                &caller.resource.spec,
                "is in a root namespace, whose policies apply everywhere; move it",
            );
        }
        if let Some(node) = caller.node {
            write_inbound_policies(input, node, &callers, is_open, output);
            namespaces.entry(node.namespace()).or_insert(&node.resource.spec);
        }
    }
    for (namespace, origin) in namespaces {
        let local = callers
            .iter()
            .filter(|it| it.node.is_some() && it.namespace() == namespace);
        let egress = NamespaceEgress {
            origin,
            namespace,
            callers: local.collect(),
        };
        egress.write_routed_hosts(nodes, services, is_open, output);
        if !is_open {
            close_namespace(origin, namespace, output);
            egress.restrict(nodes, output);
        }
    }
}

/// Whether the egress filter lets callers reach more than their backends.
fn allows_all(input: &Input<'_>, resources: &MeshResources<'_>) -> bool {
    let (meshes, default) = (resources.of_kind("mesh"), input.options.default_policy);
    let stray = resources.all.iter().find(|resource| {
        let name = resource.mesh_name();
        !meshes.iter().any(|mesh| name.is_none_or(|it| it == mesh.name))
    });
    let mut is_open = stray.is_none() || default == Some(DefaultPolicy::Allow);
    for mesh in &meshes {
        mesh.spec.ignore_keys(&[
            "cloudMapNamespaceName",
            "serviceDiscoveryType",
            "serviceDiscovery",
            "meshServiceDiscovery",
        ]);
        mesh.spec
            .get("namespaceSelector")
            .note_if_present("is left out; label these namespaces isthmus.dev/inject");
        is_open &= mesh.spec.get("egressFilter").get("type").text() == Some("ALLOW_ALL");
    }
    if let Some(first) = stray.filter(|_| default.is_none()) {
        first
            .spec
            .note("the mesh is not in the input, so DROP_ALL is assumed; add it, or pass --default-policy allow");
    }
    is_open
}

fn close_namespace(origin: &Field<'_>, namespace: &str, output: &mut Output) {
    origin.note(format!(
        "workloads in {namespace} accept only the callers that have them as a backend; allow others, such as a load balancer, in an AuthorizationPolicy"
    ));
    origin.note(format!(
        "workloads in {namespace} can call the services of namespaces without a virtual node; restrict those with an AuthorizationPolicy"
    ));
    output.allow(origin, namespace, "app-mesh", &LabelMap::new(), Vec::new());
}

/// The indexes of the virtual services that a node may call.
fn read_backends(resources: &MeshResources<'_>, spec: &Field<'_>) -> Vec<usize> {
    let mut services = Vec::from_iter(list_backends(spec).filter_map(|it| resources.follow(&it, "virtualService")));
    for group in spec.get("backendGroups").items() {
        if group.get("name").text() == Some("*") {
            let namespace = group.namespace();
            services.extend(
                resources
                    .of_kind("virtualService")
                    .into_iter()
                    .filter(|it| it.namespace == namespace),
            );
        } else if let Some(group) = resources.find(&group, "backendGroup") {
            let members = group.spec.get("virtualservices").items();
            services.extend(members.iter().filter_map(|it| resources.find(it, "virtualService")));
        }
    }
    services.into_iter().map(|it| it.index).collect()
}

fn read_backend_policies<'a>(
    resources: &MeshResources<'_>,
    services: &VirtualServices,
    spec: &Field<'a>,
) -> BTreeMap<RouteTarget, Field<'a>> {
    let mut policies = BTreeMap::new();
    for backend in list_backends(spec) {
        let service = resources
            .follow(&backend, "virtualService")
            .and_then(|it| services.get(&it.index));
        let policy = backend.get("clientPolicy");
        if let Some(service) = service.filter(|_| policy.get("tls").is_some()) {
            policies.extend(service.targets.iter().map(|it| (it.clone(), policy.clone())));
        }
    }
    policies
}

fn write_inbound_policies(
    input: &Input<'_>,
    node: &VirtualNode<'_>,
    callers: &[MeshCaller<'_>],
    is_open: bool,
    output: &mut Output,
) {
    let (origin, namespace) = (&node.resource.spec, node.namespace());
    if !origin.get("podSelector").is_clean() {
        return output.withhold(&origin.get("podSelector"), "must have only matchLabels");
    }
    let mut verifies_clients = false;
    for tls in origin.get("listeners").read_items(|it| it.get("tls").present()) {
        tls.get("certificate")
            .note_if_present("is replaced by the workload's mesh certificate");
        tls.get("validation")
            .get("trust")
            .note_if_present("is replaced by the region's roots");
        verifies_clients |= tls.get("validation").is_some();
        if !matches!(tls.get("mode").text(), Some("PERMISSIVE" | "DISABLED")) {
            let selector = node.known_selector.as_ref().and_then(match_labels);
            let (name, scope) = if selector.is_some() {
                (node.name(), "node")
            } else {
                ("app-mesh".to_owned(), "namespace")
            };
            tls.get("mode")
                .note(format!("requires mutual TLS on all ports of the {scope}"));
            output.add(
                &tls,
                "PeerAuthentication",
                namespace,
                &name,
                json!({"selector": selector, "mtls": {"mode": "STRICT"}}),
            );
        }
    }
    if is_open && !verifies_clients {
        return;
    } else if is_open && node.known_selector.is_none() {
        output.withhold(
            origin,
            "verifies clients, but its labels are unknown; add its Service with a selector",
        );
    }
    let rules = build_rules(input, node, callers);
    if is_open || !rules.is_empty() {
        output.allow(origin, namespace, &node.name(), &node.selector(), rules);
    }
}

/// Allows each caller what the routes of its backends send to the node.
fn build_rules(input: &Input<'_>, node: &VirtualNode<'_>, callers: &[MeshCaller<'_>]) -> Vec<Value> {
    let mut grants: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for listener in &node.listeners {
        let tls = listener.field.get("tls");
        let validation = tls.get("validation");
        let names = read_client_names(&validation);
        let targets = callers
            .iter()
            .flat_map(|caller| caller.targets.iter().map(move |it| (caller, it)));
        for (caller, target) in
            targets.filter(|(_, it)| it.node == node.resource.index && it.port.is_none_or(|port| port == listener.port))
        {
            if validation.is_some() && !caller.has_certificate(target, listener.port, &names) {
                validation.note(format!(
                    "{} is not allowed: the input does not show that it has an accepted certificate",
                    caller.resource.name
                ));
            } else if tls.is_clean() {
                let principals = grants
                    .entry((listener.port, &target.path, &target.method, &target.headers))
                    .or_default();
                principals.extend(caller.find_principals(input, callers));
            }
        }
    }
    let rules = grants.into_iter().map(|((port, path, method, headers), principals)| {
        let [paths, methods] = [path, method].map(|it| it.as_ref().map(|text| [text]));
        let operation = json!({"ports": [port.to_string()], "paths": paths, "methods": methods});
        let when: Value = headers
            .iter()
            .map(|(name, value)| json!({"key": format!("request.headers[{name}]"), "values": [value]}))
            .collect();
        json!({"from": [{"source": {"principals": principals}}], "to": [{"operation": operation}], "when": when})
    });
    rules.collect()
}
