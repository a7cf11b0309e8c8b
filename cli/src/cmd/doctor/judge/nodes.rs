//! Checks node reachability and quorum. Deterministic, no I/O.

use mesh::{codes::ProbeFault, net::grpc::ReachError};

use super::{DiagnosisContext, DoctorCheckFindings, format_node_ids, is_port_closed};
use crate::cmd::doctor::gather::{NodeProbe, NodeProbeOutcome};

const MOVED_ADVICE: &str = "if the nodes have new addresses: isthmus registry readdress HOST:PORT HOST:PORT ...";

fn has_moved_node(case: &DiagnosisContext<'_>) -> bool {
    let mut found = case.reports.iter().flat_map(|report| &report.facts.findings);
    found.any(|it| it.name == "registry-moved")
}

/// Yields nothing unless the registry was copied, restored or moved.
pub(super) fn check_history(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    for name in ["registry-copy", "restore-pending", "registry-moved"] {
        case.add_node_findings(name, findings);
    }
}

/// Reports nodes that did not return a diagnosis.
pub(super) fn check_reachability(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    for probe in &case.inputs.probes {
        match &probe.outcome {
            NodeProbeOutcome::Facts { .. } | NodeProbeOutcome::Open => {}
            NodeProbeOutcome::Refused(error) => {
                let next = "pass this region's operator credentials, not limited to a tenant, with --credentials DIR, \
                 and check that the node runs this version";
                let text = format!("{} returned an error: {error}", probe.address);
                findings.add_fault("not-told", &text, next);
            }
            // Nodes that are down are reported below.
            NodeProbeOutcome::Unreached(_) if probe.node.is_some_and(|node| case.down.contains(&node)) => {}
            NodeProbeOutcome::Unreached(unreached) => report_unreachable_node(probe, unreached, findings),
        }
    }
    for node in &case.down {
        let text = format!("node {node} is unreachable from this machine and the other nodes");
        let mut next = "start it (isthmus registry --config FILE)".to_owned();
        if !case.has_quorum && has_moved_node(case) {
            MOVED_ADVICE.clone_into(&mut next);
        }
        // Removing a node takes a quorum.
        if case.has_quorum {
            next += &format!(", or replace it: isthmus registry remove-node {node}, then join a new one");
        }
        findings.add_fault("node-down", &text, &next);
    }
    if findings.is_empty() && case.reports.is_empty() {
        findings.add_unknown("the port is open; nothing more can be checked without credentials");
    } else if findings.is_empty() {
        let nodes = format_node_ids(case.reports.iter().map(|report| report.node));
        findings.add_ok(&format!("{nodes} answered"));
    }
}

fn report_unreachable_node(probe: &NodeProbe, unreached: &ReachError, findings: &mut DoctorCheckFindings) {
    let who = probe.node.map_or("registry".to_owned(), |node| format!("node {node}"));
    let seen = format!("{who} at {} (api), from this machine: {unreached}", probe.address);
    let (name, next) = match unreached.fault() {
        ProbeFault::Name => (
            "name-unresolved",
            "check this machine's resolver, or give the IP address with --registry ADDRESS:15012",
        ),
        fault if is_port_closed(fault) => (
            "port-closed",
            "check that it is running and that its port is open from this machine, or select another \
             node with --registry; if it has moved, edit the file `registry` in the credentials directory",
        ),
        ProbeFault::WrongCa | ProbeFault::UnknownDomain => (
            "certificate-wrong-ca",
            "the registry is in another region, or the bundle in the credentials directory is old; copy it again",
        ),
        ProbeFault::Expired => (
            "certificate-expired",
            "see that node's log for \"renewed\": a node renews its own certificate; restart it",
        ),
        ProbeFault::NotYetValid => (
            "clock-skew",
            "compare `date -u` here and there; run a time service on both",
        ),
        ProbeFault::WrongIdentity => (
            "certificate-wrong-identity",
            "another process of this region listens there; pass a registry's API address with --registry",
        ),
        ProbeFault::Rejected => (
            "certificate-rejected",
            "pass this region's operator credentials with --credentials DIR",
        ),
        ProbeFault::NotTls => (
            "not-tls",
            "another process listens there; the API is on port 15012 unless listen.api overrides it",
        ),
        ProbeFault::Address => ("address", "write HOST:PORT"),
        _ => ("certificate-wrong", "see that node's log"),
    };
    findings.add_fault(name, &seen, next);
}

/// Checks that there is a quorum, and reports nodes that are cut off or catching up.
pub(super) fn check_quorum(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let facts = case.authoritative_report().facts;
    let nodes = &facts.nodes;
    let voters: Vec<u64> = nodes.iter().filter(|node| node.voter).map(|node| node.id).collect();
    if !case.has_quorum {
        let why = facts.no_quorum.as_deref().unwrap_or_default();
        let down: Vec<_> = voters.iter().copied().filter(|node| case.down.contains(node)).collect();
        let which = match down.is_empty() {
            true => String::new(),
            false => format!("{} down; ", format_node_ids(down)),
        };
        let majority = voters.len() / 2 + 1;
        let text = format!("{} voters need {majority} for a quorum: {which}{why}", voters.len());
        let next = "start the nodes that are down; if they are lost for good: docs/runbooks/no-quorum.md";
        let next = if has_moved_node(case) { MOVED_ADVICE } else { next };
        return findings.add_fault("no-quorum", &text, next);
    }
    for report in case.reports.iter().filter(|report| report.facts.no_quorum.is_some()) {
        let text = format!("node {} is running but cannot reach the leader", report.node);
        let next = "open TCP port 15013 between it and the other nodes, in both directions";
        findings.add_fault("node-cut-off", &text, next);
    }
    for node in nodes.iter().filter(|node| !node.voter) {
        let text = format!("node {} is not a voter yet", node.id);
        findings.add_warning("node-catching-up", &text, "wait; if nothing changes, see its log");
    }
    if findings.is_empty() {
        let leader = nodes.iter().find(|node| node.leader).map_or(0, |node| node.id);
        findings.add_ok(&match voters.len() {
            1 => format!("node {leader} leads 1 voter; the region cannot survive its loss"),
            count => format!("node {leader} leads {count} voters"),
        });
    }
}
