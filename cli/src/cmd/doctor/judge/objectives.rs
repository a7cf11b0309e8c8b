//! Checks service level objectives. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::traffic::budget;

use super::{DiagnosisContext, DoctorCheckFindings};
use crate::{
    cmd::monitor::slo::SloRow,
    render::{join_items, pluralize},
};

/// Checks error budgets over all nodes' counts, since each node sees only its own proxies.
pub(super) fn check_objectives(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut objectives = Vec::new();
    for report in &case.reports {
        budget::merge_objectives(&mut objectives, &report.facts.objectives);
    }
    if objectives.is_empty() {
        return findings.add_ok("none defined");
    }
    let rows: Vec<_> = objectives.into_iter().map(SloRow::from).collect();
    for row in &rows {
        match row.burn_alert() {
            Some((true, text)) => findings.add_fault("budget-burns", &text, &row.detail_command()),
            Some((false, text)) => findings.add_warning("budget-short", &text, &row.detail_command()),
            None => {}
        }
    }
    if findings.is_empty() {
        // Count the SLOs in each state, using the state names of `isthmus slo`.
        let mut states = BTreeMap::<_, u64>::new();
        rows.iter().for_each(|row| *states.entry(&row.state).or_default() += 1);
        let describe = |(state, count)| format!("{}: {state}", pluralize(count, "objective"));
        findings.add_ok(&join_items(states.into_iter().map(describe), ", "));
    }
}
