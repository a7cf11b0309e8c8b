use std::time::Duration;

use super::*;
use crate::traffic::{bucket_index, guard::build_flag_guards};

const PAY: &str = "pay.shop";
const PASSED: (&str, &str) = (SUCCEEDED, "");
const NOT_SERVED: (&str, &str) = (FAILED, "not-served");
const NOT_MOVED: (&str, &str) = (FAILED, "not-moved");
const NO_TRAFFIC: (&str, &str) = (INCONCLUSIVE, "no-traffic");
const NO_EFFECT: (&str, &str) = (INCONCLUSIVE, "no-effect");

fn build_counts(requests: u32, failed: u32, reason: &str) -> RequestStats {
    let mut counts = RequestStats::default();
    counts.times.add_to_bucket(bucket_index(1_000), requests);
    counts.failed.insert(reason.into(), failed);
    counts
}

fn build_hanging(finished: u32, overdue: u32) -> RequestStats {
    let mut counts = build_counts(finished, 0, "500");
    counts.waiting.ages.add_to_bucket(bucket_index(5_000_000), overdue);
    counts.waiting.overdue = overdue;
    counts
}

/// A step of ten seconds, with each service's affected requests and those that stayed.
fn build_step(percent: u32, services: &[(&str, u32, u32)]) -> EvacuationStep {
    let services = services.iter().map(|(service, affected, stayed)| {
        let movement = Movement {
            total: f64::from(*affected),
            affected: f64::from(*affected),
            margin: 0.0,
            stayed: f64::from(*stayed),
        };
        ((*service).to_owned(), movement)
    });
    EvacuationStep {
        percent,
        length: Duration::from_secs(10),
        services: services.collect(),
    }
}

/// A successful evacuation of `pay.shop` without guards, for a test to alter.
struct Case {
    spec: pb::DrillSpec,
    min_success: f64,
    max_p99_ms: u64,
    /// The last requests to `pay.shop`.
    at_end: RequestStats,
    pinned: &'static [&'static str],
    before: RequestStats,
    services: Vec<(&'static str, RequestStats)>,
    effect: EffectEvidence,
    streams: StreamEvidence,
    unmeasured: Option<String>,
}

impl Case {
    fn new() -> Self {
        Self {
            spec: pb::DrillSpec::default(),
            min_success: 0.0,
            max_p99_ms: 0,
            at_end: RequestStats::default(),
            pinned: &[],
            before: RequestStats::default(),
            services: vec![(PAY, build_counts(600, 0, "500"))],
            effect: EffectEvidence::Evacuation(vec![build_step(100, &[(PAY, 600, 0)])]),
            streams: StreamEvidence::default(),
            unmeasured: None,
        }
    }

    fn judge(&self) -> DrillJudgment {
        let mut stats = DrillStats::for_drill(&self.spec);
        for (service, counts) in &self.services {
            stats.add(service, "us", counts);
        }
        let mut latest = DrillStats::for_drill(&self.spec);
        latest.add(PAY, "us", &self.at_end);
        let flags = pb::DrillGuards {
            min_success: self.min_success,
            max_p99_ms: self.max_p99_ms,
            ..pb::DrillGuards::default()
        };
        judge_drill(&DrillEvidence {
            guards: &build_flag_guards(&flags),
            baseline: &[[(PAY.to_owned(), self.before.clone())].into()],
            stats: &stats,
            latest: &latest,
            pinned: self.pinned,
            effect: self.effect.clone(),
            streams: self.streams.clone(),
            unmeasured: self.unmeasured.clone(),
        })
    }

    #[track_caller]
    fn expect(&self, what: &str, expected: (&str, &str)) {
        let (outcome, verdict) = self.judge();
        assert_eq!((outcome, verdict.cause.as_str()), expected, "{what}: {}", verdict.text);
    }
}

