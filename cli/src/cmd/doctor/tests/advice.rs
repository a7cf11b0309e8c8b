//! The next steps that findings suggest.

use proto::admin::v1::{PredictedProblem, Prediction, ServicePrediction};

use super::*;

fn find(probes: Vec<NodeProbe>, name: &str) -> Vec<DoctorFinding> {
    let mut findings = run_doctor_checks(&build_doctor_inputs(probes));
    findings.retain(|finding| finding.name == name);
    findings
}

#[test]
fn node_is_not_to_be_removed_without_a_quorum() {
    for no_quorum in [None, Some("no leader".to_owned())] {
        let mut facts = build_healthy_node_facts(1, 3);
        facts.no_quorum.clone_from(&no_quorum);
        fail_probes_to(&mut facts, 2);
        let found = find(
            vec![build_responding_node(facts, 0), build_unreachable_node(2)],
            "node-down",
        );
        assert_eq!(found[0].next.contains("remove-node 2"), no_quorum.is_none());
    }
}

#[test]
fn leader_is_to_be_replaced_if_most_nodes_differ_from_it() {
    let mut facts = build_healthy_node_facts(1, 3);
    facts.nodes[1..].iter_mut().for_each(|node| node.diverged = true);
    let found = find(vec![build_responding_node(facts, 0)], "divergence");
    assert!(found.len() == 1 && found[0].next.contains("remove-node 1"), "{found:?}");
}

#[test]
fn link_that_a_drill_cuts_is_no_fault() {
    let mut facts = build_healthy_node_facts(1, 1);
    facts.peers = vec![Peer {
        last_error: "link cut by drill drill-1 of region eu".into(),
        ..build_test_peer(false)
    }];
    let found = find(vec![build_responding_node(facts, 0)], "peer-link-down");
    assert_eq!(found[0].level, FindingSeverity::Warning);
}

#[test]
fn only_rules_that_end_failover_by_accident_are_warnings() {
    for (cause, rule, expected) in [
        (
            "no-endpoint",
            "VirtualService shop/pay, rule 1",
            Some(FindingSeverity::Warning),
        ),
        ("denied", "", Some(FindingSeverity::Warning)),
        ("residency", "FailoverPolicy shop/pay", Some(FindingSeverity::Ok)),
        ("no-endpoint", "", None),
        ("unreachable", "", None),
    ] {
        let problem = PredictedProblem {
            cause: cause.into(),
            rule: rule.into(),
            blocks: true,
            ..PredictedProblem::default()
        };
        let mut inputs = build_doctor_inputs(vec![build_responding_node(build_healthy_node_facts(1, 1), 0)]);
        inputs.outage = Some(Prediction {
            services: vec![ServicePrediction {
                problems: vec![problem],
                ..ServicePrediction::default()
            }],
            ..Prediction::default()
        });
        let found = run_doctor_checks(&inputs).into_iter().find(|it| it.check == "failover");
        assert_eq!(found.map(|it| it.level), expected, "{cause} {rule}");
    }
}

#[test]
fn failover_is_unknown_in_a_catalog_that_is_too_large_to_predict() {
    for (endpoints, expected) in [(100_000, None), (100_001, Some(FindingSeverity::Unknown))] {
        let facts = build_healthy_node_facts(1, 1);
        let status = proto::admin::v1::Status {
            endpoints,
            position: facts.position.clone(),
            ..Default::default()
        };
        let mut inputs = build_doctor_inputs(vec![build_responding_node(facts, 0)]);
        inputs.outage_skipped = crate::cmd::failover::what_if::explain_skipped_prediction(&status);
        let found = run_doctor_checks(&inputs).into_iter().find(|it| it.check == "failover");
        assert_eq!(found.map(|it| it.level), expected);
    }
}
