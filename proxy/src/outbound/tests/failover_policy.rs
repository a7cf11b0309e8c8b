//! Tests of FailoverPolicy and `localityLbSetting` with live requests.

use std::sync::atomic::Ordering;

use serde_json::json;

use crate::testing::{ProxyTestMesh, eventually, send_test_get};

#[tokio::test(flavor = "multi_thread")]
async fn namespace_policy_stops_failover_on_a_route_in_use() {
    let mut world = ProxyTestMesh::new();
    let far = world.start_application("far").await;
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let call = async || send_test_get(caller.address(), "pay.shop", "/").await;
    assert_eq!(call().await.body, "far");

    world.put_object(
        "isthmus.dev/v1",
        "FailoverPolicy",
        "all",
        &json!({"deniedRegions": ["us"]}),
    );
    world.publish_catalog_view();
    eventually("requests fail", async || call().await.status == 503).await;
    let served = far.application.requests.load(Ordering::Relaxed);
    for _ in 0..10 {
        assert_eq!(call().await.status, 503);
    }
    assert_eq!(far.application.requests.load(Ordering::Relaxed), served);
    let body = call().await.body;
    assert!(body.contains("FailoverPolicy shop/all excludes region us"), "{body}");

    world.put_object(
        "isthmus.dev/v1",
        "FailoverPolicy",
        "all",
        &json!({"deniedRegions": ["ap"]}),
    );
    world.publish_catalog_view();
    eventually("us serves again", async || call().await.body == "far").await;
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn distribute_sends_its_share_to_another_region() {
    let mut world = ProxyTestMesh::new();
    let (near, far) = (
        world.start_application("near").await,
        world.start_application("far").await,
    );
    let _near = world.start_workload("ep-eu", "pay.shop", "eu", near);
    let far = world.start_workload("ep-us", "pay.shop", "us", far);
    let gateway = world.start_gateway(vec![far.endpoint.clone()]).await;
    world.add_gateway("gw-us", "us", gateway.address);
    let setting = json!({"distribute": [{"from": "eu/*", "to": {"eu/*": 70, "us/*": 30}}]});
    let rule = json!({"host": "pay", "trafficPolicy": {"loadBalancer": {"localityLbSetting": setting}}});
    world.put_object("networking.istio.io/v1", "DestinationRule", "pay", &rule);
    let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for _ in 0..500 {
        assert_eq!(send_test_get(caller.address(), "pay.shop", "/").await.status, 200);
    }
    // Each request is a random draw: 150 are expected, with a standard deviation of 10.
    let remote = far.application.requests.load(Ordering::Relaxed);
    assert!((90..=210).contains(&remote), "{remote} of 500");
    world.tasks.shutdown().trigger();
}
