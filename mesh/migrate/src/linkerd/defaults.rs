//! Writes Linkerd's default policy for the ports without a Server. A Server closes one port, whereas the first ALLOW
//! closes all ports of a workload. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde_json::json;

use super::{
    POLICY_GROUP,
    clients::{DEFAULT_ANNOTATION, default_clients, read_default_policy},
    find_routes,
    server::{Server, ServerPort, may_overlap},
};
use crate::{
    detect::SourceMesh,
    index::LabelIndex,
    input::{Input, Workload},
    names::{LabelMap, MESH_PRINCIPALS, selects},
    options::DefaultPolicy,
    output::Output,
    source::Field,
};

/// A policy must list each port of a range.
const PORTS_MAX: usize = 256;

/// Whom a policy allows, and the ports that it leaves to Servers.
#[derive(PartialEq)]
struct DefaultGrant {
    policy: DefaultPolicy,
    excluded: BTreeSet<u16>,
}

impl DefaultGrant {
    fn new(policy: DefaultPolicy, ports: &[&ServerPort], is_excluded: impl Fn(&LabelMap) -> bool) -> Self {
        let excluded = ports.iter().filter(|port| is_excluded(&port.selector));
        match excluded.map(|port| port.number).collect::<Option<BTreeSet<u16>>>() {
            Some(excluded) if policy != DefaultPolicy::Deny => Self { policy, excluded },
            _ => Self {
                policy: DefaultPolicy::Deny,
                excluded: BTreeSet::new(),
            },
        }
    }
}

/// The policy that allows only what both allow.
fn intersect(one: DefaultPolicy, other: DefaultPolicy) -> DefaultPolicy {
    match (one, other) {
        (DefaultPolicy::Deny, _) | (_, DefaultPolicy::Deny) => DefaultPolicy::Deny,
        (DefaultPolicy::Allow, policy) | (policy, DefaultPolicy::Allow) => policy,
        _ if one == other => one,
        _ => DefaultPolicy::ClusterAuthenticated,
    }
}

pub(super) fn convert_defaults(input: &Input<'_>, output: &mut Output, servers: &[Server<'_>]) {
    let namespaces = input.of_kind("", "Namespace");
    let annotations = namespaces.iter().map(|source| source.annotations());
    let mut annotations = annotations.chain(input.workloads.iter().map(Workload::annotations));
    let kinds = [
        "Server",
        "ServerAuthorization",
        "AuthorizationPolicy",
        "HTTPLocalRateLimitPolicy",
    ];
    let mut policies = kinds.map(|kind| input.of_kind(POLICY_GROUP, kind)).concat();
    policies.extend(find_routes(input, "Server"));
    let has_policies = !policies.is_empty() || annotations.any(|map| map.get(DEFAULT_ANNOTATION).is_some());
    let Some(first) = input.find_mention(SourceMesh::Linkerd).or(policies.first().copied()) else {
        return;
    };
    for source in &namespaces {
        require_identity(output, &source.annotations(), source.name(), &LabelMap::new());
    }
    for workload in &input.workloads {
        require_identity(output, &workload.annotations(), workload.namespace, &workload.labels);
    }
    if !has_policies && input.options.default_policy.is_none() {
        return first.root().note(
            "no default policy is written, so every client is allowed; pass --default-policy with Linkerd's \
             proxy.defaultInboundPolicy",
        );
    }
    for namespace in input.namespaces() {
        let servers: Vec<_> = servers
            .iter()
            .filter(|server| server.source.namespace() == namespace)
            .collect();
        let origin = servers.first().map_or(first, |server| server.source).root();
        origin.source.attribute_to(SourceMesh::Linkerd);
        let own = namespaces.iter().filter(|source| source.name() == namespace);
        let own = own.filter_map(|source| read_default_policy(&source.annotations().get(DEFAULT_ANNOTATION)));
        let policy = own
            .reduce(intersect)
            .or(input.options.default_policy)
            .unwrap_or_else(|| {
                origin.note(format!(
                "ports without a Server are closed in {namespace}, because Linkerd's default policy is unknown; pass \
                 --default-policy (all-unauthenticated, unless it was changed)"
            ));
                DefaultPolicy::Deny
            });
        convert_namespace(input, output, &origin, namespace, policy, &servers);
    }
}

