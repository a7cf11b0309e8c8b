//! Parses the `match` entries of a VirtualService. Deterministic, no I/O.

use http::HeaderName;

use super::gateways::{includes_mesh, read_gateway_name};
use crate::{
    model::Namespace,
    rules::{
        ClaimMatch, FieldFinding, GatewayScope, MatchScope, RouteMatch, SpecField, StringMatcher,
        routing::fields::parse_header_name,
    },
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
    let claims = read_claim_matches(field, is_for_mesh);
    if claims.is_none() {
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
        headers: read_header_matches(&field.get("headers")),
        without: read_header_matches(&field.get("withoutHeaders")),
        query: query.iter().filter_map(read_parameter).collect(),
        claims: claims.unwrap_or_default(),
    }
}

/// Returns `None` if a condition on a claim cannot be used.
fn read_claim_matches(field: &SpecField<'_>, is_for_mesh: bool) -> Option<Vec<ClaimMatch>> {
    let mut claims = Vec::new();
    for (key, is_negated) in [("headers", false), ("withoutHeaders", true)] {
        for (name, value) in field.get(key).entries() {
            let Some(path) = name.strip_prefix(CLAIMS_HEADER_PREFIX) else {
                continue;
            };
            let claim = read_claim_match(path, &value, is_negated);
            if is_for_mesh {
                value.reject("is only supported by Istio gateways; match claims in an AuthorizationPolicy");
            } else if claim.is_none() {
                value.warn("is invalid, so this match never applies; write .a.b or [a][b], and exact, prefix or regex");
            }
            claims.push(claim);
        }
    }
    claims.into_iter().collect()
}

/// `path` is `.a.b` or `[a][b]`. Records no errors, because stored objects may have any value here.
fn read_claim_match(path: &str, field: &SpecField<'_>, is_negated: bool) -> Option<ClaimMatch> {
    let (path, separator) = match path.strip_prefix('.') {
        Some(path) => (path, "."),
        None => (path.strip_prefix('[')?.strip_suffix(']')?, "]["),
    };
    let keys: Box<[Box<str>]> = path.split(separator).map(Box::from).collect();
    let (raw, notes) = (field.raw().filter(|raw| raw.is_object())?, field.nested_collector());
    let value = read_value_match(&notes.root(raw))?;
    let has_errors = notes.finish(raw).iter().any(FieldFinding::is_error);
    let is_valid = !has_errors && keys.iter().all(|key| !key.is_empty());
    is_valid.then_some(ClaimMatch {
        keys,
        value,
        is_negated,
    })
}

/// Parses the matcher of a header or query parameter. As in Istio, `{}` and `regex: "*"` test only that it is present.
fn read_value_match(field: &SpecField<'_>) -> Option<StringMatcher> {
    match field.get("regex").text() {
        Some("*") => Some(StringMatcher::present()),
        _ => StringMatcher::read(field),
    }
}

fn read_header_matches(field: &SpecField<'_>) -> Vec<(HeaderName, StringMatcher)> {
    let read = |(name, value): (&str, SpecField<'_>)| {
        if name.starts_with(CLAIMS_HEADER_PREFIX) {
            return None;
        }
        value.reject_if_absent("is null; write {} to match any value");
        // Treat the `:authority` pseudo-header as `host`, since users match on either.
        let name = parse_header_name(&value, if name == ":authority" { "host" } else { name });
        name.zip(read_value_match(&value))
    };
    field.entries().into_iter().filter_map(read).collect()
}
