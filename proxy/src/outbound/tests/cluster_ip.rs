//! Routes to a cluster IP while endpoints cannot be loaded. A cluster IP cannot be a loopback address, so requests are
//! left to the Kubernetes scenario `first-calls`.

use std::sync::Arc;

use mesh::{
    identity::ALPN_HTTP_CLIENT,
    model::{CatalogResource, EndpointCoverage},
};
use serde_json::json;

use crate::{
    outbound::{
        OutboundProxy,
        accept::original_dst::should_pass_through,
        egress::pod_address::{PodAddressDialer, PodAddressLookup, testing::FakePodSource},
        local_reply::OutboundError,
        upstream::dial::UpstreamEndpoint,
    },
    testing::{ProxyTestMesh, TEST_TIMEOUT, eventually},
};

const SECURITY: &str = "security.istio.io/v1";
const NETWORKING: &str = "networking.istio.io/v1";

fn start_sidecar(world: &mut ProxyTestMesh, mode: &str, accounts: &[&str]) -> OutboundProxy {
    for resource in &mut world.resources {
        if let CatalogResource::Service(service) = resource {
            service.origins = vec!["eu".parse().unwrap()];
        }
    }
    for (name, port, address) in [("pay", 80, "192.0.2.1"), ("db", 5432, "2001:db8::2")] {
        let spec = json!({"selector": {"app": name}, "accounts": accounts, "ports": [{"port": port}], "cluster": "eu", "clusterIPs": [address]});
        world.put_object("isthmus.dev/v1", "ServiceSelector", name, &spec);
    }
    world.put_object(
        SECURITY,
        "PeerAuthentication",
        "default",
        &json!({"mtls": {"mode": mode}}),
    );
    world.coverage = EndpointCoverage::Of(Arc::default());
    let (pods, contact) = (FakePodSource::default(), Arc::clone(&world.contact));
    world.pod_dialer = Some(PodAddressDialer {
        lookup: PodAddressLookup::spawn(pods, contact, &world.tasks, &world.metrics),
        own_address: [127, 0, 0, 1].into(),
        inbound_port: 0,
    });
    world.start_client_proxy(ProxyTestMesh::outbound_config())
}

#[tokio::test]
async fn policies_decide_how_a_cluster_ip_is_called() {
    let routes = json!({"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "pay"}}]}]});
    let (routes, policy) = (
        (NETWORKING, "VirtualService", routes),
        (SECURITY, "AuthorizationPolicy", json!({})),
    );
    for (mode, (api, kind, spec), expected) in [
        ("PERMISSIVE", &routes, ["plaintext", "passthrough"]),
        ("STRICT", &routes, ["mtls", "mtls"]),
        ("PERMISSIVE", &policy, ["mtls", "endpoints-unknown"]),
    ] {
        let mut world = ProxyTestMesh::new();
        world.put_object(api, kind, "pay", spec);
        let sidecar = start_sidecar(&mut world, mode, &["pay"]);
        for (to, expected) in ["192.0.2.1:80", "[2001:db8::2]:5432"].into_iter().zip(expected) {
            let found = sidecar.workers[0].local.find_route(to).await;
            let seen = match &found {
                _ if should_pass_through(&sidecar.shared, to.parse().unwrap(), &found) => "passthrough",
                Ok(slot) => slot.load().balancer.tiers[0].endpoints[0]
                    .upstream
                    .endpoint
                    .transport
                    .as_str(),
                Err(error) => error.reason().code(),
            };
            assert_eq!(seen, expected, "{to} with {mode} and {kind}");
        }
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test]
async fn cluster_ip_must_present_an_account_of_the_service_and_yields_to_its_endpoints() {
    for accounts in [["batch", "pay"], ["batch", "other"]] {
        let mut world = ProxyTestMesh::new();
        let application = world.start_application("pay").await;
        let server = world.start_workload("ep-1", "pay.shop", "eu", application);
        let sidecar = start_sidecar(&mut world, "STRICT", &accounts);
        let find = async || sidecar.workers[0].local.find_route("pay.shop:80").await.unwrap().load();
        let route = find().await;
        let planned = &route.balancer.tiers[0].endpoints[0].upstream;
        // Translate the address, as kube-proxy does.
        let mut endpoint = planned.endpoint.as_ref().clone();
        (endpoint.address, endpoint.inbound_port) = (server.endpoint.address, server.endpoint.inbound_port);
        let upstream = UpstreamEndpoint {
            endpoint: Arc::new(endpoint),
            stats: Arc::default(),
            gateways: Arc::default(),
            outliers: None,
            cluster_ip_peers: planned.cluster_ip_peers.clone(),
            connect_timeout: Some(TEST_TIMEOUT),
            ..**planned
        };
        let opened = sidecar
            .shared
            .pool
            .dialer
            .open(&upstream, &route.target.service, 80, ALPN_HTTP_CLIENT);
        assert_eq!(opened.await.is_ok(), accounts.contains(&"pay"));
        world.coverage = EndpointCoverage::All;
        world.publish_catalog_view();
        eventually("the endpoints replace the cluster IP", async || {
            !find().await.uses_cluster_ip
        })
        .await;
        assert!(!find().await.is_time_dependent, "they take all traffic at once");
        world.tasks.shutdown().trigger();
    }
}

#[tokio::test]
async fn cluster_ip_serves_neither_some_of_its_pods_nor_another_region() {
    let mut world = ProxyTestMesh::new();
    let subsets = json!([{"name": "all", "labels": {"app": "pay"}}, {"name": "v2", "labels": {"version": "v2"}}]);
    world.put_object(
        NETWORKING,
        "DestinationRule",
        "pay",
        &json!({"host": "pay", "subsets": subsets}),
    );
    let sidecar = start_sidecar(&mut world, "STRICT", &["pay"]);
    for (subset, region, is_refused) in [("all", "eu", false), ("v2", "eu", true), ("all", "us", true)] {
        let mut target = sidecar.shared.routes.resolve_target("pay.shop:80").unwrap();
        (target.subset, target.region) = (Some(subset.into()), region.parse().ok());
        let found = sidecar.workers[0].local.find_backend_route(&target).await;
        assert_eq!(
            matches!(found, Err(OutboundError::EndpointsUnknown(_))),
            is_refused,
            "{subset} in {region}"
        );
    }
    world.tasks.shutdown().trigger();
}
