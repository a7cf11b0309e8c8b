//! Sends the requests and connections that a rule leads out of the mesh. The client's egress rules apply as if it had
//! called the host itself.

use std::sync::Arc;

use http::{Version, header::CONTENT_TYPE};
use mesh::{
    input::format_host_port,
    route::{ExternalRoute, ExternalTarget, RouteEntry},
    rules::TrafficKind,
    runtime::clock,
};

use super::Dispatcher;
use crate::{
    http::{
        body::{ReadBody, ResponseWriter},
        call::ProxyRequest,
        headers::{HOPS, PERSONAL_DATA, get_header_str},
    },
    outbound::{
        egress::{
            connect::connect_external_host,
            connection::DirectConnection,
            passthrough::{PassthroughPeer, forward_direct_request},
        },
        local_reply::{OutboundError, OutboundRequestError},
        routing::route_action::SelectedBackend,
    },
};

impl Dispatcher<'_> {
    /// Also returns the `host:port` to show in errors.
    fn route_external(self, to: &ExternalTarget) -> Result<(String, ExternalRoute), OutboundError> {
        let dialed = self
            .dialed
            .filter(|_| to.requested_port.is_some())
            .map_or(&*to.host, |it| it.host);
        let (port, rules) = (
            to.requested_port.unwrap_or(to.port),
            self.egress.rules(&self.local.shared.views.load()),
        );
        let target = format_host_port(&to.host, port);
        match rules.route_to(dialed, Some(&to.host), port, Some(to), clock::wall()) {
            Err(by) => Err(OutboundError::egress_denied(&target, by)),
            Ok(route) if route.endpoints.is_empty() => {
                let reason = "the rule's subset is undefined or empty, or an egress gateway would ignore its choice";
                Err(OutboundError::external_failed(&target, reason.to_owned()))
            }
            Ok(route) => Ok((target, route)),
        }
    }

    /// Sends a request that has an absolute URI. `version` is the client's, and a mirror has no `backend`.
    pub(super) async fn send_external(
        self,
        to: &ExternalTarget,
        (backend, version): (Option<&SelectedBackend<'_>>, Option<Version>),
        call: &mut ProxyRequest,
        body: impl ReadBody,
        respond: &mut impl ResponseWriter,
    ) -> Result<(), OutboundRequestError> {
        let (target, route) = self.route_external(to)?;
        let authority = call.head.uri.authority().cloned();
        let authority = authority.ok_or_else(|| OutboundError::bad_request("no host"))?;
        let dialed = self.dialed.filter(|_| to.requested_port.is_some());
        let is_grpc_web =
            get_header_str(&call.head.headers, CONTENT_TYPE).is_some_and(|it| it.starts_with("application/grpc-web"));
        call.head.version = match dialed.and(version) {
            Some(version) => version,
            None if call.upgrade.is_none() && (to.is_http2 || call.is_grpc && !is_grpc_web) => Version::HTTP_2,
            None => Version::HTTP_11,
        };
        call.head.headers.remove(HOPS);
        call.head.headers.remove(PERSONAL_DATA);

        let rule = backend.map(|it| Arc::clone(&it.entry.rule));
        let (peer, shared) = (
            PassthroughPeer::External {
                target,
                route,
                rule,
                backend,
            },
            self.egress.http2_connections(to),
        );
        let http2 = dialed.map_or(&*shared, |it| it.http2);
        forward_direct_request(self.egress, http2, &peer, authority, call, body, respond).await
    }

    pub(super) async fn connect_external(
        self,
        entry: &RouteEntry,
        to: &ExternalTarget,
    ) -> Result<DirectConnection, OutboundError> {
        let (target, mut route) = self.route_external(to)?;
        if entry.rule.traffic == TrafficKind::Tls {
            // The client encrypts this connection itself.
            route.tls = None;
        }
        connect_external_host(self.egress, &target, &route).await
    }
}
