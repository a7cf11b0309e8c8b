//! Checks for rules and policies that keep a service from failing over. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{codes::PredictionCause, route::what_if::is_caused_by_rule};

use super::{DiagnosisContext, DoctorCheckFindings, abbreviate_names};
use crate::cmd::failover::what_if::list_distinct_problems;

/// Reads the prediction for an outage of this region. Yields nothing for a service that simply runs nowhere else.
pub(super) fn check_failover(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    if let Some(reason) = &case.inputs.outage_skipped {
        findings.add_unknown(reason);
    }
    let mut confined: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for service in case.inputs.outage.iter().flat_map(|it| &it.services) {
        let (name, problems) = (&service.service, list_distinct_problems(service));
        for problem in problems.into_iter().filter(|it| is_caused_by_rule(it)) {
            let next = match PredictionCause::from_code(&problem.cause) {
                // That is the purpose of the policy.
                PredictionCause::Residency => {
                    confined.entry(&problem.text).or_default().insert(name);
                    continue;
                }
                PredictionCause::Denied => format!(
                    "admit these clients in {}; `isthmus access report` there names the policy",
                    problem.region
                ),
                _ if !problem.blocks => "start that destination, or send the rule's requests elsewhere".to_owned(),
                _ => "run that destination in another region too, or let the rule use the whole service; a Rollout \
                      shifts versions and keeps failover"
                    .to_owned(),
            };
            let seen = format!("{name} would not fail over: {}", problem.text);
            findings.add_warning("failover-blocked", &seen, &next);
        }
    }
    for (text, services) in confined {
        findings.add_ok(&format!("{} would not fail over: {text}", abbreviate_names(&services)));
    }
}
