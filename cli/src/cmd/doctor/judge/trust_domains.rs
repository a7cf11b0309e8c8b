//! Checks the bundles of foreign trust domains. Deterministic, no I/O.

use mesh::model::Timestamp;

use super::{DiagnosisContext, DoctorCheckFindings};
use crate::render::{format_duration, non_empty_or};

/// Yields nothing without a foreign trust domain, or without a quorum, because only a leader polls.
pub(super) fn check_foreign_bundles(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let current = case.reports.iter().find(|report| report.facts.no_quorum.is_none());
    for domain in current
        .into_iter()
        .flat_map(|report| &report.facts.foreign_trust_domains)
    {
        let age = format_duration(case.now().since(Timestamp(domain.fetched_at_ms)));
        let seen = format!("the bundle of {} was fetched {age} ago", domain.name);
        if domain.stale || !domain.error.is_empty() {
            let seen = format!("{seen}: {}", non_empty_or(&domain.error, "no attempt since"));
            let next = format!(
                "check {} from the registry nodes; if its roots were replaced, add it again with --bundle",
                domain.url
            );
            findings.add_warning("foreign-bundle-stale", &seen, &next);
        } else if domain.roots == 0 {
            let seen = format!("{seen} and has no unexpired X.509 roots, so all its clients are refused");
            findings.add_warning(
                "foreign-bundle-empty",
                &seen,
                "ask its operators, or remove the trust domain",
            );
        } else {
            findings.add_ok(&seen);
        }
    }
}
