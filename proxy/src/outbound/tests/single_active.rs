//! Connections to the cluster IP of a single-active service never go to kube-proxy.

use std::{net::SocketAddr, sync::Arc};

use futures_util::FutureExt;
use mesh::{
    model::{CatalogResource, EndpointCoverage, Protocol},
    rules::ServiceSelectorSpec,
};
use serde_json::{Value, json};

use crate::{
    outbound::accept::original_dst::{find_original_route, should_pass_through},
    testing::ProxyTestMesh,
};

/// Adds a Service whose pod has not registered, or no longer is. Returns its address.
fn add_selector(world: &mut ProxyTestMesh, name: &str) -> SocketAddr {
    let spec = json!({"selector": {"role": "primary"}, "accounts": ["db"], "ports": [{"port": 5432}], "cluster": "eu", "clusterIPs": ["192.0.2.1"]});
    world.put_object("isthmus.dev/v1", "ServiceSelector", name, &spec);
    let Some(CatalogResource::Object(object)) = world.resources.last_mut() else {
        panic!("no ServiceSelector")
    };
    let mut body: Value = serde_json::from_str(&object.body).unwrap();
    body["metadata"]["annotations"][ServiceSelectorSpec::SINGLE_ACTIVE_ANNOTATION] = "true".into();
    object.body = body.to_string().into();
    ([192, 0, 2, 1], 5432).into()
}

#[tokio::test]
async fn first_connection_waits_without_endpoints_and_fails_if_they_are_unknown() {
    for (origin, is_loaded) in [("eu", true), ("us", true), ("eu", false)] {
        let mut world = ProxyTestMesh::new();
        for resource in &mut world.resources {
            if let CatalogResource::Service(service) = resource {
                service.origins = vec![origin.parse().unwrap()];
            }
        }
        if !is_loaded {
            world.coverage = EndpointCoverage::Of(Arc::default());
        }
        let to = add_selector(&mut world, "db");
        let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
        let (_, found) = find_original_route(&client.workers[0].local, to).await;
        assert!(!should_pass_through(&client.shared, to, &found), "{origin} {is_loaded}");
        assert_eq!(found.is_ok_and(|it| it.load().active.is_some()), is_loaded, "{origin}");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test]
async fn connection_waits_for_a_service_that_is_not_in_the_catalog() {
    let mut world = ProxyTestMesh::new();
    let to = add_selector(&mut world, "ledger");
    let client = world.start_client_proxy(ProxyTestMesh::outbound_config());
    let local = &client.workers[0].local;
    let unknown = local.find_route(&to.to_string()).await;
    assert!(unknown.is_err() && !should_pass_through(&client.shared, to, &unknown));

    let mut lookup = Box::pin(find_original_route(local, to));
    assert!(lookup.as_mut().now_or_never().is_none());
    world.add_service("ledger.shop", 5432, Protocol::Tcp);
    world.publish_catalog_view();
    assert!(lookup.await.1.is_ok());
    world.tasks.shutdown().trigger();
}
