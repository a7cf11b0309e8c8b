//! Reads the input of a migration from a Kubernetes cluster, with `kubectl get`.

use mesh_migrate::SourceMesh;
use serde_json::{Value, json};

use super::MigrationInput;
use crate::{
    failure::{CliResult, OrFail},
    kubectl::run_kubectl,
    yaml::to_yaml_string,
};

const CORE_RESOURCES: &str = "namespaces services deployments statefulsets daemonsets cronjobs jobs replicasets pods";

/// What these kinds own is described by their templates.
const OWNER_KINDS: [&str; 6] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Job", "ReplicaSet"];

pub(super) async fn read_cluster(context: &str, needs_network_policies: bool, input: &mut MigrationInput) -> CliResult {
    let definitions = run_kubectl(context, &["get", "customresourcedefinitions", "--no-headers"]).await?;
    let custom = definitions
        .lines()
        .filter_map(|line| line.split(' ').next())
        .filter(|name| is_mesh_resource(name) || (needs_network_policies && name.contains("networkpolicies.")));
    let mut resources: Vec<&str> = CORE_RESOURCES.split(' ').chain(custom).chain(["configmaps"]).collect();
    if needs_network_policies || definitions.contains(".cilium.io") {
        resources.push("networkpolicies.networking.k8s.io");
    }
    // The ConfigMap of a rate limit service has no well-known label.
    let needs_rate_limits = resources.contains(&"upstreamtrafficsettings.policy.openservicemesh.io");
    for resource in resources {
        let mut arguments = vec!["get", resource, "--all-namespaces", "--output=json"];
        arguments.extend((resource == "configmaps" && !needs_rate_limits).then_some("--selector=istio.io/rev"));
        let list: Value = serde_json::from_str(&run_kubectl(context, &arguments).await?).or_fail()?;
        for object in list["items"].as_array().into_iter().flatten() {
            if resource == "configmaps" && !is_mesh_config(object) {
                continue;
            }
            let metadata = &object["metadata"];
            let is_owned = OWNER_KINDS
                .iter()
                .any(|kind| metadata["ownerReferences"][0]["kind"] == *kind);
            if !(is_owned && ["jobs", "replicasets", "pods"].contains(&resource)) {
                let parts = [&object["kind"], &metadata["namespace"], &metadata["name"]];
                let parts: Vec<&str> = parts.into_iter().filter_map(Value::as_str).collect();
                input.add_text(&parts.join("/"), &to_yaml_string(object)?)?;
            }
        }
    }
    Ok(())
}

fn is_mesh_config(map: &Value) -> bool {
    map["metadata"]["labels"]["istio.io/rev"].is_string() || map["data"].to_string().contains("descriptors")
}

/// Takes a name such as `servers.policy.linkerd.io`.
fn is_mesh_resource(name: &str) -> bool {
    match SourceMesh::detect(&json!({"apiVersion": name})) {
        Some(SourceMesh::Cilium) => name.contains("networkpolicies."),
        Some(_) => true,
        None => name.ends_with(".gateway.networking.k8s.io"),
    }
}
