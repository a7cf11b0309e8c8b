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
    before: RequestStats,
    services: Vec<(&'static str, RequestStats)>,
    effect: EffectEvidence,
    unmeasured: Option<String>,
}

impl Case {
    fn new() -> Self {
        Self {
            spec: pb::DrillSpec::default(),
            min_success: 0.0,
            before: RequestStats::default(),
            services: vec![(PAY, build_counts(600, 0, "500"))],
            effect: EffectEvidence::Evacuation(vec![build_step(100, &[(PAY, 600, 0)])]),
            unmeasured: None,
        }
    }

    fn judge(&self) -> DrillJudgment {
        let mut stats = DrillStats::for_drill(&self.spec);
        for (service, counts) in &self.services {
            stats.add(service, "us", counts);
        }
        let flags = pb::DrillGuards {
            min_success: self.min_success,
            ..pb::DrillGuards::default()
        };
        judge_drill(&DrillEvidence {
            guards: &build_flag_guards(&flags),
            baseline: &[[(PAY.to_owned(), self.before.clone())].into()],
            stats: &stats,
            effect: self.effect.clone(),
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
        ("a few of few failed", 0.0, 0, build_counts(30, 3, "500"), NOT_SERVED),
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
fn fault_must_be_contained_or_failed_over() {
    let errors = |failed| build_counts(100, failed, "500");
    let mut delayed = RequestStats::default();
    delayed.times.add_to_bucket(bucket_index(500_100), 100);
    for (what, injected, at_end, other, expected) in [
        ("failover", 50, errors(0), None, PASSED),
        ("contained", 50, errors(100), Some(errors(0)), PASSED),
        ("spread", 50, errors(0), Some(errors(40)), NOT_SERVED),
        ("still failing", 50, errors(100), None, NOT_SERVED),
        ("still slow", 50, delayed, None, NOT_SERVED),
        ("not injected", 0, errors(0), Some(errors(0)), NO_EFFECT),
    ] {
        let mut case = Case::new();
        case.spec.fault = Some(pb::FaultInjection {
            service: PAY.to_owned(),
            ..pb::FaultInjection::default()
        });
        case.services = vec![(PAY, errors(50))];
        case.services.extend(other.map(|counts| ("web.shop", counts)));
        case.effect = EffectEvidence::Fault {
            service: PAY.to_owned(),
            delay: Duration::from_millis(500),
            injected,
            at_end,
        };
        case.expect(what, expected);
    }
}
