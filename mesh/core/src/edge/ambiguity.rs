//! Refuses paths that the ingress and an application could read in different ways. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    compiled::{CompiledGateway, EdgeDecision},
    listener::EdgeListener,
};
use crate::rules::{
    RequestAttributes,
    access::{NormalizedPath, percent_decode},
};

impl CompiledGateway {
    /// Routes a request as [`Self::route_request`] does.
    ///
    /// # Errors
    /// Fails with the reason for a 400 response if an application could read the path as one of another rule, or as one
    /// outside the prefix that the rule rewrites it to.
    pub fn route_unambiguous_request(
        &self,
        port: u16,
        chosen: Option<&EdgeListener>,
        is_https: bool,
        request: &RequestAttributes<'_>,
    ) -> Result<EdgeDecision<'_>, &'static str> {
        let decision = self.route_request(port, chosen, is_https, request);
        let normalized = NormalizedPath::new(request.path);
        let (EdgeDecision::Rule(rule, _), Some(path)) = (decision, normalized.decoded()) else {
            return Ok(decision);
        };
        let (rule, decoded) = (&rule.entry.rule, RequestAttributes { path, ..*request });
        let is_ambiguous = match self.route_request(port, chosen, is_https, &decoded) {
            EdgeDecision::Rule(other, _) if Arc::ptr_eq(&other.entry.rule, rule) => false,
            _ if has_hidden_separator(request.path) => true,
            // A rule may be written with escapes such as `%20`. The decoded path then falls to a wider rule, or to none.
            EdgeDecision::Rule(_, Some(test)) => !test.matches(request),
            _ => false,
        };
        if is_ambiguous {
            return Err("the path matches another rule once it is decoded");
        }
        if rule.rewrite.as_ref().is_some_and(|it| it.path.is_some()) && has_hidden_parent_segment(request.path) {
            return Err("the path is rewritten, and has a .. segment once it is decoded");
        }
        Ok(decision)
    }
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
