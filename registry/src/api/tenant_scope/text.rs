//! Finds and hides the names of other tenants' services and objects in messages. Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::rules::access::ROOT_NAMESPACES;

use super::TenantScope;

const HIDDEN: &str = "(another tenant's)";

fn is_separator(character: char) -> bool {
    !character.is_ascii_alphanumeric() && !"-./".contains(character)
}

/// The namespace in `shop/pay`, `pay.shop` or `pay.shop.svc.cluster.local`.
fn parse_namespace(word: &str) -> Option<&str> {
    match word.split_once('/') {
        Some((namespace, _)) => Some(namespace),
        None => word.split('.').nth(1),
    }
}

impl TenantScope {
    fn is_other_namespace(&self, namespace: &str) -> bool {
        let list = || {
            let state = &self.state;
            let of_tenants = state.tenants().flat_map(|tenant| tenant.namespaces.iter());
            let mut all: BTreeSet<String> = of_tenants.map(ToString::to_string).collect();
            all.extend(state.services().map(|service| service.name.namespace().to_string()));
            all.extend(state.object_histories().map(|(id, _)| id.namespace().to_string()));
            all.extend(state.workloads().map(|(_, record)| record.lease.namespace.to_string()));
            all
        };
        !self.owns_namespace(namespace)
            && !ROOT_NAMESPACES.contains(&namespace)
            && self.known_namespaces.get_or_init(list).contains(namespace)
    }

    pub(super) fn mentions_others(&self, text: &str) -> bool {
        let mut namespaces = text.split(is_separator).filter_map(parse_namespace);
        namespaces.any(|namespace| self.is_other_namespace(namespace))
    }

    pub(super) fn mentions_own(&self, text: &str) -> bool {
        let mut namespaces = text.split(is_separator).filter_map(parse_namespace);
        namespaces.any(|namespace| self.owns_namespace(namespace))
    }

    /// Keeps the rest of the message, because it may warn of a conflict with the hidden object.
    pub(crate) fn redact(&self, text: &mut String) {
        let kept = match text.split_once("; did you mean ") {
            Some((problem, suggestion)) if self.mentions_others(suggestion) => problem,
            _ => text.as_str(),
        };
        let mut redacted = String::new();
        for part in kept.split_inclusive(is_separator) {
            let word = part.trim_end_matches(is_separator);
            redacted.push_str(if self.mentions_others(word) { HIDDEN } else { word });
            redacted.push_str(&part[word.len()..]);
        }
        *text = redacted;
    }
}
