//! `isthmus doctor`: collects every node's self-diagnosis and reports problems, each with a next step. Read-only. The
//! checks are in `judge`.

mod cluster;
mod finding;
mod gather;
mod judge;
mod public_dns;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use proto::admin::v1::Certificate;
use serde::Serialize;

use super::CommandContext;
use crate::{
    failure::{CliError, CliResult},
    render::{pluralize, suggest_next},
};

pub(crate) use self::finding::{DoctorFinding, FindingSeverity};

/// The JSON or YAML output of `isthmus doctor`.
#[derive(Serialize)]
struct DoctorReport {
    /// The highest severity among the findings.
    verdict: FindingSeverity,
    findings: Vec<DoctorFinding>,
}

/// The findings of one doctor run, and the certificates it saw.
pub(crate) struct DoctorResults {
    pub(crate) findings: Vec<DoctorFinding>,
    /// Each certificate, with the ID of the node that reported it.
    pub(crate) certificates: Vec<(u64, Certificate)>,
}

/// Describes each proxy that ignores a policy, and each node whose proxies could not be checked.
pub(crate) async fn list_unenforced_policies(context: &CommandContext) -> CliResult<Vec<String>> {
    let global = context.resolved_options().await?;
    let (_, identity) = gather::load_own_credentials(&global);
    let mut lines = BTreeSet::new();
    for probe in gather::probe_region(&global, identity.as_ref()).await? {
        if let Some(facts) = probe.facts() {
            let gaps = facts.enforcement_gaps.iter().filter(|gap| gap.protects);
            lines.extend(gaps.map(|gap| format!("{} {}", gap.who, gap.what)));
        } else {
            let node = &probe.address;
            lines.insert(format!(
                "unknown for the proxies of node {node}; a region's operator can run `isthmus doctor`"
            ));
        }
    }
    Ok(lines.into_iter().collect())
}

pub(crate) async fn diagnose_region(context: &CommandContext) -> CliResult<DoctorResults> {
    let evidence = gather::collect_doctor_inputs(&context.resolved_options().await?).await?;
    let facts = evidence.probes.iter().filter_map(|asked| asked.node.zip(asked.facts()));
    let certificates = facts.flat_map(|(node, facts)| facts.certificates.iter().map(move |one| (node, one.clone())));
    Ok(DoctorResults {
        certificates: certificates.collect(),
        findings: judge::run_doctor_checks(&evidence),
    })
}

pub(super) async fn run(context: &CommandContext) -> CliResult {
    let (findings, reached) = match &context.global.context {
        Some(name) => Box::pin(cluster::diagnose_cluster(context, name)).await?,
        None => (diagnose_region(context).await?.findings, Ok(())),
    };
    let worst = findings.iter().map(|finding| finding.level).max();
    let verdict = worst.unwrap_or(FindingSeverity::Ok);
    let report = DoctorReport { verdict, findings };
    context.print_output(&report, |report| suggest_next(render_findings(&report.findings), "top"))?;
    reached?;

    let faults = report.findings.iter().filter(|one| one.level == FindingSeverity::Fault);
    let mut names: Vec<&str> = faults.map(|finding| finding.name).collect();
    let count = names.len();
    if count == 0 {
        return Ok(());
    }
    names.dedup();
    let faults = pluralize(count as u64, "fault");
    Err(CliError::failed(format!("{faults}: {}", names.join(", "))))
}

fn render_findings(findings: &[DoctorFinding]) -> String {
    let mut text = String::new();
    for finding in findings {
        let (level, check, name) = (finding.level.as_str(), finding.check, finding.name);
        let colon = if name.is_empty() { "" } else { ": " };
        text += &format!("{level:<8} {check:<13} {name}{colon}{}\n", finding.seen);
        if !finding.next.is_empty() {
            text += &format!("{:<22} next: {}\n", "", finding.next);
        }
    }
    text
}
