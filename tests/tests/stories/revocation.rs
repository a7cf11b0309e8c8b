//! A revocation's confirmation covers the proxies of every node.

use tests::{TestFederation, TestSidecarSpec, eventually, run_isthmus};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_revokes_and_reports_a_node_that_cannot_confirm() {
    let world = TestFederation::start_registries([("west", 1)]).await;
    let region = world.west_region();
    let revoked = region.start_workload(TestSidecarSpec::http_server("pay-1")).await;
    let _other = region.start_workload(TestSidecarSpec::http_server("pay-2")).await;
    let (follower, third) = (region.add_node().await, region.add_node().await);
    let (address, credentials) = (follower.api.to_string(), region.node_dir(1).join("operator"));
    let revoke = || {
        let credentials = credentials.to_str().unwrap();
        let output = run_isthmus([
            "--registry",
            &address,
            "--credentials",
            credentials,
            "revoke",
            "workload",
            &revoked.id,
        ]);
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        )
    };
    eventually("all nodes confirm", async || revoke().0 == Some(0)).await;

    third.part.kill().await;
    let warning = format!("node {} did not report", third.api);
    eventually(
        &warning,
        async || matches!(revoke(), (Some(1), text) if text.contains(&warning)),
    )
    .await;
}
