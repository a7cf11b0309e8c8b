//! Forwards a request for a host that is no service: an external one, or a name that exists only through its routes.

use std::sync::OnceLock;

use http::uri::Authority;
use mesh::{
    model::Protocol,
    route::RouteDecision,
    rules::{RequestAttributes, access::NormalizedPath},
};

use super::{Dialed, Dispatcher, ingress::forward_by_rule};
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
    },
    outbound::{
        egress::{external, passthrough::forward_direct_request},
        local_reply::{OutboundError, OutboundRequestError},
        routing::{context::RequestContext, request_target, route_action::MatchedRule, sanitize},
    },
};

pub(crate) async fn forward_to_host(
    dispatcher: Dispatcher<'_>,
    (dialed, port): (&Dialed<'_>, u16),
    authority: Authority,
    call: &mut ProxyRequest,
    body: impl ReadBody,
    respond: &mut impl ResponseWriter,
    context: &mut RequestContext,
) -> Result<(), OutboundRequestError> {
    let egress = dispatcher.egress;
    let table = external::find_host_table(egress, (dialed.host, port), Some(authority.host()), Protocol::Http);
    let decision = table.match_request(&RequestAttributes {
        path: &NormalizedPath::new(call.head.uri.path()).text,
        ..request_target::request_attributes(&call.head, authority.as_str())
    });
    let RouteDecision::Rule(entry, matched) = decision else {
        if table.replaces_host() {
            return Err(OutboundError::UnknownService(format!("no rule of {authority} matches the request")).into());
        }
        let peer = external::route_external_request(egress, (dialed.host, port), &authority, call)?;
        context.rule_has_personal_data = peer.has_personal_data();
        return forward_direct_request(egress, dialed.http2, &peer, authority, call, body, respond).await;
    };

    let enters_mesh = entry.targets.iter().any(Option::is_some);
    if enters_mesh {
        dispatcher.local.shared.charge_tenant()?;
        sanitize::ensure_request_id(&mut call.head.headers, fastrand::u128(..));
    }
    // The host itself gets the path as the client wrote it, and perhaps signed it.
    if enters_mesh || entry.rule.rewrite.is_some() || !entry.leads_to_requested_host() {
        request_target::normalize_path(&mut call.head).map_err(OutboundError::bad_request)?;
    }
    let (dispatcher, rule) = (
        Dispatcher {
            dialed: Some(dialed),
            ..dispatcher
        },
        MatchedRule { entry, matched },
    );
    Box::pin(forward_by_rule(
        dispatcher,
        (rule, &OnceLock::new()),
        authority,
        call,
        body,
        respond,
        context,
    ))
    .await
}
