//! Finds the limit for a descriptor that an Envoy sends to the rate limit service. Deterministic, no I/O.

use super::{
    RateLimitDomain,
    descriptor::{DescriptorNode, DomainLimit},
};
use crate::rules::access::{RequestRate, text::glob_matches};

/// One key and value of a request's descriptor. Values come from headers, so they need not be UTF-8.
pub type DescriptorEntry<'a> = (&'a str, &'a [u8]);

/// The limit that applies to a request's descriptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescriptorMatch {
    pub limit: DomainLimit,
    /// The configured keys and values, such as `plan_free.user`. Contains nothing from the request.
    pub rule: String,
    /// The counter's name, which is the same at all proxies.
    pub counter: String,
}

impl RateLimitDomain {
    /// Follows one level of the tree for each entry, without backtracking. Only the last level's limit applies.
    #[must_use]
    pub fn find_limit(&self, entries: &[DescriptorEntry<'_>]) -> Option<DescriptorMatch> {
        let (mut nodes, mut limit) = (&self.nodes, None);
        let (mut rule, mut counted) = (Vec::new(), Vec::new());
        for &(key, value) in entries {
            let node = find_node(nodes, key, value)?;
            let written = node.value.as_deref();
            rule.push(written.map_or_else(|| key.to_owned(), |written| format!("{key}_{written}")));
            let shared = written.filter(|_| node.shares_counter);
            counted.push((key, shared.map_or(value, str::as_bytes)));
            (nodes, limit) = (&node.children, node.service_limit.as_ref());
        }
        Some(DescriptorMatch {
            limit: limit?.clone(),
            rule: rule.join("."),
            counter: self.name_counter(&counted),
        })
    }

    /// The match for a descriptor that carries its own limit.
    #[must_use]
    pub fn override_limit(&self, entries: &[DescriptorEntry<'_>], rate: RequestRate) -> DescriptorMatch {
        DescriptorMatch {
            limit: DomainLimit {
                rate: Some(rate),
                ..DomainLimit::default()
            },
            rule: "(override)".to_owned(),
            counter: self.name_counter(entries),
        }
    }

    /// Quotes and escapes each part, so that no value can name another descriptor's counter.
    fn name_counter(&self, entries: &[DescriptorEntry<'_>]) -> String {
        let parts = entries.iter().flat_map(|&(key, value)| [key.as_bytes(), value]);
        let parts = std::iter::once(self.name.as_bytes()).chain(parts);
        let quoted: Vec<String> = parts.map(|part| format!("'{}'", part.escape_ascii())).collect();
        quoted.join(" ")
    }
}

/// Prefers the exact value, then the first wildcard, then the node without a value.
fn find_node<'a>(nodes: &'a [DescriptorNode], key: &str, value: &[u8]) -> Option<&'a DescriptorNode> {
    let rank = |node: &DescriptorNode| match node.value.as_deref() {
        Some(written) if written.as_bytes() == value => Some(0),
        Some(written) => glob_matches(written, &String::from_utf8_lossy(value)).then_some(1),
        None => Some(2),
    };
    let candidates = nodes.iter().filter(|node| *node.key == *key);
    let ranked = candidates.filter_map(|node| Some((rank(node)?, node)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, node)| node)
}
