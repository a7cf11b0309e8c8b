use super::*;

const NOW: Duration = Duration::from_secs(100);

/// A report about one endpoint with the requests of a second ago.
fn report(succeeded: f32, failed: f32) -> Vec<pb::EndpointOutcomes> {
    vec![pb::EndpointOutcomes {
        id: "pay-1".to_owned(),
        periods: vec![pb::OutcomePeriod {
            age_ms: 1_000,
            succeeded,
            failed,
            ..pb::OutcomePeriod::default()
        }],
    }]
}

fn client(number: usize) -> WorkloadId {
    format!("web-{number}").parse().unwrap()
}

fn pool_of(reports: &[Vec<pb::EndpointOutcomes>]) -> OutcomePool {
    let mut pool = OutcomePool::default();
    for (number, report) in reports.iter().enumerate() {
        assert!(pool.record(&client(number), report, NOW));
    }
    pool
}

/// The succeeded and the lost requests of the pool's sum.
fn totals(pool: &mut OutcomePool, now: MonotonicTime) -> (f32, f32) {
    let counts = sum_report(&pool.sum(now), Duration::ZERO).within(Duration::from_secs(300));
    (counts.succeeded, counts.lost())
}

#[test]
fn outcomes_of_quiet_clients_add_up() {
    assert_eq!(totals(&mut pool_of(&vec![report(1.0, 1.0); 10]), NOW), (10.0, 10.0));
}

#[test]
fn one_client_alone_shows_no_trouble() {
    assert_eq!(pool_of(&[report(0.0, 1e6)]).sum(NOW), []);
    assert_eq!(
        pool_of(&[report(0.0, 1e6), report(2.0, 0.0), report(2.0, 0.0)]).sum(NOW),
        []
    );
}

#[test]
fn one_client_can_neither_inflate_nor_hide_the_failures_of_others() {
    let others = [report(8.0, 2.0), report(8.0, 2.0)];
    assert_eq!(
        totals(&mut pool_of(&[&others[..], &[report(0.0, 1e6)]].concat()), NOW),
        (16.0, 6.0)
    );
    assert_eq!(
        totals(&mut pool_of(&[&others[..], &[report(1e6, 0.0)]].concat()), NOW),
        (26.0, 4.0)
    );
}

#[test]
fn report_replaces_the_previous_one_and_expires() {
    let mut pool = pool_of(&vec![report(0.0, 3.0); 2]);
    assert!(pool.record(&client(0), &report(0.0, 3.0), NOW));
    assert_eq!(totals(&mut pool, NOW), (0.0, 6.0));
    let later = NOW + REPORT_RETENTION + SUM_INTERVAL;
    assert!(pool.is_expired(later) && pool.sum(later).is_empty());
}

#[test]
fn healthy_report_starts_no_pool() {
    assert!(!OutcomePool::is_needed_for(&report(1_000.0, 1.0)));
    assert!(OutcomePool::is_needed_for(&report(10.0, 1.0)));
}

#[test]
fn impossible_reports_count_for_nothing() {
    for count in [f32::NAN, f32::INFINITY, -5.0] {
        assert_eq!(pool_of(&vec![report(count, count); 3]).sum(NOW), []);
    }
    let too_long = vec![report(0.0, 1.0); 1_000].concat();
    assert!(!OutcomePool::default().record(&client(0), &too_long, NOW));
}

#[test]
fn full_pool_takes_reports_only_from_its_clients() {
    let mut pool = pool_of(&vec![report(1.0, 1.0); POOL_PERIODS_MAX / 2]);
    assert!(!pool.record(&client(POOL_PERIODS_MAX), &report(1.0, 1.0), NOW));
    assert!(pool.record(&client(0), &report(1.0, 1.0), NOW));
    assert!(!pool.record(&client(0), &vec![report(1.0, 1.0); 9].concat(), NOW));
}

#[test]
fn old_failures_of_others_do_not_confirm_new_ones() {
    let mut earlier = report(600.0, 6.0);
    earlier[0].periods[0].age_ms = 8_000;
    assert_eq!(pool_of(&[earlier, report(0.0, 6.0)]).sum(NOW), []);
}

#[test]
fn client_whose_own_requests_succeed_ignores_the_pool() {
    let history = |succeeded, failed| sum_report(&report(succeeded, failed), Duration::ZERO);
    assert!(contradicts(&history(20.0, 0.0), &history(20.0, 200.0)));
    assert!(!contradicts(&history(1.0, 0.0), &history(20.0, 200.0)));
    assert!(!contradicts(&history(2.0, 18.0), &history(20.0, 200.0)));
}