#[test]
fn drill_fails_unless_its_requests_were_served() {
    let errors = |failed| build_counts(600, failed, "500");
    for (what, min_success, failed_before, counts, expected) in [
        ("all served", 0.0, 0, errors(0), PASSED),
        ("1 % failed", 0.0, 0, errors(6), PASSED),
        ("more failed", 0.0, 0, errors(7), NOT_SERVED),
        ("a few of few failed", 0.0, 0, build_counts(30, 3, "500"), NO_TRAFFIC),
        (
            "the same under a strict guard",
            99.9,
            0,
            build_counts(30, 4, "500"),
            NO_TRAFFIC,
        ),
        (
            "the same under a lenient guard",
            80.0,
            0,
            build_counts(30, 4, "500"),
            PASSED,
        ),
        ("most of few failed", 0.0, 0, build_counts(4, 3, "500"), NOT_SERVED),
        ("the only request failed", 0.0, 0, build_counts(1, 1, "500"), NO_TRAFFIC),
        ("T1: all hang", 99.0, 0, build_hanging(0, 300), NOT_SERVED),
        ("T1 without guards", 0.0, 0, build_hanging(0, 2), NOT_SERVED),
        ("overdue at the end", 0.0, 0, build_hanging(600, 30), NOT_SERVED),
        ("T2: denied", 0.0, 0, build_counts(327, 321, "denied"), NOT_SERVED),
        ("rate-limited", 0.0, 0, build_counts(600, 318, "over-limit"), NOT_SERVED),
        ("abandoned", 0.0, 0, build_counts(600, 60, "caller-left"), NOT_SERVED),
        ("within a lenient guard", 90.0, 0, errors(30), PASSED),
        ("beyond a strict guard", 99.9, 0, errors(5), NOT_SERVED),
        ("failing as before", 0.0, 60, errors(70), PASSED),
        ("much worse than before", 0.0, 60, errors(200), NOT_SERVED),
        ("never served", 0.0, 600, errors(600), NO_TRAFFIC),
    ] {
        let case = Case {
            min_success,
            before: errors(failed_before),
            services: vec![(PAY, counts)],
            ..Case::new()
        };
        case.expect(what, expected);
    }
}

#[test]
fn evacuation_fails_unless_each_step_moved_each_service() {
    let pay = |percent, affected, stayed| build_step(percent, &[(PAY, affected, stayed)]);
    let one_stayed = build_step(100, &[(PAY, 60_000, 0), ("cart.shop", 15, 15)]);
    for (what, steps, expected) in [
        ("T3: 22 %", vec![pay(100, 600, 468)], NOT_MOVED),
        ("T3: 0 %", vec![pay(100, 600, 600)], NOT_MOVED),
        ("T3: one of two services", vec![one_stayed], NOT_MOVED),
        ("22 % instead of half", vec![pay(50, 600, 468)], NOT_MOVED),
        ("a second of transition", vec![pay(100, 600, 60)], PASSED),
        ("sampling error", vec![pay(50, 60, 38)], PASSED),
        ("both steps", vec![pay(50, 300, 150), pay(100, 300, 10)], PASSED),
        (
            "only the last step",
            vec![pay(50, 300, 300), pay(100, 300, 0)],
            NOT_MOVED,
        ),
        (
            "last step unmeasured",
            vec![pay(50, 300, 150), pay(100, 0, 0)],
            NO_TRAFFIC,
        ),
        ("a step too small to see", vec![pay(10, 100, 100)], NO_TRAFFIC),
        ("19 requests", vec![pay(100, 19, 0)], NO_TRAFFIC),
        ("nothing in the scope", vec![pay(100, 0, 0)], NO_TRAFFIC),
    ] {
        let effect = EffectEvidence::Evacuation(steps);
        Case { effect, ..Case::new() }.expect(what, expected);
    }
}

#[test]
fn unmeasured_clients_prevent_success_but_not_failure() {
    let mut case = Case::new();
    case.unmeasured = Some("the clients of us".to_owned());
    case.expect("served", (INCONCLUSIVE, "no-measurements"));
    case.min_success = 99.0;
    case.services = vec![(PAY, build_counts(327, 321, "denied"))];
    let (outcome, verdict) = case.judge();
    assert_eq!(
        (outcome, &*verdict.service, &*verdict.guard),
        (FAILED, PAY, "--min-success 99")
    );
    assert_eq!(
        verdict.text,
        "pay.shop violated the guard --min-success 99: 321 of 327 requests failed, most with denied; 1 % allowed"
    );
}

#[test]
fn outage_of_a_gateway_or_link_must_take_effect() {
    let cut = |was_cut, leaked| EffectEvidence::LinkCut {
        peer: "us".to_owned(),
        was_cut,
        leaked,
    };
    for (what, effect, expected) in [
        ("crossed", EffectEvidence::GatewayOutage { crossed: 600 }, PASSED),
        ("all local", EffectEvidence::GatewayOutage { crossed: 0 }, NO_TRAFFIC),
        ("cut", cut(true, 0), PASSED),
        ("still connected", cut(false, 0), NO_EFFECT),
        ("requests crossed", cut(true, 9), NOT_MOVED),
    ] {
        Case { effect, ..Case::new() }.expect(what, expected);
    }
}

#[test]
fn clients_that_hang_at_the_end_fail_a_drill_without_guards() {
    let mut case = Case::new();
    case.before = build_counts(600, 0, "500");
    case.services = vec![(PAY, build_hanging(50_000, 8))];
    case.at_end = build_hanging(0, 8);
    case.expect("all hang", NOT_SERVED);
    case.at_end = build_hanging(2_000, 8);
    case.expect("the others are served", PASSED);
}

