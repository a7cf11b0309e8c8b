//! An evacuation without flags claims only what it saw, and ends when it harms clients.

use mesh::traffic::{decode_report, encode_report};

use super::*;

fn start_without_flags() -> TestDrill {
    let mut drill = TestDrill::new(10, &[]);
    drill.monitor.guards = Some(Vec::new());
    drill
}

fn build_with_client_errors(region: &str, percent: u32) -> Traffic {
    let (callee, mut counts) = decode_report(&build_traffic(region, 100, 0)).unwrap();
    counts.client_errors = percent;
    encode_report(&callee, &counts)
}

#[test]
fn client_errors_fail_a_drill_only_if_they_clearly_rise() {
    for (before, during, expected) in [
        (Some(0), 100, "FAILED not-served"),
        (Some(30), 100, "FAILED not-served"),
        (Some(30), 33, "SUCCEEDED"),
        (None, 100, "INCONCLUSIVE no-traffic"),
    ] {
        let (mut drill, mut report) = (
            start_without_flags(),
            build_report(1, vec![build_with_client_errors("us", during)]),
        );
        let traffic = Vec::from_iter(before.map(|percent| build_with_client_errors("eu", percent)));
        report.baseline = vec![TrafficWindow { traffic }; 2];
        let endings = (0..10).filter_map(|_| drill.poll(vec![("eu", report.clone())])).count();
        assert_eq!(
            (drill.end().as_str(), endings > 0),
            (expected, expected.starts_with("FAILED"))
        );
    }
}

#[test]
fn hang_of_another_service_ends_a_drill() {
    let mut drill = start_without_flags();
    let evacuation = drill.run.spec.as_mut().unwrap().evacuate.as_mut().unwrap();
    evacuation.scope.as_mut().unwrap().service = PAY.into();
    for _ in 0..10 {
        let mut report = build_report(1, vec![build_traffic("us", 100, 0)]);
        report.waiting.push(Traffic {
            service: "cart.shop".to_owned(),
            waiting_classes: vec![bucket_index(2_000_000).into()],
            waiting_counts: vec![40],
            overdue: 40,
            ..build_traffic("eu", 0, 0)
        });
        assert!(drill.poll(vec![("eu", report)]).is_some());
    }
    assert_eq!(drill.end(), "FAILED not-served");
}

#[test]
fn service_without_traffic_is_named_as_untested() {
    let mut drill = start_without_flags();
    drill.monitor.tally.scoped.insert("idle.shop".to_owned());
    for _ in 0..10 {
        drill.poll_own(vec![build_traffic("us", 100, 0)]);
    }
    assert_eq!(drill.end(), "SUCCEEDED");
    let (_, verdict) = drill.monitor.verdict(&drill.run);
    assert!(verdict.text.ends_with("; not tested: idle.shop"), "{verdict:?}");
    assert!(drill.monitor.measurements(&drill.run).missing[0].starts_with("idle.shop"));
}

#[test]
fn failing_standby_ends_the_drill_unless_the_operator_allows_it() {
    for (min_success, disabled, ends) in [(0.0, false, true), (0.0, true, false), (50.0, false, false)] {
        let (mut drill, flags) = (
            start_without_flags(),
            pb::DrillGuards {
                min_success,
                disabled,
                max_p99_ms: 0,
            },
        );
        drill.monitor.guards = Some(build_flag_guards(&flags));
        drill.run.spec.as_mut().unwrap().guards = Some(flags);
        assert_eq!(drill.poll_own(vec![build_traffic("us", 100, 0)]), None);
        assert_eq!(
            drill.poll_own(vec![build_traffic("us", 100, 40)]).is_some(),
            ends,
            "{flags:?}"
        );
    }
}

#[test]
fn success_in_the_evacuated_region_tests_nothing() {
    let mut drill = start_without_flags();
    drill.poll_own(vec![build_traffic("eu", 1, 0), build_with_client_errors("us", 100)]);
    assert_eq!(drill.monitor.tally.list_untested(&drill.run), [PAY]);
}

#[test]
fn redirects_fail_a_drill_only_if_they_clearly_rise() {
    let build = |region, percent| {
        let (callee, mut counts) = decode_report(&build_traffic(region, 100, 0)).unwrap();
        counts.redirects = percent;
        vec![encode_report(&callee, &counts)]
    };
    for (before, during, expected) in [
        (0, 100, "FAILED not-served"),
        (30, 33, "SUCCEEDED"),
        (100, 100, "SUCCEEDED"),
    ] {
        let (mut drill, mut report) = (start_without_flags(), build_report(1, build("us", during)));
        let traffic = build("eu", before);
        report.baseline = vec![TrafficWindow { traffic }; 2];
        for _ in 0..10 {
            drill.poll(vec![("eu", report.clone())]);
        }
        assert_eq!(drill.end(), expected);
    }
}
