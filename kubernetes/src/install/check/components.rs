//! Whether the installed components run: their pods, the region, the controller's leader and its webhook.

use std::time::Duration;

use k8s_openapi::{
    api::{
        admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration},
        coordination::v1::Lease,
        core::v1::Pod,
    },
    jiff::Timestamp,
};
use kube::{Api, Client, ResourceExt, api::ListParams};
use mesh::{
    identity::system::{NAMESPACE, SHARED_PROXY},
    runtime::clock,
};

use super::finding::{CheckResult, CheckSeverity, InstallFinding};
use crate::cluster::{KubeClusterClient, RESTORE_COMMAND, RESTORING, RegionTrust, with_api_timeout};

/// A Lease that was renewed this recently has a holder, or another replica is about to take it over.
const LEASE_AGE_MAX: Duration = Duration::from_secs(60);
/// Longer than the controller's interval between renewals.
const RENEWAL_WAIT: Duration = Duration::from_secs(7);
const CONTROLLER_LOGS: &str = "kubectl logs --namespace isthmus-system deployment/isthmus-controller";

pub(super) async fn check_components(client: &Client) -> CheckResult {
    let ours = ListParams::default().labels("app.kubernetes.io/part-of=isthmus");
    let pods = Api::<Pod>::namespaced(client.clone(), NAMESPACE);
    let pods = with_api_timeout(pods.list(&ours)).await?.items;
    let has_pods = |component: &&str| pods.iter().any(|pod| belongs_to_component(pod, component));
    let optional = [SHARED_PROXY, "cni", "backup"].into_iter().filter(has_pods);
    let components = ["registry", "gateway", "controller"].into_iter().chain(optional);
    let mut findings: Vec<_> = components.map(|component| check_pods_ready(component, &pods)).collect();
    findings.extend(check_registry_data(client, &pods).await);
    Ok(findings)
}

/// Names the way back for an unfinished restore, and for a region that has no majority of ready registry pods.
async fn check_registry_data(client: &Client, pods: &[Pod]) -> Option<InstallFinding> {
    let cluster = KubeClusterClient::with_client(client.clone());
    if cluster.is_restoring().await.unwrap_or(false) {
        let seen = "a restore has begun and not ended, so registry pods do not start";
        let next = format!(
            "wait for it, repeat it, or cancel it: kubectl annotate --namespace {NAMESPACE} statefulset/isthmus-registry {RESTORING}-"
        );
        return Some(InstallFinding::new(CheckSeverity::Fault, "restore", seen, next));
    }

    let nodes = pods.iter().filter(|pod| belongs_to_component(pod, "registry"));
    let (ready, others): (Vec<_>, Vec<_>) = nodes.partition(|pod| is_pod_ready(pod));
    let unready = others.first().filter(|_| ready.len() <= others.len())?.name_any();
    let region = cluster.fetch_trust().await.ok()??.region;
    let seen = format!("region {region} exists, but has no majority of ready registry pods");
    let next = format!(
        "if `kubectl logs --namespace {NAMESPACE} {unready}` reports an empty or damaged volume, run \
         `isthmus {RESTORE_COMMAND}`, or pass a file: docs/guides/kubernetes-backups.md"
    );
    Some(InstallFinding::new(CheckSeverity::Fault, "restore", seen, next))
}

fn is_pod_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Reports controller pods that are ready although none of them holds the Lease, and so none does any work.
pub(super) async fn check_controller_leader(client: &Client) -> CheckResult {
    let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
    let renewal = |lease: Option<Lease>| Some(lease?.spec?.renew_time?.0);
    let before = renewal(with_api_timeout(leases.get_opt("isthmus-controller")).await?);
    if is_recent(before, clock::wall().0) {
        return Ok(Vec::new());
    }
    // This machine's clock may be wrong, so see whether the Lease still changes.
    tokio::time::sleep(RENEWAL_WAIT).await;
    if renewal(with_api_timeout(leases.get_opt("isthmus-controller")).await?) != before {
        return Ok(Vec::new());
    }
    let seen = "no replica renews its Lease, so changes to Services and rules do not reach the mesh";
    Ok(vec![InstallFinding::new(
        CheckSeverity::Fault,
        "controller",
        seen,
        CONTROLLER_LOGS,
    )])
}

