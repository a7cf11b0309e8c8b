//! Stories in which the cluster that serves another cluster's clients breaks, and a third one takes over.

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

use crate::kind::{command::sleep_seconds, fault::ClusterFault, story::StoryRun};

/// Requests that were in flight when the cluster broke may fail.
pub(super) const FAILED_REQUESTS_MAX: u64 = 24;

pub(super) fn pause_serving_cluster(story: &StoryRun<'_>) -> CliResult {
    break_serving_cluster(story, ClusterFault::Pause, 3000)
}

pub(super) fn cut_serving_cluster(story: &StoryRun<'_>) -> CliResult {
    break_serving_cluster(story, ClusterFault::Cut, 3000)
}

pub(super) fn kill_serving_cluster(story: &StoryRun<'_>) -> CliResult {
    break_serving_cluster(story, ClusterFault::Kill, 1000)
}

fn break_serving_cluster(story: &StoryRun<'_>, fault: ClusterFault, recovery_ms_max: i64) -> CliResult {
    story.remove_pods("pay", 2)?;
    // A region that has just recovered gets no requests yet.
    sleep_seconds(20);
    let load = story.here().web().start("pay.shop", 200, 25)?;
    sleep_seconds(4);
    let before = load.peek();
    let mut others = story.clusters[1..].iter();
    let victim = others.find(|cluster| before.current_backend() == Some(&cluster.region));
    let victim = victim.ok_or_else(|| CliError::failed(format!("no other region serves pay: {before}")))?;
    let (healed, clusters) = (victim.clone(), story.clusters.to_vec());
    story.defer(move || healed.heal(&clusters));

    let commands = victim.prepare_fault(fault, story.clusters)?;
    let broken_at = clock::wall().0;
    commands.into_iter().try_for_each(|command| command.run().map(drop))?;
    let report = load.finish()?;
    let took = report.recovery_ms(broken_at);
    story.timed_verdict(
        report.failed() <= FAILED_REQUESTS_MAX,
        took,
        recovery_ms_max,
        &report,
        &format!("{victim}: {fault}; callers noticed it for {took} ms: {report}"),
    );
    Ok(())
}
