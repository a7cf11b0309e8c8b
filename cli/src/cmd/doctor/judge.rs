//! Turns the doctor's inputs into findings. Reports causes, not consequences: a node that is down is not also a closed
//! port, and federation is not blamed without a quorum. Deterministic, no I/O.

mod certificates;
mod clocks;
mod failover;
mod gaps;
mod load;
mod nodes;
mod objectives;
mod peers;
mod policies;
mod ports;
mod services;
mod trust_domains;

use std::{cmp::Reverse, collections::BTreeSet};

use mesh::{codes::ProbeFault, edge::INGRESS_WARNING_PREFIX, model::Timestamp};
use proto::admin::v1::{NodeFacts, Reach};

use self::clocks::ClockOffsets;
use super::{
    finding::{DoctorCheckFindings, DoctorFinding},
    gather::{DoctorInputs, NodeProbe, NodeProbeOutcome},
};
use crate::render::join_items;

/// Runs all checks. One that finds nothing yields its text for passing, if it has one.
pub(super) fn run_doctor_checks(inputs: &DoctorInputs) -> Vec<DoctorFinding> {
    let diagnosis = DiagnosisContext::new(inputs);
    let mut all = Vec::new();
    let mut run = |name, check: DoctorCheck, passed: &str| {
        let mut findings = DoctorCheckFindings::new(name);
        check(&diagnosis, &mut findings);
        if findings.is_empty() && !passed.is_empty() {
            findings.add_ok(passed);
        }
        all.extend(findings.list);
    };
    run("credentials", certificates::check_operator_credentials, "");
    run("registry", nodes::check_reachability, "");
    // If no node responded, the remaining checks have no data.
    if diagnosis.reports.is_empty() {
        run("certificates", certificates::check_time_left, "");
    } else {
        run("quorum", nodes::check_quorum, "");
        run("clocks", clocks::check_clocks, "agree within 30 s");
        let passed = "none expires soon";
        run("certificates", certificates::check_region_certificates, passed);
        run("ports", ports::check_ports, "all ports are reachable");
        run(
            "trust",
            peers::check_peer_trust,
            "trust bundles exchanged with all peers",
        );
        run("peers", peers::check_peer_links, "");
        run("divergence", peers::check_replica_divergence, "all copies match");
        run("dns", ports::check_dns, "each node responds over UDP and TCP");
        run("disk", load::check_disks, "");
        run("versions", load::check_versions, "");
        run("catalogue", load::check_catalog, "");
        let passed = "all are readable, and every selector matches a workload";
        run("policies", policies::check_policies, passed);
        run("objectives", objectives::check_objectives, "");
        if inputs.health.is_some() {
            run("services", services::check_services, "");
        }
        if inputs.drills.is_some() {
            run("drills", services::check_drills, "no region to evacuate");
        }
    }
    run("history", nodes::check_history, "");
    run("failover", failover::check_failover, "");
    run("spiffe", trust_domains::check_foreign_bundles, "");
    run("revocation", gaps::check_revocations, "");
    run("ingress", check_ingress, "");
    all.extend_from_slice(&inputs.public_dns);
    all
}

/// Yields nothing without a warning, since the region may have no ingress.
fn check_ingress(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let warnings = case.inputs.status_warnings.iter();
    for seen in warnings.filter_map(|it| it.strip_prefix(INGRESS_WARNING_PREFIX)) {
        findings.add_warning(
            "ingress-misconfigured",
            seen,
            "correct the object, or start what is missing",
        );
    }
}

type DoctorCheck = fn(&DiagnosisContext<'_>, &mut DoctorCheckFindings);

/// The doctor's inputs, with derived facts that the checks share.
struct DiagnosisContext<'a> {
    inputs: &'a DoctorInputs,
    reports: Vec<NodeDiagnosis<'a>>,
    /// Nodes that neither the operator nor any other node can reach.
    down: BTreeSet<u64>,
    clocks: ClockOffsets,
    has_quorum: bool,
}

/// The self-diagnosis of a node that responded.
struct NodeDiagnosis<'a> {
    node: u64,
    facts: &'a NodeFacts,
    ahead_ms: i64,
}

