//! Forwards a request to a resolved mesh service: route matching, quota, route actions and mirroring, then the router. Sends the local
//! reply if that fails. Any listener that can resolve a request can call it.

use std::{future::poll_fn, sync::Arc};

use http::uri::Authority;
use mesh::route::{ExternalTarget, RouteDecision};

use super::{Dispatcher, mirror, tcp_proxy};
use crate::{
    http::{
        body::{BodyFrame, ReadBody, ResponseWriter},
        call::{ProxyRequest, ResponseOutcome},
        exchange,
    },
    outbound::{
        local_reply::{self, OutboundError, OutboundRequestError},
        routing::{
            context::RequestContext,
            request_target,
            route::{OutboundRoute, SharedRouteHandle},
            route_action::{self, MatchedRule, SelectedBackend},
            router::Router,
            sanitize,
            state::OutboundState,
        },
    },
    telemetry::{AbortingPeer, CompletedRequest, ReporterSide, RequestArrival, ResponseSummary},
};

/// A service port that a request was resolved to, with the version of its route that the request uses.
pub(crate) struct ResolvedRoute {
    pub(crate) slot: Arc<SharedRouteHandle>,
    pub(crate) route: Arc<OutboundRoute>,
}

/// Forwards a request or a CONNECT tunnel and streams the response. Pass the result to [`finish_request`].
pub(crate) async fn forward_to_service(
    dispatcher: Dispatcher<'_>,
    resolved: &ResolvedRoute,
    authority: Authority,
    call: &mut ProxyRequest,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), OutboundRequestError> {
    let (ResolvedRoute { slot, route }, local) = (resolved, dispatcher.local);
    let rule = match_and_admit_request(&local.shared, resolved, authority, call, context)?;
    if call.is_tunnel() {
        return Box::pin(tcp_proxy::serve_connect(
            dispatcher, route, rule, body, respond, context,
        ))
        .await;
    }
    let mut backend = None;
    if let Some(rule) = rule {
        backend = route_action::apply_rule(local, Some(&route.target), rule, call, respond, context).await?;
        let Some(backend) = &backend else { return Ok(()) };
        if let Some(to) = backend.external {
            return Box::pin(forward_to_external(
                dispatcher,
                (backend, to),
                call,
                body,
                respond,
                context,
            ))
            .await;
        }
    }
    let (telemetry, edge) = (&local.shared.telemetry, &route.no_endpoint_edge);
    let track = |arrival| telemetry.track_waiting(local.upstream.at, arrival, call, edge);
    let arrival = context.arrival.filter(|_| !context.attempts.is_delayed);
    let waiting = arrival.map(track).unwrap_or_default();
    let backend = backend.as_ref();
    let other_route = backend.and_then(|backend| backend.other_route.as_ref());
    let (slot, route) = other_route.map_or((slot, route), |(slot, route)| (slot, route));
    let body = mirror::mirror_body(dispatcher, backend.map(|backend| backend.entry), call, body);
    let router = Router {
        local,
        budget: &slot.budget,
        route,
        backend,
        waiting: &waiting,
    };
    let result = router.deliver(call, body, respond, context).await;

    if let (Err(OutboundRequestError::Refused(_)), Some(backend)) = (&result, backend) {
        context.reply_changes = Some(backend.reply_changes());
    }
    result
}

pub(super) async fn forward_to_external(
    dispatcher: Dispatcher<'_>,
    (backend, to): (&SelectedBackend<'_>, &ExternalTarget),
    call: &mut ProxyRequest,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), OutboundRequestError> {
    context.leave_mesh();
    let body = mirror::mirror_body(dispatcher, Some(backend.entry), call, body);
    let version = context.arrival.map(|it| it.version());
    let result = dispatcher
        .send_external(to, (Some(backend), version), call, body, respond)
        .await;
    result.inspect_err(|_| context.reply_changes = Some(backend.reply_changes()))
}

/// Finds the matching rule, prepares the request headers, starts the trace and charges the tenant's quota.
fn match_and_admit_request<'a>(
    shared: &OutboundState,
    ResolvedRoute { slot, route }: &'a ResolvedRoute,
    authority: Authority,
    call: &mut ProxyRequest,
    context: &mut RequestContext,
) -> Result<Option<MatchedRule<'a>>, OutboundError> {
    context.route = Some(Arc::clone(route));
    if route.table.has_rules() {
        request_target::normalize_path(&mut call.head).map_err(OutboundError::bad_request)?;
    }
    let attributes = request_target::request_attributes(&call.head, authority.as_str());
    let rule = match route.table.match_request(&attributes) {
        RouteDecision::Free => None,
        RouteDecision::Rule(entry, matched) => Some(MatchedRule { entry, matched }),
        RouteDecision::Nobody => return Err(OutboundError::no_matching_rule(route, authority.host())),
    };
    sanitize::prepare_request(call, authority, &route.target)?;
    sanitize::ensure_request_id(&mut call.head.headers, fastrand::u128(..));
    context.trace = shared.telemetry.start_trace(&call.head.headers, ReporterSide::Client);
    shared.charge_tenant()?;
    slot.record_request();
    Ok(rule)
}

