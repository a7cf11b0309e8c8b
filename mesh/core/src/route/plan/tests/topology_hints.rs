//! A sidecar follows the hints of EndpointSlices as kube-proxy does.

use serde_json::{Value, json};

use crate::{
    model::{
        CatalogResource, ConfigObject, EndpointState, Labels, NODE_LABEL, NODE_ZONE_LABEL, ObjectId, Timestamp,
        TopologyHints,
    },
    route::failover::fixture::TestMesh,
};

/// A node's name starts with its zone.
fn build_labels(node: &str) -> Labels {
    [(NODE_LABEL, node), (NODE_ZONE_LABEL, &node[..1])]
        .into_iter()
        .collect()
}

fn build_hinted_mesh(hints: &Value, client_node: &str) -> TestMesh {
    let mut mesh = TestMesh::new("eu-a-x1 eu-a-x2 eu-a-y1 eu-b-z1 us-a-x1");
    for (endpoint, host) in mesh.endpoints.iter_mut().zip(1_u8..) {
        endpoint.labels = build_labels(endpoint.labels.get("version").unwrap());
        endpoint.address = [10, 1, 0, host].into();
    }
    let body = json!({
        "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector",
        "metadata": {"name": "pay", "namespace": "shop", "annotations": {TopologyHints::ANNOTATION: hints.to_string()}},
        "spec": {"selector": {"app": "pay"}, "accounts": [], "ports": [{"port": 80}],
            "cluster": "eu", "clusterIPs": ["10.96.0.7"]},
    });
    mesh.resources.push(CatalogResource::Object(ConfigObject {
        id: ObjectId::new("ServiceSelector", "shop".parse().unwrap(), "pay", "eu".parse().unwrap()).unwrap(),
        body: body.to_string().into(),
        created_at: Timestamp(1),
        generation: 1,
    }));
    mesh.client_labels = build_labels(client_node);
    mesh
}

#[test]
fn client_prefers_its_node_then_its_zone_then_all_pods() {
    let (zones, both) = (json!({"zones": {}}), json!({"zones": {}, "nodes": {}}));
    let moved = json!({"zones": {"10.1.0.2": ["z"]}});
    for (hints, node, expected) in [
        (&zones, "x1", "eu-a-x1 50, eu-a-x2 50"),
        (&both, "x1", "eu-a-x1 100"),
        (&both, "x3", "eu-a-x1 50, eu-a-x2 50"),
        (&both, "w1", "eu-a-x1 25, eu-a-x2 25, eu-a-y1 25, eu-b-z1 25"),
        (&moved, "x2", "eu-a-x1 100"),
        (&moved, "z1", "eu-a-x2 50, eu-b-z1 50"),
    ] {
        assert_eq!(build_hinted_mesh(hints, node).shares(), expected, "{hints} {node}");
    }
}

#[test]
fn traffic_leaves_the_zone_only_with_its_last_pod() {
    let mut mesh = build_hinted_mesh(&json!({"zones": {}}), "x1");
    mesh.endpoints[0].state = EndpointState::Unhealthy;
    assert_eq!(mesh.shares(), "eu-a-x2 100");
    mesh.endpoints[1].state = EndpointState::Serving;
    assert_eq!(mesh.shares(), "eu-a-y1 50, eu-b-z1 50");
}

#[test]
fn rules_take_precedence() {
    for balancer in [
        json!({"localityLbSetting": {"enabled": false}}),
        json!({"consistentHash": {"httpHeaderName": "user"}}),
    ] {
        let spec = json!({"host": "pay", "trafficPolicy": {"loadBalancer": balancer}});
        let [hinted, plain] = [json!({"zones": {}}), Value::Null].map(|hints| {
            build_hinted_mesh(&hints, "x1")
                .object("networking.istio.io", "DestinationRule", "shop", &spec)
                .shares()
        });
        assert_eq!(hinted, plain, "{balancer}");
    }
}
