//! Writes one policy for each Server from its authorizations and routes, and its rate limits. Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    POLICY_GROUP, clients,
    defaults::convert_defaults,
    find_routes,
    inbound_routes::InboundRoute,
    rate_limit::convert_rate_limit,
    server::{Server, read_servers},
};
use crate::{
    index::NameIndex,
    input::{Input, peek_labels},
    output::Output,
    selector::LabelSelector,
    source::{Field, Source},
};

/// The authorized clients of Servers and routes, by `Source::index`.
type Authorizations = BTreeMap<usize, Vec<Value>>;

pub(super) fn convert_access<'a>(input: &Input<'a>, output: &mut Output) {
    let servers = read_servers(input, output);
    let routes: Vec<InboundRoute<'a>> = find_routes(input, "Server")
        .into_iter()
        .map(|source| InboundRoute::read(input, source))
        .collect();
    for parent in routes
        .iter()
        .flat_map(|route| route.source.spec().get("parentRefs").items())
    {
        let name = parent.get("name").text().unwrap_or_default();
        if input
            .find(POLICY_GROUP, "Server", parent.source.namespace(), name)
            .is_none()
        {
            report_missing_target(input, output, &parent);
        }
    }
    let authorizations = read_authorizations(input, output);
    let mut public = Vec::new();
    let routes_by_server = NameIndex::new(
        routes
            .iter()
            .flat_map(|route| route.servers.iter().map(move |name| (*name, route))),
    );
    for server in &servers {
        let (namespace, name, spec) = (server.source.namespace(), server.source.name(), server.source.spec());
        let mut attached = routes_by_server.get(name).to_vec();
        attached.retain(|route| route.source.namespace() == namespace);
        attached.dedup_by_key(|route| route.source.index);
        check_route_kinds(server, &attached);
        let mut common = clients::default_clients(input, &spec.get("accessPolicy"), server.access_policy);
        common.extend_from_slice(clients_of(&authorizations, server.source));
        for port in &server.ports {
            let number = port.number.filter(|_| spec.is_clean());
            let rules = number.map(|number| build_rules(number, &common, &attached, &authorizations));
            if rules.as_deref().is_some_and(admits_unmeshed) {
                public.push(server.source.index);
            }
            output.allow(&spec, namespace, name, &port.selector, rules.unwrap_or_default());
        }
    }
    convert_defaults(input, output, &servers);
    let candidates = input.of_kind(POLICY_GROUP, "Server");
    for source in input.of_kind(POLICY_GROUP, "HTTPLocalRateLimitPolicy") {
        let reference = source.spec().get("targetRef");
        let targets = select_targets(input, &reference, &candidates);
        match servers
            .iter()
            .find(|server| targets.iter().any(|target| target.index == server.source.index))
        {
            Some(server) => convert_rate_limit(
                input,
                output,
                &source.spec(),
                server,
                public.contains(&server.source.index),
            ),
            None => {
                report_missing_target(input, output, &reference);
                source.spec().ignore();
            }
        }
    }
}

/// Linkerd ignores a reference to nothing. But a target that was forgotten or misnamed may restrict access.
fn report_missing_target(input: &Input<'_>, output: &mut Output, reference: &Field<'_>) {
    let (own, kind) = (reference.source, reference.peek()["kind"].as_str().unwrap_or("Server"));
    let names_namespace = |source: &Source| source.root().peek()["metadata"]["namespace"].is_string();
    let name = reference.peek()["name"].as_str();
    let namesakes = name.map_or(&[][..], |name| input.by_name.get(name));
    let named = || namesakes.iter().copied().filter(|other| other.kind() == kind);
    let is_misplaced =
        |other: &Source| other.namespace() != own.namespace() && names_namespace(other) != names_namespace(own);
    let has_servers = input
        .of_kind(POLICY_GROUP, "Server")
        .iter()
        .any(|server| server.namespace() == own.namespace());
    let could_close = kind != "Namespace"
        && (!clients::denies_by_default(input, own.namespace()) || (kind != "Server" && has_servers));
    if !reference.is_clean() || !["Server", "HTTPRoute", "GRPCRoute", "Namespace"].contains(&kind) {
        output.withhold(reference, "does not name a Server, route or Namespace; correct it");
    } else if named().any(|other| other.namespace() == own.namespace() && other.mesh().is_none()) {
        output.withhold(
            reference,
            "names a route that is not on a Server; correct its apiVersion or parentRefs",
        );
    } else if named().any(is_misplaced) {
        output.withhold(
            reference,
            "names an object in another namespace, because one of the two has none; pass -n",
        );
    } else if could_close && !input.options.is_whole_cluster {
        output.withhold(
            reference,
            "names a Server or route that is not in the input; add it, or remove this reference",
        );
    } else {
        reference.note("has no effect, as in Linkerd, because the input has no such Server or route on a Server");
    }
}