/// Completes a request. If it failed, sends a local reply, or a gRPC status if the response has already begun.
pub(crate) async fn finish_request(
    shared: &OutboundState,
    ended: Result<(), OutboundRequestError>,
    call: &ProxyRequest,
    body: &mut impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> ResponseOutcome {
    let is_complete = match ended {
        Ok(()) => true,
        Err(OutboundRequestError::ClientDisconnected) => {
            context.aborted_by = Some(AbortingPeer::Client);
            false
        }
        Err(OutboundRequestError::ResponseReset) => {
            // A gRPC client derives the status from the reset's code, as it would without a proxy.
            context.aborted_by = Some(AbortingPeer::Upstream);
            false
        }
        Err(OutboundRequestError::ResponseAborted(reason)) => {
            context.aborted_by = Some(AbortingPeer::Upstream);
            // Send a gRPC status in trailers; a client would mistake a stream reset for its own cancellation.
            let status = || BodyFrame::Trailers(local_reply::aborted_response_trailers(&reason).into());
            call.is_grpc
                && respond.write_frame(status(), true).is_ok()
                && poll_fn(|cx| respond.poll_flush(cx)).await.is_ok()
        }
        Err(OutboundRequestError::Refused(refusal)) => {
            if matches!(refusal, OutboundError::BadRequest(_)) || !body.is_cheap_to_discard() {
                respond.close_after_response();
            }
            let (mut head, text) = shared.build_local_reply(&refusal, call.is_grpc);
            if let Some(changes) = context.reply_changes.take() {
                changes.apply(&mut head, &call.head, &context.exchange_info());
            }
            let sent = Box::pin(exchange::send_local_reply(respond, head, text)).await;
            context.aborted_by = sent.is_err().then_some(AbortingPeer::Client);
            sent.is_ok()
        }
    };
    if is_complete {
        ResponseOutcome::Complete
    } else {
        ResponseOutcome::Aborted
    }
}

/// Reports a finished request, of whose body `received` bytes were read, to metrics, access logs and traces.
#[inline]
pub(crate) fn report_request(
    shared: &OutboundState,
    began: RequestArrival,
    (call, is_tunnel, received): (&ProxyRequest, bool, u64),
    (mut response, is_failed): (ResponseSummary, bool),
    context: &mut RequestContext,
) {
    let (connections, started) = (&shared.pool.connections, shared.health.started);
    let attempts = &context.attempts;
    response.headers_at = attempts.headers_at.map(|at| (started, at));
    if attempts.is_delayed
        && let Some(route) = &context.route
    {
        // Tenants own whole namespaces, so this covers every client of another tenant.
        response.is_unreported = shared.routes.builder.namespace != *route.target.service.namespace();
    }
    response.is_body_abandoned = context.is_body_abandoned;
    if attempts
        .sequence
        .tried
        .last()
        .is_some_and(|last| attempts.has_shed(last))
    {
        response.mark_queued();
    }
    if is_failed
        && let Some(endpoint) = attempts.sequence.tried.last()
        && let Some(cause) = connections.find_close(&endpoint.upstream.endpoint.id, started.elapsed())
    {
        response.mark_closed_by(cause);
    }
    let trace = context.trace.take();
    let completed = CompletedRequest {
        side: ReporterSide::Client,
        began,
        edge: context.edge_metrics(&shared.telemetry, is_tunnel),
        head: &call.head,
        is_grpc: call.is_grpc,
        is_tunnel,
        received,
        response,
        aborted_by: context.aborted_by,
    };
    completed.edge.record_attempts(attempts.sequence.tried.len());
    attempts.record_spillover();
    context.record_telemetry(&shared.telemetry, &completed, trace);
}
