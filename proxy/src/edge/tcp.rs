//! Relays a TCP connection, a TLS connection that is passed through, or the plaintext of a terminated one, to the backend
//! of its route. The tunnel is that of a sidecar, with its load balancing and failover.

use std::{sync::Arc, time::Duration};

use mesh::{
    edge::{CompiledGateway, EdgeRule, ListenerProtocol},
    model::Protocol,
    route::Destination,
    telemetry::ConnectionLog,
    traffic::Reason,
};
use tracing::debug;

use super::{connection::EdgeConnection, state::EdgeState};
use crate::{
    http::relay::{RelayStream, begin_relay},
    outbound::{
        dispatch::tcp_proxy::{log_refusal, relay_to_backend},
        routing::route_action::{ConnectionBackend, pick_connection_backend},
    },
};

/// No route takes the connection.
pub(super) struct NoRouteError;

/// Serves a connection until it ends. An opaque protocol cannot carry an error, so any failure resets it.
pub(super) async fn serve_tcp_connection(
    state: &EdgeState,
    worker: usize,
    connection: &EdgeConnection,
    client: &mut impl RelayStream,
    log: &ConnectionLog,
) -> Result<(), NoRouteError> {
    // The relay undoes this when the connection ends cleanly.
    begin_relay(client.socket());
    // Loaded before the policies, which are published first: they are never older than the routes.
    let rule = find_rule(&state.gateway.load(), connection)
        .cloned()
        .ok_or(NoRouteError)?;
    let (_, unrouted) = state.runtime.telemetry.unrouted();
    let Some(revoked) = state.filter.admit_connection(connection).await else {
        unrouted.record_connect_result(Err(Reason::AccessDenied), Duration::ZERO);
        log.refuse(Reason::AccessDenied.code(), &"");
        return Ok(());
    };
    let local = state.outbound.worker(worker);
    let relayed = async {
        let backend = pick_connection_backend(local, &rule.entry).await;
        let backend =
            backend.inspect_err(|_| unrouted.record_connect_result(Err(Reason::NoBackend), Duration::ZERO))?;
        tokio::select! {
            ended = relay_to_backend(state.outbound.dispatcher(worker), client, &backend, log) => ended.map(drop),
            () = wait_until_unrouted(state, connection, &backend) => Ok(()),
        }
    };
    tokio::select! {
        ended = Box::pin(relayed) => ended.unwrap_or_else(|refusal| log_refusal(local, &refusal, log)),
        () = revoked => {}
    }
    Ok(())
}

/// Whether all backends of a rule declare HTTP/2, so that ALPN may promise it. gRPC clients require that.
pub(super) fn has_only_http2_backends(rule: &EdgeRule) -> bool {
    let mut targets = rule.entry.targets.iter().flatten().peekable();
    targets.peek().is_some() && targets.all(|it| matches!(it.protocol, Protocol::Http2 | Protocol::Grpc))
}

fn find_rule<'a>(gateway: &'a CompiledGateway, connection: &EdgeConnection) -> Option<&'a Arc<EdgeRule>> {
    let server_name = connection.server_name.as_deref();
    // The listener may have changed since the handshake, and then its route expects other bytes or clients.
    let current = gateway.port(connection.port)?.listener_for(server_name)?;
    let is_current = match &connection.listener {
        Some(chosen) => (chosen.protocol, &chosen.client_validation) == (current.protocol, &current.client_validation),
        None => current.protocol == ListenerProtocol::Tcp,
    };
    gateway
        .route_connection(connection.port, server_name)
        .filter(|_| is_current)
}

async fn wait_until_unrouted(state: &EdgeState, connection: &EdgeConnection, backend: &ConnectionBackend<'_>) {
    let is_routed = |gateway: &_| {
        find_rule(gateway, connection).is_some_and(|rule| match backend {
            ConnectionBackend::Service(route) => rule.has_backend(&route.target),
            ConnectionBackend::External(_, to) => rule.entry.destinations().any(|it| it == Destination::External(to)),
        })
    };
    state.gateway.wait_until_unrouted(Duration::ZERO, is_routed).await;
    debug!(client = %connection.client, port = connection.port, "closing a connection that lost its route");
}

#[cfg(test)]
mod tests {
    use mesh::{edge::GatewaySelector, model::CatalogResource};
    use serde_json::json;

    use super::*;
    use crate::testing::ProxyTestMesh;

    #[tokio::test]
    async fn alpn_is_offered_only_for_backends_that_declare_http2() {
        for (protocol, expected) in [(Protocol::Grpc, true), (Protocol::Http, false), (Protocol::Tcp, false)] {
            let (mut world, api) = (ProxyTestMesh::new(), "gateway.networking.k8s.io/v1");
            for resource in &mut world.resources {
                if let CatalogResource::Service(service) = resource {
                    service.ports.iter_mut().for_each(|port| port.protocol = protocol);
                }
            }
            let listener = json!({"name": "tcp", "port": 443, "protocol": "TCP"});
            let gateway = json!({"gatewayClassName": "isthmus", "listeners": [listener]});
            world.put_object(api, "Gateway", "public", &gateway);
            let rule = json!({"backendRefs": [{"name": "pay", "port": 80}]});
            let route = json!({"parentRefs": [{"name": "public"}], "rules": [rule]});
            world.put_object("gateway.networking.k8s.io/v1alpha2", "TCPRoute", "pay", &route);
            world.publish_catalog_view();
            let selector = GatewaySelector::Gateway("shop".parse().unwrap(), "public".into());
            let gateway = CompiledGateway::new(selector).with_view(&world.views.load());
            let rule = gateway.route_connection(443, None).unwrap();
            assert_eq!(has_only_http2_backends(rule), expected, "{protocol:?}");
        }
    }
}
