//! The story `uninstall`: follows docs/guides/kubernetes.md, while a pod without a sidecar calls pods whose sidecars
//! are being removed.

use admin_client::failure::{CliError, CliResult};

use crate::kind::{
    cluster::KindCluster,
    command::{retry, sleep_seconds},
    manifest::include_manifest,
    namespace::EFFECT_TIMEOUT,
    story::StoryRun,
};

const PRE_STOP_PATCH: &str = include_manifest!("pre-stop.patch.yaml");
const CLUSTER_SCOPED_KINDS: &str = "namespaces,customresourcedefinitions,clusterroles,clusterrolebindings,\
                                    mutatingwebhookconfigurations,validatingwebhookconfigurations";
const VOLUME_AND_POD_FORMAT: &str = "jsonpath={range .items[*]}{.kind}/{.metadata.name} {.spec.claimRef.namespace} \
                                     {.spec.initContainers[*].name} {.spec.persistentVolumeReclaimPolicy}{\"\\n\"}{end}";

pub(super) fn remove_isthmus(story: &StoryRun<'_>) -> CliResult {
    let (here, shop) = (story.here(), story.here().shop());
    let settings = here.read_settings()?;
    shop.kubectl("patch deployment pay --patch").arg(PRE_STOP_PATCH).run()?;
    shop.wait_for_rollout("deployment/pay")?;
    shop.wait_for_terminating_pods()?;
    let mut load = story.start_load(here.plain_caller(), "pay.shop.svc.cluster.local", 100)?;
    sleep_seconds(2);

    here.kubectl("label namespace shop isthmus.dev/inject-").run()?;
    shop.kubectl("rollout restart deployment").run()?;
    shop.wait_for_rollouts()?;
    let objects = here.kubectl("delete peers.isthmus.dev,tenants.isthmus.dev --all --timeout 60s");
    objects.run()?;
    here.remove_ingress()?;
    here.uninstall(&settings)?;
    for other in &story.clusters[1..] {
        other.isthmus("peer remove").arg(&here.region).run()?;
    }
    // Kubernetes deletes volumes and orphaned objects asynchronously.
    let removal = retry(EFFECT_TIMEOUT, || match list_leftovers(here)?.join(" ") {
        left if left.is_empty() => Ok(()),
        left => Err(CliError::failed(left)),
    });
    let left = removal
        .as_ref()
        .map_or_else(ToString::to_string, |()| "nothing".to_owned());
    let report = load.take_report()?;
    story.verdict(
        removal.is_ok() && report.is_clean(),
        &format!("Isthmus is removed from {here}, left: {left}; {report}"),
    );
    Ok(())
}

fn list_leftovers(cluster: &KindCluster) -> CliResult<Vec<String>> {
    let names = cluster.kubectl("get --output name").arg(CLUSTER_SCOPED_KINDS).run()?;
    let managed = "get services,endpointslices --all-namespaces --selector isthmus.dev/managed-by --output name";
    let managed = cluster.kubectl(managed).run()?;
    let users = cluster.kubectl("get persistentvolumes,pods --all-namespaces --output");
    let users = users.arg(VOLUME_AND_POD_FORMAT).run()?;
    Ok(select_leftovers(&names, &managed, &users))
}

/// Picks Isthmus's objects from the three listings. Ignores volumes that the cluster is configured to retain.
fn select_leftovers(names: &str, managed: &str, volumes_and_pods: &str) -> Vec<String> {
    let is_ours = |name: &&str| name.contains("isthmus") || name.contains("multicluster");
    let uses_ours = |line: &&str| line.contains(" isthmus") && !line.ends_with(" Retain");
    let users = volumes_and_pods.lines().filter(uses_ours);
    let users = users.filter_map(|line| line.split(' ').next());
    let all = names.lines().filter(is_ours).chain(managed.lines()).chain(users);
    all.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftovers_exclude_retained_volumes_and_the_clusters_own_pods() {
        let volumes_and_pods = "PersistentVolume/a isthmus-system  Delete\nPersistentVolume/b isthmus-system  Retain\n\
                                Pod/etcd-isthmus-eu-control-plane   \nPod/pay  isthmus-capture isthmus-proxy";
        assert_eq!(
            select_leftovers(
                "namespace/shop\nnamespace/isthmus-system",
                "service/x",
                volumes_and_pods
            ),
            ["namespace/isthmus-system", "service/x", "PersistentVolume/a", "Pod/pay"]
        );
    }
}
