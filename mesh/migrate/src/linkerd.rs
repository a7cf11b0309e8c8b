//! Converts Linkerd's policies, routes and multi-cluster labels. Deterministic, no I/O.

mod access;
mod clients;
mod defaults;
mod egress;
mod grpc_routes;
mod inbound_routes;
#[cfg(test)]
mod model;
mod profile;
mod rate_limit;
mod routes;
mod server;
#[cfg(test)]
mod tests;

use serde_json::json;

use crate::{
    detect::SourceMesh,
    input::{Input, Service, peek_items, peek_labels},
    names::GATEWAY_API,
    output::Output,
    source::Source,
};

const POLICY_GROUP: &str = "policy.linkerd.io";

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    let mut routes = [find_routes(input, "Server"), find_routes(input, "EgressNetwork")].concat();
    let outbound = find_routes(input, "Service");
    // Only Linkerd calls the group of a Service `core`.
    let names_core = outbound
        .iter()
        .any(|route| route.spec().peek()["parentRefs"][0]["group"] == "core");
    if routes.is_empty() && !names_core && input.find_mention(SourceMesh::Linkerd).is_none() {
        return;
    }
    routes.extend(outbound);
    routes.sort_by_key(|route| route.index);
    for source in input.of_mesh(SourceMesh::Linkerd) {
        let (kind, spec) = (source.root().get("kind"), source.spec());
        match (source.group(), source.kind()) {
            (_, "ServiceProfile") => profile::convert_profile(input, output, source),
            (_, "Link") => spec.note_if_present("needs no object; connect the regions with `isthmus peer join`"),
            (_, "ExternalWorkload") => report_machine(input, source),
            (_, "HTTPRoute") if routes.binary_search_by_key(&source.index, |route| route.index).is_err() => {
                output.withhold(&spec, "has no Server, Service or EgressNetwork in parentRefs");
            }
            (POLICY_GROUP, "Server" | "ServerAuthorization" | "AuthorizationPolicy" | "MeshTLSAuthentication")
            | (POLICY_GROUP, "NetworkAuthentication" | "HTTPRoute" | "HTTPLocalRateLimitPolicy" | "EgressNetwork") => {}
            _ => output.withhold(&kind, "is not a kind of this API group"),
        }
    }
    access::convert_access(input, output);
    egress::convert_egress(input, output);
    routes::convert_routes(input, output);
    for service in &input.services {
        convert_export(output, service);
    }
}

/// A machine's policies are written like those of a pod. Its proxy registers it, so it needs no object.
fn report_machine(input: &Input<'_>, source: &Source) {
    let (spec, namespace) = (source.spec(), source.namespace());
    let tls = spec.get("meshTls").present().unwrap_or_else(|| spec.get("meshTLS"));
    spec.ignore_keys(&["workloadIPs", "ports"]);
    tls.get("serverName").ignore();
    let Some(identity) = tls.get("identity").required().text() else {
        return;
    };
    let Some(account) = input
        .options
        .accounts
        .get(identity)
        .filter(|account| account.namespace == namespace)
    else {
        return tls.get("identity").error(format!(
            "needs a service account; pass --account {identity}={namespace}/ACCOUNT"
        ));
    };
    let labels = peek_labels(&source.root().peek()["metadata"]["labels"]);
    spec.note(format!(
        "needs `isthmus proxy` on the machine, with a token for {namespace}/{}, a [[service]] for each Service that \
         selects it, and the workload.labels {labels:?}, which its policies select",
        account.name
    ));
}

/// The routes that have a parent of this kind.
fn find_routes<'a>(input: &Input<'a>, parent_kind: &str) -> Vec<&'a Source> {
    let routes = input.sources.iter().filter(|source| {
        let mut parents = peek_items(&source.root().peek()["spec"]["parentRefs"]).iter();
        [POLICY_GROUP, GATEWAY_API].contains(&source.group())
            && parents.any(|parent| {
                parent["kind"]
                    .as_str()
                    .is_some_and(|kind| kind.eq_ignore_ascii_case(parent_kind))
            })
    });
    routes.collect()
}

fn convert_export(output: &mut Output, service: &Service<'_>) {
    let (id, labels) = (&service.id, service.source.root().get("metadata").get("labels"));
    let (exported, federated) = (
        labels.get("mirror.linkerd.io/exported"),
        labels.get("mirror.linkerd.io/federated"),
    );
    let name = &id.name;
    if matches!(exported.text(), Some("true" | "remote-discovery")) {
        exported.note(format!(
            "is exported to every peer, where {id} can also fail over to it; callers of {name}-CLUSTER must use \
             {id}.svc.REGION.region.isthmus, and policies must name them instead of the gateway"
        ));
        output.configure(&exported, "ServiceExport", id, json!({}));
    }
    if federated.text() == Some("member") {
        federated.note(format!(
            "is exported to every peer; callers of {name}-federated must use {id}, which now spans all regions"
        ));
        output.configure(&federated, "ServiceExport", id, json!({}));
        output.failover_policy(&federated, id, json!({"mode": "spread"}));
    }
}