impl<'a> DiagnosisContext<'a> {
    fn new(inputs: &'a DoctorInputs) -> Self {
        let mut seen = BTreeSet::new();
        let reports = inputs.probes.iter().filter_map(extract_node_diagnosis);
        // Deduplicate a node that was reached at two addresses.
        let reports: Vec<_> = reports.filter(|report| seen.insert(report.node)).collect();
        let clocks = ClockOffsets::new(reports.iter().map(|reports| (reports.node, reports.ahead_ms)));
        let down = find_down_nodes(inputs, &reports);
        let has_quorum = reports.iter().any(|reports| reports.facts.no_quorum.is_none());
        Self {
            inputs,
            reports,
            down,
            clocks,
            has_quorum,
        }
    }

    /// Adds what nodes have found by themselves under this name, once each.
    fn add_node_findings(&self, name: &'static str, findings: &mut DoctorCheckFindings) {
        let (all, mut seen) = (
            self.reports.iter().flat_map(|report| &report.facts.findings),
            BTreeSet::new(),
        );
        for found in all.filter(|it| it.name == name && seen.insert(&it.seen)) {
            match found.is_fault {
                true => findings.add_fault(name, &found.seen, &found.next),
                false => findings.add_warning(name, &found.seen, &found.next),
            }
        }
    }

    /// The median time of the nodes and this machine.
    fn now(&self) -> Timestamp {
        Timestamp(self.inputs.now.0.saturating_add(self.clocks.reference_ms))
    }

    /// The most authoritative report: the leader's, else one with a quorum, else any.
    fn authoritative_report(&self) -> &NodeDiagnosis<'a> {
        let best = self.reports.iter().min_by_key(|NodeDiagnosis { node, facts, .. }| {
            let leads = facts.nodes.iter().any(|member| member.leader && member.id == *node);
            let has_quorum = facts.no_quorum.is_none();
            Reverse((has_quorum, has_quorum && leads))
        });
        best.expect("the checks that need a report run only if a node responded")
    }

    /// Failed connection probes, except those to nodes that are down.
    fn failed_probes(&self) -> impl Iterator<Item = (u64, &'a Reach)> {
        let is_explained = |reach: &Reach| {
            let node = reach.target.parse().ok();
            reach.kind == "node" && node.is_some_and(|node| self.down.contains(&node))
        };
        self.reports
            .iter()
            .flat_map(|report| report.facts.reach.iter().map(|reach| (report.node, reach)))
            .filter(|(_, reach)| !reach.fault.is_empty())
            .filter(move |(_, reach)| !is_explained(reach))
    }
}

fn extract_node_diagnosis(probe: &NodeProbe) -> Option<NodeDiagnosis<'_>> {
    match &probe.outcome {
        NodeProbeOutcome::Facts { facts, ahead_ms } => Some(NodeDiagnosis {
            node: facts.position.as_ref().map_or(0, |position| position.node),
            facts,
            ahead_ms: *ahead_ms,
        }),
        _ => None,
    }
}

/// Whether a probe failed because nothing listens, as opposed to a TLS or other error.
fn is_port_closed(fault: ProbeFault) -> bool {
    matches!(fault, ProbeFault::Refused | ProbeFault::Silent)
}

/// Members that did not respond to the operator, and none of whose ports any node reaches.
fn find_down_nodes(inputs: &DoctorInputs, reports: &[NodeDiagnosis<'_>]) -> BTreeSet<u64> {
    let silent = inputs.probes.iter().filter_map(|probe| match &probe.outcome {
        NodeProbeOutcome::Unreached(unreached) if is_port_closed(unreached.fault()) => probe.node,
        _ => None,
    });
    let is_unseen = |node: &u64| {
        let name = node.to_string();
        let reach = reports.iter().flat_map(|report| &report.facts.reach);
        let of_node = reach.filter(|reach| reach.kind == "node" && reach.target == name);
        let faults: Vec<_> = of_node.map(|reach| ProbeFault::from_code(&reach.fault)).collect();
        !faults.is_empty() && faults.into_iter().all(is_port_closed)
    };
    silent.filter(is_unseen).collect()
}

/// Formats node IDs as "node 1" or "nodes 1, 2".
fn format_node_ids(nodes: impl IntoIterator<Item = u64>) -> String {
    let nodes: BTreeSet<_> = nodes.into_iter().collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", join_items(nodes, ", "))
}

/// Formats the magnitude of a duration in milliseconds.
fn format_duration_ms(ms: i64) -> String {
    crate::render::format_millis(ms.unsigned_abs())
}

/// Lists the first few names and counts the rest.
fn abbreviate_names(names: &BTreeSet<impl std::fmt::Display>) -> String {
    const SHOWN: usize = 5;
    let shown = join_items(names.iter().take(SHOWN), ", ");
    match names.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
