//! Finds pods that should be connected to the registry and are not. They stay ready and serve their last view, so
//! nothing else shows it.

use std::collections::{BTreeSet, HashSet};

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt, api::ListParams};
use mesh::{
    identity::system::NAMESPACE,
    model::{Timestamp, WorkloadId},
    runtime::clock,
};

use super::{
    components::belongs_to_component,
    finding::{CheckResult, CheckSeverity, InstallFinding},
    sidecars::list_pods,
};
use crate::cluster::{KubeClusterClient, RegionTrust};

/// How long a new container may take to connect.
const START_MS_MAX: i64 = 30_000;
const NAMESPACES_SHOWN: usize = 10;

/// A pod with a proxy, a gateway or a controller.
struct ExpectedSubscriber {
    namespace: String,
    pod: String,
    /// The first word of its name at the registry. The replicas of a component share it.
    subscriber: String,
    has_other_roots: bool,
}

pub(super) async fn compare_pods(client: Client, subscribers: &[&str]) -> CheckResult {
    let Some(trust) = KubeClusterClient::with_client(client.clone()).fetch_trust().await? else {
        return Ok(Vec::new());
    };
    let select = |pod| expect_subscriber(&pod, &trust, clock::wall());
    let expected = list_pods(&Api::all(client), ListParams::default(), select).await?;
    Ok(Vec::from_iter(report_missing(&expected, subscribers)))
}

fn expect_subscriber(pod: &Pod, trust: &RegionTrust, now: Timestamp) -> Option<ExpectedSubscriber> {
    let (spec, status, namespace) = (pod.spec.as_ref()?, pod.status.as_ref()?, pod.namespace()?);
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut arguments = containers.flat_map(|it| it.args.iter().flatten().map(move |argument| (it, argument)));
    let (container, subscriber) = if namespace == NAMESPACE {
        let component = ["controller", "gateway"]
            .into_iter()
            .find(|it| belongs_to_component(pod, it))?;
        (spec.containers.first()?, component.to_owned())
    } else {
        let (proxy, _) = arguments.find(|(_, argument)| argument.starts_with("--set=workload.pod="))?;
        let id = WorkloadId::for_pod(&trust.cluster, &namespace.parse().ok()?, &pod.name_any());
        (proxy, format!("proxy/{id}"))
    };

    let mut statuses = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses)
        .flatten();
    let running = statuses
        .find(|it| it.name == container.name)?
        .state
        .as_ref()?
        .running
        .as_ref()?;
    let is_due = now.0 - running.started_at.as_ref()?.0.as_millisecond() > START_MS_MAX;
    let roots = container
        .args
        .iter()
        .flatten()
        .find(|it| it.starts_with("--set=identity.anchors=-----"));
    let has_other_roots = roots.is_some_and(|own| !trust.split_roots().any(|root| own.contains(root)));

    let is_expected = (is_due || has_other_roots) && pod.metadata.deletion_timestamp.is_none();
    is_expected.then(|| ExpectedSubscriber {
        namespace,
        pod: pod.name_any(),
        subscriber,
        has_other_roots,
    })
}

fn report_missing(expected: &[ExpectedSubscriber], subscribers: &[&str]) -> Option<InstallFinding> {
    let connected: HashSet<_> = subscribers.iter().filter_map(|name| name.split(' ').next()).collect();
    let missing: Vec<_> = expected
        .iter()
        .filter(|it| !connected.contains(it.subscriber.as_str()))
        .collect();
    let ExpectedSubscriber {
        namespace,
        pod,
        has_other_roots,
        ..
    } = missing.iter().max_by_key(|it| it.has_other_roots)?;
    let (count, total) = (missing.len(), expected.len());
    let seen = format!("{count} of {total} pods are not connected to the registry, such as {namespace}/{pod}");
    if !has_other_roots {
        let level = if count == total {
            CheckSeverity::Fault
        } else {
            CheckSeverity::Warning
        };
        let next = format!(
            "kubectl logs --namespace {namespace} {pod} --all-containers; allow port 15012 to the registry, or if \
             the pod rejects its certificate, see docs/guides/kubernetes-backups.md#without-a-backup"
        );
        return Some(InstallFinding::new(level, "connections", seen, next));
    }

    let namespaces: BTreeSet<_> = missing
        .iter()
        .map(|it| it.namespace.as_str())
        .filter(|it| *it != NAMESPACE)
        .collect();
    let more = if namespaces.len() > NAMESPACES_SHOWN {
        " and others"
    } else {
        ""
    };
    let namespaces = Vec::from_iter(namespaces.into_iter().take(NAMESPACES_SHOWN)).join(", ");
    let next = format!(
        "to get the old region back, find its last backup with `isthmus registry snapshot list`, then run \
         `isthmus registry snapshot restore --backup NAME --replace`. To keep the new one: \
         (1) kubectl rollout restart deployment --namespace {NAMESPACE}; \
         (2) when that is done, recreate the pods of {namespaces}{more}; (3) have each peer remove this \
         region, and join them again; (4) repeat the changes that were not made with kubectl"
    );
    let seen = seen + ", which started with other roots, as when a region is created again";
    Some(InstallFinding::new(CheckSeverity::Fault, "connections", seen, next))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::finding::testing::*, *};

    #[test]
    fn only_a_disconnected_pod_that_had_time_or_has_other_roots_is_reported() {
        let pem = |root: &str| format!("-----BEGIN CERTIFICATE-----\n{root}\n-----END CERTIFICATE-----");
        let mut trust = RegionTrust::from_keys(|_| Some("eu".to_owned())).unwrap();
        trust.roots = format!("{}\n{}\n", pem("next"), pem("current"));
        let id = WorkloadId::for_pod(&trust.cluster, &"shop".parse().unwrap(), "web");
        let own = format!("proxy/{id}");

        for (root, age_ms, subscriber, advice) in [
            ("current", 60_000, own.as_str(), None),
            ("rotated", 60_000, own.as_str(), None),
            ("current", 1_000, "controller", None),
            ("current", 60_000, "controller", Some("kubectl")),
            ("lost", 1_000, "controller", Some("to")),
        ] {
            let args = [
                "--set=workload.pod=web".to_owned(),
                format!("--set=identity.anchors={}", pem(root)),
            ];
            let state = json!({"running": {"startedAt": "1970-01-01T00:00:00Z"}});
            let pod = parse_test_object(json!({
                "metadata": {"name": "web", "namespace": "shop"},
                "spec": {"initContainers": [{"name": "isthmus-proxy", "args": args}]},
                "status": {"initContainerStatuses": [{"name": "isthmus-proxy", "state": state}]},
            }));
            let expected = Vec::from_iter(expect_subscriber(&pod, &trust, Timestamp(age_ms)));
            let found = report_missing(&expected, &[subscriber]);
            assert_eq!(
                found.as_ref().and_then(|it| it.next.split(' ').next()),
                advice,
                "{root} {age_ms}"
            );
        }
    }
}
