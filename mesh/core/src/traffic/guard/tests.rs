use super::*;
use crate::traffic::bucket_index;

/// 1,000 requests to `pay.shop`, plus a million good ones to another service.
fn sample_stats(failed: u32, slow: u32) -> StatsByService {
    let (mut pay, mut cart) = (RequestStats::default(), RequestStats::default());
    pay.times.add_to_bucket(bucket_index(1_000), 1_000 - slow);
    pay.times.add_to_bucket(bucket_index(900_000), slow);
    pay.failed.insert("503".into(), failed);
    cart.times.add_to_bucket(bucket_index(1_000), 1_000_000);
    [("pay.shop".to_owned(), pay), ("cart.shop".to_owned(), cart)].into()
}

fn evaluate_guards(guards: &[DrillGuard], before: &[StatsByService], all: &StatsByService) -> Option<GuardBreach> {
    let stats = DrillStats {
        all: all.clone(),
        ..DrillStats::default()
    };
    find_breach_in(guards, before, &stats, GuardWindow::Whole)
}

#[test]
fn recent_window_needs_a_clear_violation() {
    for (part, failed, ends) in [
        (0.99, 25, false),
        (0.99, 40, true),
        (0.9999, 12, false),
        (0.5, 1_000, true),
    ] {
        let stats = DrillStats {
            all: sample_stats(failed, 0),
            ..DrillStats::default()
        };
        let breach = find_breach_in(&[build_guard(None, part, None)], &[], &stats, GuardWindow::Recent);
        assert_eq!(breach.is_some(), ends, "{failed} failed, {part} required");
    }
}

#[test]
fn one_hanging_request_breaches_only_if_it_stalls_a_busy_service() {
    let mut hanging = RequestStats::default();
    hanging.waiting.ages.record(Duration::from_secs(2));
    hanging.waiting.overdue = 1;
    let mut stats = DrillStats::default();
    stats.add("pay.shop", "us", &hanging);
    let (guards, busy) = ([build_guard(None, 0.99, None)], [sample_stats(0, 0)]);
    assert!(find_breach_in(&guards, &busy, &stats, GuardWindow::Recent).is_some());
    assert_eq!(find_breach_in(&guards, &[], &stats, GuardWindow::Recent), None);
    stats.add("pay.shop", "us", &busy[0]["pay.shop"]);
    assert_eq!(find_breach_in(&guards, &busy, &stats, GuardWindow::Recent), None);
}

fn build_guard(service: Option<&str>, part: f64, limit_ms: Option<u64>) -> DrillGuard {
    let limit = limit_ms.map(Duration::from_millis);
    DrillGuard {
        name: "guard".to_owned(),
        service: service.map(str::to_owned),
        promise: SloTarget { part, limit },
    }
}

#[test]
fn slo_guard_is_evaluated_per_service() {
    for (guard, failed, slow, ends) in [
        (build_guard(None, 0.99, None), 10, 500, false),
        (build_guard(None, 0.99, None), 11, 0, true),
        (build_guard(None, 0.99, Some(300)), 1_000, 10, false),
        (build_guard(None, 0.99, Some(300)), 0, 11, true),
        (build_guard(Some("cart.shop"), 0.99, None), 500, 0, false),
        (build_guard(Some("pay.shop"), 0.9999, None), 4, 0, false),
        (build_guard(Some("pay.shop"), 0.9999, None), 5, 0, true),
    ] {
        let case = format!("{guard:?}, {failed} failed, {slow} slow");
        assert_eq!(
            evaluate_guards(&[guard], &[], &sample_stats(failed, slow)).is_some(),
            ends,
            "{case}"
        );
    }
}

#[test]
fn already_failing_service_breaches_only_when_much_worse() {
    let guards = [build_guard(None, 0.99, None)];
    for (before, since, ends) in [
        ([50, 50], 90, false),
        ([50, 50], 110, true),
        ([150, 1_000], 1_000, false),
        ([600, 600], 1_000, true),
        ([9, 9], 11, true),
        ([150, 0], 200, true),
    ] {
        let breach = evaluate_guards(
            &guards,
            &before.map(|failed| sample_stats(failed, 0)),
            &sample_stats(since, 0),
        );
        assert_eq!(breach.is_some(), ends, "{before:?}, then {since}");
    }
    let mut once = RequestStats::default();
    once.times.add_to_bucket(bucket_index(1_000), 1);
    once.failed.insert("503".into(), 1);
    let before = [[("pay.shop".to_owned(), once)].into()];
    assert!(
        evaluate_guards(&guards, &before, &sample_stats(20, 0)).is_some(),
        "a single failure does not relax the baseline"
    );
    assert_eq!(
        guards[0].already_violating(&[sample_stats(50, 0)]).collect::<Vec<_>>(),
        ["pay.shop"]
    );
}