fn is_recent(renewed: Option<Timestamp>, now_ms: i64) -> bool {
    renewed.is_some_and(|renewed| Duration::from_millis(now_ms.abs_diff(renewed.as_millisecond())) < LEASE_AGE_MAX)
}

pub(super) fn belongs_to_component(pod: &Pod, component: &str) -> bool {
    let name = pod.labels().get("app.kubernetes.io/name");
    name.and_then(|name| name.strip_prefix("isthmus-")) == Some(component)
}

/// Reports only the first reason for unready pods, since they usually share it.
fn check_pods_ready(component: &'static str, pods: &[Pod]) -> InstallFinding {
    let name = format!("isthmus-{component}");
    let own = pods.iter().filter(|pod| belongs_to_component(pod, component));
    let (ready, others): (Vec<_>, Vec<_>) = own.partition(|pod| is_pod_ready(pod));
    let seen = format!("{} of {} pods ready", ready.len(), ready.len() + others.len());
    if others.is_empty() && !ready.is_empty() {
        return InstallFinding::ok(component, seen);
    }
    if others.is_empty() {
        let next = format!(
            "kubectl describe deployment,statefulset --namespace {NAMESPACE} --selector app.kubernetes.io/name={name}"
        );
        return InstallFinding::new(CheckSeverity::Fault, component, seen, next);
    }
    let level = if ready.is_empty() {
        CheckSeverity::Fault
    } else {
        CheckSeverity::Warning
    };
    let why = others
        .into_iter()
        .find_map(find_unready_reason)
        .map(|why| format!(": {why}"));
    let next = format!("kubectl describe pods --namespace {NAMESPACE} --selector app.kubernetes.io/name={name}");
    InstallFinding::new(level, component, seen + &why.unwrap_or_default(), next)
}

/// Why a pod is not running or ready, as reported by the kubelet or scheduler.
fn find_unready_reason(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let mut containers = status.container_statuses.iter().flatten();
    if let Some(waiting) = containers.find_map(|container| container.state.as_ref()?.waiting.as_ref()) {
        return waiting.message.clone().or_else(|| waiting.reason.clone());
    }
    let mut conditions = status.conditions.iter().flatten();
    let failed = conditions.find(|condition| condition.status == "False")?;
    failed.message.clone()
}

pub(super) fn check_region(trust: Option<RegionTrust>) -> InstallFinding {
    if let Some(trust) = trust {
        return InstallFinding::ok("region", format!("{} exists", trust.region));
    }
    let seen = "the registry has not created it yet";
    let next = format!("kubectl logs --namespace {NAMESPACE} isthmus-registry-0");
    InstallFinding::new(CheckSeverity::Fault, "region", seen, next)
}

pub(super) fn check_webhook_ca_bundle(webhook: &MutatingWebhookConfiguration) -> InstallFinding {
    let webhooks = webhook.webhooks.iter().flatten();
    let mut bundles = webhooks.map(|webhook| &webhook.client_config.ca_bundle);
    if bundles.all(|bundle| bundle.as_ref().is_some_and(|bundle| !bundle.0.is_empty())) {
        return InstallFinding::ok("webhook", "adds sidecars to new pods");
    }
    let seen = "the controller has not written its certificate yet; pods that need a sidecar cannot start";
    InstallFinding::new(CheckSeverity::Fault, "webhook", seen, CONTROLLER_LOGS)
}

