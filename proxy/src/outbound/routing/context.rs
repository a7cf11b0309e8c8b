//! Per-request state that the stages of forwarding fill in, and its report to metrics, access logs and traces.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock},
};

use mesh::{route::RouteEntry, rules::ExchangeInfo};

use super::route::OutboundRoute;
use crate::{
    outbound::policy::{retry::RetryState, route_policy::LocalReplyChanges},
    telemetry::{
        AbortingPeer, CompletedRequest, EdgeMetrics, ProxyTelemetry, RequestArrival, RequestDetails, RequestTrace,
    },
};

/// The name of this machine or pod, read when a rule first uses a variable. Empty if it is unknown.
static HOSTNAME: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default());

/// How a client addressed an ingress, which its redirects repeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IngressOrigin {
    pub(crate) is_https: bool,
    /// The port in the request's authority, or else the listener's. `None` if a proxy in front has changed the scheme.
    pub(crate) port: Option<u16>,
}

/// Per-request state that the stages collect for telemetry.
#[derive(Default)]
pub(crate) struct RequestContext {
    /// `None` for a mirrored request, which no client waits for.
    pub(crate) arrival: Option<RequestArrival>,
    pub(crate) route: Option<Arc<OutboundRoute>>,
    /// The name of the matched rule.
    pub(crate) rule: Option<Arc<str>>,
    pub(crate) rule_has_personal_data: bool,
    /// The random number that picks the rule's backend, if it had to be drawn early.
    pub(crate) backend_draw: Option<f64>,
    pub(crate) attempts: RetryState,
    /// The client left while the endpoint was silent in the middle of its response.
    pub(crate) is_body_abandoned: bool,
    /// What the matched rule changes in the local reply. Set only when the request fails.
    pub(crate) reply_changes: Option<Box<LocalReplyChanges>>,
    pub(crate) trace: Option<Box<RequestTrace>>,
    /// The address of a caller on another host.
    pub(crate) caller: Option<IpAddr>,
    /// The address of the client's socket.
    pub(crate) peer: Option<SocketAddr>,
    /// `None` at a sidecar.
    pub(crate) ingress: Option<IngressOrigin>,
    pub(crate) is_outside: bool,
    /// A CONNECT tunnel whose inner requests are counted individually.
    pub(crate) is_unpacked: bool,
    pub(crate) aborted_by: Option<AbortingPeer>,
}

impl RequestContext {
    pub(crate) fn set_rule(&mut self, entry: &RouteEntry) {
        self.rule = Some(Arc::clone(&entry.name));
        self.rule_has_personal_data = entry.rule.has_personal_data;
    }

    /// Counts the request for external hosts instead of the service that was called.
    pub(crate) fn leave_mesh(&mut self) {
        self.rule_has_personal_data |= self.route.take().is_some_and(|route| route.has_personal_data);
        self.is_outside = true;
    }

    /// Collects the values of the variables in header changes. Reads the clock.
    pub(crate) fn exchange_info(&self) -> ExchangeInfo {
        let mut info = ExchangeInfo {
            hostname: HOSTNAME.trim(),
            downstream: self.peer,
            ..ExchangeInfo::UNKNOWN
        };
        if let Some(arrival) = self.arrival {
            (info.version, info.started_at) = (arrival.version(), arrival.wall_time());
        }
        info
    }

    pub(crate) fn edge_metrics<'a>(&'a self, telemetry: &'a ProxyTelemetry, is_tunnel: bool) -> &'a EdgeMetrics {
        match (self.attempts.sequence.tried.last(), &self.route) {
            (Some(endpoint), _) => &endpoint.edge,
            (None, Some(route)) => &route.no_endpoint_edge,
            (None, None) if self.is_outside => telemetry.external_host_metrics(is_tunnel),
            (None, None) => telemetry.unrouted().1,
        }
    }

    pub(crate) fn record_telemetry(
        &self,
        telemetry: &ProxyTelemetry,
        over: &CompletedRequest<'_>,
        trace: Option<Box<RequestTrace>>,
    ) {
        let attempts = &self.attempts;
        telemetry.record_request(over, trace, || RequestDetails {
            service: self.route.as_ref().map_or(telemetry.unrouted().0, |route| &route.label),
            upstream: attempts
                .sequence
                .tried
                .last()
                .map(|endpoint| &*endpoint.upstream.endpoint),
            caller: telemetry.principal().into(),
            rule: self.rule.as_deref(),
            has_personal_data: self.rule_has_personal_data
                || self.route.as_ref().is_some_and(|it| it.has_personal_data),
            attempts: attempts.sequence.tried.len(),
            repeats: attempts
                .sequence
                .tried
                .len()
                .saturating_sub(attempts.unprocessed_attempts + 1),
            last_error: attempts.last_error.as_deref(),
        });
    }
}
