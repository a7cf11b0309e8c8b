//! Handles outbound connections redirected by the firewall. A connection to a service's address goes to that service;
//! `destination` resolves all others.

use std::{net::SocketAddr, sync::Arc};

use mesh::{
    model::{View, is_virtual_address},
    route::{self, matcher},
};

use crate::outbound::{
    local_reply::OutboundError,
    routing::{
        active_endpoint::ACTIVE_WAIT_MAX,
        route::SharedRouteHandle,
        state::{OutboundState, OutboundWorker},
    },
};

/// Maps an original destination to `service:port`, since the address may later be reassigned. Returns the address
/// itself if no service has it.
fn resolve_original_authority(shared: &OutboundState, to: SocketAddr) -> Arc<str> {
    let address = to.to_string();
    let (view, params) = (shared.views.load(), &shared.routes.builder);
    match matcher::resolve_target(&address, &view, &params.namespace, &params.cluster) {
        Ok(target) => format!("{}:{}", target.service, target.port).into(),
        Err(_) => address.into(),
    }
}

/// Returns the authority of `to` and its route. Waits for a single-active service that is not in the catalog, as after a
/// long time without a primary.
pub(crate) async fn find_original_route(
    local: &OutboundWorker,
    to: SocketAddr,
) -> (Arc<str>, Result<Arc<SharedRouteHandle>, OutboundError>) {
    let shared = &local.shared;
    let is_missing = |view: &View| {
        let selector = view.selector_by_cluster_ip(to.ip());
        selector.is_some_and(|it| view.service(&it.service).is_none()) && is_single_active(shared, view, to)
    };
    if is_missing(&shared.views.load()) {
        let registered = shared.views.wait_for(|view| !is_missing(view));
        // After a timeout, the lookup reports the unknown service.
        let _ = Box::pin(tokio::time::timeout(ACTIVE_WAIT_MAX, registered)).await;
    }
    let authority = resolve_original_authority(shared, to);
    let found = local.find_route(&authority).await;
    (authority, found)
}

/// Whether `to` is the cluster IP of a single-active Service, unless its port is known to be outside the mesh.
fn is_single_active(shared: &OutboundState, view: &View, to: SocketAddr) -> bool {
    let cluster = &shared.routes.builder.cluster;
    view.selector_by_cluster_ip(to.ip()).is_some_and(|selector| {
        let name = &selector.service;
        selector.is_service_in(cluster)
            && view.is_single_active_in(name, cluster)
            && view.service(name).is_none_or(|(it, _)| it.port(to.port()).is_some())
    })
}

/// Whether a captured connection should go directly to its original address, given the route lookup result `found`.
/// Never true for a mesh virtual address. True for an unknown address; for a Service with neither mesh endpoints nor
/// rules, since its pods may have left the mesh; and for one whose endpoints cannot be loaded, if no policy forbids it.
/// Never true for a single-active service: kube-proxy may still lead to a demoted pod, which would keep the connection.
pub(crate) fn should_pass_through(
    shared: &OutboundState,
    to: SocketAddr,
    found: &Result<Arc<SharedRouteHandle>, OutboundError>,
) -> bool {
    if is_virtual_address(to.ip()) {
        return false;
    }
    let (view, params) = (shared.views.load(), &shared.routes.builder);
    let is_allowed = match found {
        Ok(slot) if !slot.load().uses_cluster_ip => {
            let route = slot.load();
            let requires_mutual_tls = || {
                let (source, port) = (params.source(), (&route.target.service, route.target.port, None));
                route::requires_istio_mutual(&route.built_from.1, &*view, port, &source.client)
            };
            // No pod may be left in this cluster to declare the service single-active.
            let awaits_promotion =
                route.active.is_some() && view.selector_by_cluster_ip(to.ip()).is_none_or(|it| !it.has_backends());
            route.has_no_endpoint()
                && !awaits_promotion
                && !route.table.has_rules()
                && route.fallbacks.is_empty()
                && !requires_mutual_tls()
        }
        Ok(_) | Err(OutboundError::EndpointsUnknown(_)) => {
            route::may_dial_cluster_ip(&view, &params.source(), &params.namespace, to)
        }
        Err(refusal) => matches!(refusal, OutboundError::UnknownService(_)),
    };
    is_allowed && !is_single_active(shared, &view, to)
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
