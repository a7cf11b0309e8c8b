//! Requests that the proxy itself makes, such as mirrors and authorization checks.

use mesh::route::RouteTarget;

use super::{context::RequestContext, router::Router, state::OutboundWorker};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
    },
    outbound::local_reply::OutboundRequestError,
    telemetry::WaitingGuard,
};

/// Sends a request that has an absolute URI.
pub(crate) async fn send_without_rules(
    local: &OutboundWorker,
    target: &RouteTarget,
    call: &mut ProxyRequest,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
) -> Result<(), OutboundRequestError> {
    let slot = local.find_request_route(target, &call.head).await?;
    slot.record_request();
    let router = Router {
        local,
        budget: &slot.budget,
        route: &slot.load(),
        backend: None,
        waiting: &WaitingGuard::default(),
    };
    router
        .deliver(call, body, respond, &mut RequestContext::default())
        .await
}
