mod advice;
mod services;

use mesh::{
    identity::{CertVerifyError, SpiffeId},
    model::Timestamp,
    net::grpc::ReachError,
};
use proto::admin::v1::{Certificate, Contest, Disk, Dns, Node, NodeFacts, Peer, Position, Reach, Subscriber};

use super::{
    finding::{DoctorFinding, FindingSeverity},
    gather::{CredentialStatus, DoctorInputs, NodeProbe, NodeProbeOutcome},
    judge::run_doctor_checks,
};

const NOW: i64 = 1_800_000_000_000;
const HOUR: i64 = 3_600_000;

fn build_healthy_node_facts(node: u64, nodes: u64) -> NodeFacts {
    let member = |id| Node {
        id,
        api_address: format!("10.0.0.{id}:15012"),
        voter: true,
        leader: id == 1,
        reachable: true,
        ..Node::default()
    };
    let certificate = |used: &str, life: i64| Certificate {
        r#use: used.into(),
        subject: "eu".into(),
        not_before_ms: NOW - life / 2,
        not_after_ms: NOW + life / 2,
    };
    let others = (1..=nodes).filter(|other| *other != node);
    let reach = others.flat_map(|other| {
        ["raft", "api", "federation"].map(|port| Reach {
            kind: "node".into(),
            target: other.to_string(),
            port: port.into(),
            address: format!("10.0.0.{other}:1"),
            ..Reach::default()
        })
    });
    NodeFacts {
        position: Some(Position {
            node,
            ..Position::default()
        }),
        version: env!("CARGO_PKG_VERSION").into(),
        trust_domain: "eu".into(),
        wall_ms: NOW,
        nodes: (1..=nodes).map(member).collect(),
        disk: Some(Disk {
            free_mib: 50_000,
            reserve_mib: 64,
            sync_us: 900,
            error: String::new(),
        }),
        certificates: vec![
            certificate("node", HOUR),
            certificate("authority", 9_000 * HOUR),
            certificate("anchor", 90_000 * HOUR),
        ],
        reach: reach.collect(),
        dns: Some(Dns::default()),
        trusted_domains: vec!["eu".into(), "us".into()],
        ..NodeFacts::default()
    }
}

fn build_responding_node(facts: NodeFacts, ahead_ms: i64) -> NodeProbe {
    let node = facts.position.as_ref().map_or(0, |position| position.node);
    NodeProbe {
        address: format!("10.0.0.{node}:15012"),
        node: Some(node),
        outcome: NodeProbeOutcome::Facts {
            facts: Box::new(facts),
            ahead_ms,
        },
    }
}

fn build_unreachable_node(node: u64) -> NodeProbe {
    NodeProbe {
        address: format!("10.0.0.{node}:15012"),
        node: Some(node),
        outcome: NodeProbeOutcome::Unreached(ReachError::Refused("connection refused".into())),
    }
}

fn build_doctor_inputs(probes: Vec<NodeProbe>) -> DoctorInputs {
    DoctorInputs {
        now: Timestamp(NOW),
        version: env!("CARGO_PKG_VERSION"),
        credentials: CredentialStatus::Good {
            id: "spiffe://eu/ns/isthmus-system/sa/operator".into(),
            not_before: Timestamp(NOW - HOUR),
            not_after: Timestamp(NOW + HOUR),
        },
        probes,
        expiry: None,
        health: None,
        status_warnings: Vec::new(),
        events: Vec::new(),
        drills: None,
        outage: None,
        outage_skipped: None,
        public_dns: Vec::new(),
    }
}

fn list_problem_names(findings: &[DoctorFinding]) -> Vec<&'static str> {
    let mut names: Vec<_> = findings
        .iter()
        .filter(|finding| finding.level >= FindingSeverity::Warning)
        .map(|finding| finding.name)
        .collect();
    names.dedup();
    names
}

fn diagnose_probes(asked: Vec<NodeProbe>) -> Vec<&'static str> {
    let findings = run_doctor_checks(&build_doctor_inputs(asked));
    for finding in findings
        .iter()
        .filter(|finding| finding.level >= FindingSeverity::Warning)
    {
        assert!(
            !finding.name.is_empty() && !finding.seen.is_empty() && !finding.next.is_empty(),
            "{finding:?}"
        );
    }
    list_problem_names(&findings)
}

/// Diagnoses three nodes after `change` has altered the first one's facts.
fn diagnose_altered_node(change: impl FnOnce(&mut NodeFacts)) -> Vec<&'static str> {
    let mut first = build_healthy_node_facts(1, 3);
    change(&mut first);
    diagnose_probes(vec![
        build_responding_node(first, 0),
        build_responding_node(build_healthy_node_facts(2, 3), 0),
        build_responding_node(build_healthy_node_facts(3, 3), 0),
    ])
}

