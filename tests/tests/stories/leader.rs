//! Losing the leader causes an election, but loses no write.

use tests::{TestFederation, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_after_leader_loss() {
    let world = TestFederation::start_registry("west", 3).await;
    let region = world.west_region();
    region
        .connect_admin()
        .await
        .set_tenant("before", 1.0, 1.0)
        .await
        .unwrap();
    let lost = region.node(region.connect_admin().await.wait_for_leader().await.id);
    lost.part.kill().await;

    eventually("a write is acknowledged without the old leader", async || {
        region
            .connect_admin()
            .await
            .set_tenant("after", 1.0, 1.0)
            .await
            .map(drop)
    })
    .await;
    let names = |rows: Vec<proto::admin::v1::TenantRow>| -> Vec<String> {
        rows.into_iter()
            .filter_map(|row| row.tenant)
            .map(|tenant| tenant.id)
            .collect()
    };
    let tenants = names(region.connect_admin().await.list_tenants().await.unwrap());
    assert_eq!(tenants, ["after", "before"]);
    eventually("status warns about the lost node", async || {
        let warnings = region.connect_admin().await.region_status().await?.warnings;
        let of_it = format!("node {} ", lost.number);
        if warnings.iter().any(|warning| warning.contains(&of_it)) {
            Ok(())
        } else {
            Err(format!("{warnings:?}"))
        }
    })
    .await;

    lost.part.start().await;
    let tenants = names(region.connect_admin_to(&lost).await.list_tenants().await.unwrap());
    assert_eq!(tenants, ["after", "before"], "the old leader has caught up");
}
