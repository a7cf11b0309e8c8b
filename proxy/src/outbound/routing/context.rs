//! Per-request state that the stages of forwarding fill in, and its report to metrics, access logs and traces.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock},
};

use mesh::{
    route::{RouteEntry, eject::MonotonicTime},
    rules::ExchangeInfo,
};

use super::route::OutboundRoute;
use crate::{
    outbound::{policy::route_policy::LocalReplyChanges, upstream::endpoint::RouteEndpoint},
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
    /// The endpoints tried, in order. Any response came from the last one.
    pub(crate) tried: Vec<Arc<RouteEndpoint>>,
    /// A bit for each of the first entries of `tried`, set if that endpoint had no capacity for the request.
    pub(crate) shed_attempts: u32,
    /// How many of them did not reach an application.
    pub(crate) unprocessed_attempts: usize,
    /// The client left while the endpoint was silent in the middle of its response.
    pub(crate) is_body_abandoned: bool,
    /// When the headers of the last response arrived.
    pub(crate) headers_at: Option<MonotonicTime>,
    /// Why the last failed attempt failed.
    pub(crate) last_error: Option<String>,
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

/// Whether `endpoint` has already returned a request for lack of capacity. A further wait there is a queue, not a hang.
pub(super) fn has_shed(endpoint: &RouteEndpoint, tried: &[Arc<RouteEndpoint>], shed_attempts: u32) -> bool {
    shed_attempts != 0
        && (0..u32::BITS)
            .zip(tried)
            .any(|(at, other)| shed_attempts & (1 << at) != 0 && other.is_same_endpoint(endpoint))
}

impl RequestContext {
    pub(crate) fn set_rule(&mut self, entry: &RouteEntry) {
        self.rule = Some(Arc::clone(&entry.name));
        self.rule_has_personal_data = entry.rule.has_personal_data;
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
        match (self.tried.last(), &self.route) {
            (Some(endpoint), _) => &endpoint.edge,
            (None, Some(route)) => &route.no_endpoint_edge,
            (None, None) if self.is_outside => telemetry.external_host_metrics(is_tunnel),
            (None, None) => telemetry.unrouted().1,
        }
    }

    /// Counts the request as spilled, once for each zone that had no capacity for it and did not serve it later.
    pub(crate) fn record_spillover(&self) {
        let Some(last) = self.tried.last().filter(|_| self.shed_attempts != 0) else {
            return;
        };
        let mut counted = vec![last];
        for (at, endpoint) in (0..u32::BITS).zip(&self.tried) {
            if self.shed_attempts & (1 << at) != 0 && !counted.iter().any(|other| other.is_in_zone_of(endpoint)) {
                endpoint.edge.record_spilled();
                counted.push(endpoint);
            }
        }
    }

    pub(crate) fn record_telemetry(
        &self,
        telemetry: &ProxyTelemetry,
        over: &CompletedRequest<'_>,
        trace: Option<Box<RequestTrace>>,
    ) {
        telemetry.record_request(over, trace, || RequestDetails {
            service: self.route.as_ref().map_or(telemetry.unrouted().0, |route| &route.label),
            upstream: self.tried.last().map(|endpoint| &*endpoint.upstream.endpoint),
            caller: telemetry.principal().into(),
            rule: self.rule.as_deref(),
            has_personal_data: self.rule_has_personal_data
                || self.route.as_ref().is_some_and(|it| it.has_personal_data),
            attempts: self.tried.len(),
            repeats: self.tried.len().saturating_sub(self.unprocessed_attempts + 1),
            last_error: self.last_error.as_deref(),
        });
    }
}
