//! Proxies an accepted TCP connection to a service or by a rule. Routes it once, by SNI if a rule needs that, then relays its bytes.

use std::{
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use mesh::{
    input::format_host_port,
    net::listen::reset_on_close,
    route::RouteDecision,
    telemetry::{ConnectionEnd, ConnectionLog},
};
use tokio::{io::ReadBuf, net::TcpStream};
use tracing::{debug, info, warn};

use super::Dispatcher;
use crate::{
    http::{
        body::{BodyError, BodyFrame, ReadBody, ResponseWriter},
        relay::{RelayStream, begin_relay, relay_streams},
    },
    outbound::{
        egress::connection::DirectConnection,
        inspector,
        local_reply::{OutboundError, OutboundRequestError},
        policy::retry::RetryState,
        routing::{
            context::RequestContext,
            fallback::replace_if_down,
            route::OutboundRoute,
            route_action::{self, ConnectionBackend, MatchedRule},
            state::{OutboundState, OutboundWorker},
            tunnel::{self, TunnelConnector},
        },
    },
};

/// Minimum time between two warnings about refused connections.
const REFUSAL_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Relays a TCP connection from an upstream's listener or from capture.
pub(crate) async fn serve_tcp(
    dispatcher: Dispatcher<'_>,
    mut client: TcpStream,
    route: Arc<OutboundRoute>,
    log: &ConnectionLog,
) {
    log.update(|record| record.service.clone_from(&route.label));
    let local = dispatcher.local;
    let routed = match local.shared.charge_tenant() {
        Ok(()) => route_connection(local, &client, &route).await,
        Err(refusal) => Err(refusal),
    };
    let relayed = match routed.inspect_err(|refusal| record_refusal(&route, refusal)) {
        Ok(backend) => relay_to_backend(dispatcher, &mut client, &backend, log).await,
        Err(refusal) => Err(refusal),
    };
    if let Err(refusal) = relayed {
        refuse_connection(local, &client, &refusal, log);
    }
}

/// Relays until either side closes, and returns whether both did so cleanly. After an error, the caller must reset the
/// client's connection.
pub(crate) async fn relay_to_backend(
    dispatcher: Dispatcher<'_>,
    client: &mut impl RelayStream,
    backend: &ConnectionBackend<'_>,
    log: &ConnectionLog,
) -> Result<bool, OutboundError> {
    log.update(|record| record.is_tcp = true);
    let shared = &dispatcher.local.shared;
    match backend {
        ConnectionBackend::Service(route) => {
            let route = replace_if_down(dispatcher.local, Arc::clone(route)).await;
            connect_and_relay(shared, client, &route, log).await
        }
        ConnectionBackend::External(entry, to) => {
            log.update(|record| record.service = format_host_port(&to.host, to.port));
            let DirectConnection {
                io,
                flow,
                guard: _guard,
            } = Box::pin(dispatcher.connect_external(entry, to)).await?;
            let idle = shared.settings.load().tunnel_idle;
            Ok(Box::pin(relay_streams(client, io, idle, &flow, log)).await.is_ok())
        }
    }
}

/// Serves a CONNECT request to a TCP port of a service.
pub(super) async fn serve_connect(
    dispatcher: Dispatcher<'_>,
    route: &Arc<OutboundRoute>,
    matched: Option<MatchedRule<'_>>,
    client: impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), OutboundRequestError> {
    let (local, mut backend) = (dispatcher.local, ConnectionBackend::Service(Arc::clone(route)));
    if let Some(MatchedRule { entry, .. }) = matched {
        context.set_rule(entry);
        backend = route_action::pick_connection_backend(local, entry).await?;
    }
    match backend {
        ConnectionBackend::Service(route) => {
            tunnel::serve_service_connect(local, route, client, respond, context).await
        }
        ConnectionBackend::External(entry, to) => {
            context.leave_mesh();
            let DirectConnection { io, guard: _guard, .. } = Box::pin(dispatcher.connect_external(entry, to)).await?;
            Box::pin(tunnel::accept_and_relay(&local.shared, io, client, respond)).await
        }
    }
}

/// Counts a connection that is refused before any endpoint is tried in the traffic report.
fn record_refusal(route: &OutboundRoute, refusal: &OutboundError) {
    route
        .no_endpoint_edge
        .record_connect_result(Err(refusal.reason()), Duration::ZERO);
}

/// Like [`relay_to_backend`], to one of the route's own endpoints.
pub(crate) async fn connect_and_relay(
    shared: &OutboundState,
    client: &mut impl RelayStream,
    route: &OutboundRoute,
    log: &ConnectionLog,
) -> Result<bool, OutboundError> {
    begin_relay(client.socket());
    log.update(|record| (record.service, record.has_personal_data) = (route.label.clone(), route.has_personal_data));
    let mut attempts = RetryState::default();
    let mut connector =
        TunnelConnector::new(shared, route, &mut attempts).inspect_err(|full| record_refusal(route, full))?;
    let dialed = connector.dial_next().await;
    connector.log_attempts(log);
    let tunnel = dialed.inspect_err(|error| connector.record_result(Err(error.reason())))?;
    let confirmed = connector.confirm_tunnel(tunnel, &mut SocketBody(client)).await;
    connector.log_attempts(log);
    let Some(mut tunnel) = confirmed? else {
        log.set_end(ConnectionEnd::Broken);
        return Ok(false);
    };
    log.add_bytes(tunnel.early_bytes as u64, 0);
    let record = connector.record_when_answered(&mut tunnel);
    let (flow, idle) = (&tunnel.endpoint.edge.flow, shared.settings.load().tunnel_idle);
    flow.received.fetch_add(tunnel.early_bytes as u64, Ordering::Relaxed);
    let relay = Box::pin(relay_streams(&mut *client, tunnel.stream, idle, flow, log));
    let ended = route.lifetimes.observe(relay, record).await;
    debug!(?ended, target = route.label, "tunnel ended");
    Ok(ended.is_ok())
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
async fn route_connection<'a>(
    local: &OutboundWorker,
    client: &TcpStream,
    route: &'a Arc<OutboundRoute>,
) -> Result<ConnectionBackend<'a>, OutboundError> {
    let name = match route.table.needs_sni() {
        true => inspector::peek_server_name(client).await,
        false => None,
    };
    match route.table.decide_connection(name.as_deref()) {
        RouteDecision::Free => Ok(ConnectionBackend::Service(Arc::clone(route))),
        RouteDecision::Rule(entry, _) => route_action::pick_connection_backend(local, entry).await,
        RouteDecision::Nobody => Err(OutboundError::no_matching_rule(route, &name.unwrap_or_default())),
    }
}

/// Logs the reason and resets the connection, since an opaque protocol has no way to carry an error.
pub(crate) fn refuse_connection(
    local: &OutboundWorker,
    client: &TcpStream,
    refusal: &OutboundError,
    log: &ConnectionLog,
) {
    log_refusal(local, refusal, log);
    reset_on_close(client);
}

/// Counts and logs a refused connection. The application sees only a reset, so this is a warning, unless there has just
/// been one.
pub(crate) fn log_refusal(local: &OutboundWorker, refusal: &OutboundError, log: &ConnectionLog) {
    log.refuse(refusal.reason().code(), refusal);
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
