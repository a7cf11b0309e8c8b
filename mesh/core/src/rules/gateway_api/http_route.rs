//! HTTPRoute: routes requests by path, headers, query and method. Deterministic, no I/O.

use std::time::Duration;

use http::StatusCode;

use super::{
    filters::{FilterLocation, METHODS, RouteFilters},
    route::{self, read_action, read_headers, read_value_match},
};
use crate::{
    model::Namespace,
    rules::{
        ObjectMetadata, PathChange, RetryOn, RouteAction, RouteMatch, RouteRetryPolicy, RouteRule, RouteSet, SpecField,
        StringMatcher, TrafficKind,
    },
};

/// Parses an HTTPRoute's `spec`.
pub(in crate::rules) fn read_http_route(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> RouteSet {
    route::read_route_set(spec, metadata, |rule, name| read_rule(rule, name, &metadata.namespace))
}

fn read_rule(rule: &SpecField<'_>, name: String, own: &Namespace) -> RouteRule {
    let fields = rule.get("matches").items();
    let mut matches: Vec<_> = fields.iter().map(read_match).collect();
    if fields.is_empty() {
        matches = vec![RouteMatch {
            path: Some(StringMatcher::segments("/")),
            ..RouteMatch::default()
        }];
    }
    let filters = RouteFilters::read(&rule.get("filters"), own, FilterLocation::Http);
    check_prefix_replacement(rule, &filters, &matches);
    let action = match filters.redirect {
        Some(redirect) => {
            if !rule.get("backendRefs").items().is_empty() {
                rule.get("backendRefs")
                    .reject("cannot be combined with RequestRedirect: a redirected request reaches no backend");
            }
            RouteAction::Redirect(redirect)
        }
        None => read_action(rule, own, StatusCode::INTERNAL_SERVER_ERROR),
    };
    let (timeout, per_try) = read_timeouts(&rule.get("timeouts"));
    RouteRule {
        headers: filters.headers,
        rewrite: filters.rewrite,
        timeout,
        retry: read_retry(&rule.get("retry"), per_try),
        mirrors: filters.mirrors,
        cors: filters.cors,
        external_auth: filters.external_auth.map(Into::into),
        ..RouteRule::new(TrafficKind::Http, name, matches, action)
    }
}

fn read_match(field: &SpecField<'_>) -> RouteMatch {
    let mut query: Vec<(Box<str>, StringMatcher)> = Vec::new();
    for item in field.get("queryParams").items_up_to(16) {
        let name = item.get("name").required();
        let Some((text, value)) = name.text().zip(read_value_match(&item)) else {
            continue;
        };
        if text.is_empty() || query.iter().any(|(other, _)| **other == *text) {
            name.reject("is empty or listed twice; use one match for each parameter");
        }
        query.push((text.into(), value));
    }
    let method = field.get("method").present();
    RouteMatch {
        path: read_path(&field.get("path")),
        method: method.and_then(|method| Some(StringMatcher::exact(method.one_of(&METHODS[1..])?))),
        headers: read_headers(&field.get("headers")),
        query,
        ..RouteMatch::default()
    }
}

fn read_path(field: &SpecField<'_>) -> Option<StringMatcher> {
    let kind = field.get("type").one_of(&["PathPrefix", "Exact", "RegularExpression"]);
    let (kind, value) = (kind?, field.get("value"));
    let text = if value.is_some() { value.text()? } else { "/" };
    if kind == "RegularExpression" {
        return value.ok_or_reject(StringMatcher::regex(text));
    }
    if let Some(error) = find_path_error(text) {
        value.reject(error);
    }
    Some(match kind {
        "Exact" => StringMatcher::exact(text),
        _ => StringMatcher::segments(text),
    })
}

/// Returns the reason if `text` is not a valid, normalized path.
fn find_path_error(text: &str) -> Option<&'static str> {
    let lower = text.to_ascii_lowercase();
    let has_dots = text.split('/').any(|segment| matches!(segment, "." | ".."));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-/._~!$&'()*+,;=:@%".contains(&byte);
    let mut escapes = text.split('%').skip(1);
    if !text.starts_with('/') {
        Some("is not a path; begin with /")
    } else if text.contains("//") || has_dots || lower.contains("%2f") {
        Some("has //, /./, /../ or %2f, which never match a normalized request; write the plain path")
    } else if !text.bytes().all(is_plain)
        || !escapes.all(|rest| rest.bytes().take_while(u8::is_ascii_hexdigit).count() >= 2)
    {
        Some("has characters that are invalid in a path; percent-encode them, such as %20, and remove # and ?")
    } else if text.len() > 1024 {
        Some("is longer than 1024 characters")
    } else {
        None
    }
}

/// Checks that a rule with `replacePrefixMatch` has exactly one match, of type `PathPrefix`.
fn check_prefix_replacement(rule: &SpecField<'_>, filters: &RouteFilters, matches: &[RouteMatch]) {
    let rewrite = filters.rewrite.as_ref().and_then(|rewrite| rewrite.path.as_ref());
    let redirect = filters.redirect.as_ref().and_then(|redirect| redirect.path.as_ref());
    let replaces = matches!(rewrite.or(redirect), Some(PathChange::Segments(_)));
    let has_one =
        matches!(matches, [only] if only.path.as_ref().is_some_and(|path| path.rewritable_prefix().is_some()));
    if replaces && !has_one {
        rule.get("filters")
            .reject("has a replacePrefixMatch, which needs exactly one match, with a path of type PathPrefix");
    }
}

/// Returns the overall timeout and the per-attempt timeout.
fn read_timeouts(field: &SpecField<'_>) -> (Option<Duration>, Option<Duration>) {
    let (whole, each) = (field.get("request"), field.get("backendRequest"));
    let (request, backend) = (read_duration(&whole), read_duration(&each));
    if request.is_some_and(|request| !request.is_zero() && backend > Some(request)) {
        each.reject("is longer than request, which limits all attempts together");
    }
    (request, backend.filter(|limit| !limit.is_zero()))
}

/// Parses a Gateway API duration, which unlike Go's allows no fractions.
fn read_duration(field: &SpecField<'_>) -> Option<Duration> {
    if field.text()?.contains('.') {
        field.reject("has a fraction; write for example 1500ms");
    }
    field.duration()
}

fn read_retry(field: &SpecField<'_>, per_try: Option<Duration>) -> Option<RouteRetryPolicy> {
    if !field.is_some() {
        // A per-attempt timeout alone keeps the default retry policy.
        return per_try.map(|_| RouteRetryPolicy {
            per_try,
            ..RouteRetryPolicy::default()
        });
    }
    let codes = field.get("codes").items();
    let read_code = |code: &SpecField<'_>| StatusCode::from_u16(code.integer_in(400..=599)?).ok();
    let codes = codes.iter().filter_map(read_code);
    // A retry policy always covers connection failures and resets too.
    let broken = [RetryOn::ConnectFailure, RetryOn::Reset];
    let usual = RouteRetryPolicy::default();
    let attempts = field.get("attempts").integer_in(1..=u32::MAX);
    Some(RouteRetryPolicy {
        attempts: attempts.unwrap_or(usual.attempts).min(RouteRetryPolicy::ATTEMPTS_MAX),
        per_try,
        on: broken.into_iter().chain(codes.map(RetryOn::Status)).collect(),
        backoff: read_duration(&field.get("backoff")).unwrap_or(usual.backoff),
    })
}

#[cfg(test)]
mod tests;
