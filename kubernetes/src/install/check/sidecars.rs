//! For each namespace with sidecars: whether new pods are accepted, existing pods have their sidecar, and
//! NetworkPolicies let it work.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use k8s_openapi::api::{
    core::v1::{Namespace, Pod},
    networking::v1::NetworkPolicy,
};
use kube::{Api, Client, ResourceExt, api::ListParams};
use serde_json::json;

use super::{
    admission::{RejectionCause, dry_run_pod, find_rejected_workloads},
    egress_gateway::EgressGatewayUsers,
    finding::{CheckResult, CheckSeverity, InstallFinding},
    network_policy::check_network_policies,
};
use crate::{
    cluster::{KubeClusterError, with_api_timeout},
    inject::{LABEL, find_skip_reason},
    pod::has_sidecar,
};

/// How many namespaces are checked at once.
const CONCURRENCY: usize = 8;
const PAGE_SIZE: u32 = 500;

/// Whether new pods are tested with a dry run. It tells nothing while the webhook is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DryRun {
    Try,
    Skip,
}

/// A namespace in which some pods ask for a sidecar.
struct MeshedNamespace {
    name: String,
    /// Whether the namespace has the injection label, as opposed to only some of its pods.
    is_labeled: bool,
}

impl MeshedNamespace {
    /// Whether a pod with this value of the injection label asks for a sidecar.
    fn injects(&self, pod_label: Option<&str>) -> bool {
        pod_label.map_or(self.is_labeled, |label| label != "disabled")
    }
}

pub(super) async fn check_sidecars(client: &Client, mut dry_run: DryRun) -> CheckResult {
    let labeled = ListParams::default().labels(&format!("{LABEL}=enabled"));
    let pods = list_pods(&Api::all(client.clone()), labeled.clone(), Some).await?;
    let mut namespaces: BTreeMap<_, _> = pods.iter().filter_map(|pod| Some((pod.namespace()?, false))).collect();
    let whole = with_api_timeout(Api::<Namespace>::all(client.clone()).list(&labeled)).await?;
    namespaces.extend(whole.iter().map(|namespace| (namespace.name_any(), true)));
    let namespaces = namespaces
        .into_iter()
        .map(|(name, is_labeled)| MeshedNamespace { name, is_labeled });
    let mut findings = Vec::new();
    let egress = EgressGatewayUsers::fetch(client).await.unwrap_or_else(|error| {
        findings.push(InstallFinding::unknown("egress", &error));
        EgressGatewayUsers::default()
    });
    for batch in namespaces.collect::<Vec<_>>().chunks(CONCURRENCY) {
        for (found, cause) in join_all(
            batch
                .iter()
                .map(|namespace| check_namespace(client, namespace, &egress, dry_run)),
        )
        .await
        {
            findings.extend(found);
            // Each further dry run would wait for the webhook's timeout.
            if cause == Some(RejectionCause::Webhook) {
                dry_run = DryRun::Skip;
            }
        }
    }
    Ok(findings)
}

/// Lists pods in pages, and keeps only what `select` returns for each.
pub(super) async fn list_pods<T>(
    api: &Api<Pod>,
    params: ListParams,
    select: impl Fn(Pod) -> Option<T>,
) -> Result<Vec<T>, KubeClusterError> {
    let (mut params, mut pods) = (params.limit(PAGE_SIZE), Vec::new());
    loop {
        let page = with_api_timeout(api.list(&params)).await?;
        pods.extend(page.items.into_iter().filter_map(&select));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(pods);
        }
    }
}

/// Returns the namespace's findings, and why the dry run failed.
async fn check_namespace(
    client: &Client,
    namespace: &MeshedNamespace,
    egress: &EgressGatewayUsers,
    dry_run: DryRun,
) -> (Vec<InstallFinding>, Option<RejectionCause>) {
    let unknown = |check, error| InstallFinding::unknown(check, &error);
    let name = &namespace.name;
    let mut findings = Vec::new();
    let mut rejection = None;
    if dry_run == DryRun::Try {
        match dry_run_pod(client, name).await {
            Ok(found) => rejection = found,
            Err(error) => findings.push(unknown("sidecars", error)),
        }
    }
    let pods = list_pods(&Api::namespaced(client.clone(), name), ListParams::default(), Some).await;
    let rejection = rejection.filter(|rejection| applies_to_workloads(rejection.cause, pods.as_deref().unwrap_or(&[])));
    match rejection.as_ref().and_then(|rejection| rejection.to_finding(name)) {
        Some(fault) => findings.push(fault),
        None => match find_rejected_workloads(client, name).await {
            Ok(workloads) => {
                let mut meshed = workloads
                    .iter()
                    .filter(|one| namespace.injects(one.inject_label.as_deref()));
                findings.extend(meshed.find_map(|workload| {
                    let mut fault = workload.rejection.to_finding(name)?;
                    fault.seen = format!("{} lacks pods: {}", workload.name, fault.seen);
                    Some(fault)
                }));
            }
            Err(error) => findings.push(unknown("sidecars", error)),
        },
    }
    match pods {
        Ok(pods) => {
            let (with, missing) = sort_pods(namespace, &pods);
            // A restart is no advice while new pods are rejected.
            if !findings.iter().any(|finding| finding.level == CheckSeverity::Fault) {
                findings.push(check_injected_count(name, with.len(), missing));
            }
            let policies = Api::<NetworkPolicy>::namespaced(client.clone(), name);
            match with_api_timeout(policies.list(&ListParams::default())).await {
                Ok(policies) => {
                    findings.extend(check_network_policies(name, &policies.items, &with));
                    findings.extend(egress.check(name, &policies.items, &with));
                }
                Err(error) => findings.push(unknown("network", error)),
            }
        }
        Err(error) => findings.push(unknown("sidecars", error)),
    }
    (findings, rejection.map(|rejection| rejection.cause))
}

