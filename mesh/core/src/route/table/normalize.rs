//! Route matching for paths that applications may interpret in different ways. Deterministic, no I/O.

use super::{RouteDecision, RouteTable};
use crate::rules::{BasisPoints, RequestAttributes, RouteAction, RouteRule, access::NormalizedPath};

impl RouteTable {
    /// Matches a request whose path is normalized ([`NormalizedPath::text`]).
    ///
    /// Some applications also read `//`, `%2F` and `;x=1` as path syntax. A rule that rejects requests therefore applies too if it matches
    /// only that reading, or if that reading leaves a forwarded prefix through `..`. Rules that forward never match it.
    #[must_use]
    pub fn match_request(&self, request: &RequestAttributes<'_>) -> RouteDecision<'_> {
        if self.has_rules()
            && let Some(path) = NormalizedPath::new(request.path).decoded()
            && let decision @ RouteDecision::Rule(entry, test) = self.decide(&RequestAttributes { path, ..*request })
            && rejects_all_requests(&entry.rule)
            && (request.path.contains("..") || test.is_some() && !entry.matches().any(|test| test.matches(request)))
        {
            return decision;
        }
        self.decide(request)
    }
}

/// Whether a rule fails every request that it matches.
fn rejects_all_requests(rule: &RouteRule) -> bool {
    let abort = rule.fault.as_ref().and_then(|fault| fault.abort);
    abort.is_some_and(|(_, percent)| percent == BasisPoints::ALL)
        || matches!(&rule.action, RouteAction::Answer(response) if response.status.as_u16() >= 400)
}
