//! Proxies an accepted TCP connection to a mesh service. Routes it once, by SNI if a rule needs that, then relays its bytes.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use mesh::{net::listen::reset_on_close, route::RouteDecision};
use tokio::{io::ReadBuf, net::TcpStream};
use tracing::{debug, info, warn};

use crate::{
    http::{
        body::{BodyError, BodyFrame, ReadBody},
        relay::{RelayStream, begin_relay, relay_streams},
    },
    outbound::{
        inspector,
        local_reply::OutboundError,
        policy::retry::RetryState,
        routing::{
            route::OutboundRoute,
            route_action,
            state::{OutboundState, OutboundWorker},
            tunnel::TunnelConnector,
        },
    },
};

/// Minimum time between two warnings about refused connections.
const REFUSAL_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Relays a TCP connection from an upstream's listener or from capture.
pub(crate) async fn serve_tcp(local: &OutboundWorker, mut client: TcpStream, route: Arc<OutboundRoute>) {
    let routed = match local.shared.charge_tenant() {
        Ok(()) => route_connection(local, &client, Arc::clone(&route)).await,
        Err(refusal) => Err(refusal),
    };
    let route = match routed.inspect_err(|refusal| record_refusal(&route, refusal)) {
        Ok(route) => route,
        Err(refusal) => return refuse_connection(local, &client, &refusal),
    };
    if let Err(refusal) = connect_and_relay(&local.shared, &mut client, &route).await {
        refuse_connection(local, &client, &refusal);
    }
}

/// Counts a connection that is refused before any endpoint is tried in the traffic report.
fn record_refusal(route: &OutboundRoute, refusal: &OutboundError) {
    route
        .no_endpoint_edge
        .record_connect_result(Err(refusal.reason()), Duration::ZERO);
}

/// Opens a tunnel to one of the route's endpoints and relays until either side closes. After an error, the caller must
/// reset the client's connection.
pub(crate) async fn connect_and_relay(
    shared: &OutboundState,
    client: &mut impl RelayStream,
    route: &OutboundRoute,
) -> Result<(), OutboundError> {
    begin_relay(client.socket());
    let mut attempts = RetryState::default();
    let mut connector =
        TunnelConnector::new(shared, route, &mut attempts).inspect_err(|full| record_refusal(route, full))?;
    let dialed = connector.dial_next().await;
    let tunnel = dialed.inspect_err(|error| connector.record_result(Err(error.reason())))?;
    let Some(mut tunnel) = connector.confirm_tunnel(tunnel, &mut SocketBody(client)).await? else {
        return Ok(());
    };
    let record = connector.record_when_answered(&mut tunnel);
    let (flow, idle) = (&tunnel.endpoint.edge.flow, shared.settings.load().tunnel_idle);
    flow.received.fetch_add(tunnel.early_bytes as u64, Ordering::Relaxed);
    let relay = Box::pin(relay_streams(&mut *client, tunnel.stream, idle, flow));
    let ended = route.lifetimes.observe(relay, record).await;
    debug!(?ended, target = route.label, "tunnel ended");
    Ok(())
}

/// Reads a socket as a body. Has no buffer, so the relay can take the socket over at any time.
struct SocketBody<'a>(&'a mut dyn RelayStream);

impl ReadBody for SocketBody<'_> {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyError>> {
        let mut bytes = [0; 8 * 1024];
        let mut read = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut *self.0).poll_read(cx, &mut read))?;
        let data = Some(read.filled()).filter(|data| !data.is_empty());
        Poll::Ready(Ok(data.map(|data| BodyFrame::Data(Bytes::copy_from_slice(data)))))
    }

    fn is_end_stream(&self) -> bool {
        false
    }
}

/// Applies the port's rules to a connection, choosing one backend for its lifetime. Waits for the ClientHello only if a
/// rule matches on SNI.
async fn route_connection(
    local: &OutboundWorker,
    client: &TcpStream,
    route: Arc<OutboundRoute>,
) -> Result<Arc<OutboundRoute>, OutboundError> {
    let name = match route.table.needs_sni() {
        true => inspector::peek_server_name(client).await,
        false => None,
    };
    match route.table.decide_connection(name.as_deref()) {
        RouteDecision::Free => Ok(route),
        RouteDecision::Rule(entry, _) => route_action::pick_backend_route(local, entry).await,
        RouteDecision::Nobody => Err(OutboundError::no_matching_rule(&route, &name.unwrap_or_default())),
    }
}

/// Logs the reason and resets the connection, since an opaque protocol has no way to carry an error.
pub(crate) fn refuse_connection(local: &OutboundWorker, client: &TcpStream, refusal: &OutboundError) {
    log_refusal(local, refusal);
    reset_on_close(client);
}

/// Counts and logs a refused connection. The application sees only a reset, so this is a warning, unless there has just
/// been one.
pub(crate) fn log_refusal(local: &OutboundWorker, refusal: &OutboundError) {
    let (_, reason) = local.shared.build_local_reply(refusal, false);
    let now = local.shared.health.started.elapsed();
    let mut warned_at = local.shared.refusal_warned_at.lock();
    let is_recent = warned_at.is_some_and(|at| now.saturating_sub(at) < REFUSAL_WARNING_INTERVAL);
    if !is_recent {
        *warned_at = Some(now);
    }
    drop(warned_at);
    if is_recent {
        info!(reason = reason.trim_end(), "connection refused");
    } else {
        warn!(reason = reason.trim_end(), "connection refused");
    }
}
