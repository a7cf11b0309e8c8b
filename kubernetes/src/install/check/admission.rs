//! Whether the API server accepts pods with a sidecar. A dry run shows what would happen to a new pod under the
//! cluster's real Pod Security settings, quotas and webhook; events show what happens to existing workloads.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::core::v1::{Event, ObjectReference};
use kube::{
    Api, Client,
    api::{ListParams, PostParams},
    core::{ApiResource, DynamicObject, GroupVersionKind},
};
use mesh::input::one_line;
use serde_json::{Value, json};

use super::{
    finding::{CheckSeverity, InstallFinding},
    platform::{AUTOPILOT_FIX, OPENSHIFT_REJECTION, format_openshift_fix},
};
use crate::{
    cluster::{KubeClusterError, with_api_timeout},
    inject::{LABEL, PROXY_UID},
};

/// Longer than the 10 s that the API server waits for a webhook, so that its error arrives.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(15);
/// How the API server reports a call without a response. Every webhook URL contains `timeout` alone.
const TIMEOUT_PHRASES: [&str; 4] = ["deadline exceeded", "i/o timeout", "Client.Timeout", "timed out"];
const EVENTS_MAX: u32 = 200;
/// The most workloads of one namespace that are looked up for their events.
const WORKLOADS_MAX: usize = 10;

/// Why the API server rejected a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RejectionCause {
    /// Pod Security forbids an injected container.
    PodSecurity,
    /// OpenShift forbids the sidecar's user ID.
    OpenShift,
    /// GKE Autopilot forbids the init container's `NET_ADMIN`.
    Autopilot,
    /// A ResourceQuota requires resources that the injected containers do not declare.
    QuotaNeedsLimits,
    QuotaExceeded,
    /// The API server cannot reach the injection webhook.
    Webhook,
    /// The user who runs the check may not create pods.
    NoPermission,
    /// Not related to the sidecar.
    Other,
}

/// A pod creation that failed, with the API server's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodRejection {
    pub(super) cause: RejectionCause,
    pub(super) message: String,
}

impl PodRejection {
    fn from_message(message: &str) -> Self {
        // Skip `pods "NAME" is forbidden`: the name may be anything.
        let message = message
            .rsplit_once(" is forbidden: ")
            .map_or(message, |(_, reason)| reason);
        let names_sidecar = message.contains("isthmus-");
        let cause = match message {
            text if text.contains("violates PodSecurity") && names_sidecar => RejectionCause::PodSecurity,
            // OpenShift numbers containers instead of naming them.
            text if text.contains(OPENSHIFT_REJECTION) && text.contains(&format!(": {PROXY_UID}:")) => {
                RejectionCause::OpenShift
            }
            text if text.contains("autogke-default-linux-capabilities") && names_sidecar => RejectionCause::Autopilot,
            text if text.contains("must specify") && names_sidecar => RejectionCause::QuotaNeedsLimits,
            text if text.contains("exceeded quota") => RejectionCause::QuotaExceeded,
            text if text.contains("failed calling webhook") && text.contains("inject.isthmus.dev") => {
                RejectionCause::Webhook
            }
            text if text.contains("cannot create resource") => RejectionCause::NoPermission,
            _ => RejectionCause::Other,
        };
        Self {
            cause,
            message: one_line(message),
        }
    }

    /// The fault in a namespace with sidecars; `None` if the sidecar has no part in the rejection.
    pub(super) fn to_finding(&self, namespace: &str) -> Option<InstallFinding> {
        let next = match self.cause {
            RejectionCause::PodSecurity => format!(
                "add to isthmus install: --set cni.enabled=true; or kubectl label --overwrite namespace {namespace} \
                 pod-security.kubernetes.io/enforce=privileged"
            ),
            RejectionCause::OpenShift => format_openshift_fix("privileged", namespace),
            RejectionCause::Autopilot => AUTOPILOT_FIX.to_owned(),
            RejectionCause::QuotaNeedsLimits => {
                "give sidecars limits with the value sidecar.resources, or with the pod \
                 annotations isthmus.dev/proxy-cpu-limit and isthmus.dev/proxy-memory-limit"
                    .to_owned()
            }
            RejectionCause::QuotaExceeded => {
                format!("raise the quota, which sidecars count toward: kubectl describe quota --namespace {namespace}")
            }
            // Without a running controller, the call fails at once.
            RejectionCause::Webhook if TIMEOUT_PHRASES.iter().any(|phrase| self.message.contains(phrase)) => {
                "a firewall or NetworkPolicy probably blocks the API server from port 15017 of the controller's pods; \
                 allow that port from the control plane (a private GKE cluster allows only 443 and 10250)"
                    .to_owned()
            }
            RejectionCause::Webhook => {
                "the API server must reach port 15017 of the controller's pods; check them, the \
                 firewall and NetworkPolicies"
                    .to_owned()
            }
            RejectionCause::NoPermission | RejectionCause::Other => return None,
        };
        let seen = format!("namespace {namespace} rejects pods with a sidecar: {}", self.message);
        Some(InstallFinding::new(CheckSeverity::Fault, "sidecars", seen, next))
    }
}

