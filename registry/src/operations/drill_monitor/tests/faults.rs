//! Tests of the verdict of a fault in `eu`.

use serde_json::json;

use super::*;

/// The requests of one second: those that fail in `eu`, all that go to `us`, and those that fail there.
type Second = (u32, u32, u32);

fn start_fault(seconds: i64) -> TestDrill {
    let spec = json!({"fault": {"service": PAY, "errorPercent": 100}, "for": format!("{seconds}s")});
    let mut drill = TestDrill::new(seconds, &[]).with_spec(&spec);
    drill.monitor.guards = Some(Vec::new());
    drill
}

/// Runs the drill to its end. `caller` is a service that fails along with the target after the first second.
fn judge(mut drill: TestDrill, caller: Option<&str>, second: impl Fn(u64) -> Second) -> String {
    for at in 1..=since_start(&drill.run, drill.run.ends_at_ms) / 1_000 {
        let (in_eu, in_us, failed) = second(at);
        let mut traffic = vec![build_traffic("eu", in_eu, in_eu), build_traffic("us", in_us, failed)];
        traffic.extend(caller.map(|caller| Traffic {
            service: caller.to_owned(),
            ..build_traffic("eu", in_eu + in_us, in_eu + failed)
        }));
        let mut report = build_report(1, traffic);
        report.inbound = vec![ZoneRequests {
            service: PAY.to_owned(),
            faults_injected: in_eu.into(),
            ..ZoneRequests::default()
        }];
        drill.poll(vec![("eu", report)]);
    }
    drill.end()
}

#[test]
fn fault_is_not_judged_by_probes_or_by_a_few_requests() {
    const PASSED: &str = "SUCCEEDED";
    const FAILED: &str = "FAILED not-served";
    const UNSURE: &str = "INCONCLUSIVE no-traffic";
    type Case = (&'static str, i64, fn(u64) -> Second, &'static str);
    #[rustfmt::skip]
    let cases: [Case; 12] = [
        ("2 probes in 59 requests", 12, |at| if at == 1 { (30, 0, 0) } else { (1, 29, 0) }, PASSED),
        ("2 % probes of a busy client", 60, |_| (20, 980, 0), PASSED),
        ("7 % probes in the first seconds", 4, |_| (70, 930, 0), PASSED),
        ("7 % after a minute", 60, |_| (70, 930, 0), FAILED),
        ("no failover", 12, |_| (30, 0, 0), FAILED),
        ("a third stays", 12, |_| (10, 20, 0), FAILED),
        ("late failover", 12, |at| if at < 10 { (30, 0, 0) } else { (0, 30, 0) }, PASSED),
        ("one stray error at the end", 30, |at| (u32::from(at == 1), 30, u32::from(at == 30)), PASSED),
        ("us fails 3 %", 30, |at| (u32::from(at == 1), 30, 1), FAILED),
        ("us fails 3 %, but not at the end", 30, |at| (u32::from(at == 1), 30, u32::from(at < 29)), UNSURE),
        ("quiet client", 30, |at| if at < 5 { (1, 0, 0) } else { (0, 1, 0) }, PASSED),
        ("quiet client without failover", 30, |_| (1, 0, 0), FAILED),
    ];
    let results = cases.map(|(name, seconds, second, _)| (name, judge(start_fault(seconds), None, second)));
    assert_eq!(results, cases.map(|(name, .., expected)| (name, expected.to_owned())));
}

#[test]
fn callers_of_the_target_are_not_blamed_for_its_probes() {
    let judge = |second| judge(start_fault(60), Some("web.shop"), move |_| second);
    assert_eq!(judge((2, 98, 0)), "SUCCEEDED");
    assert_eq!(judge((20, 80, 0)), "FAILED not-served");
}

#[test]
fn requests_that_a_rule_holds_in_the_faulty_region_are_no_probes() {
    let mut drill = start_fault(60);
    drill.run.prediction = Some(pb::Prediction::default());
    assert_eq!(judge(drill, None, |_| (20, 980, 0)), "FAILED not-served");
}

#[test]
fn fault_ends_once_its_clients_have_had_time_to_leave_and_still_fail() {
    for (has_flag, in_eu, expected) in [
        (true, 100, Some("breach")),
        (false, 100, Some("not-served")),
        (true, 1, None),
    ] {
        let mut drill = start_fault(60);
        if has_flag {
            drill.monitor.guards = TestDrill::new(60, &[]).monitor.guards;
        }
        let traffic = vec![build_traffic("eu", in_eu, in_eu), build_traffic("us", 100 - in_eu, 0)];
        let verdict = (0..60).find_map(|_| drill.poll_own(traffic.clone()));
        assert_eq!(
            verdict.as_ref().map(|it| (it.cause.as_str(), drill.now_ms)),
            expected.map(|it| (it, 12_000))
        );
    }
}

#[test]
fn two_unlucky_seconds_do_not_end_a_fault() {
    let mut drill = start_fault(60);
    for failed in [[1; 20].as_slice(), &[3, 3, 1]].concat() {
        assert_eq!(drill.poll_own(vec![build_traffic("us", 250, failed)]), None);
    }
}
