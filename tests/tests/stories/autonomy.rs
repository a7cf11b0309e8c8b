//! A region that loses its federation link keeps working, and so does cross-region traffic: imported endpoints are not
//! withdrawn.

use std::time::Duration;

use tests::{TestFederation, TestSidecarSpec, assert_stays_true, eventually};

/// How long the federation link stays down: longer than a lease and its grace period.
const OUTAGE: Duration = Duration::from_secs(22);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn federation_outage_keeps_endpoints_and_traffic() {
    let world = TestFederation::start_peered(["west", "east"]).await;
    let _far = world
        .east_region()
        .start_workload(TestSidecarSpec::http_server("far-1"))
        .await;
    let _near = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("near-1"))
        .await;
    world
        .east_region()
        .connect_admin()
        .await
        .export_service("far.shop", &[])
        .await;
    world
        .west_region()
        .connect_admin()
        .await
        .export_service("near.shop", &[])
        .await;
    let web = world
        .west_region()
        .start_client_sidecar(TestSidecarSpec::new("web"))
        .await;
    let back = world
        .east_region()
        .start_client_sidecar(TestSidecarSpec::new("back"))
        .await;
    web.wait_until_served_by("far.shop", "the far region", |name| name == "east-far-1")
        .await;
    back.wait_until_served_by("near.shop", "the far region", |name| name == "west-near-1")
        .await;

    world.east_region().first_node().part.stop().await;
    let admin = world.west_region().connect_admin().await;
    eventually("the peer is reported as disconnected", async || {
        let peer = admin.peer_status("east").await?;
        if peer.connected {
            Err("connected".to_owned())
        } else {
            Ok(())
        }
    })
    .await;
    let early = admin.peer_status("east").await.unwrap().age_ms.unwrap();
    assert_stays_true(OUTAGE, "calls across the regions", async || {
        let there = web.call_service("far.shop").await?;
        let here = back.call_service("near.shop").await?;
        if (there.as_str(), here.as_str()) == ("east-far-1", "west-near-1") {
            Ok(())
        } else {
            Err(there + &here)
        }
    })
    .await;
    assert_eq!(
        admin.list_endpoints("far.shop").await.len(),
        1,
        "silence withdraws nothing"
    );
    let peer = admin.peer_status("east").await.unwrap();
    let age = peer.age_ms.unwrap();
    assert!(
        age >= early + 3_000 && !peer.connected,
        "the age grows and is shown: {early} then {age}"
    );
    assert!(!peer.last_error.is_empty(), "the error is reported: {peer:?}");

    // The disconnected region still accepts local changes.
    admin.set_tenant("acme", 1.0, 1.0).await.unwrap();
    let _more = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("more-1"))
        .await;
    web.wait_until_served_by("more.shop", "what was registered while the peer was away", |name| {
        name == "west-more-1"
    })
    .await;

    world.east_region().first_node().part.start().await;
    world
        .west_region()
        .connect_admin()
        .await
        .export_service("more.shop", &[])
        .await;
    back.wait_until_served_by("more.shop", "news after the link healed", |name| name == "west-more-1")
        .await;
    eventually("the peer is back", async || {
        let peer = admin.peer_status("east").await?;
        if peer.connected { Ok(()) } else { Err(peer.last_error) }
    })
    .await;
}
