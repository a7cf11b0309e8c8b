//! Tests of a client whose view lists endpoints that have been replaced.

use std::{sync::atomic::Ordering, time::Duration};

use mesh::model::{CatalogResource, Endpoint, EndpointId};
use serde_json::json;

use crate::outbound::egress::pods::connect_to_pod;
use crate::testing::{ProxyTestMesh, TestWorkload, send_raw_request, send_test_get};

/// Starts the endpoint `ep-new` of `pay.shop`. The client's view has `ep-old`, version `v1`, in its place.
async fn start_replacement(world: &mut ProxyTestMesh, region: &str, account: &str) -> TestWorkload {
    let application = world.start_application("replacement").await;
    let workload = world.start_workload("ep-new", "pay.shop", region, application);
    *world.resources.last_mut().unwrap() = CatalogResource::from(Endpoint {
        id: EndpointId::parse("ep-old").unwrap(),
        labels: [("version", "v1")].into_iter().collect(),
        identity: world.regions[region].id(account),
        ..workload.endpoint.clone()
    });
    if region != "eu" {
        let gateway = world.start_gateway(vec![workload.endpoint.clone()]).await;
        world.add_gateway("gw", region, gateway.address);
    }
    workload
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_endpoint_falls_back_at_a_gateway_and_at_an_inbound_proxy() {
    for region in ["us", "eu"] {
        let mut world = ProxyTestMesh::new();
        let _workload = start_replacement(&mut world, region, "pay").await;
        let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
        let response = send_test_get(client.address(), "pay.shop", "/").await;
        assert_eq!(
            (response.status, response.body.as_str()),
            (200, "replacement"),
            "{region}"
        );
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fallback_ends_soon_after_the_gateway_learns_of_the_endpoint() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_application("removed").await;
    let removed = world.start_workload("ep-old", "pay.shop", "us", application);
    world.resources.pop();
    let application = world.start_application("added").await;
    let added = world.start_workload("ep-new", "pay.shop", "us", application);
    let gateway = world.start_gateway(vec![removed.endpoint.clone()]).await;
    world.add_gateway("gw", "us", gateway.address);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.body, "removed");

    gateway.endpoints.send_replace(vec![added.endpoint.clone()]);
    // The longest time for which a first fallback connection takes requests.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.body, "added");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn fallback_requires_the_identity_of_the_listed_endpoint() {
    let mut world = ProxyTestMesh::new();
    let workload = start_replacement(&mut world, "us", "other").await;
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    assert_eq!(send_test_get(client.address(), "pay.shop", "/").await.status, 503);
    assert_eq!(workload.application.requests.load(Ordering::Relaxed), 0);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn subset_neither_falls_back_nor_shares_a_fallback_connection() {
    let mut world = ProxyTestMesh::new();
    let workload = start_replacement(&mut world, "us", "pay").await;
    let subsets = json!({"host": "pay", "subsets": [{"name": "v1", "labels": {"version": "v1"}}]});
    let routes = json!({"hosts": ["pay"], "http": [
        {"match": [{"uri": {"exact": "/v1"}}], "route": [{"destination": {"host": "pay", "subset": "v1"}}]},
        {"route": [{"destination": {"host": "pay"}}]},
    ]});
    world.put_object("networking.istio.io/v1", "DestinationRule", "pay", &subsets);
    world.put_object("networking.istio.io/v1", "VirtualService", "pay", &routes);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    for (path, status) in [("/", 200), ("/v1", 503), ("/", 200), ("/v1", 503)] {
        assert_eq!(
            send_test_get(client.address(), "pay.shop", path).await.status,
            status,
            "{path}"
        );
    }
    assert_eq!(workload.application.requests.load(Ordering::Relaxed), 2);
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn single_pod_does_not_fall_back() {
    let mut world = ProxyTestMesh::new();
    let workload = start_replacement(&mut world, "eu", "pay").await;
    for resource in &mut world.resources {
        if let CatalogResource::Service(service) = resource {
            service.headless = true;
        }
    }
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let pods = &client.workers[0].egress.pods;
    let pod = pods
        .find(&world.views.load(), (workload.endpoint.address, 80).into())
        .unwrap();
    let error = connect_to_pod(&client.shared, pods, &pod).await.err().unwrap();
    assert!(error.to_string().contains("unrecognized name"), "{error}");
    world.tasks.shutdown().trigger();
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_connection_falls_back() {
    let mut world = ProxyTestMesh::new();
    let application = world.start_scripted_application("pong", 1).await;
    let workload = world.start_workload("ep-new", "db.shop", "us", application);
    *world.resources.last_mut().unwrap() = CatalogResource::from(Endpoint {
        id: EndpointId::parse("ep-old").unwrap(),
        ..workload.endpoint.clone()
    });
    let gateway = world.start_gateway(vec![workload.endpoint.clone()]).await;
    world.add_gateway("gw", "us", gateway.address);
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    // The application closes at the byte after its one request.
    let request = "CONNECT db.shop:5432 HTTP/1.1\r\nHost: db.shop:5432\r\n\r\nping\r\n\r\n.";
    let response = send_raw_request(client.address(), request).await;
    assert!(response.ends_with("\r\n\r\npong"), "{response}");
    world.tasks.shutdown().trigger();
}
