//! Stories in which the mesh's own components change or fail under traffic.

use admin_client::failure::CliResult;

use crate::kind::{command::sleep_seconds, story::StoryRun};

const REGISTRY: &str = "statefulset/isthmus-registry";
const DELETE_REGISTRY_PODS: &str = "delete pod --selector app.kubernetes.io/name=isthmus-registry";

/// Rotates the root certificate in the servers' cluster.
pub(super) fn rotate_root(story: &StoryRun<'_>) -> CliResult {
    let there = story.there();
    let load = story.here().web().start("orders.shop", 200, 30)?;
    sleep_seconds(2);
    there.isthmus("ca rotate").run()?;
    let report = load.finish()?;
    let status = there.isthmus("ca status").run()?;
    let rotation = status.lines().find_map(|line| line.strip_prefix("root rotation: "));
    let what = format!("{there} gets a new root ({})", rotation.unwrap_or_default());
    story.expect_no_failures(&what, &report);
    Ok(())
}

/// Restarts every mesh component and the servers, as an upgrade does.
pub(super) fn restart_everything(story: &StoryRun<'_>) -> CliResult {
    let mut load = story.start_load(story.here().web(), "orders.shop", 200)?;
    for cluster in story.clusters {
        let system = cluster.system();
        system
            .kubectl("rollout restart deployment,statefulset,daemonset")
            .run()?;
        system.wait_for_rollouts()?;
        system.wait_for_terminating_pods()?;
    }
    story.there().shop().roll("orders")?;
    story.expect_no_new_failures("everything starts again, one after the other", &mut load)
}

pub(super) fn delete_registry_pods(story: &StoryRun<'_>) -> CliResult {
    let (here, system) = (story.here(), story.here().system());
    let mut load = story.start_load(here.web(), "pay.shop", 200)?;
    system.kubectl(DELETE_REGISTRY_PODS).run()?;
    system.wait_for_pods(&["isthmus-registry-0"])?;
    system.wait_for_rollout(REGISTRY)?;
    story.expect_no_new_failures("all registry pods are deleted", &mut load)?;
    here.isthmus("status").run().map(drop)
}

/// The registry grows to three nodes, loses a volume, then all pods, and shrinks again. It must accept a write after
/// each step.
pub(super) fn grow_and_shrink_registry(story: &StoryRun<'_>) -> CliResult {
    let (here, system) = (story.here(), story.here().system());
    let settle = || {
        // The StatefulSet's status takes a moment to show that a pod is gone.
        sleep_seconds(3);
        system.wait_for_rollout(REGISTRY)?;
        here.isthmus("--timeout 30s export pay.shop --to all").run().map(drop)
    };
    let usual = here.read_settings()?;
    let (cluster, restored) = (here.clone(), usual.clone());
    story.defer(move || cluster.install(&restored));

    let mut load = story.start_load(here.web(), "pay.shop", 50)?;
    here.install(&usual.with_value("registry.replicas=3"))?;
    settle()?;
    let lose_volume = "delete persistentvolumeclaim/data-isthmus-registry-1 pod/isthmus-registry-1";
    system.kubectl(lose_volume).run()?;
    settle()?;
    system.kubectl(DELETE_REGISTRY_PODS).run()?;
    settle()?;
    here.install(&usual.with_value("registry.replicas=1"))?;
    let shrunk = "wait --for delete pod/isthmus-registry-1 pod/isthmus-registry-2 --timeout 120s";
    system.kubectl(shrunk).run()?;
    settle()?;
    story.expect_no_new_failures("three registry nodes lose a volume, then all pods", &mut load)
}
