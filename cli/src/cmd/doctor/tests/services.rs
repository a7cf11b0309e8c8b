//! The checks of services and drills.

use proto::admin::v1::{
    DrillRun, DrillRunList, DrillSpec, EndpointScope, Evacuation, Event, RegionProof, ServiceHealth,
};

use super::*;
use crate::cmd::monitor::health::build_hanging_service;

/// The findings of one check in a healthy region, after `change`.
fn run_check(check: &str, change: impl FnOnce(&mut DoctorInputs)) -> Vec<DoctorFinding> {
    let mut inputs = build_doctor_inputs(vec![build_responding_node(build_healthy_node_facts(1, 1), 0)]);
    change(&mut inputs);
    let mut findings = run_doctor_checks(&inputs);
    findings.retain(|finding| finding.check == check);
    findings
}

fn diagnose_service(change: impl FnOnce(&mut ServiceHealth)) -> DoctorFinding {
    let mut health = build_hanging_service();
    change(&mut health.services[0]);
    run_check("services", |inputs| inputs.health = Some(Ok(health))).remove(0)
}

#[test]
fn failing_and_unserved_services_are_faults() {
    let moved = diagnose_service(|_| {});
    assert_eq!(
        (moved.level, moved.name),
        (FindingSeverity::Warning, "service-degraded")
    );
    assert!(moved.seen.starts_with("pay.shop  hanging in eu: "), "{moved:?}");

    let failing = diagnose_service(|service| service.problems[0].affects_clients = true);
    assert_eq!(
        (failing.level, failing.name),
        (FindingSeverity::Fault, "service-failing")
    );

    let stopped = diagnose_service(|service| {
        service.problems[0].cause = "no-endpoints".into();
        service.regions.clear();
    });
    assert_eq!((stopped.level, stopped.name), (FindingSeverity::Fault, "no-endpoint"));
    assert!(
        stopped.next.ends_with("`isthmus services remove pay.shop` there"),
        "{stopped:?}"
    );

    assert_eq!(run_check("services", |_| {}), [], "an older registry has no assessment");
}

#[test]
fn policy_that_excludes_all_regions_is_a_fault() {
    let mut facts = build_healthy_node_facts(1, 1);
    facts
        .excluded_services
        .push("FailoverPolicy shop/pay: problem; fix".into());
    let findings = run_check("policies", |inputs| {
        inputs.probes = vec![build_responding_node(facts, 0)]
    });
    assert_eq!(findings[0].level, FindingSeverity::Fault);
}

#[test]
fn old_proof_and_failed_drill_are_warnings_but_no_proof_is_not() {
    let run = |outcome: &&str| DrillRun {
        outcome: outcome.split(' ').next().unwrap().into(),
        spec: Some(DrillSpec {
            evacuate: Some(Evacuation {
                scope: Some(EndpointScope {
                    region: "eu".into(),
                    service: outcome.split(' ').nth(1).unwrap_or_default().into(),
                    ..EndpointScope::default()
                }),
                ..Evacuation::default()
            }),
            ..DrillSpec::default()
        }),
        ..DrillRun::default()
    };
    let cases: [(i64, &[&str], &[&str]); 5] = [
        (0, &[], &[]),
        (0, &["FAILED pay.shop", "SUCCEEDED"], &["drill-failed"]),
        (NOW - 89 * 24 * HOUR, &["SUCCEEDED", "FAILED"], &[]),
        (NOW - 91 * 24 * HOUR, &["SUCCEEDED"], &["drill-overdue"]),
        (NOW - HOUR, &["SKIPPED", "FAILED", "SUCCEEDED"], &["drill-failed"]),
    ];
    for (proven_at_ms, outcomes, expected) in cases {
        let proof = RegionProof {
            region: "eu".into(),
            proven_at_ms,
            ..RegionProof::default()
        };
        let mut drills = DrillRunList::default();
        drills.proofs.push(proof);
        drills.runs.extend(outcomes.iter().map(run));
        let findings = run_check("drills", |inputs| inputs.drills = Some(drills));
        assert_eq!(list_problem_names(&findings), expected, "{findings:?}");
    }
}

#[test]
fn service_that_was_removed_while_failing_is_named_until_it_returns() {
    let events = [
        ("removed-failing", "cart.shop"),
        ("removed", "job.shop"),
        ("removed-failing", "pay.shop"),
    ];
    let events = events.map(|(kind, name)| Event {
        at_ms: NOW - HOUR / 2,
        kind: kind.into(),
        name: name.into(),
        ..Event::default()
    });
    let mut findings = run_check("services", |inputs| {
        inputs.health = Some(Ok(build_hanging_service()));
        inputs.events = events.into();
    });
    findings.retain(|finding| finding.name == "service-removed");
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(findings[0].seen.starts_with("cart.shop was removed"), "{findings:?}");
}

#[test]
fn idle_service_with_endpoints_only_in_an_unreachable_region_is_a_fault() {
    for (connected, gateway_fault, expected) in [
        (false, "refused", "no-endpoint"),
        (false, "", "service-degraded"),
        (true, "refused", "service-degraded"),
    ] {
        let mut health = build_hanging_service();
        health.services[0].problems[0].cause = "no-endpoints".into();
        health.services[0].regions.retain(|it| it.region == "us");
        let mut facts = build_healthy_node_facts(1, 1);
        facts.peers = vec![proto::admin::v1::Peer {
            region: "us".into(),
            connected,
            ..Default::default()
        }];
        facts.reach.push(proto::admin::v1::Reach {
            kind: "gateway".into(),
            fault: gateway_fault.into(),
            ..Default::default()
        });
        let findings = run_check("services", |inputs| {
            inputs.probes = vec![build_responding_node(facts, 0)];
            inputs.health = Some(Ok(health));
        });
        assert_eq!(findings[0].name, expected);
        assert_eq!(findings[0].seen.ends_with("unreachable us"), expected == "no-endpoint");
    }
}
