//! Handles outbound connections redirected by the firewall. A connection to a service's address goes to that service;
//! `destination` resolves all others.

use std::{net::SocketAddr, sync::Arc};

use mesh::{
    model::is_virtual_address,
    route::{self, matcher},
};

use crate::outbound::{
    local_reply::OutboundError,
    routing::{route::SharedRouteHandle, state::OutboundState},
};

/// Maps an original destination to `service:port`, since the address may later be reassigned. Returns the address
/// itself if no service has it.
pub(crate) fn resolve_original_authority(shared: &OutboundState, to: SocketAddr) -> Arc<str> {
    let address = to.to_string();
    let (view, params) = (shared.views.load(), &shared.routes.builder);
    match matcher::resolve_target(&address, &view, &params.namespace, &params.cluster) {
        Ok(target) => format!("{}:{}", target.service, target.port).into(),
        Err(_) => address.into(),
    }
}

/// Whether a captured connection should go directly to its original address, given the route lookup result `found`.
/// Never true for a mesh virtual address. True for an unknown address; for a Service with neither mesh endpoints nor
/// rules, since its pods may have left the mesh; and for one whose endpoints cannot be loaded, if no policy forbids it.
pub(crate) fn should_pass_through(
    shared: &OutboundState,
    to: SocketAddr,
    found: &Result<Arc<SharedRouteHandle>, OutboundError>,
) -> bool {
    if is_virtual_address(to.ip()) {
        return false;
    }
    let params = &shared.routes.builder;
    match found {
        Ok(slot) if !slot.load().uses_cluster_ip => {
            let route = slot.load();
            let requires_mutual_tls = || {
                let (source, port) = (params.source(), (&route.target.service, route.target.port, None));
                route::requires_istio_mutual(&route.built_from.1, &*shared.views.load(), port, &source.client)
            };
            route.has_no_endpoint() && !route.table.has_rules() && route.fallbacks.is_empty() && !requires_mutual_tls()
        }
        Ok(_) | Err(OutboundError::EndpointsUnknown(_)) => {
            route::may_dial_cluster_ip(&shared.views.load(), &params.source(), &params.namespace, to)
        }
        Err(refusal) => matches!(refusal, OutboundError::UnknownService(_)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mesh::{
        model::{CatalogResource, EndpointCoverage, ServiceName},
        subscribe::WatchInterest,
    };
    use serde_json::json;

    use super::{resolve_original_authority, should_pass_through};
    use crate::testing::ProxyTestMesh;

    #[tokio::test]
    async fn service_address_passes_through_only_without_mesh_endpoints() {
        let mut world = ProxyTestMesh::new();
        let application = world.start_application("pay").await;
        world.add_service("vault.shop", 5432, mesh::model::Protocol::Tcp);
        let strict = json!({"selector": {"matchLabels": {"app": "vault"}}, "mtls": {"mode": "STRICT"}});
        world.put_object("security.istio.io/v1", "PeerAuthentication", "vault", &strict);
        let _pay = world.start_workload("ep-1", "pay.shop", "eu", application);
        for resource in &mut world.resources {
            if let CatalogResource::Service(service) = resource {
                service.origins = vec!["eu".parse().unwrap()];
            }
        }
        for (name, port, address) in [
            ("pay", 80, "10.96.0.1"),
            ("grpc", 80, "10.96.0.2"),
            ("db", 5432, "10.96.0.3"),
            ("vault", 5432, "10.96.0.4"),
        ] {
            let ports = json!([{"port": port}]);
            let spec = json!({"selector": {"app": name}, "accounts": [], "ports": ports, "cluster": "eu", "clusterIPs": [address]});
            world.put_object("isthmus.dev/v1", "ServiceSelector", name, &spec);
        }
        let held = ["pay.shop", "grpc.shop"].map(|name| ServiceName::parse(name).unwrap());
        world
            .interest
            .send_replace(WatchInterest::on_demand(held.clone().into()));
        world.coverage = EndpointCoverage::Of(Arc::new(held.into()));
        let caller = world.start_client_proxy(ProxyTestMesh::outbound_config());
        for (why, to, expected) in [
            ("it is served", "10.96.0.1:80", false),
            ("the Service has no such port", "10.96.0.1:81", true),
            ("its pods have left the mesh", "10.96.0.2:80", true),
            ("the registry does not say who serves it", "10.96.0.3:5432", true),
            ("the same, but it requires mutual TLS", "10.96.0.4:5432", false),
            ("a host outside", "192.0.2.1:80", true),
            ("a virtual address that nobody has", "240.240.0.1:80", false),
        ] {
            let to = to.parse().unwrap();
            let found = caller.workers[0]
                .local
                .find_route(&resolve_original_authority(&caller.shared, to))
                .await;
            assert_eq!(should_pass_through(&caller.shared, to, &found), expected, "{why}");
        }
    }
}
