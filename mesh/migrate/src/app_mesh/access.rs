//! Converts backends, listener TLS and the egress filter. In App Mesh, a caller's proxy reaches only its backends. Here,
//! each node allows the callers that have it as one. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    egress::NamespaceEgress,
    nodes::{VirtualNode, VirtualNodes},
    resources::{MeshResource, MeshResources, to_label},
    routes::RouteTarget,
    services::VirtualServices,
};
use crate::{
    input::Input,
    names::{AccountRef, LabelMap, is_root_namespace, selects},
    options::DefaultPolicy,
    output::{Output, match_labels},
    source::Field,
};

/// A virtual node or virtual gateway.
pub(super) struct MeshCaller<'a> {
    pub(super) resource: &'a MeshResource<'a>,
    pub(super) node: Option<&'a VirtualNode<'a>>,
    /// The indexes of the virtual services that a node may call.
    pub(super) backends: Vec<usize>,
    pub(super) targets: BTreeSet<RouteTarget>,
    /// The client policies that replace its default one.
    pub(super) backend_policies: BTreeMap<RouteTarget, Field<'a>>,
}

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
    let mut services: Vec<&MeshResource<'_>> = Vec::new();
    for backend in spec.get("backends").items() {
        services.extend(resources.follow(&backend.get("virtualService"), "virtualService"));
    }
    for group in spec.get("backendGroups").items() {
        if group.get("name").text() == Some("*") {
            let namespace = group.get("namespace").text().unwrap_or(spec.source.namespace());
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
    for backend in spec.get("backends").items().iter().map(|it| it.get("virtualService")) {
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
    for tls in origin
        .get("listeners")
        .items()
        .iter()
        .filter_map(|it| it.get("tls").present())
    {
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
        let names = validation
            .get("subjectAlternativeNames")
            .get("match")
            .get("exact")
            .texts();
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

impl<'a> MeshCaller<'a> {
    fn namespace(&self) -> &str {
        self.node.map_or(self.resource.namespace, |node| node.namespace())
    }

    fn selects(&self, labels: &LabelMap) -> bool {
        let selector = self.node.and_then(|node| node.known_selector.as_ref());
        selector.is_some_and(|it| selects(it, labels))
    }

    fn client_policies(&self) -> Vec<Field<'a>> {
        let spec = &self.resource.spec;
        let backends = spec
            .get("backends")
            .items()
            .into_iter()
            .map(|it| it.get("virtualService"));
        backends
            .chain([spec.get("backendDefaults")])
            .filter_map(|it| it.get("clientPolicy").nonzero())
            .collect()
    }

    fn note_client_policies(&self, nodes: &VirtualNodes<'_>, services: &VirtualServices) {
        let calls_outside = self
            .targets
            .iter()
            .filter_map(|it| nodes.all.get(&it.node))
            .any(|it| it.is_external)
            || self.backends.iter().any(|it| services[it].external.is_some());
        for policy in self.client_policies() {
            if calls_outside {
                policy.error("is not converted for hosts outside the mesh; write a DestinationRule with tls");
            } else {
                policy.note_if_present("is replaced by mutual TLS with mesh certificates");
            }
        }
    }

    /// Whether it presents a certificate to the target's port, with one of `names` as far as its host or SDS secret shows.
    fn has_certificate(&self, target: &RouteTarget, port: u16, names: &[&str]) -> bool {
        let default = self.resource.spec.get("backendDefaults").get("clientPolicy");
        let tls = self.backend_policies.get(target).unwrap_or(&default).get("tls");
        let (ports, certificate) = (tls.get("ports").items(), tls.get("certificate"));
        let is_enforced = tls.get("enforce").boolean() != Some(false)
            && (ports.is_empty() || ports.iter().any(|it| it.port() == Some(port)));
        let name = certificate.get("sds").get("secretName").text();
        let name = name.or(self.node.map(|node| node.host.as_str()));
        is_enforced && certificate.is_some() && (names.is_empty() || name.is_some_and(|name| names.contains(&name)))
    }

    /// Its pods' service accounts if no other workload or node has them, or else a new one with its name.
    fn find_principals(&self, input: &Input<'_>, callers: &[MeshCaller<'_>]) -> Vec<String> {
        let (name, namespace, origin) = (&self.resource.name, self.namespace(), &self.resource.spec);
        if let Some(account) = input.options.accounts.get(name) {
            return vec![account.principal()];
        }
        let others = callers
            .iter()
            .filter(|it| it.resource.index != self.resource.index && it.namespace() == namespace);
        let (mut own, mut taken) = (BTreeSet::new(), BTreeSet::from(["default".to_owned()]));
        for workload in input.workloads.iter().filter(|it| it.namespace == namespace) {
            let is_own = self.selects(&workload.labels) && !others.clone().any(|it| it.selects(&workload.labels));
            let accounts = if is_own { &mut own } else { &mut taken };
            accounts.insert(workload.account.to_owned());
        }
        if own.is_empty() || !own.is_disjoint(&taken) {
            taken.extend(others.map(|it| to_label(&it.resource.name)));
            let mut account = to_label(name);
            while taken.contains(&account) {
                account = format!("{account}-{}", self.resource.index);
            }
            origin.note(format!(
                "needs its own service account {namespace}/{account} to call its backends; --account '{name}=NAMESPACE/ACCOUNT' chooses another"
            ));
            own = BTreeSet::from([account]);
        }
        own.iter()
            .filter_map(|it| Some(AccountRef::new(namespace, it)?.principal()))
            .collect()
    }
}
