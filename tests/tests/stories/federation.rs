//! Federation keeps working through a leader loss, a forced resync and a root CA rotation.

use proto::admin::v1 as pb;
use tests::{InProcessRegion, TestFederation, eventually};

/// Checks that a tenant, which is replicated to every peer, has reached `region`.
async fn has_tenant(region: &InProcessRegion, tenant: &str) -> Result<(), String> {
    let rows = region.connect_admin().await.list_tenants().await?;
    let known = rows
        .iter()
        .filter_map(|row| row.tenant.as_ref())
        .any(|known| known.id == tenant);
    if known {
        Ok(())
    } else {
        Err(format!("{} tenants", rows.len()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn updates_reach_peer_after_leader_loss() {
    let world = TestFederation::start_registries([("west", 3), ("east", 1)]).await;
    let (west, east) = (world.west_region(), world.east_region());
    west.connect_admin().await.set_tenant("first", 1.0, 1.0).await.unwrap();
    eventually("the first update arrives", async || has_tenant(east, "first").await).await;
    let leader = west.connect_admin().await.wait_for_leader().await;
    west.node(leader.id).part.kill().await;
    eventually("a write without the old leader", async || {
        west.connect_admin()
            .await
            .set_tenant("second", 1.0, 1.0)
            .await
            .map(drop)
    })
    .await;
    eventually("an update from the new leader arrives", async || {
        has_tenant(east, "second").await
    })
    .await;
    eventually("the other way round", async || {
        east.connect_admin().await.set_tenant("third", 1.0, 1.0).await?;
        has_tenant(west, "third").await
    })
    .await;
    let peer = east.connect_admin().await.peer_status("west").await.unwrap();
    assert_eq!(peer.divergence, "", "what came through two leaders is what they show");

    // A repair makes the importing region fetch a new snapshot of the peer's exports.
    eventually("a repair is accepted", async || {
        let request = pb::RepairPeerRequest {
            region: "west".to_owned(),
        };
        let admin = east.connect_admin().await;
        admin
            .call_rpc(|mut admin| async move { admin.repair_peer(request).await })
            .await
            .map(drop)
    })
    .await;
    west.connect_admin().await.set_tenant("fourth", 1.0, 1.0).await.unwrap();
    eventually("an update arrives after the repair", async || {
        has_tenant(east, "fourth").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_root_ca_reaches_peers_before_it_issues_certificates() {
    let world = TestFederation::start_registries([("west", 1), ("east", 1)]).await;
    let (west, east) = (world.west_region(), world.east_region());
    eventually("a root rotation starts", async || {
        let request = pb::RotateAuthorityRequest {};
        let admin = west.connect_admin().await;
        admin
            .call_rpc(|mut admin| async move { admin.rotate_authority(request).await })
            .await
            .map(drop)
    })
    .await;
    let authority = async || {
        let admin = west.connect_admin().await;
        let options = pb::ReadOptions::default();
        admin
            .call_rpc(|mut admin| async move { admin.get_authority(options).await })
            .await
    };
    eventually("the new anchor is published", async || {
        let status = authority().await?;
        if status.stage == "published" && status.anchors == 2 && status.waits_for.is_empty() {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;
    let again = pb::RotateAuthorityRequest {};
    let admin = west.connect_admin().await;
    let refused = admin
        .call_rpc(|mut admin| async move { admin.rotate_authority(again).await })
        .await;
    assert!(refused.unwrap_err().contains("in progress"), "one at a time");
    // The peer still trusts this region.
    west.connect_admin().await.set_tenant("later", 1.0, 1.0).await.unwrap();
    eventually("an update arrives during the rotation", async || {
        has_tenant(east, "later").await
    })
    .await;
}
