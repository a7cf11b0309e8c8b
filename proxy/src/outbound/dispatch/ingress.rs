//! Forwards the requests of an ingress, whose rules belong to a Gateway instead of a service. No tenant is charged,
//! because the clients are not its workloads.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::{Request, Version, uri::Authority};
use mesh::route::RouteTarget;

use super::{
    Dispatcher,
    forward::forward_to_external,
    mirror::{self, BufferedMirrorBody},
};
pub(crate) use crate::http::body::CollectedResponse;
use crate::{
    http::{
        body::{BodyFrame, ReadBody, ResponseWriter},
        call::ProxyRequest,
    },
    outbound::{
        local_reply::OutboundRequestError,
        routing::{
            context::RequestContext,
            own_request::send_without_rules,
            route::OutboundRoute,
            route_action::{self, MatchedRule},
            router::Router,
            sanitize,
            state::OutboundWorker,
        },
    },
    telemetry::ReporterSide,
};

/// Applies a rule that belongs to no service, and streams the response. Pass the result to `forward::finish_request`.
/// `picked` gets the backend's route as soon as it is known.
pub(crate) async fn forward_by_rule(
    dispatcher: Dispatcher<'_>,
    (rule, picked): (MatchedRule<'_>, &OnceLock<Arc<OutboundRoute>>),
    authority: Authority,
    call: &mut ProxyRequest,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), OutboundRequestError> {
    let (local, telemetry) = (dispatcher.local, &dispatcher.local.shared.telemetry);
    sanitize::rewrite_for_forwarding(&mut call.head, authority)?;
    context.trace = telemetry.start_trace(&call.head.headers, ReporterSide::Client);
    let backend = route_action::apply_rule(local, None, rule, call, respond, context).await?;
    if let Some(external) = backend.as_ref().and_then(|it| Some((it, it.external?))) {
        return Box::pin(forward_to_external(dispatcher, external, call, body, respond, context)).await;
    }
    // Without a backend, the rule has sent the response.
    let Some((backend, (slot, route))) = backend.as_ref().and_then(|it| Some((it, it.other_route.as_ref()?))) else {
        return Ok(());
    };
    picked.get_or_init(|| Arc::clone(route));
    let track = |arrival| telemetry.track_waiting(local.upstream.at, arrival, call, &route.no_endpoint_edge);
    let arrival = context.arrival.filter(|_| !context.attempts.is_delayed);
    let waiting = arrival.map(track).unwrap_or_default();
    let body = mirror::mirror_body(dispatcher, Some(backend.entry), call, body);
    let router = Router {
        local,
        budget: &slot.budget,
        route,
        backend: Some(backend),
        waiting: &waiting,
    };
    let result = router.deliver(call, body, respond, context).await;
    if matches!(result, Err(OutboundRequestError::Refused(_))) {
        context.reply_changes = Some(backend.reply_changes());
    }
    result
}

/// Sends a request of the ingress itself, which has an absolute URI, to a service.
pub(crate) async fn call_service(
    local: &OutboundWorker,
    target: &RouteTarget,
    request: Request<Bytes>,
    response: &mut CollectedResponse,
) -> Result<(), OutboundRequestError> {
    let (mut head, data) = request.into_parts();
    head.version = Version::HTTP_2;

    let body = BufferedMirrorBody(
        (!data.is_empty())
            .then_some(BodyFrame::Data(data))
            .into_iter()
            .collect(),
    );
    send_without_rules(local, target, &mut ProxyRequest::new(head, None), body, response).await
}