/// Whether the dry run's rejection also holds for the namespace's own pods. If it may not, their events decide.
fn applies_to_workloads(cause: RejectionCause, pods: &[Pod]) -> bool {
    const LIMITS: [&str; 2] = ["isthmus.dev/proxy-cpu-limit", "isthmus.dev/proxy-memory-limit"];
    let sets_limits = |pod: &Pod| LIMITS.iter().any(|key| pod.annotations().contains_key(*key));
    match cause {
        // OpenShift decides by the service account, and the dry run has the default one.
        RejectionCause::QuotaExceeded | RejectionCause::OpenShift => false,
        RejectionCause::QuotaNeedsLimits => !pods.iter().any(sets_limits),
        _ => true,
    }
}

/// Returns the unfinished pods that have a sidecar, and the number of those that would get one if they were recreated.
fn sort_pods<'a>(namespace: &MeshedNamespace, pods: &'a [Pod]) -> (Vec<&'a Pod>, usize) {
    let (mut with, mut missing) = (Vec::new(), 0);
    for pod in pods {
        let object = json!(pod);
        if matches!(object["status"]["phase"].as_str(), Some("Succeeded" | "Failed")) {
            continue;
        }
        if has_sidecar(&object) {
            with.push(pod);
        } else if namespace.injects(pod.labels().get(LABEL).map(String::as_str)) {
            missing += usize::from(find_skip_reason(&object, &namespace.name).is_none());
        }
    }
    (with, missing)
}

fn check_injected_count(namespace: &str, with: usize, missing: usize) -> InstallFinding {
    let seen = format!("{with} of {} pods in namespace {namespace}", with + missing);
    if missing == 0 {
        return InstallFinding::ok("sidecars", seen);
    }
    let next = format!("kubectl rollout restart deployment,statefulset,daemonset --namespace {namespace}");
    InstallFinding::new(CheckSeverity::Warning, "sidecars", seen, next)
}

#[cfg(test)]
mod tests {
    use super::{super::finding::testing::*, *};

    #[test]
    fn quota_on_limits_is_no_fault_where_pods_set_them_by_annotation() {
        let mut pods = [Pod::default()];
        assert!(applies_to_workloads(RejectionCause::QuotaNeedsLimits, &pods));
        let limit = ("isthmus.dev/proxy-memory-limit".to_owned(), "256Mi".to_owned());
        pods[0].metadata.annotations = Some([limit].into());
        assert!(!applies_to_workloads(RejectionCause::QuotaNeedsLimits, &pods));
        assert!(applies_to_workloads(RejectionCause::PodSecurity, &pods));
    }

    #[test]
    fn only_running_pods_that_would_be_injected_need_a_restart() {
        let pod = |sidecar: &str, labels, is_on_host: bool, phase: &str| {
            parse_test_object::<Pod>(json!({
                "metadata": {"labels": labels},
                "spec": {"containers": [], "initContainers": [{"name": sidecar}], "hostNetwork": is_on_host},
                "status": {"phase": phase},
            }))
        };
        let pods = [
            pod(crate::pod::PROXY, json!({}), false, "Running"),
            pod("other", json!({LABEL: "disabled"}), false, "Running"),
            pod("other", json!({}), true, "Running"),
            pod("istio-proxy", json!({}), false, "Running"),
            pod("other", json!({}), false, "Succeeded"),
            pod("other", json!({}), false, "Running"),
            pod("other", json!({LABEL: "enabled"}), false, "Running"),
        ];
        for (is_labeled, expected) in [(true, 2), (false, 1)] {
            let name = "shop".to_owned();
            let (with, missing) = sort_pods(&MeshedNamespace { name, is_labeled }, &pods);
            assert_eq!((with.len(), missing), (1, expected));
        }
        let seen = "1 of 1 pods in namespace shop";
        assert_finding(&check_injected_count("shop", 1, 0), CheckSeverity::Ok, seen, "");
        let (seen, next) = ("1 of 2 pods in namespace shop", "kubectl rollout restart");
        assert_finding(&check_injected_count("shop", 1, 1), CheckSeverity::Warning, seen, next);
    }
}
