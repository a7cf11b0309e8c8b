//! Parses the `match` entries of a VirtualService. Deterministic, no I/O.

use http::HeaderName;

use super::gateways::{includes_mesh, read_gateway_name};
use crate::{
    model::Namespace,
    rules::{GatewayScope, MatchScope, RouteMatch, SpecField, StringMatcher, routing::fields::parse_header_name},
};

/// Prefix of the pseudo-headers with which Istio gateways match JWT claims.
const CLAIMS_HEADER_PREFIX: &str = "@request.auth.claims";
/// A port that no service has, for matches that never apply.
const NO_PORT: u16 = 0;

/// Parses the conditions of a match that do not depend on the request.
pub(super) fn read_match_scope(field: &SpecField<'_>, own: &Namespace) -> MatchScope {
    let (list, port) = (field.get("gateways"), field.get("port").port());
    let is_for_mesh = includes_mesh(&list);
    if !is_for_mesh {
        // Earlier releases did not read such a match.
        field.ignore(&[]);
    }
    let names = list.read_items(|item| read_gateway_name(item, own).map(|it| (it.namespace, it.name)));
    MatchScope {
        port: if is_for_mesh { port } else { Some(NO_PORT) },
        namespace: field.get("sourceNamespace").parse(),
        labels: field.get("sourceLabels").labels(),
        addresses: Vec::new(),
        gateways: (!list.items().is_empty()).then(|| Box::new(GatewayScope { names, port })),
    }
}

pub(super) fn read_route_match(field: &SpecField<'_>, own: &Namespace, is_for_mesh: bool) -> RouteMatch {
    let pattern = |key| field.get(key).present().and_then(|field| StringMatcher::read(&field));
    field.get("name").mark_all_read();
    let mut scope = read_match_scope(field, own);
    let is_for_mesh = is_for_mesh && scope.port != Some(NO_PORT);
    let tests_claims = |key| {
        field
            .get(key)
            .entries()
            .iter()
            .any(|(name, _)| name.starts_with(CLAIMS_HEADER_PREFIX))
    };
    if tests_claims("headers") || tests_claims("withoutHeaders") {
        // Leaving out only that condition would widen the match.
        (scope.port, scope.gateways) = (Some(NO_PORT), None);
    }
    field
        .get("statPrefix")
        .warn_if_present("is not supported; metrics are labeled by service");
    let scheme = pattern("scheme");
    if is_for_mesh && scheme.as_ref().is_some_and(|scheme| !scheme.matches(Some("http"))) {
        let text = "never matches: applications speak plain HTTP to their proxy";
        field.get("scheme").warn(text);
    }
    let query = field.get("queryParams").entries();
    let read_parameter = |(key, value): &(&str, _)| Some(((*key).into(), read_value_match(value)?));
    // An empty URI matcher or prefix matches every path. Other fields reject an empty prefix.
    let uri = field.get("uri");
    let has_every_path = uri.get("prefix").text() == Some("") || uri.is_empty();
    RouteMatch {
        scope,
        path: if has_every_path { None } else { pattern("uri") },
        any_case: field.get("ignoreUriCase").flag(),
        method: pattern("method"),
        scheme,
        host: pattern("authority"),
        headers: read_header_matches(&field.get("headers"), is_for_mesh),
        without: read_header_matches(&field.get("withoutHeaders"), is_for_mesh),
        query: query.iter().filter_map(read_parameter).collect(),
    }
}

/// Parses the matcher of a header or query parameter. As in Istio, `{}` and `regex: "*"` test only that it is present.
fn read_value_match(field: &SpecField<'_>) -> Option<StringMatcher> {
    match field.get("regex").text() {
        Some("*") => Some(StringMatcher::present()),
        _ => StringMatcher::read(field),
    }
}

fn read_header_matches(field: &SpecField<'_>, is_for_mesh: bool) -> Vec<(HeaderName, StringMatcher)> {
    let read = |(name, value): (&str, SpecField<'_>)| {
        if name.starts_with(CLAIMS_HEADER_PREFIX) {
            match is_for_mesh {
                true => value.reject("is only supported by Istio gateways; match claims in an AuthorizationPolicy"),
                false => {
                    value.warn("is not supported, so this match never applies; match claims in an AuthorizationPolicy")
                }
            }
            return None;
        }
        value.reject_if_absent("is null; write {} to match any value");
        // Treat the `:authority` pseudo-header as `host`, since users match on either.
        let name = parse_header_name(&value, if name == ":authority" { "host" } else { name });
        name.zip(read_value_match(&value))
    };
    field.entries().into_iter().filter_map(read).collect()
}