#[test]
fn background_errors_do_not_fail_a_drill() {
    let errors = |(requests, failed)| build_counts(requests, failed, "500");
    for (what, before, during, expected) in [
        ("one error", (60, 0), (60, 1), PASSED),
        ("the rate of a baseline with few errors", (100, 2), (500, 12), PASSED),
        ("far above that rate", (100, 2), (500, 40), NOT_SERVED),
        ("a rare request that always fails", (3, 3), (15, 15), NO_TRAFFIC),
        ("one earlier error is no excuse", (1, 1), (600, 300), NOT_SERVED),
    ] {
        let mut case = Case::new();
        // With an evacuated region, the requests outside it are judged too.
        case.spec
            .evacuate
            .get_or_insert_default()
            .scope
            .get_or_insert_default()
            .region = "eu".to_owned();
        (case.before, case.services) = (errors(before), vec![(PAY, errors(during))]);
        case.expect(what, expected);
    }
}

#[test]
fn verdict_names_the_services_that_stayed_by_policy() {
    let mut case = Case::new();
    case.pinned = &["a.db", "b.db", "c.db", "d.db"];
    case.expect("another service moved", PASSED);
    assert!(
        case.judge()
            .1
            .text
            .ends_with("; stayed by policy: a.db, b.db, c.db and 1 more")
    );
}

#[test]
fn fault_succeeds_only_if_the_targets_clients_were_served_at_the_end() {
    let errors = |failed| build_counts(100, failed, "500");
    let mut delayed = RequestStats::default();
    delayed.times.add_to_bucket(bucket_index(500_100), 100);
    for (what, injected, guards, at_end, other_failed, expected) in [
        ("failover", 50, (0.0, 0), errors(0), 0, PASSED),
        ("only others are served", 50, (0.0, 0), errors(100), 0, NOT_SERVED),
        ("below the default", 50, (0.0, 0), errors(5), 0, NOT_SERVED),
        ("too few misses to tell", 50, (0.0, 0), errors(3), 0, NO_TRAFFIC),
        ("within a lenient guard", 50, (90.0, 0), errors(3), 0, PASSED),
        ("spread", 50, (0.0, 0), errors(0), 40, NOT_SERVED),
        ("tolerated delay", 50, (0.0, 0), delayed.clone(), 0, PASSED),
        ("delay beyond a guard", 50, (0.0, 300), delayed, 0, NOT_SERVED),
        ("idle at the end", 50, (0.0, 0), RequestStats::default(), 0, NO_TRAFFIC),
        ("not injected", 0, (0.0, 0), errors(0), 0, NO_EFFECT),
    ] {
        let (mut case, service) = (Case::new(), PAY.to_owned());
        case.spec.fault.get_or_insert_default().service.clone_from(&service);
        (case.min_success, case.max_p99_ms) = guards;
        case.services = vec![(PAY, errors(50)), ("web.shop", errors(other_failed))];
        (case.effect, case.at_end) = (EffectEvidence::Fault { service, injected }, at_end);
        case.expect(what, expected);
    }
}

#[test]
fn open_connections_are_named_and_fail_only_a_drain() {
    let mut case = Case::new();
    case.streams.open.insert("db.shop".to_owned(), 2);
    let stayed = "2 connections to db.shop stayed on the evacuated endpoints; add --drain";
    let (outcome, verdict) = case.judge();
    assert_eq!((outcome, verdict.open_streams), (SUCCEEDED, 2));
    assert!(verdict.text.contains(stayed), "{}", verdict.text);
    case.effect = EffectEvidence::Evacuation(vec![build_step(100, &[])]);
    case.expect("only connections", NO_TRAFFIC);
    assert!(case.judge().1.text.starts_with(stayed));
    (case.streams.drain, case.streams.reopened) = (true, 1);
    case.expect("some remain after the drain", NOT_MOVED);
    case.streams.open.clear();
    case.expect("reopened", PASSED);
    case.streams.reopened = 0;
    case.expect("not reopened", NO_TRAFFIC);
}

#[test]
fn likely_rise_of_client_errors_is_no_proof() {
    let refusing = |client_errors| RequestStats {
        client_errors,
        ..build_counts(600, 0, "500")
    };
    for (during, expected) in [(195, PASSED), (240, NO_TRAFFIC)] {
        let case = Case {
            before: refusing(180),
            services: vec![(PAY, refusing(during))],
            ..Case::new()
        };
        case.expect(&format!("{during} of 600"), expected);
    }
}

#[test]
fn rise_of_redirects_prevents_a_proof() {
    for (before, expected) in [(0, INCONCLUSIVE), (60, SUCCEEDED)] {
        let mut case = Case::new();
        case.before = build_counts(600, 0, "500");
        case.before.redirects = before;
        case.services[0].1.redirects = 60;
        assert_eq!(case.judge().0, expected);
    }
}
