//! Connections to the next region are opened before a failover needs them.

use std::sync::atomic::Ordering;

use serde_json::json;

use crate::{
    outbound::{OutboundConfig, OutboundProxy, maintenance::standby::StandbyConnections},
    testing::{ProxyTestMesh, TEST_TIMEOUT, TestWorkload, eventually, send_test_get},
};

/// Starts `pay.shop` in `eu` and `us`.
async fn start_regions(world: &mut ProxyTestMesh) -> (TestWorkload, TestWorkload) {
    let (near, far) = (
        world.start_application("near").await,
        world.start_application("far").await,
    );
    let near = world.start_workload("ep-eu", "pay.shop", "eu", near);
    (near, world.start_workload("ep-us", "pay.shop", "us", far))
}

async fn start_client(world: &mut ProxyTestMesh, warm_failover: bool) -> OutboundProxy {
    let client = world.start_client_proxy(OutboundConfig {
        warm_failover,
        connect_timeout: TEST_TIMEOUT,
        ..ProxyTestMesh::outbound_config()
    });
    assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.body, "near");
    client
}

/// Runs one round of warming, and returns the number of pools that it keeps connected.
fn warm_routes(client: &OutboundProxy) -> usize {
    let handles = client.shared.routes.all_route_handles();
    let used: Vec<_> = handles.iter().map(|handle| handle.load()).collect();
    StandbyConnections::default().keep_warm(&client.shared, &used).len()
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_uses_the_connection_that_was_opened_without_a_request() {
    let mut world = ProxyTestMesh::new();
    let (near, far) = start_regions(&mut world).await;
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let client = start_client(&mut world, true).await;
    eventually("both regions are connected", async || {
        assert_eq!(warm_routes(&client), 1);
        client.shared.routes.pools().iter().all(|pool| pool.open_count() == 1)
    })
    .await;
    assert_eq!(far.application.requests.load(Ordering::Relaxed), 0);
    near.tasks.shutdown().trigger();
    near.application.stop();
    let is_served_far = async || send_test_get(client.address(), "pay.shop", "/").await.body == "far";
    eventually("the other region serves", is_served_far).await;
    assert_eq!(gateway.connections.load(Ordering::Relaxed), 1);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_to_warm_ejects_nothing() {
    let mut world = ProxyTestMesh::new();
    let _workloads = start_regions(&mut world).await;
    let gateway = world.start_gateway(Vec::new()).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let client = start_client(&mut world, true).await;
    // An attempt connects twice: with and without the endpoint's ID.
    eventually("a second attempt starts", async || {
        warm_routes(&client);
        gateway.connections.load(Ordering::Relaxed) > 2
    })
    .await;
    let never_ejected = "isthmus_outbound_ejections_total{reason=\"unreachable\"} 0";
    assert!(world.metrics.render().contains(never_ejected));
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_warmed_if_turned_off_or_in_an_excluded_region() {
    for is_excluded in [false, true] {
        let mut world = ProxyTestMesh::new();
        let (_near, far) = start_regions(&mut world).await;
        let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
        world.add_gateway("gw-us", "us", gateway.address);
        if is_excluded {
            world.put_object(
                "isthmus.dev/v1",
                "FailoverPolicy",
                "all",
                &json!({"deniedRegions": ["us"]}),
            );
        }
        let client = start_client(&mut world, is_excluded).await;
        assert_eq!(warm_routes(&client), 0, "excluded: {is_excluded}");
        world.tasks.shutdown().trigger();
    }
}
