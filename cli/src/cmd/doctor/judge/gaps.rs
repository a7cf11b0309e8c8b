//! Checks for rules that proxies and peers of earlier releases do not enforce. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::codes::GapState;

use super::{DiagnosisContext, DoctorCheckFindings, abbreviate_names};

/// Adds one finding for each unenforced rule, naming the proxies that do not enforce it.
pub(super) fn check_unenforced_rules(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut gaps: BTreeMap<(bool, &str), BTreeSet<&str>> = BTreeMap::new();
    for gap in case.reports.iter().flat_map(|report| &report.facts.enforcement_gaps) {
        gaps.entry((gap.protects, &gap.what)).or_default().insert(&gap.who);
    }
    let next = "upgrade it to the release that the registry runs";
    for ((protects, what), who) in gaps.into_iter().rev() {
        let seen = format!("{}: runs an older release, and {what}", abbreviate_names(&who));
        match protects {
            true => findings.add_fault("policy-not-enforced", &seen, next),
            false => findings.add_warning("rule-not-applied", &seen, next),
        }
    }
}

/// Yields nothing while revocations are in effect everywhere. A pending one is lag, which another check reports.
pub(super) fn check_revocations(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut gaps: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    let all = case.reports.iter().flat_map(|report| &report.facts.revocation_gaps);
    for gap in all.filter(|gap| gap.cause != GapState::Pending) {
        gaps.entry((&gap.what, &gap.next)).or_default().insert(&gap.who);
    }
    for ((what, next), who) in gaps {
        findings.add_fault(
            "revocation-not-enforced",
            &format!("{}: {what}", abbreviate_names(&who)),
            next,
        );
    }
}