fn fail_probes_to(facts: &mut NodeFacts, node: u64) {
    for reach in facts.reach.iter_mut().filter(|reach| reach.target == node.to_string()) {
        reach.fault = "refused".into();
    }
}

fn build_test_peer(connected: bool) -> Peer {
    Peer {
        region: "us".into(),
        trust_domain: "us".into(),
        connected,
        last_error: "connection lost".into(),
        age_ms: Some(60_000),
        ..Peer::default()
    }
}

fn build_peer_probe(fault: &str) -> Reach {
    Reach {
        kind: "peer".into(),
        target: "us".into(),
        port: "federation".into(),
        address: "10.9.0.1:15016".into(),
        fault: fault.into(),
        detail: "why".into(),
        ..Reach::default()
    }
}

#[test]
fn healthy_region_passes_every_check() {
    let findings = run_doctor_checks(&build_doctor_inputs(vec![
        build_responding_node(build_healthy_node_facts(1, 3), 20),
        build_responding_node(build_healthy_node_facts(2, 3), -40),
        build_responding_node(build_healthy_node_facts(3, 3), 0),
    ]));
    assert_eq!(list_problem_names(&findings), [""; 0], "{findings:#?}");
    for check in [
        "credentials",
        "registry",
        "quorum",
        "clocks",
        "certificates",
        "ports",
        "trust",
        "peers",
        "divergence",
        "dns",
        "disk",
        "versions",
        "catalogue",
        "policies",
    ] {
        assert_eq!(
            findings.iter().filter(|finding| finding.check == check).count(),
            1,
            "{check}"
        );
    }
}

#[test]
fn unreadable_policies_and_unmatched_selectors_are_reported() {
    for (fallback, name) in [
        ("partial", "policy-unreadable"),
        ("closed", "policy-unreadable"),
        ("last-good", "rule-unreadable"),
    ] {
        let object = proto::registry::v1::UnreadableObject {
            fallback: fallback.into(),
            proxies: vec!["pay-1".into()],
            ..Default::default()
        };
        assert_eq!(diagnose_altered_node(|facts| facts.unreadable.push(object)), [name]);
    }
    let unmatched =
        diagnose_altered_node(|facts| facts.unmatched_selectors.push("AuthorizationPolicy shop/pay".into()));
    assert_eq!(unmatched, ["selector-unmatched"]);
    let denied = diagnose_altered_node(|facts| facts.failover_denials.push("AuthorizationPolicy shop/pay".into()));
    assert_eq!(denied, ["failover-denied"]);
}

#[test]
fn policy_mistakes_about_regions_are_reported() {
    let text = || "FailoverPolicy shop/pay: spec.deniedRegions: problem; fix".to_owned();
    let found = diagnose_altered_node(|facts| facts.unknown_regions.push(text()));
    assert_eq!(found, ["region-unknown"]);
    let found = diagnose_altered_node(|facts| facts.excluded_services.push(text()));
    assert_eq!(found, ["all-regions-excluded"]);
    let found = diagnose_altered_node(|facts| facts.deny_bypasses.push(text()));
    assert_eq!(found, ["deny-bypassed"]);
}

#[test]
fn dead_node_is_reported_without_port_findings() {
    let (mut first, mut second) = (build_healthy_node_facts(1, 3), build_healthy_node_facts(2, 3));
    fail_probes_to(&mut first, 3);
    fail_probes_to(&mut second, 3);
    assert_eq!(
        diagnose_probes(vec![
            build_responding_node(first.clone(), 0),
            build_responding_node(second, 0),
            build_unreachable_node(3)
        ]),
        ["node-down"]
    );
    // Other nodes reach this node, so only the path from this machine is blocked.
    assert_eq!(
        diagnose_probes(vec![
            build_responding_node(build_healthy_node_facts(1, 3), 0),
            build_responding_node(build_healthy_node_facts(2, 3), 0),
            build_unreachable_node(3)
        ]),
        ["port-closed"]
    );
    // The node responds to this machine, but another node cannot reach it.
    assert_eq!(
        diagnose_probes(vec![
            build_responding_node(first, 0),
            build_responding_node(build_healthy_node_facts(2, 3), 0),
            build_responding_node(build_healthy_node_facts(3, 3), 0)
        ]),
        ["port-closed"]
    );
}

