//! Converts EgressNetworks and their routes to EgressPolicies. Deterministic, no I/O.

use serde_json::{Value, json};

use super::{POLICY_GROUP, clients::read_kind, find_routes};
use crate::{
    detect::SourceMesh,
    input::{Input, peek_items},
    names::{ROOT_NAMESPACE, is_root_namespace},
    output::Output,
    source::{Field, Source},
};

/// The namespace whose EgressNetworks apply to all clients, in a default installation.
const GLOBAL_NAMESPACE: &str = "linkerd-egress";

pub(super) fn convert_egress(input: &Input<'_>, output: &mut Output) {
    for network in input.of_kind(POLICY_GROUP, "EgressNetwork") {
        let (policy, ranges) = (network.spec().get("trafficPolicy"), network.spec().get("networks"));
        if policy.required().text() == Some("Allow") {
            ranges.ignore();
            policy.note("needs no object: external hosts are allowed unless an EgressPolicy denies them");
        } else {
            ranges.note_if_present("is left out: the EgressPolicy denies all external addresses");
            restrict(output, network, Vec::new());
        }
    }
    for route in find_routes(input, "EgressNetwork") {
        route.attribute_to(SourceMesh::Linkerd);
        for parent in route.spec().get("parentRefs").items() {
            convert_route(input, output, &parent);
        }
    }
}

fn restrict(output: &mut Output, network: &Source, hosts: Vec<String>) {
    let namespace = match network.namespace() {
        GLOBAL_NAMESPACE => ROOT_NAMESPACE,
        namespace => namespace,
    };
    output.restrict_egress(&network.spec(), namespace, hosts);
}

fn convert_route(input: &Input<'_>, output: &mut Output, parent: &Field<'_>) {
    let (spec, own) = (parent.source.spec(), parent.source.namespace());
    let namespace = parent.namespace();
    let name = parent.get("name").required().text().unwrap_or_default();
    let Some(network) = input.find(POLICY_GROUP, read_kind(parent), namespace, name) else {
        return output.withhold(parent, "is not in the input; add it");
    };
    let mut networks = input.of_kind(POLICY_GROUP, "EgressNetwork");
    networks.retain(|other| other.namespace() == namespace);
    if networks
        .iter()
        .all(|other| other.spec().peek()["trafficPolicy"] == "Allow")
        && only_forwards(parent.source)
    {
        return spec
            .note_if_present("needs no object: its network allows this traffic, and the port accepts any protocol");
    }
    if network.spec().peek() != &json!({"trafficPolicy": "Deny"})
        || networks.len() > 1
        || namespace != own
        || is_root_namespace(own)
    {
        parent.error(
            "must be the namespace's only EgressNetwork and deny all networks; external hosts are denied instead",
        );
    }
    let (hosts, port) = (spec.get("hostnames").texts(), parent.get("port").required().port());
    let mut siblings = find_routes(input, "EgressNetwork");
    siblings.retain(|other| {
        peek_items(&other.spec().peek()["parentRefs"])
            .iter()
            .any(|other| other["port"] == parent.peek()["port"])
    });
    if hosts.is_empty() || !siblings.into_iter().all(passes_everything) {
        spec.error(
            "allows nothing: an EgressPolicy needs hostnames, and no route for the port may match, filter or reroute",
        );
    }
    spec.get("rules").ignore();
    let port = port.filter(|_| spec.is_clean());
    if port.is_some() {
        spec.get("hostnames").note("are allowed on this port with any protocol");
    }
    restrict(
        output,
        network,
        hosts
            .iter()
            .filter_map(|host| Some(format!("{host}:{}", port?)))
            .collect(),
    );
}

fn rule_fields(route: &Source) -> Vec<(&str, Field<'_>)> {
    route
        .spec()
        .get("rules")
        .items()
        .iter()
        .flat_map(Field::entries)
        .collect()
}

/// Whether a route sends what it matches on to the network, unchanged.
fn only_forwards(route: &Source) -> bool {
    let parent = &route.spec().peek()["parentRefs"][0]["name"];
    let is_parent = |backend: &Value| {
        backend["kind"] == "EgressNetwork"
            && backend["name"] == *parent
            && backend["filters"].is_null()
            && backend["weight"] != 0
    };
    rule_fields(route).iter().all(|(key, field)| match *key {
        "backendRefs" => field.items().iter().map(Field::peek).all(is_parent),
        key => ["name", "matches"].contains(&key),
    })
}

/// Whether a route sends all traffic for its hosts on to the network.
fn passes_everything(route: &Source) -> bool {
    let everything = json!([{"path": {"type": "PathPrefix", "value": "/"}}]);
    only_forwards(route)
        && rule_fields(route)
            .iter()
            .all(|(key, field)| *key != "matches" || *field.peek() == everything)
}
