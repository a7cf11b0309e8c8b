//! Parses the destinations and status codes of a VirtualService route. Deterministic, no I/O.

use std::ops::RangeInclusive;

use http::StatusCode;

use super::headers::read_header_policy;
use crate::{
    model::Namespace,
    rules::{HeaderOrder, RouteBackend, RouteDestination, RuleHost, SpecField, read_host},
};

/// Maximum backend weight. Fine-grained enough, and keeps sums small.
const WEIGHT_MAX: u32 = 1_000_000;

pub(super) fn read_backends(route: &SpecField<'_>, own: &Namespace) -> Vec<RouteBackend> {
    let items = route.items();
    let backends = items.iter().filter_map(|item| {
        let weight = item.get("weight").integer_in(0..=WEIGHT_MAX).unwrap_or(0);
        let mut headers = read_header_policy(&item.get("headers"));
        let host = headers.request.take_host_header_values().pop();
        Some(RouteBackend {
            weight: if items.len() == 1 { 1 } else { weight },
            to: read_destination(&item.get("destination"), own)?,
            headers,
            header_order: if items.len() == 1 {
                HeaderOrder::Together
            } else {
                HeaderOrder::RuleLast
            },
            authority: host.and_then(|host| host.to_str().ok().map(Box::from)),
            missing: StatusCode::SERVICE_UNAVAILABLE,
        })
    });
    let backends: Vec<_> = backends.collect();
    if route.is_some() && items.is_empty() {
        route.reject("is empty; give it a destination");
    }
    if items.len() > 1 && items.len() == backends.len() && backends.iter().all(|backend| backend.weight == 0) {
        route.reject("has no weights; several destinations share requests by their weight");
    }
    backends
}

/// Parses a destination: `{host, subset, port: {number}}`.
pub(super) fn read_destination(field: &SpecField<'_>, own: &Namespace) -> Option<RouteDestination> {
    let host = field.get("host").required();
    let port = field.get("port");
    let (host, subset) = (read_host(&host, own), field.get("subset"));
    if subset.text().is_some_and(|subset| Namespace::parse(subset).is_err()) {
        subset.reject("is not a name of lower-case letters, digits and '-'");
    }
    // A wildcard for external hosts stands for the host that was requested.
    if host.as_ref().is_some_and(RuleHost::is_mesh_wildcard) {
        field.get("host").reject("is a wildcard; name one host");
    }
    Some(RouteDestination {
        host: host?,
        port: port.present().and_then(|port| port.get("number").required().port()),
        subset: subset.text().map(Into::into),
    })
}

pub(super) fn read_status(field: &SpecField<'_>, range: RangeInclusive<u16>) -> Option<StatusCode> {
    StatusCode::from_u16(field.integer_in(range)?).ok()
}