#[test]
fn quorum_loss_is_reported_without_secondary_findings() {
    let mut only = build_healthy_node_facts(1, 3);
    only.no_quorum = Some("no leader".into());
    only.peers = vec![build_test_peer(false)];
    fail_probes_to(&mut only, 2);
    fail_probes_to(&mut only, 3);
    let names = diagnose_probes(vec![
        build_responding_node(only, 0),
        build_unreachable_node(2),
        build_unreachable_node(3),
    ]);
    assert_eq!(names, ["node-down", "no-quorum"]);
    let cut = diagnose_altered_node(|facts| facts.no_quorum = Some("no leader".into()));
    assert_eq!(cut, ["node-cut-off"], "the other nodes have a quorum");
}

#[test]
fn outlier_clock_is_blamed_for_skew() {
    let skewed = |ahead: [i64; 3]| {
        let asked = ahead
            .iter()
            .zip(1..)
            .map(|(ahead, node)| build_responding_node(build_healthy_node_facts(node, 3), *ahead));
        let findings = run_doctor_checks(&build_doctor_inputs(asked.collect()));
        let wrong = findings
            .iter()
            .filter(|finding| finding.level == FindingSeverity::Fault);
        wrong
            .map(|finding| {
                assert_eq!(finding.name, "clock-skew");
                finding.seen.clone()
            })
            .collect::<Vec<_>>()
    };
    assert!(skewed([29_000, 0, -200])[..].is_empty(), "within the bound");
    let one = skewed([0, 45_000, 100]);
    assert!(one.len() == 1 && one[0].contains("node 2 is 45s ahead"), "{one:?}");
    let own = skewed([-90_000, -90_100, -89_900]);
    assert!(
        own.len() == 1 && own[0].contains("this machine's clock is 90s ahead"),
        "{own:?}"
    );
    let alone = run_doctor_checks(&build_doctor_inputs(vec![build_responding_node(
        build_healthy_node_facts(1, 1),
        40_000,
    )]));
    let text = alone.iter().find(|finding| finding.name == "clock-skew").unwrap();
    assert!(text.seen.contains("one of them is wrong"), "{text:?}");
}

#[test]
fn peer_clock_skew_is_attributed_to_the_right_side() {
    let far = |ahead: i64, own: [i64; 3]| {
        let mut first = build_healthy_node_facts(1, 3);
        first.peers = vec![Peer {
            clock_ahead_ms: Some(ahead),
            ..build_test_peer(true)
        }];
        first.reach.push(build_peer_probe(""));
        let findings = run_doctor_checks(&build_doctor_inputs(vec![
            build_responding_node(first, own[0]),
            build_responding_node(build_healthy_node_facts(2, 3), own[1]),
            build_responding_node(build_healthy_node_facts(3, 3), own[2]),
        ]));
        let wrong = findings
            .iter()
            .filter(|finding| finding.level == FindingSeverity::Fault);
        wrong.map(|finding| finding.seen.clone()).collect::<Vec<_>>()
    };
    let us = far(50_000, [0, 0, 0]);
    assert!(us.len() == 1 && us[0].contains("region us"), "{us:?}");
    let own = far(-50_000, [50_000, 0, 0]);
    assert!(own.len() == 1 && own[0].contains("node 1"), "{own:?}");
}

#[test]
fn each_problem_maps_to_its_finding_name() {
    type NodeFactsMutator = fn(&mut NodeFacts);
    let cases: [(&str, NodeFactsMutator); 22] = [
        ("certificate-expired", |facts| {
            facts.certificates[0].not_after_ms = NOW - 1
        }),
        ("certificate-near-expiry", |facts| {
            facts.certificates[0].not_after_ms = NOW + HOUR / 20;
        }),
        ("authority-expired", |facts| {
            facts.certificates[1].not_after_ms = NOW - 1
        }),
        ("authority-near-expiry", |facts| {
            facts.certificates[1].not_after_ms = NOW + 20 * 24 * HOUR;
        }),
        ("authority-renewal-due", |facts| {
            facts.authority.get_or_insert_default().renewal_due = true
        }),
        ("certificate-wrong-ca", |facts| facts.reach[0].fault = "wrong-ca".into()),
        ("certificate-expired", |facts| facts.reach[0].fault = "expired".into()),
        ("port-closed", |facts| facts.reach.push(build_peer_probe("refused"))),
        ("name-unresolved", |facts| facts.reach.push(build_peer_probe("name"))),
        ("trust-bundle-unknown", |facts| {
            facts.reach.push(build_peer_probe("rejected"))
        }),
        ("dns-not-answering", |facts| {
            facts.dns.as_mut().unwrap().udp_error = "refused".into();
        }),
        ("dns-upstream-unreachable", |facts| {
            facts.dns.as_mut().unwrap().upstream_error = "SERVFAIL".into();
        }),
        ("divergence", |facts| facts.nodes[1].diverged = true),
        ("divergence", |facts| {
            facts.reach.push(build_peer_probe(""));
            facts.peers = vec![Peer {
                divergence: "endpoints since r41".into(),
                ..build_test_peer(true)
            }];
        }),
        ("disk-full", |facts| facts.disk.as_mut().unwrap().free_mib = 63),
        ("disk-nearly-full", |facts| facts.disk.as_mut().unwrap().free_mib = 100),
        ("disk-slow", |facts| facts.disk.as_mut().unwrap().sync_us = 700_000),
        ("version-skew", |facts| facts.version = "0.0.9".into()),
        ("mass-loss-held", |facts| facts.unverified_endpoints = 4),
        ("no-gateway", |facts| {
            facts.reach.push(build_peer_probe(""));
            facts.peers = vec![build_test_peer(true)];
            facts.exports = 1;
        }),
        ("duplicate-id", |facts| {
            facts.contests = vec![Contest {
                who: "workload eu-1-pay-1".into(),
                addresses: vec!["10.0.0.5:15006".into(), "10.0.0.6:15006".into()],
            }];
        }),
        ("peer-link-down", |facts| facts.peers = vec![build_test_peer(false)]),
    ];
    for (name, change) in cases {
        assert_eq!(diagnose_altered_node(change), [name]);
    }
}

