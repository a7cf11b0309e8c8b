//! Converts the global Services of Cilium Cluster Mesh. Cilium remains the cluster's network. Deterministic, no I/O.

use serde_json::{Value, json};

use crate::{
    detect::SourceMesh,
    input::{Input, Service, peek_items},
    output::Output,
    source::Source,
};

pub(crate) fn convert(input: &Input<'_>, output: &mut Output) {
    let mut policies = input.of_kind("networking.k8s.io", "NetworkPolicy");
    for source in input.of_mesh(SourceMesh::Cilium) {
        if source.kind().ends_with("NetworkPolicy") {
            source.root().error(
                "is not converted. Cilium still enforces it, but sees meshed requests as TLS to port 15006, and other \
                 clusters as the gateway; convert it with --network-policies, then leave this object out of the input",
            );
            policies.push(source);
        } else {
            source.root().note_if_present("stays with Cilium");
        }
    }
    for service in &input.services {
        convert_service(input, output, service, &policies);
    }
}

/// Such a policy may keep the callers in its namespace from any Service's endpoints in other clusters.
fn restricts_egress(policy: &Source) -> bool {
    let body = policy.root().peek();
    peek_items(&body["specs"]).iter().chain([&body["spec"]]).any(|spec| {
        ["egress", "egressDeny"].iter().any(|key| !spec[key].is_null())
            || peek_items(&spec["policyTypes"]).contains(&json!("Egress"))
    })
}

fn convert_service(input: &Input<'_>, output: &mut Output, service: &Service<'_>, policies: &[&Source]) {
    let (id, annotations) = (&service.id, service.source.annotations());
    let get = |key: &str, old_key: &str| {
        let current = annotations.get(&format!("service.cilium.io/{key}")).present();
        current.unwrap_or_else(|| annotations.get(&format!("io.cilium/{old_key}")))
    };
    let Some(global) = get("global", "global-service").present() else {
        return;
    };
    let (shared, affinity) = (get("shared", "shared-service"), get("affinity", "service-affinity"));
    service.source.attribute_to(SourceMesh::Cilium);
    let is_guarded = policies.iter().any(|policy| {
        policy.kind().contains("Clusterwide") || policy.namespace() == id.namespace || restricts_egress(policy)
    });
    let is_global = global.is_true();
    if is_global && is_guarded {
        global.error(
            "stays local, because a network policy may restrict its traffic between clusters; write an \
             AuthorizationPolicy, then leave the network policy out of the input",
        );
    }
    if !is_global || is_guarded {
        return output.failover_policy(&global, id, json!({"localOnly": true}));
    }
    global.note(format!(
        "covers TCP ports and every peer; callers without a sidecar must use {id}.svc.clusterset.local"
    ));
    if !shared.is_some() || shared.is_true() {
        output.configure(&global, "ServiceExport", id, json!({}));
    }
    match affinity.text().unwrap_or("none") {
        "local" => {}
        "none" => output.failover_policy(&global, id, json!({"mode": "spread"})),
        "remote" if input.options.regions.is_empty() => {
            affinity.error("needs the other regions; pass --peer CLUSTER=REGION for each")
        }
        "remote" => {
            affinity.note("gives each region of --peer an equal share, whatever its number of endpoints");
            let weights: Value = input
                .options
                .regions
                .values()
                .map(|region| (region.clone(), 1))
                .collect();
            output.failover_policy(&affinity, id, json!({"weights": weights}));
        }
        _ => affinity.error("is not local, remote or none"),
    }
    let slices = annotations.get("service.cilium.io/global-sync-endpoint-slices");
    slices.note_if_present("is left out; use the EndpointSlices of the ServiceImport");
}
