//! Checks peer regions: trust bundles, links and replica consistency. Deterministic, no I/O.

use mesh::{codes::ProbeFault, phrases::LINK_CUT};
use proto::admin::v1::Peer;

use super::{DiagnosisContext, DoctorCheckFindings, format_duration_ms, format_node_ids};

/// Checks that this region and each peer trust each other.
pub(super) fn check_peer_trust(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let mut named = Vec::new();
    for (from, reach) in case.failed_probes().filter(|(_, reach)| reach.kind == "peer") {
        let (region, address) = (&reach.target, &reach.address);
        let (name, text, next) = match ProbeFault::from_code(&reach.fault) {
            ProbeFault::Rejected => (
                "trust-bundle-unknown",
                format!("region {region} does not know this region's bundle, or not the newest"),
                format!(
                    "run isthmus peer list in {region}. If this region is missing there, peer again: isthmus peer remove \
                     {region} here, then isthmus peer token on one side and isthmus peer join on the other"
                ),
            ),
            ProbeFault::UnknownDomain | ProbeFault::WrongCa | ProbeFault::BadCertificate => (
                "trust-bundle-unknown",
                format!("this region does not know the bundle of region {region}"),
                format!("if {region} was created again: isthmus peer remove {region}, then join with a new token"),
            ),
            ProbeFault::WrongIdentity | ProbeFault::NotTls => (
                "certificate-wrong-identity",
                format!("at {address} of region {region} no registry responds"),
                format!("check advertise.federation in the configuration of {region}"),
            ),
            ProbeFault::Expired => (
                "certificate-expired",
                format!("region {region} presents an expired certificate at {address}"),
                format!("run isthmus doctor in {region}"),
            ),
            ProbeFault::NotYetValid => (
                "clock-skew",
                format!("region {region} presents a certificate that is not valid yet at {address}"),
                format!("run isthmus doctor in {region}: its clock or this one's is wrong"),
            ),
            _ => continue,
        };
        // All nodes see the same error; report it once.
        if !named.contains(&(region, name)) {
            named.push((region, name));
            let text = format!("{text}: {} (from {})", reach.detail, format_node_ids([from]));
            findings.add_fault(name, &text, &next);
        }
    }
    let facts = case.authoritative_report().facts;
    for peer in facts
        .peers
        .iter()
        .filter(|peer| !facts.trusted_domains.contains(&peer.trust_domain))
    {
        let (region, domain) = (&peer.region, &peer.trust_domain);
        if !named.iter().any(|(named, _)| *named == region) {
            let text = format!("no root certificate of region {region} (trust domain {domain}) is known here");
            let next = format!("isthmus peer remove {region}, and join with a new token");
            findings.add_fault("trust-bundle-unknown", &text, &next);
        }
    }
}

/// Reports disconnected peers, unless another finding already explains them.
pub(super) fn check_peer_links(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let facts = case.authoritative_report().facts;
    case.add_node_findings("peer-leftover", findings);
    if facts.peers.is_empty() {
        return findings.add_ok("no peers");
    }
    if !case.has_quorum {
        return findings.add_unknown("peer links are not maintained without a quorum");
    }
    let has_cause = |peer: &Peer| {
        let mut failed = case.failed_probes();
        failed.any(|(_, reach)| reach.kind == "peer" && reach.target == peer.region)
            || !facts.trusted_domains.contains(&peer.trust_domain)
    };
    let (up, down): (Vec<&Peer>, Vec<&Peer>) = facts.peers.iter().partition(|peer| peer.connected);
    for peer in down.iter().filter(|peer| !has_cause(peer)) {
        let age = match peer.age_ms.map(|age| i64::try_from(age).unwrap_or(i64::MAX)) {
            Some(age) => format!("was last seen {} ago", format_duration_ms(age)),
            None => "has never connected".to_owned(),
        };
        let (region, error) = (&peer.region, &peer.last_error);
        let colon = if error.is_empty() { "" } else { ": " };
        let seen = format!("region {region} {age}{colon}{error}");
        if error.contains(LINK_CUT) {
            findings.add_warning("peer-link-down", &seen, "wait until the drill ends; isthmus drill list");
        } else {
            let next = format!("run isthmus doctor in {region} too; the addresses are in isthmus peer list");
            findings.add_fault("peer-link-down", &seen, &next);
        }
    }
    if down.is_empty() {
        findings.add_ok(&format!("{} connected", up.len()));
    } else if findings.is_empty() {
        findings.add_unknown(&format!("{} connected; see above for {}", up.len(), down.len()));
    }
}

/// Reports imported catalogs and node replicas that differ from their source.
pub(super) fn check_replica_divergence(case: &DiagnosisContext<'_>, findings: &mut DoctorCheckFindings) {
    let facts = case.authoritative_report().facts;
    for peer in facts.peers.iter().filter(|peer| !peer.divergence.is_empty()) {
        let (region, divergence) = (&peer.region, &peer.divergence);
        let text = format!("the copy of region {region} differs from the original: {divergence}");
        findings.add_fault("divergence", &text, &format!("isthmus peer repair {region}"));
    }
    let nodes = || facts.nodes.iter();
    let is_leader_wrong = nodes().filter(|it| it.diverged).count() > nodes().filter(|it| it.voter).count() / 2;
    let reference = if is_leader_wrong { "most nodes'" } else { "the leader's" };
    for id in nodes()
        .filter(|it| if is_leader_wrong { it.leader } else { it.diverged })
        .map(|it| it.id)
    {
        let text = format!("the catalog of node {id} differs from {reference}");
        let next = format!("isthmus registry remove-node {id}, then join a new one with an empty data directory");
        findings.add_fault("divergence", &text, &next);
    }
}