#[test]
fn a_link_that_is_down_is_explained_by_its_cause() {
    for (fault, name) in [
        ("rejected", "trust-bundle-unknown"),
        ("wrong-ca", "trust-bundle-unknown"),
        ("silent", "port-closed"),
        ("expired", "certificate-expired"),
    ] {
        let names = diagnose_altered_node(|facts| {
            facts.peers = vec![build_test_peer(false)];
            facts.reach.push(build_peer_probe(fault));
        });
        assert_eq!(names, [name], "{fault}");
    }
}

#[test]
fn version_skew_names_the_proxy() {
    let mut first = build_healthy_node_facts(1, 1);
    first.subscribers = vec![Subscriber {
        name: "proxy/pay-1".into(),
        version: "0.0.9".into(),
        ..Subscriber::default()
    }];
    let findings = run_doctor_checks(&build_doctor_inputs(vec![build_responding_node(first, 0)]));
    let skew = findings.iter().find(|finding| finding.name == "version-skew").unwrap();
    assert!(skew.seen.contains("0.0.9: proxy/pay-1"), "{skew:?}");
}

#[test]
fn ambiguous_version_0_1_is_reported_as_skew() {
    let mut node = build_healthy_node_facts(1, 1);
    node.version = "0.1.0".into();
    let findings = run_doctor_checks(&build_doctor_inputs(vec![build_responding_node(node, 0)]));
    let skew = findings.iter().find(|finding| finding.name == "version-skew").unwrap();
    assert!(skew.seen.starts_with("0.1.0 or 0.2.0: node 1"), "{skew:?}");
}

#[test]
fn unreachable_registry_reports_the_cause() {
    let id = || SpiffeId::parse("spiffe://eu/ns/isthmus-system/sa/registry").unwrap();
    let cases = [
        (ReachError::Name("no such name".into()), "name-unresolved"),
        (ReachError::Refused("refused".into()), "port-closed"),
        (ReachError::Silent(std::time::Duration::from_secs(3)), "port-closed"),
        (ReachError::NotTls("eof".into()), "not-tls"),
        (
            ReachError::Certificate(CertVerifyError::WrongCa(id())),
            "certificate-wrong-ca",
        ),
        (
            ReachError::Certificate(CertVerifyError::Expired(id())),
            "certificate-expired",
        ),
        (
            ReachError::Certificate(CertVerifyError::NotYetValid(id())),
            "clock-skew",
        ),
        (
            ReachError::Rejected("CertificateUnknown".into()),
            "certificate-rejected",
        ),
    ];
    for (unreached, name) in cases {
        let asked = NodeProbe {
            address: "registry.eu:15012".into(),
            node: None,
            outcome: NodeProbeOutcome::Unreached(unreached),
        };
        assert_eq!(diagnose_probes(vec![asked]), [name]);
    }
}

#[test]
fn status_warnings_about_gateways_are_findings() {
    let mut inputs = build_doctor_inputs(vec![build_responding_node(build_healthy_node_facts(1, 1), 0)]);
    inputs.status_warnings = vec!["ingress: no ingress serves Gateway a/b".into(), "other".into()];
    let findings = run_doctor_checks(&inputs);
    let found: Vec<_> = findings.iter().filter(|it| it.check == "ingress").collect();
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].seen, "no ingress serves Gateway a/b");
}
