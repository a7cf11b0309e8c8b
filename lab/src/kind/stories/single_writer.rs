//! The story `writer`: the clients of two regions follow the role label of a service with one active endpoint.

use admin_client::failure::CliResult;
use mesh::runtime::clock;

use super::failover::FAILED_REQUESTS_MAX;
use crate::kind::{
    cluster::KindCluster, command::sleep_seconds, load_report::LoadReport, manifest::include_manifest, story::StoryRun,
};

const WRITER: &str = include_manifest!("writer.yaml");
/// The time from a promotion until the new primary serves all clients.
const SWITCH_MS_MAX: i64 = 3000;

pub(super) fn move_primary(story: &StoryRun<'_>) -> CliResult {
    let (old, new) = (story.here(), story.there());
    for cluster in [old, new] {
        story.apply(cluster, WRITER)?;
        cluster.shop().wait_for_pods(&["db"])?;
    }
    set_role(old, "primary")?;
    let mut loads = Vec::new();
    for cluster in [old, new] {
        cluster.web().wait_for("db.shop", |report| is_served_by(old, report))?;
        loads.push((cluster, story.start_load(cluster.web(), "db.shop", 50)?));
    }

    set_role(old, "standby")?;
    set_role(new, "primary")?;
    let promoted_at = clock::wall().0;
    sleep_seconds(8);
    for (cluster, load) in &mut loads {
        let report = load.take_report()?;
        let left = report.removal_ms(&old.region, promoted_at).unwrap_or(0);
        let took = left
            .max(report.arrival_ms(&new.region, promoted_at))
            .max(report.recovery_ms(promoted_at));
        story.timed_verdict(
            report.failed() <= FAILED_REQUESTS_MAX && report.current_backend() == Some(new.region.as_str()),
            took,
            SWITCH_MS_MAX,
            &report,
            &format!("the primary moves from {old} to {new}; {cluster} follows in {took} ms: {report}"),
        );
    }

    set_role(old, "primary")?;
    // Longer than the 10 s after which a second primary replaces one that it cannot reach.
    sleep_seconds(15);
    for (cluster, load) in &mut loads {
        let (open, fresh) = (load.take_report()?, cluster.web().call("db.shop", 50, 1)?);
        story.verdict(
            is_served_by(new, &open) && is_served_by(new, &fresh),
            &format!("{old} also claims the role; {cluster} stays with {new}: {open}; on new connections: {fresh}"),
        );
    }
    Ok(())
}

fn set_role(cluster: &KindCluster, role: &str) -> CliResult {
    let label = format!("label --overwrite pod db role={role}");
    cluster.shop().kubectl(&label).run().map(drop)
}

fn is_served_by(cluster: &KindCluster, report: &LoadReport) -> bool {
    report.is_clean() && report.responses_from(&cluster.region) == report.requests()
}
