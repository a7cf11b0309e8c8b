//! Excludes the endpoints that a client may not use: those without a proxy where mutual TLS is required, those on other
//! nodes under `internalTrafficPolicy: Local`, and unexported ones behind a ServiceImport. Deterministic, no I/O.

use super::{RankReason, RouteQuery};
use crate::{
    access::EffectiveMtlsModes,
    model::{
        Endpoint, EndpointState, ExportAudience, FRONTED_ADDRESS_LABEL, NODE_LABEL, Protocol, service_state_label,
    },
    route::policy::{local_selectors, policy_for_port, requires_istio_mutual},
    rules::access::MtlsMode,
};

/// Returns the reason if the query's client may not use the endpoint.
pub(super) fn check_eligible(query: &RouteQuery<'_>, endpoint: &Endpoint) -> Result<(), RankReason> {
    check_node(query, endpoint)?;
    check_exported(query, endpoint)?;
    let Some(target) = endpoint.direct_target() else {
        return Ok(());
    };
    let (view, source, service) = (query.view, query.source, &endpoint.service);
    if endpoint.cluster != source.cluster {
        return Err(RankReason::DirectInOtherCluster(endpoint.cluster.clone()));
    }
    let port = target.port(query.port).ok_or(RankReason::NotThisPort(query.port))?;
    let destination = (service, query.port, query.subset);
    let is_istio_mutual = requires_istio_mutual(query.entry, view, destination, &source.client);
    // An ingress registers no endpoint, but its `ISTIO_MUTUAL` servers prove a mesh identity.
    if is_istio_mutual
        && let Some(tls) = policy_for_port(query.entry, view, destination, &source.client).tls
        && tls.uses_mesh_identity
        && query.entry.endpoints.values().all(|it| it.is_direct())
    {
        return Ok(());
    }
    // The identity of an endpoint without a proxy proves nothing, so the namespace is that of its service.
    let modes = EffectiveMtlsModes::for_labels(view, service.namespace(), &endpoint.labels);
    if let Some((MtlsMode::Strict, policy)) = modes.for_port(port) {
        return Err(RankReason::MutualTlsRequired(format!("{policy} is STRICT").into()));
    }
    if is_istio_mutual {
        let rule = format!("the DestinationRule for {service} sets ISTIO_MUTUAL");
        return Err(RankReason::MutualTlsRequired(rule.into()));
    }
    Ok(())
}

/// A failing HTTP endpoint remains a last resort. A TCP one does not, because a connection would stay there.
pub(super) fn check_state(query: &RouteQuery<'_>, endpoint: &Endpoint) -> Result<(), RankReason> {
    let port = query.entry.service.as_ref().and_then(|it| it.port(query.port));
    let is_tcp = port.is_some_and(|port| port.protocol == Protocol::Tcp);
    // Below feature level 12, a service that passes has the state of another one of its workload that fails.
    let passes_alone = || endpoint.labels.get(&service_state_label(&endpoint.service)).is_some();
    match endpoint.state {
        EndpointState::Draining => Err(RankReason::Draining),
        EndpointState::Maintenance => Err(RankReason::Maintenance),
        EndpointState::Unhealthy if endpoint.has_kubernetes_readiness() => Err(RankReason::PodNotReady),
        EndpointState::Unhealthy if is_tcp && !passes_alone() => Err(RankReason::Unhealthy),
        EndpointState::Ready | EndpointState::Serving | EndpointState::Unhealthy => Ok(()),
    }
}

/// Applies `internalTrafficPolicy: Local`. Older sidecars report no node, so an unknown node excludes nothing.
fn check_node(query: &RouteQuery<'_>, endpoint: &Endpoint) -> Result<(), RankReason> {
    let source = query.source;
    let Some(node) = source.client.labels.get(NODE_LABEL) else {
        return Ok(());
    };
    let mut selectors = local_selectors(query.entry, query.view.region());
    let applies = selectors.any(|selector| selector.is_node_local && selector.is_service_in(&source.cluster));
    // A name that selects a region is not the Kubernetes Service.
    let is_elsewhere =
        || endpoint.cluster != source.cluster || endpoint.labels.get(NODE_LABEL).is_some_and(|other| other != node);
    match applies && query.region.is_none() && is_elsewhere() {
        true => Err(RankReason::OtherNode),
        false => Ok(()),
    }
}