fn require_identity(output: &mut Output, annotations: &Field<'_>, namespace: &str, selector: &LabelMap) {
    let Some(field) = annotations
        .get("config.linkerd.io/proxy-require-identity-inbound-ports")
        .nonzero()
    else {
        return;
    };
    let Some(ports) = field.text().and_then(parse_ports) else {
        return output.withhold(&field, format!("is not a list of up to {PORTS_MAX} ports; correct it"));
    };
    field.note("also applies to ports with a Server, and to other pods with these labels");
    let rule =
        json!({"from": [{"source": {"notPrincipals": [MESH_PRINCIPALS]}}], "to": [{"operation": {"ports": ports}}]});
    let name = format!("{}-identity", field.source.name());
    output.deny(&field, namespace, &name, selector, &[rule]);
}

/// Parses a list such as `80,8080-8082`.
fn parse_ports(list: &str) -> Option<Vec<String>> {
    let mut ports = Vec::new();
    for item in list.split(',') {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        let range = first.trim().parse::<u16>().ok()?..=last.trim().parse().ok()?;
        if range.is_empty() || ports.len() + range.len() > PORTS_MAX {
            return None;
        }
        ports.extend(range.map(|port| port.to_string()));
    }
    Some(ports)
}

/// Writes a policy for the namespace, then for each Server and workload whose pods may be allowed more. Each policy
/// allows only what holds for all pods that it could select.
fn convert_namespace(
    input: &Input<'_>,
    output: &mut Output,
    origin: &Field<'_>,
    namespace: &str,
    policy: DefaultPolicy,
    servers: &[&Server<'_>],
) {
    let all = LabelMap::new();
    let policy_of = |workload: &Workload<'_>| match read_default_policy(&workload.annotations().get(DEFAULT_ANNOTATION))
    {
        Some(own) => own,
        // Linkerd's injector copies a Namespace's annotation to pods only.
        None if workload.is_machine() => input.options.default_policy.unwrap_or(DefaultPolicy::Deny),
        None => policy,
    };
    let ports: Vec<&ServerPort> = servers.iter().flat_map(|server| &server.ports).collect();
    let mut scopes = vec![("linkerd", &all, policy)];
    for server in servers {
        scopes.extend(
            server
                .ports
                .iter()
                .map(|port| (server.source.name(), &port.selector, policy)),
        );
    }
    let workloads = input.select_workloads(namespace, &all).into_iter();
    scopes.extend(workloads.map(|workload| (workload.source.name(), &workload.labels, policy_of(workload))));
    scopes.sort_by_key(|(_, selector, policy)| (selector.len(), *policy == DefaultPolicy::Allow));
    let mut written: Vec<(&LabelMap, DefaultGrant)> = Vec::new();
    let (mut port_index, mut written_index) = (LabelIndex::default(), LabelIndex::default());
    for (position, port) in ports.iter().enumerate() {
        port_index.insert(&port.selector, position);
    }
    for (name, selector, policy) in scopes {
        let ports: Vec<_> = port_index
            .candidates(selector)
            .map(|position| ports[position])
            .collect();
        let wanted = DefaultGrant::new(policy, &ports, |other| selects(other, selector));
        let wider = written_index.candidates(selector).map(|position| &written[position]);
        let wider = wider.filter(|(other, _)| selects(other, selector));
        let inherited: Vec<&DefaultGrant> = wider.map(|(_, grant)| grant).collect();
        if inherited.is_empty() && wanted.policy == DefaultPolicy::Allow && wanted.excluded.is_empty() {
            continue;
        }
        let common = input
            .select_workloads(namespace, selector)
            .into_iter()
            .map(policy_of)
            .fold(policy, intersect);
        let grant = DefaultGrant::new(common, &ports, |other| may_overlap(input, namespace, selector, other));
        if grant != wanted {
            origin.note(format!(
                "the pods of {namespace} with the labels {selector:?} differ in their Servers or default policies; \
                 those that are not in the input with a label of their own get the strictest combination"
            ));
        }
        if !inherited.contains(&&grant) {
            let excluded: Vec<_> = grant.excluded.iter().map(u16::to_string).collect();
            let rule = |client| json!({"from": [{"source": client}], "to": [{"operation": {"notPorts": excluded}}]});
            let rules = default_clients(input, origin, grant.policy)
                .into_iter()
                .map(rule)
                .collect();
            output.allow(origin, namespace, &format!("{name}-default"), selector, rules);
            written_index.insert(selector, written.len());
            written.push((selector, grant));
        }
    }
}
