//! The registry runs a drill: it outlasts a SIGKILL of the leader, ends by itself when all nodes are killed, and its
//! report survives a restart.

use std::time::Duration;

use lab::{LabRegion, LabSpec, LocalFederation};
use mesh::runtime::clock;
use proto::admin::v1 as pb;
use serde_json::json;
use tests::{AdminResult, TestOperator, eventually, find_isthmus_binary};

/// The lease of a region's evacuation drill.
const LEASE: Duration = Duration::from_secs(10);

async fn connect(region: &LabRegion) -> AdminResult<TestOperator> {
    region
        .admin()
        .await
        .map(TestOperator::new)
        .map_err(|error| error.to_string())
}

async fn fetch_run(region: &LabRegion, id: &str) -> AdminResult<pb::DrillRun> {
    let (admin, request) = (connect(region).await?, pb::GetDrillRunRequest { id: id.to_owned() });
    admin
        .call_rpc(|mut admin| async move { admin.get_drill_run(request).await })
        .await
}

async fn wait_for_run(region: &LabRegion, id: &str, what: &str, is_expected: impl Fn(&pb::DrillRun) -> bool) {
    eventually(what, async || {
        let run = fetch_run(region, id).await?;
        if is_expected(&run) {
            Ok(())
        } else {
            Err(format!("{run:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "real time"]
async fn drill_outlasts_its_leader_and_ends_by_itself_without_a_registry() {
    let dir = tempfile::tempdir().unwrap();
    let spec = LabSpec {
        regions: vec!["west".to_owned()],
        workloads: 0,
        callers: Vec::new(),
        log: "warn".to_owned(),
        ..LabSpec::three_regions(find_isthmus_binary())
    };
    let mut lab = LocalFederation::plan(&dir.path().join("lab"), &spec).unwrap();
    lab.bootstrap(|_| {}).await.unwrap();
    let region = &mut lab.regions[0];
    let admin = connect(region).await.unwrap();
    let drill = json!({"region": "west", "for": "5m", "noGuards": true});
    let request = pb::RunDrillRequest {
        spec: Some(mesh::rules::drill::parse_drill_spec(&drill).unwrap()),
        ..pb::RunDrillRequest::default()
    };
    let started = admin.call_rpc(|mut admin| async move { admin.run_drill(request).await });
    let id = started.await.unwrap().id;

    let status = admin.region_status().await.unwrap();
    assert!(status.warnings.iter().any(|it| it.contains(&id)), "{status:?}");
    let leader = admin.wait_for_leader().await;
    let leader = region
        .nodes
        .iter_mut()
        .find(|node| node.api.to_string() == leader.api_address);
    leader.unwrap().process.kill().await;
    wait_for_run(region, &id, "a new leader continues the drill", |run| {
        run.ended_at_ms == 0 && run.timeline.iter().any(|event| event.text.contains("leader changed"))
    })
    .await;

    region.kill().await;
    let killed_at = clock::wall();
    // The lease can only run out in real time.
    tokio::time::sleep(LEASE).await;
    region.restart().await.unwrap();
    wait_for_run(region, &id, "the drill has its verdict", |run| run.verdict.is_some()).await;
    let report = fetch_run(region, &id).await.unwrap();
    let cause = &report.verdict.as_ref().unwrap().cause;
    assert_eq!([&report.outcome, cause], ["INCONCLUSIVE", "registry-unavailable"]);
    assert!(
        report.ended_at_ms <= killed_at.plus(LEASE).0,
        "it ended with its lease, not at the restart"
    );
    let warnings = connect(region).await.unwrap().region_status().await.unwrap().warnings;
    assert!(!warnings.iter().any(|it| it.contains(&id)), "{warnings:?}");

    region.kill().await;
    region.restart().await.unwrap();
    wait_for_run(region, &id, "the report is unchanged", |run| *run == report).await;
    lab.kill_all().await;
}
