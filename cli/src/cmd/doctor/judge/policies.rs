//! Checks for unparsable objects, selectors that match nothing, and policies that break failover or miss a peer.
//! Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::rules::access::unreadable::{CERTIFICATE_FALLBACK, UnreadableFallback, describe_unreadable};
use proto::registry::v1::UnreadableObject;

use super::{DiagnosisContext, DoctorCheckFindings};

/// Each node reports the objects that it or its proxies cannot parse.
pub(super) fn check_policies(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut objects: BTreeMap<_, UnreadableObject> = BTreeMap::new();
    for row in case.reports.iter().flat_map(|report| &report.facts.unreadable) {
        objects
            .entry((&row.object, row.proxies.is_empty()))
            .and_modify(|known| known.proxies.extend_from_slice(&row.proxies))
            .or_insert_with(|| row.clone());
    }
    for row in objects.values() {
        let (seen, next) = describe_unreadable(row);
        match UnreadableFallback::parse(&row.fallback) {
            Some(UnreadableFallback::Partial | UnreadableFallback::Closed) => {
                findings.add_fault("policy-unreadable", &seen, next);
            }
            _ if row.fallback == CERTIFICATE_FALLBACK => findings.add_fault("ingress-certificate", &seen, next),
            _ => findings.add_warning("rule-unreadable", &seen, next),
        }
    }
    let facts = case.authoritative_report().facts;
    for seen in &facts.unmatched_selectors {
        let next = "correct the selector, or start the workload with these labels";
        findings.add_warning("selector-unmatched", seen, next);
    }
    for (name, descriptions) in [
        ("failover-denied", &facts.failover_denials),
        ("deny-bypassed", &facts.deny_bypasses),
        ("region-unknown", &facts.unknown_regions),
        ("all-regions-excluded", &facts.excluded_services),
    ] {
        for text in descriptions {
            let (seen, next) = text.split_once("; ").unwrap_or((text, "correct the policy"));
            match name {
                "all-regions-excluded" => findings.add_fault(name, seen, next),
                _ => findings.add_warning(name, seen, next),
            }
        }
    }
}
