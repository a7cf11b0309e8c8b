//! Stories in which the servers' cluster loses a node, or all of them.

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

use super::failover::FAILED_REQUESTS_MAX;
use crate::kind::{
    cluster::docker, command::sleep_seconds, fault::ClusterFault, load::RunningLoad, load_report::LoadReport,
    story::StoryRun,
};

/// Requests that are sent within this time may be in flight to a node that has just died.
const DETECTION_MS: i64 = 3000;

pub(super) fn drain_node(story: &StoryRun<'_>) -> CliResult {
    disturb_worker(story, 0, |node| {
        let there = story.there();
        let cluster = there.clone();
        story.defer(move || cluster.system().wait_for_rollouts());
        story.defer_command(there.kubectl("uncordon").arg(node));
        let drain = there.kubectl("drain --ignore-daemonsets --delete-emptydir-data --timeout 180s");
        drain.arg(node).run()?;
        there.shop().wait_for_rollouts()
    })
}

pub(super) fn kill_node(story: &StoryRun<'_>) -> CliResult {
    disturb_worker(story, FAILED_REQUESTS_MAX, |node| {
        defer_healing(story);
        docker("kill").arg(node).run()?;
        // Until then, Kubernetes lists the node's pods as ready.
        let noticed = format!("wait node/{node} --for condition=Ready=Unknown --timeout 180s");
        story.there().kubectl(&noticed).run().map(drop)
    })
}

/// Disturbs a worker that has a server, a gateway and no client, while clients in its own cluster and in another call `orders`.
fn disturb_worker(story: &StoryRun<'_>, failed_max: u64, disturb: impl FnOnce(&str) -> CliResult) -> CliResult {
    let (there, callers) = (story.there(), [story.here(), story.there()]);
    if !there.read_settings()?.is_highly_available {
        story.skip("needs several nodes; run isthmus kind up --ha");
        return Ok(());
    }
    // Spreads the servers over all nodes again.
    there.shop().replace_pods("orders")?;
    let pods = there.shop().list_pods()?;
    let has = |node: &str, prefix| pods.iter().any(|pod| pod.node == node && pod.name.starts_with(prefix));
    let mut workers = there.list_nodes()?.into_iter().skip(1);
    let node = workers.find(|node| has(node, "orders-") && !has(node, "web-"));
    let node = node.ok_or_else(|| CliError::failed(format!("no worker of {there} has orders without web")))?;
    place_gateway_on(story, &node)?;

    let loads = callers
        .iter()
        .map(|cluster| story.start_load(cluster.web(), "orders.shop", 100));
    let loads: Vec<RunningLoad> = loads.collect::<CliResult<_>>()?;
    sleep_seconds(2);
    let began = clock::wall().0;
    disturb(&node)?;
    sleep_seconds(5);
    for (cluster, mut load) in callers.iter().zip(loads) {
        let report = load.take_report()?;
        story.verdict(
            report.failed() <= failed_max && report.failed_after(began + DETECTION_MS) == 0,
            &format!("{cluster} calls orders, which loses {node}: {report}"),
        );
    }
    there
        .isthmus("--timeout 30s export orders.shop --to all")
        .run()
        .map(drop)
}

/// Leaves one of the two gateways on `node`, wherever the scheduler has put them.
fn place_gateway_on(story: &StoryRun<'_>, node: &str) -> CliResult {
    let (there, system) = (story.there(), story.there().system());
    system.wait_for_terminating_pods()?;
    let pods = system.list_pods()?;
    let gateways = pods.iter().filter(|pod| pod.name.starts_with("isthmus-gateway-"));
    let (on_node, elsewhere): (Vec<_>, Vec<_>) = gateways.partition(|pod| pod.node == node);
    let (moved, closed_nodes) = match (on_node.first(), elsewhere.first()) {
        (None, Some(pod)) => (pod, format!("kubernetes.io/hostname!={node}")),
        (Some(pod), None) => (pod, format!("kubernetes.io/hostname={node}")),
        _ => return Ok(()),
    };

    let on_closed_nodes = |verb| there.kubectl(verb).arg("--selector").arg(&closed_nodes);
    story.defer_command(on_closed_nodes("uncordon"));
    on_closed_nodes("cordon").run()?;
    system.kubectl("delete pod").arg(&moved.name).run()?;
    system.wait_for_rollout("deployment/isthmus-gateway")?;
    on_closed_nodes("uncordon").run().map(drop)
}

/// All nodes lose power, and the control plane starts last. The kubelets then start all pods at once, in any order.
pub(super) fn restart_cluster(story: &StoryRun<'_>) -> CliResult {
    let (here, there) = (story.here(), story.there());
    let mut load = story.start_load(here.web(), "pay.shop", 100)?;
    defer_healing(story);
    there.inject_fault(ClusterFault::Kill, &[])?;
    let started = clock::now();
    for node in there.list_nodes()?.iter().rev() {
        docker("start").arg(node).run()?;
    }
    there.heal(story.clusters)?;
    there.shop().wait_for_rollouts()?;
    for cluster in [there, here] {
        cluster.web().wait_for("orders.shop", LoadReport::is_clean)?;
    }
    let seconds = started.elapsed().as_secs();
    story.expect_no_new_failures(
        &format!("{there} restarts and serves again after {seconds} s; {here} calls pay"),
        &mut load,
    )
}

fn defer_healing(story: &StoryRun<'_>) {
    let (there, clusters) = (story.there().clone(), story.clusters.to_vec());
    story.defer(move || there.heal(&clusters));
}