/// Submits a pod that asks for a sidecar as a dry run, which stores nothing. The pod itself satisfies the `restricted`
/// level and quotas that require limits.
pub(super) async fn dry_run_pod(client: &Client, namespace: &str) -> Result<Option<PodRejection>, KubeClusterError> {
    let resources = json!({"cpu": "10m", "memory": "16Mi"});
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Pod"));
    let mut pod = DynamicObject::new("isthmus-check", &resource).data(json!({"spec": {
        "securityContext": {"runAsNonRoot": true, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [{
            "name": "check",
            "image": "check",
            "resources": {"requests": resources, "limits": resources},
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        }],
    }}));
    pod.metadata.labels = Some([(LABEL.to_owned(), "enabled".to_owned())].into());
    let pods = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
    let options = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    match tokio::time::timeout(DRY_RUN_TIMEOUT, pods.create(&options, &pod)).await {
        Ok(Ok(_)) => Ok(None),
        Ok(Err(kube::Error::Api(status))) => Ok(Some(PodRejection::from_message(&status.message))),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(KubeClusterError::Silent),
    }
}

/// A workload that lacks pods because their creation fails.
pub(super) struct RejectedWorkload {
    /// Such as `ReplicaSet pay-7d9`.
    pub(super) name: String,
    /// The value of the injection label in its pod template.
    pub(super) inject_label: Option<String>,
    pub(super) rejection: PodRejection,
}

/// Events outlive their cause by up to an hour, so only those of workloads that still lack pods count.
pub(super) async fn find_rejected_workloads(
    client: &Client,
    namespace: &str,
) -> Result<Vec<RejectedWorkload>, KubeClusterError> {
    let failed = ListParams::default().fields("reason=FailedCreate").limit(EVENTS_MAX);
    let mut events = with_api_timeout(Api::<Event>::namespaced(client.clone(), namespace).list(&failed))
        .await?
        .items;
    events.sort_by_key(|event| event.last_timestamp.clone());
    let mut newest = BTreeMap::new();
    for event in events.iter().rev() {
        if newest.len() < WORKLOADS_MAX {
            newest
                .entry((&event.involved_object.kind, &event.involved_object.name))
                .or_insert(event);
        }
    }
    let mut rejected = Vec::new();
    for event in newest.into_values() {
        let Some((kind, name, workload)) = fetch_workload(client, namespace, &event.involved_object).await? else {
            continue;
        };
        if lacks_pods(kind, &workload) {
            let label = workload["spec"]["template"]["metadata"]["labels"][LABEL].as_str();
            rejected.push(RejectedWorkload {
                name: format!("{kind} {name}"),
                inject_label: label.map(str::to_owned),
                rejection: PodRejection::from_message(event.message.as_deref().unwrap_or_default()),
            });
        }
    }
    Ok(rejected)
}

/// The kind, name and content of a built-in workload; `None` if it is gone or of another kind.
async fn fetch_workload<'a>(
    client: &Client,
    namespace: &str,
    object: &'a ObjectReference,
) -> Result<Option<(&'a str, &'a str, Value)>, KubeClusterError> {
    let (group, kind, name) = match (object.kind.as_deref(), object.name.as_deref()) {
        (Some(kind @ ("ReplicaSet" | "StatefulSet" | "DaemonSet")), Some(name)) => ("apps", kind, name),
        (Some(kind @ "Job"), Some(name)) => ("batch", kind, name),
        _ => return Ok(None),
    };
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
    let workloads = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);
    let workload = with_api_timeout(workloads.get_opt(name)).await?;
    let workload = workload.filter(|workload| workload.metadata.uid == object.uid);
    Ok(workload.map(|workload| (kind, name, workload.data)))
}