/// The API server ignores failures of the validating webhook, so nothing else shows that it has the wrong certificate.
pub(super) fn check_validating_webhook(
    validating: Option<&ValidatingWebhookConfiguration>,
    mutating: &MutatingWebhookConfiguration,
) -> InstallFinding {
    let Some(validating) = validating else {
        return InstallFinding::ok("validation", "off; `kubectl apply` accepts rules with mistakes");
    };
    // The controller writes the same roots to both.
    let injection = mutating.webhooks.iter().flatten().next();
    let roots = injection.and_then(|webhook| webhook.client_config.ca_bundle.as_ref());
    let roots = roots.filter(|roots| !roots.0.is_empty());
    let mut webhooks = validating.webhooks.iter().flatten();
    if roots.is_some() && webhooks.all(|webhook| webhook.client_config.ca_bundle.as_ref() == roots) {
        return InstallFinding::ok("validation", "`kubectl apply` checks rules");
    }
    let seen = "the webhook lacks the controller's certificate; `kubectl apply` accepts rules with mistakes";
    InstallFinding::new(CheckSeverity::Warning, "validation", seen, CONTROLLER_LOGS)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::finding::testing::*, *};

    #[test]
    fn unready_pods_report_a_reason() {
        let pod = |ready: &str, waiting: Value| {
            parse_test_object::<Pod>(json!({
                "metadata": {"name": "a", "labels": {"app.kubernetes.io/name": "isthmus-gateway"}},
                "status": {
                    "conditions": [{"type": "Ready", "status": ready, "message": "containers with unready status: [gateway]"}],
                    "containerStatuses": [{"name": "gateway", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                        "state": {"waiting": waiting}}],
                },
            }))
        };
        let good = pod("True", Value::Null);
        let (slow, lost) = (
            pod("False", Value::Null),
            pod("False", json!({"reason": "ErrImagePull"})),
        );
        assert_finding(
            &check_pods_ready("gateway", std::slice::from_ref(&good)),
            CheckSeverity::Ok,
            "1 of 1 pods ready",
            "",
        );
        let next = "kubectl describe pods";
        let seen = "1 of 2 pods ready: containers with unready status: [gateway]";
        assert_finding(
            &check_pods_ready("gateway", &[good.clone(), slow]),
            CheckSeverity::Warning,
            seen,
            next,
        );
        assert_finding(
            &check_pods_ready("gateway", &[lost]),
            CheckSeverity::Fault,
            "0 of 1 pods ready: ErrImagePull",
            next,
        );
        assert_finding(
            &check_pods_ready("registry", &[good]),
            CheckSeverity::Fault,
            "0 of 0 pods ready",
            "kubectl describe deployment,statefulset",
        );
    }

    #[test]
    fn missing_ca_bundle_fails_the_check() {
        let configuration = |bundles: [Value; 2]| {
            let webhooks = bundles.map(|bundle| {
                json!({"name": "x", "admissionReviewVersions": ["v1"], "sideEffects": "None", "clientConfig": {"caBundle": bundle}})
            });
            parse_test_object::<MutatingWebhookConfiguration>(json!({"metadata": {}, "webhooks": webhooks}))
        };
        let (bundle, none) = (json!("cm9vdHM="), Value::Null);
        assert_eq!(
            check_webhook_ca_bundle(&configuration([bundle.clone(), bundle.clone()])).level,
            CheckSeverity::Ok
        );
        assert_eq!(
            check_webhook_ca_bundle(&configuration([bundle, none])).level,
            CheckSeverity::Fault
        );
    }

    #[test]
    fn missing_or_old_lease_is_not_a_leader() {
        let renewed = Timestamp::from_second(1_000).ok();
        assert!(is_recent(renewed, 1_020_000));
        assert!(!is_recent(renewed, 1_090_000) && !is_recent(None, 1_020_000));
    }

    #[test]
    fn validating_webhook_without_the_current_roots_is_a_warning() {
        let configuration = |bundle: Value| {
            let webhook = json!({"name": "x", "admissionReviewVersions": ["v1"], "sideEffects": "None",
                "clientConfig": {"caBundle": bundle}});
            json!({"metadata": {}, "webhooks": [webhook]})
        };
        let mutating = parse_test_object(configuration(json!("cm9vdHM=")));
        assert_eq!(check_validating_webhook(None, &mutating).level, CheckSeverity::Ok);
        for (bundle, expected) in [
            (json!("cm9vdHM="), CheckSeverity::Ok),
            (json!("b2xk"), CheckSeverity::Warning),
            (Value::Null, CheckSeverity::Warning),
        ] {
            let validating = parse_test_object(configuration(bundle));
            assert_eq!(check_validating_webhook(Some(&validating), &mutating).level, expected);
        }
    }
}
