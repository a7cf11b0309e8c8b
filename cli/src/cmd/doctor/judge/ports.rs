//! Checks listeners, as probed by the nodes, and DNS. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::codes::ProbeFault;

use super::{DiagnosisContext, DoctorCheckFindings, format_node_ids, is_port_closed};

fn default_port(port: &str) -> u16 {
    match port {
        "api" => 15012,
        "raft" => 15013,
        "http" => 15014,
        "federation" => 15016,
        "tunnels" => 15443,
        _ => 0,
    }
}

/// Adds one finding for each unreachable address, naming all nodes that failed to reach it.
pub(super) fn check_ports(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    case.add_node_findings("catalog-public", findings);
    case.add_node_findings("address-lost", findings);
    case.add_node_findings("capture-lost", findings);
    case.add_node_findings("standby-unreachable", findings);
    let mut unreachable = BTreeMap::new();
    for (from, reach) in case.failed_probes() {
        let name = match ProbeFault::from_code(&reach.fault) {
            fault if is_port_closed(fault) => "port-closed",
            ProbeFault::Name => "name-unresolved",
            ProbeFault::ProbeFailed => "gateway-probe-failed",
            ProbeFault::Address => "address",
            _ => continue,
        };
        let who = match reach.kind.as_str() {
            "self" => format!("node {} (its own listener)", reach.target),
            "peer" => format!("region {}", reach.target),
            kind => format!("{kind} {}", reach.target),
        };
        let entry = unreachable.entry((who, &reach.address));
        let (_, _, nodes) = entry.or_insert((name, reach, Vec::new()));
        nodes.push(from);
    }
    for ((who, address), (name, reach, nodes)) in unreachable {
        let port = format!("{} (documented port {})", reach.port, default_port(&reach.port));
        let (nodes, detail) = (format_node_ids(nodes), &reach.detail);
        let text = format!("{who}: {port} at {address}, from {nodes}: {detail}");
        let next = if name == "name-unresolved" {
            "fix the name in the nodes' DNS, or advertise an IP address"
        } else if name == "gateway-probe-failed" {
            "see the gateway's log; a load balancer must forward plain TCP to current gateways, without the PROXY protocol"
        } else {
            "check that it is running and advertised under the right address, and that the port is open from those nodes"
        };
        findings.add_fault(name, &text, next);
    }
}

/// Checks each node's DNS server and its upstreams.
pub(super) fn check_dns(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    for report in &case.reports {
        let Some(dns) = &report.facts.dns else { continue };
        let (node, address, upstream_error) = (report.node, &dns.address, &dns.upstream_error);
        for (over, error) in [("UDP", &dns.udp_error), ("TCP", &dns.tcp_error)] {
            if !error.is_empty() {
                let text = format!("DNS of node {node} does not respond over {over} at {address}: {error}");
                let next =
                    "check whether another process uses the port or a firewall blocks loopback; see that node's log";
                findings.add_fault("dns-not-answering", &text, next);
            }
        }
        if !upstream_error.is_empty() {
            let text = format!("names outside the mesh do not resolve through node {node}: {upstream_error}");
            let next = "check dns.upstreams in its configuration, and that port 53 of the upstreams is open from there";
            findings.add_fault("dns-upstream-unreachable", &text, next);
        }
    }
}