fn lacks_pods(kind: &str, workload: &Value) -> bool {
    let (spec, status) = (&workload["spec"], &workload["status"]);
    let count = |value: &Value| value.as_u64().unwrap_or_default();
    match kind {
        "DaemonSet" => count(&status["currentNumberScheduled"]) < count(&status["desiredNumberScheduled"]),
        "Job" => {
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            // A condition that is true means that the Job has ended or is suspended.
            count(&status["active"]) == 0 && !conditions.any(|condition| condition["status"] == "True")
        }
        _ => count(&status["replicas"]) < count(&spec["replicas"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_that_the_sidecar_causes_are_faults_with_a_fix() {
        for (reason, next) in [
            (
                r#"violates PodSecurity "baseline:latest": non-default capabilities (container "isthmus-capture" must not include "NET_ADMIN")"#,
                Some("cni.enabled=true"),
            ),
            (
                r#"violates PodSecurity "baseline:latest": privileged (container "app" must not set it)"#,
                None,
            ),
            (
                "failed quota: q: must specify limits.cpu for: isthmus-capture,isthmus-proxy",
                Some("proxy-cpu-limit"),
            ),
            ("failed quota: q: must specify limits.cpu for: app", None),
            (
                "exceeded quota: q, requested: requests.cpu=200m",
                Some("describe quota --namespace shop"),
            ),
            (
                r#"failed calling webhook "namespace.inject.isthmus.dev": no endpoints available"#,
                Some("port 15017"),
            ),
            (
                r#"failed calling webhook "policy.example.com": no endpoints available"#,
                None,
            ),
            (
                "unable to validate against any security context constraint: [.initContainers[1].runAsUser: Invalid value: 2102: must be in the ranges]",
                Some("privileged system:serviceaccounts:shop"),
            ),
            (
                "unable to validate against any security context constraint: [.containers[0].runAsUser: Invalid value: 0: must be in the ranges]",
                None,
            ),
            (
                "[denied by autogke-default-linux-capabilities]: linux capability 'NET_ADMIN' on container 'isthmus-capture' not allowed",
                Some("allow-net-admin"),
            ),
            (r#"User "ada" cannot create resource "pods""#, None),
        ] {
            let rejection = PodRejection::from_message(&format!(r#"pods "isthmus-check" is forbidden: {reason}"#));
            let finding = rejection.to_finding("shop");
            assert_eq!(finding.is_some(), next.is_some(), "{reason}");
            if let Some((finding, next)) = finding.zip(next) {
                assert_eq!(finding.level, CheckSeverity::Fault);
                assert!(
                    finding.seen.ends_with(reason) && finding.next.contains(next),
                    "{finding:?}"
                );
            }
        }
    }

    #[test]
    fn old_events_of_workloads_that_have_their_pods_do_not_count() {
        for (kind, workload, lacks) in [
            (
                "ReplicaSet",
                json!({"spec": {"replicas": 2}, "status": {"replicas": 0}}),
                true,
            ),
            (
                "ReplicaSet",
                json!({"spec": {"replicas": 0}, "status": {"replicas": 0}}),
                false,
            ),
            (
                "StatefulSet",
                json!({"spec": {"replicas": 2}, "status": {"replicas": 2}}),
                false,
            ),
            (
                "DaemonSet",
                json!({"status": {"desiredNumberScheduled": 3, "currentNumberScheduled": 1}}),
                true,
            ),
            ("Job", json!({"status": {}}), true),
            (
                "Job",
                json!({"status": {"conditions": [{"type": "Complete", "status": "True"}]}}),
                false,
            ),
        ] {
            assert_eq!(lacks_pods(kind, &workload), lacks, "{kind} {workload}");
        }
    }

    #[test]
    fn webhook_timeout_points_to_the_firewall() {
        let call = r#"failed calling webhook "pod.inject.isthmus.dev": failed to call webhook: Post"#;
        let url = "https://isthmus-controller.isthmus-system.svc:443/inject?timeout=10s";
        for (cause, is_firewall) in [
            ("context deadline exceeded", true),
            ("dial tcp 10.1.0.2:15017: i/o timeout", true),
            ("no endpoints available for service", false),
        ] {
            let message = format!("Internal error occurred: {call} {url:?}: {cause}");
            let finding = PodRejection::from_message(&message).to_finding("shop");
            assert_eq!(format!("{finding:?}").contains("private GKE"), is_firewall, "{cause}");
        }
    }
}
