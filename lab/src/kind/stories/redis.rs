//! The story `redis`: a primary, a replica and three Sentinels under STRICT, in a `restricted` namespace.

use admin_client::failure::CliResult;
use mesh::runtime::clock;

use crate::kind::{manifest::include_manifest, story::StoryRun};

const REDIS: &str = include_manifest!("redis.yaml");
const NAMESPACE: &str = "lab-redis";
const SENTINELS: [&str; 3] = ["sentinel-0", "sentinel-1", "sentinel-2"];
const SENTINEL: &str = "redis-cli -p 26379 sentinel";

pub(super) fn fail_over(story: &StoryRun<'_>) -> CliResult {
    enable_cni(story)?;
    story.require_mutual_tls(NAMESPACE)?;
    let redis = story.create_namespace(NAMESPACE, REDIS)?;
    redis.wait_for_pods(&[&["redis-0", "redis-1", "plain"][..], &SENTINELS].concat())?;
    let (primary, replica) = (redis.find_pod_address("redis-0")?, redis.find_pod_address("redis-1")?);

    redis.wait_for_output(
        "sentinel-0",
        &format!("redis-cli -h {primary} set before written"),
        "OK",
    )?;
    redis.wait_for_output(
        "plain",
        &format!("redis-cli -h {primary} ping || echo refused"),
        "refused",
    )?;
    redis.wait_for_output("redis-1", "redis-cli get before", "written")?;
    redis.wait_for_output("redis-0", "redis-cli info replication", &format!("ip={replica},"))?;
    story.verdict(
        true,
        "in a restricted namespace under STRICT, the replica syncs and the primary sees its address",
    );

    // The delay is shortened once the primary is gone, so that a busy machine cannot cause the failover.
    let monitor = format!(
        "{SENTINEL} monitor main {primary} 6379 2; {SENTINEL} set main down-after-milliseconds 600000 failover-timeout 5000"
    );
    for pod in SENTINELS {
        redis.wait_for_output(pod, &monitor, "OK")?;
    }
    for pod in SENTINELS {
        redis.wait_for_output(pod, &format!("{SENTINEL} ckquorum main"), "OK 3 usable")?;
        redis.wait_for_output(pod, &format!("{SENTINEL} replicas main"), "master-link-status\nok")?;
    }
    let deleted = clock::now();
    redis.kubectl("delete pod redis-0").run()?;
    for pod in SENTINELS {
        redis.wait_for_output(pod, &format!("{SENTINEL} set main down-after-milliseconds 2000"), "OK")?;
    }
    let ask = "redis-cli -h sentinel -p 26379 sentinel get-master-addr-by-name main";
    redis.wait_for_output("sentinel-0", ask, &format!("{replica}\n"))?;
    redis.wait_for_output("sentinel-0", &format!("redis-cli -h {replica} set after written"), "OK")?;
    redis.wait_for_output("sentinel-0", &format!("redis-cli -h {replica} get before"), "written")?;
    let took = deleted.elapsed().as_secs();
    story.verdict(
        true,
        &format!("the primary is deleted; after {took} s Sentinel has promoted the replica, which takes writes"),
    );
    Ok(())
}

/// Turns the CNI plugin on until the story ends, as docs/guides/cni.md describes.
fn enable_cni(story: &StoryRun<'_>) -> CliResult {
    let usual = story.here().read_settings()?;
    if usual.has_cni() {
        return Ok(());
    }
    let (cluster, enabled) = (story.here().clone(), usual.with_value("cni.enabled=true"));
    story.defer(move || {
        cluster.reinstall(&usual)?;
        let agent = "daemonset/isthmus-cni serviceaccount/cni clusterrole/isthmus-cni clusterrolebinding/isthmus-cni";
        let delete = cluster
            .system()
            .kubectl("delete --ignore-not-found --cascade=foreground");
        delete.words(agent).run().map(drop)
    });
    story.here().reinstall(&enabled)
}
