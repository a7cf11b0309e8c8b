//! Scenario: the Raft leader is killed, and writes resume once a new one is elected.

use std::time::Duration;

use lab::{LabNode, LabRegion, set_tenant};
use mesh::runtime::clock;

use super::ScenarioRunner;
use crate::{
    cmd::monitor::status::fetch_status,
    failure::{CliError, CliResult},
};

/// Deadline for writes to resume. An election takes about a second, and a busy machine may need two elections.
const WRITES_WITHIN: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(20);

pub(super) async fn kill_leader(runner: &mut ScenarioRunner<'_>) -> CliResult {
    let Some(region) = runner.lab.regions.get(1) else {
        return Ok(());
    };
    let (name, leader) = (region.name.clone(), find_leader(region).await?);
    let text = format!("kill -9 of {name}'s Raft leader; writes continue");
    runner.display.begin_scenario("leader-killed", &text);
    let begun = clock::now();
    let region = runner.lab.region(&name)?;
    region.nodes[leader].process.kill().await;
    let died = region.nodes[leader].process.name.clone();
    let resumed = loop {
        // Reconnect each time: the last connection may have been to the killed node.
        if try_registry_write(region).await.is_ok() {
            break begun.elapsed();
        }
        if begun.elapsed() > WRITES_WITHIN * 3 {
            return Err(CliError::failed(format!("no write in {name} after {died} was killed")));
        }
        tokio::time::sleep(RETRY).await;
    };
    runner.sleep_scaled(5).await?;
    // The restarted node catches up from its log.
    runner.lab.region(&name)?.restart().await?;
    let until = runner.wait_for_pending_requests().await;
    let figures = runner.record_result("leader-killed", begun..until, Some(resumed));
    let text = format!("leader-killed: no write for {resumed:?}");
    runner.check_guarantee(resumed < WRITES_WITHIN, text);
    runner.require_no_failures("leader-killed", &figures);
    Ok(())
}

async fn try_registry_write(region: &LabRegion) -> CliResult {
    set_tenant(&region.admin().await?, "initech", 100.0).await
}

/// Returns the index of the region's Raft leader.
async fn find_leader(region: &LabRegion) -> CliResult<usize> {
    let status = fetch_status(&region.admin().await?).await?;
    let leader = status.nodes.iter().find(|node| node.leader);
    let is_leader = |node: &LabNode| leader.is_some_and(|leader| leader.api_address == node.api.to_string());
    let position = region.nodes.iter().position(is_leader);
    position.ok_or_else(|| CliError::failed(format!("{} has no leader among its nodes", region.name)))
}
