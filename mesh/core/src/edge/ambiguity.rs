//! Refuses paths whose possible readings the ingress would treat differently. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    compiled::{CompiledGateway, EdgeDecision},
    listener::EdgeListener,
    rule::EdgeRule,
};
use crate::rules::{
    RequestAttributes,
    access::{JwtClaims, NormalizedPath, percent_decode},
};

impl CompiledGateway {
    /// Routes a request as [`Self::route_request`] does.
    ///
    /// # Errors
    /// Fails with the reason for a 400 response if an application could read the path as one that is treated differently,
    /// or as one outside the prefix that the rule rewrites it to.
    pub fn route_unambiguous_request(
        &self,
        port: u16,
        chosen: Option<&EdgeListener>,
        is_https: bool,
        request: &RequestAttributes<'_>,
    ) -> Result<EdgeDecision<'_>, &'static str> {
        self.route_authenticated_request(port, chosen, is_https, request, None)
    }

    /// Like [`Self::route_unambiguous_request`], with the claims of the request's verified JWT.
    #[doc(hidden)]
    pub fn route_authenticated_request(
        &self,
        port: u16,
        chosen: Option<&EdgeListener>,
        is_https: bool,
        request: &RequestAttributes<'_>,
        token: Option<&JwtClaims>,
    ) -> Result<EdgeDecision<'_>, &'static str> {
        let route = |request: &RequestAttributes<'_>| self.route_with_token(port, chosen, is_https, request, token);
        let decision = route(request);
        let normalized = NormalizedPath::new(request.path);
        let (EdgeDecision::Rule(rule, _), Some(path)) = (decision, normalized.decoded()) else {
            return Ok(decision);
        };
        // Parameters can hide what the rule matched on: to many applications, `/admin;.css` is `/admin`.
        let has_parameters = || [";", "%3b", "%3B"].iter().any(|it| request.path.contains(it));
        let is_treated_alike = |path: &str| {
            let reading = RequestAttributes { path, ..*request };
            match route(&reading) {
                EdgeDecision::Rule(other, _) => Arc::ptr_eq(rule, other) || has_same_verdict(rule, other),
                // A path without a rule protects nothing. Policies judge the readings by themselves.
                EdgeDecision::NotFound => !has_parameters() && !self.covers_path(port, &reading),
                EdgeDecision::RedirectToHttps | EdgeDecision::Misdirected => false,
            }
        };
        let is_harmless = || {
            !has_hidden_parent_segment(request.path)
                && is_treated_alike(path)
                && list_readings(request.path).iter().all(|it| is_treated_alike(it))
        };
        let (rule, decoded) = (&rule.entry.rule, RequestAttributes { path, ..*request });
        let is_ambiguous = match route(&decoded) {
            EdgeDecision::Rule(other, _) if Arc::ptr_eq(&other.entry.rule, rule) => false,
            _ if has_hidden_separator(request.path) => true,
            // A rule may be written with escapes such as `%20`. The decoded path then falls to a wider rule, or to none.
            EdgeDecision::Rule(_, Some(test)) => !test.matches_with_token(request, token),
            _ => false,
        };
        if is_ambiguous && !is_harmless() {
            return Err("the path matches another rule once it is decoded");
        }
        if rule.rewrite.as_ref().is_some_and(|it| it.path.is_some()) && has_hidden_parent_segment(request.path) {
            return Err("the path is rewritten, and has a .. segment once it is decoded");
        }
        Ok(decision)
    }
}

/// Whether a client gains nothing by taking one rule instead of the other. Timeouts and retries may differ.
fn has_same_verdict(left: &EdgeRule, right: &EdgeRule) -> bool {
    let (own, other) = (&left.entry.rule, &right.entry.rule);
    // The result of a path rewrite depends on the match.
    own.rewrite.as_ref().is_none_or(|it| it.path.is_none())
        && left.entry.targets == right.entry.targets
        && left.external_auth() == right.external_auth()
        && (&own.action, &own.fault, &own.mirrors) == (&other.action, &other.fault, &other.mirrors)
        && (&own.headers, &own.host_header, &own.rewrite) == (&other.headers, &other.host_header, &other.rewrite)
        && (&own.cors, own.has_personal_data) == (&other.cors, other.has_personal_data)
}

/// Returns up to 32 readings, because an application may apply any subset of these steps.
fn list_readings(path: &str) -> Vec<String> {
    let strip_parameters: fn(&str) -> String = |path| {
        let names = path
            .split('/')
            .map(|it| it.split_once(';').map_or(it, |(name, _)| name));
        Vec::from_iter(names).join("/")
    };
    let decode: fn(&str) -> String = |path| String::from_utf8_lossy(&percent_decode(path, |_| true)).into_owned();
    let normalize: fn(&str) -> String = |path| NormalizedPath::new(path).text.into_owned();
    let merge_slashes: fn(&str) -> String = |path| {
        let mut chars = Vec::from_iter(path.chars());
        chars.dedup_by(|next, previous| *next == '/' && *previous == '/');
        String::from_iter(chars)
    };
    let mut readings = vec![path.to_owned()];
    for step in [strip_parameters, decode, strip_parameters, normalize, merge_slashes] {
        let changed = Vec::from_iter(readings.iter().map(|it| step(it)));
        readings.extend(changed);
        readings.sort_unstable();
        readings.dedup();
    }
    readings
}

fn has_hidden_separator(path: &str) -> bool {
    let separators = ["//", ";", "%2f", "%2F", "%5c", "%5C", "%3b", "%3B"];
    separators.iter().any(|it| path.contains(it))
}

fn has_hidden_parent_segment(path: &str) -> bool {
    let decoded = percent_decode(path, |_| true);
    let mut segments = decoded.split(|byte| matches!(byte, b'/' | b'\\'));
    segments.any(|segment| segment == b".." || segment.starts_with(b"..;"))
}