fn clients_of<'a>(authorizations: &'a Authorizations, target: &Source) -> &'a [Value] {
    authorizations.get(&target.index).map(Vec::as_slice).unwrap_or_default()
}

/// Versions of Linkerd differ in whether they apply an HTTPRoute to gRPC.
fn check_route_kinds(server: &Server<'_>, routes: &[&InboundRoute<'_>]) {
    for route in routes {
        let (kind, name) = (route.source.kind(), route.source.name());
        if !matches!(
            (server.protocol, kind),
            ("gRPC", "GRPCRoute") | ("unknown" | "HTTP/1" | "HTTP/2", "HTTPRoute")
        ) {
            let text = format!("does not fit {kind} {name}, so the port is closed; change one of them");
            server.source.spec().get("proxyProtocol").error(text);
        }
    }
}

/// `common` are the clients of the Server itself. If it has routes, they too must match one.
fn build_rules(
    port: u16,
    common: &[Value],
    routes: &[&InboundRoute<'_>],
    authorizations: &Authorizations,
) -> Vec<Value> {
    if routes.is_empty() {
        let ports = [port.to_string()];
        let rule = |client: &Value| json!({"from": [{"source": client}], "to": [{"operation": {"ports": ports}}]});
        return common.iter().map(rule).collect();
    }
    let mut rules = Vec::new();
    for route in routes {
        for client in common.iter().chain(clients_of(authorizations, route.source)) {
            let others = routes
                .iter()
                .filter(|other| !common.contains(client) && !clients_of(authorizations, other.source).contains(client));
            let others: Vec<_> = others.flat_map(|other| &other.matches).collect();
            rules.extend(
                route
                    .matches
                    .iter()
                    .map(|one| one.to_rule(client, port, others.clone())),
            );
        }
    }
    rules
}

fn read_authorizations(input: &Input<'_>, output: &mut Output) -> Authorizations {
    // An authentication that no policy uses must be valid too.
    for source in input.of_kind(POLICY_GROUP, "MeshTLSAuthentication") {
        clients::read_mesh_tls(input, source);
    }
    for source in input.of_kind(POLICY_GROUP, "NetworkAuthentication") {
        clients::read_network_authentication(source);
    }
    let mut candidates = [input.of_kind(POLICY_GROUP, "Server"), find_routes(input, "Server")].concat();
    candidates.sort_by_key(|source| source.index);
    let mut authorizations = Authorizations::new();
    for source in input.sources.iter().filter(|source| source.group() == POLICY_GROUP) {
        let spec = source.spec();
        let (reference, clients) = match source.kind() {
            "ServerAuthorization" => (spec.get("server"), clients::read_client(input, &spec.get("client"))),
            "AuthorizationPolicy" => (
                spec.get("targetRef"),
                clients::read_requirements(input, &spec.get("requiredAuthenticationRefs")),
            ),
            _ => continue,
        };
        let targets = select_targets(input, &reference, &candidates);
        if targets.is_empty() {
            report_missing_target(input, output, &reference);
        }
        for target in targets.into_iter().filter(|_| spec.is_clean()) {
            authorizations
                .entry(target.index)
                .or_default()
                .extend_from_slice(&clients);
        }
    }
    authorizations
}

/// `candidates` are in the order of the input.
fn select_targets<'a>(input: &Input<'a>, reference: &Field<'_>, candidates: &[&'a Source]) -> Vec<&'a Source> {
    let (namespace, name) = (reference.source.namespace(), reference.get("name").text());
    let (group, kind) = match reference.source.kind() {
        "ServerAuthorization" => (Some(POLICY_GROUP), "Server"),
        _ => (reference.get("group").text(), clients::read_kind(reference)),
    };
    let selector = name
        .is_none()
        .then(|| LabelSelector::read(&reference.get("selector")))
        .flatten();
    let is_target = |target: &Source| match &selector {
        _ if kind == "Namespace" => target.kind() == "Server" && name == Some(namespace),
        _ if target.kind() != kind || group != Some(target.group()) => false,
        Some(selector) => selector.matches(&peek_labels(&target.root().peek()["metadata"]["labels"])),
        None => name == Some(target.name()),
    };
    let named = name
        .filter(|_| kind != "Namespace")
        .map_or(candidates, |name| input.by_name.get(name));
    named
        .iter()
        .copied()
        .filter(|target| candidates.binary_search_by_key(&target.index, |it| it.index).is_ok())
        .filter(|target| target.namespace() == namespace && is_target(target))
        .collect()
}

/// Whether some client of a Server needs no identity.
fn admits_unmeshed(rules: &[Value]) -> bool {
    rules
        .iter()
        .any(|rule| rule["from"][0]["source"]["principals"].is_null())
}
