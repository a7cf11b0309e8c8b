//! Renders a route table as text, one rule per line. Deterministic, no I/O.

use super::{RouteEntry, RouteTable};
use crate::{model::Protocol, rules::TrafficKind};

impl RouteTable {
    /// Returns one line per rule in evaluation order, ending with what happens to unmatched traffic.
    #[must_use]
    pub fn describe_rules(&self, protocol: Protocol) -> Vec<String> {
        if !self.has_rules() {
            return vec![format!("all {} → all endpoints", TrafficKind::for_protocol(protocol))];
        }
        let mut lines: Vec<String> = self.entries().iter().map(RouteEntry::describe_rule).collect();
        if self.entries().last().is_none_or(|last| last.matches().next().is_some()) {
            lines.push(match protocol.is_http() {
                true => "all others → 404 response".to_owned(),
                false => "TLS for other names → refused; non-TLS traffic → all endpoints".to_owned(),
            });
        }
        lines
    }
}

impl RouteEntry {
    /// Describes the rule in one line, such as `VirtualService shop/pay, rule 1 (canary): header x-test = yes →
    /// pay.shop v2; timeout 3 s`.
    #[must_use]
    pub fn describe_rule(&self) -> String {
        let matches: Vec<_> = self.matches().map(ToString::to_string).collect();
        let which = match matches.is_empty() {
            true => format!("all {}", self.rule.traffic),
            false => matches.join(" or "),
        };
        format!("{}: {which} → {}", self.name, self.describe_action())
    }

    /// Describes what happens to matching requests.
    #[must_use]
    pub fn describe_action(&self) -> String {
        let is_missing = |at: usize| self.destination(at).is_none();
        let mut parts = vec![self.rule.describe_action(is_missing)];
        parts.extend(self.rule.describe_policies());
        parts.join("; ")
    }
}
