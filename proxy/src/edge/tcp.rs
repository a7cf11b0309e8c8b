//! Relays a TCP connection, a TLS connection that is passed through, or the plaintext of a terminated one, to the backend
//! of its route. The tunnel is that of a sidecar, with its load balancing and failover.

use mesh::edge::ListenerProtocol;

use super::{connection::EdgeConnection, state::EdgeState};
use crate::{
    http::relay::{RelayStream, begin_relay},
    outbound::{connect_and_relay, log_refusal, routing::route_action::pick_backend_route},
};

/// No route takes the connection.
pub(super) struct NoRouteError;

/// Serves a connection until it ends. An opaque protocol cannot carry an error, so any failure resets it.
pub(super) async fn serve_tcp_connection(
    state: &EdgeState,
    worker: usize,
    connection: &EdgeConnection,
    client: &mut impl RelayStream,
) -> Result<(), NoRouteError> {
    // The relay undoes this when the connection ends cleanly.
    begin_relay(client.socket());
    let rule = {
        // Loaded before the policies, which are published first: they are never older than the routes.
        let gateway = state.gateway.load();
        let server_name = connection.server_name.as_deref();
        // The listener may have changed during the handshake, and then its route expects other bytes or clients.
        let current = gateway
            .port(connection.port)
            .and_then(|port| port.listener_for(server_name));
        let is_current = match (&connection.listener, current) {
            (Some(chosen), Some(current)) => {
                (chosen.protocol, &chosen.client_validation) == (current.protocol, &current.client_validation)
            }
            (_, current) => current.is_some_and(|current| current.protocol == ListenerProtocol::Tcp),
        };
        let rule = gateway.route_connection(connection.port, server_name);
        rule.filter(|_| is_current).cloned().ok_or(NoRouteError)?
    };
    let Some(revoked) = state.filter.admit_connection(connection).await else {
        return Ok(());
    };
    let local = state.outbound.worker(worker);
    let relayed = async {
        let route = pick_backend_route(local, &rule.entry).await?;
        connect_and_relay(&local.shared, client, &route).await
    };
    tokio::select! {
        ended = Box::pin(relayed) => ended.unwrap_or_else(|refusal| log_refusal(local, &refusal)),
        () = revoked => {}
    }
    Ok(())
}
