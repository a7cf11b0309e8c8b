//! Platforms that reject Isthmus's pods until an administrator allows them.

use kube::Client;
use mesh::identity::system::NAMESPACE;

use super::finding::{CheckResult, CheckSeverity, InstallFinding};
use crate::cluster::with_api_timeout;

/// A part of the message with which OpenShift rejects a pod.
pub(super) const OPENSHIFT_REJECTION: &str = "security context constraint";
pub(super) const AUTOPILOT_FIX: &str = "gcloud container clusters update CLUSTER --workload-policies=allow-net-admin";

/// The command that lets a namespace's pods use one of OpenShift's security context constraints.
pub(super) fn format_openshift_fix(constraint: &str, namespace: &str) -> String {
    format!("oc adm policy add-scc-to-group {constraint} system:serviceaccounts:{namespace}")
}

/// Recognizes a platform by its API groups, before any pod has been rejected.
pub(super) async fn check_platform(client: &Client) -> CheckResult {
    let groups = with_api_timeout(client.list_api_groups()).await?.groups;
    let findings = groups.iter().filter_map(|group| {
        let (seen, next) = match group.name.as_str() {
            "security.openshift.io" => (
                "by default, OpenShift rejects the user IDs of Isthmus's pods",
                format_openshift_fix("nonroot-v2", NAMESPACE),
            ),
            // Standard clusters have this group too.
            "auto.gke.io" => (
                "if this GKE cluster uses Autopilot, it rejects the CNI plugin, and by default also the sidecar's init \
                 container; a Standard cluster needs no change",
                AUTOPILOT_FIX.to_owned(),
            ),
            _ => return None,
        };
        Some(InstallFinding::new(CheckSeverity::Warning, "platform", seen, next))
    });
    Ok(findings.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::testing::MockApiServer;

    #[tokio::test]
    async fn platforms_are_named_with_their_fix() {
        for (group, expected) in [
            ("example.com/v1", None),
            ("auto.gke.io/v1", Some(AUTOPILOT_FIX)),
            (
                "security.openshift.io/v1",
                Some("oc adm policy add-scc-to-group nonroot-v2 system:serviceaccounts:isthmus-system"),
            ),
        ] {
            let server = MockApiServer::start().await;
            server.install_crd(group, "Example", "examples");
            let findings = check_platform(&server.client()).await.unwrap();
            assert_eq!(findings.first().map(|finding| finding.next.as_str()), expected);
        }
    }
}