/// A client of the shared proxy has called a ServiceImport's address, which stands only for exported endpoints. A service
/// that no peer defines can only be the destination of a route, and needs no export.
fn check_exported(query: &RouteQuery<'_>, endpoint: &Endpoint) -> Result<(), RankReason> {
    let own = &query.source.locality.region;
    if query.source.client.labels.get(FRONTED_ADDRESS_LABEL).is_none() || endpoint.locality.region != *own {
        return Ok(());
    }
    let is_exported_only_by_peers = query.entry.service.as_ref().is_some_and(|service| {
        service.exported_to == ExportAudience::Nobody && service.origins.iter().any(|origin| origin != own)
    });
    match is_exported_only_by_peers {
        true => Err(RankReason::NotExported),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use crate::{
        model::{
            CatalogResource, ConfigObject, DirectTarget, EndpointTransport, ExportAudience, FRONTED_ADDRESS_LABEL,
            NODE_LABEL, ObjectId, Timestamp,
        },
        route::failover::fixture::TestMesh,
        rules::INTERNAL_TRAFFIC_POLICY_ANNOTATION,
    };

    /// A mesh in which the endpoints with the version `bare` have no proxy and listen on port 8080.
    fn build_mixed_mesh(ids: &str) -> TestMesh {
        let mut mesh = TestMesh::new(ids);
        let target = Arc::new(DirectTarget {
            ports: [(80, 8080)].into(),
            ..DirectTarget::default()
        });
        for endpoint in mesh.endpoints.iter_mut().filter(|it| it.id.as_str().ends_with("bare")) {
            endpoint.transport = EndpointTransport::Direct(Arc::clone(&target));
        }
        mesh
    }

    fn describe_exclusions(mesh: &TestMesh) -> Vec<String> {
        let excluded = mesh.plan().excluded.into_iter();
        excluded
            .map(|it| format!("{}: {}", it.endpoint.id, it.reason))
            .collect()
    }

    #[test]
    fn endpoints_without_a_proxy_share_their_tier_but_only_in_their_cluster() {
        let mesh = build_mixed_mesh("eu-a eu-a-bare us-a us-a-bare");
        assert_eq!(mesh.shares(), "eu-a 50, eu-a-bare 50");
        assert_eq!(
            describe_exclusions(&mesh),
            ["us-a-bare: has no proxy, so only clients in cluster us can reach it"]
        );
    }

    #[test]
    fn endpoints_without_a_proxy_are_excluded_where_mutual_tls_is_required() {
        let peer = |namespace, spec: Value| ("security.istio.io", "PeerAuthentication", namespace, spec);
        let rule = |policy: Value| {
            let spec = json!({"host": "pay", "trafficPolicy": policy});
            ("networking.istio.io", "DestinationRule", "shop", spec)
        };
        let (strict, mutual) = (json!({"mode": "STRICT"}), json!({"mode": "ISTIO_MUTUAL"}));
        let version = |version| json!({"matchLabels": {"version": version}});
        let by_port = |port: &str| json!({"selector": version("bare"), "portLevelMtls": {port: strict}});
        let port_level = |port: u16| json!([{"port": {"number": port}, "tls": mutual}]);
        for ((group, kind, namespace, spec), cause) in [
            (peer("shop", json!({"mtls": strict})), Some("is STRICT")),
            (peer("istio-system", json!({"mtls": strict})), Some("is STRICT")),
            (peer("other", json!({"mtls": strict})), None),
            (peer("shop", json!({"mtls": {"mode": "PERMISSIVE"}})), None),
            (peer("shop", json!({"selector": version("v2"), "mtls": strict})), None),
            (peer("shop", by_port("8080")), Some("is STRICT")),
            (peer("shop", by_port("80")), None),
            (rule(json!({"tls": mutual})), Some("sets ISTIO_MUTUAL")),
            (
                rule(json!({"portLevelSettings": port_level(80)})),
                Some("sets ISTIO_MUTUAL"),
            ),
            (rule(json!({"portLevelSettings": port_level(81)})), None),
        ] {
            let mesh = build_mixed_mesh("eu-a eu-a-bare").object(group, kind, namespace, &spec);
            let excluded = describe_exclusions(&mesh);
            assert_eq!(excluded.len(), usize::from(cause.is_some()), "{spec}: {excluded:?}");
            if let Some(cause) = cause {
                assert!(excluded[0].starts_with("eu-a-bare: has no proxy, and "), "{excluded:?}");
                assert!(excluded[0].ends_with(cause), "{excluded:?}");
            }
        }
    }

    #[test]
    fn client_of_the_shared_proxy_skips_local_endpoints_that_are_not_exported() {
        let local = "eu-a 50, eu-a-bare 50";
        for (origins, exported_to, expected) in [
            ("eu us", ExportAudience::Nobody, "us-a 100"),
            ("eu us", ExportAudience::Everybody, local),
            ("eu", ExportAudience::Nobody, local),
        ] {
            let mut mesh = build_mixed_mesh("eu-a eu-a-bare us-a");
            let CatalogResource::Service(service) = &mut mesh.resources[0] else {
                panic!("the first resource is pay.shop")
            };
            service.origins = origins.split(' ').map(|region| region.parse().unwrap()).collect();
            service.exported_to = exported_to;
            assert_eq!(mesh.shares(), local, "a client with a sidecar");
            mesh.client_labels = [(FRONTED_ADDRESS_LABEL, "10.1.0.2")].into_iter().collect();
            assert_eq!(mesh.shares(), expected, "{origins}");
        }
    }

    #[test]
    fn local_traffic_policy_keeps_a_client_on_its_node() {
        let mut mesh = TestMesh::new("eu-a-here eu-a-there us-a-here");
        for endpoint in &mut mesh.endpoints {
            let node = endpoint.labels.get("version").unwrap().to_owned();
            endpoint.labels = [(NODE_LABEL, node)].into_iter().collect();
        }
        let annotations = json!({INTERNAL_TRAFFIC_POLICY_ANNOTATION: "Local"});
        let body = json!({
            "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector",
            "metadata": {"name": "pay", "namespace": "shop", "annotations": annotations},
            "spec": {"selector": {"app": "pay"}, "accounts": [], "ports": [{"port": 80}],
                "cluster": "eu", "clusterIPs": ["10.96.0.7"]},
        });
        mesh.resources.push(CatalogResource::Object(ConfigObject {
            id: ObjectId::new("ServiceSelector", "shop".parse().unwrap(), "pay", "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(1),
            generation: 1,
        }));
        assert_eq!(mesh.shares(), "eu-a-here 50, eu-a-there 50", "the client is not a pod");
        mesh.client_labels = [(NODE_LABEL, "here")].into_iter().collect();
        assert_eq!(mesh.shares(), "eu-a-here 100");
        mesh.client_labels = [(NODE_LABEL, "empty")].into_iter().collect();
        assert_eq!(
            mesh.plan().candidates().count(),
            0,
            "as with kube-proxy, nothing else is tried"
        );
        mesh.pinned = "us".parse().ok();
        assert_eq!(mesh.shares(), "us-a-here 100");
    }
}
