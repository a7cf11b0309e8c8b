//! Runs the limit in front of simulated applications with a FIFO queue, in steps of one millisecond.

use std::collections::VecDeque;

use super::*;

const SEEDS: u64 = 10;

/// Gives the service time in milliseconds from the time and a random number.
type ServiceTimeFn = fn(u64, f64) -> f64;

/// Totals from five seconds after the change at 10 s.
#[derive(Debug, Default)]
struct RunTotals {
    offered: u32,
    shed: u32,
    served: u32,
    slowest_ms: u64,
    /// Requests shed at any time.
    ever_shed: u32,
    abandoned: u32,
    /// At the end of the run.
    learned_capacity: Option<f64>,
}

/// Simulates 40 s. `rate` and `service_ms` get the time in milliseconds, and `service_ms` also a random number.
fn simulate(seed: u64, workers: usize, rate: impl Fn(u64) -> f64, service_ms: impl Fn(u64, f64) -> f64) -> RunTotals {
    simulate_with_timeout(seed, workers, Duration::MAX, rate, service_ms)
}

/// The application works off a request even after its client has left.
fn simulate_with_timeout(
    seed: u64,
    workers: usize,
    timeout: Duration,
    rate: impl Fn(u64) -> f64,
    service_ms: impl Fn(u64, f64) -> f64,
) -> RunTotals {
    let (mut random, mut limit) = (fastrand::Rng::with_seed(seed), AdaptiveLimit::default());
    let (mut queue, mut running) = (VecDeque::new(), Vec::<(u64, AdmittedCall)>::new());
    let mut totals = RunTotals::default();
    for ms in 0..40_000 {
        let (now, counts) = (Duration::from_millis(ms), u32::from(ms >= 15_000));
        let calls = running.iter().map(|(_, call)| call).chain(&queue);
        for call in calls.filter(|call: &&AdmittedCall| now - call.started == timeout) {
            limit.record_abandoned(*call, now);
            totals.abandoned += counts;
        }
        let is_awaited = |call: &AdmittedCall| now - call.started < timeout;
        let finished = running.extract_if(.., |(until, _)| *until <= ms);
        for (_, call) in finished.filter(|(_, call)| is_awaited(call)) {
            limit.record_response(call, now);
            totals.served += counts;
            if call.started >= Duration::from_secs(15) {
                totals.slowest_ms = totals.slowest_ms.max(ms - call.started.as_millis() as u64);
            }
        }
        if random.f64() < rate(ms) / 1e3 {
            let calls = running.iter().map(|(_, call)| call).chain(&queue);
            let in_flight = calls.filter(|call| is_awaited(call)).count() as u32;
            totals.offered += counts;
            if limit.current(in_flight, now).is_some_and(|limit| in_flight >= limit) {
                totals.shed += counts;
                totals.ever_shed += 1;
            } else {
                queue.push_back(AdmittedCall {
                    started: now,
                    concurrency: in_flight + 1,
                });
            }
        }
        while running.len() < workers
            && let Some(call) = queue.pop_front()
        {
            running.push((ms + service_ms(ms, random.f64()) as u64, call));
        }
    }
    totals.learned_capacity = limit.learned_capacity();
    totals
}

fn step_at_10s(before: f64, after: f64) -> impl Fn(u64) -> f64 {
    move |ms| if ms < 10_000 { before } else { after }
}

fn exponential(mean: f64, random: f64) -> f64 {
    -mean * (1.0 - random).ln()
}

#[test]
fn overload_keeps_the_application_busy_and_its_latency_bounded() {
    // Each application handles 50 requests/s.
    for (workers, service_ms) in [(1, 20.0), (5, 100.0), (25, 500.0)] {
        for (before, after) in [(30.0, 75.0), (30.0, 150.0), (150.0, 150.0)] {
            for seed in 0..SEEDS {
                let totals = simulate(seed, workers, step_at_10s(before, after), |_, random| {
                    service_ms * (0.8 + 0.4 * random)
                });
                let case = format!("{workers} workers, {before} to {after}/s, seed {seed}: {totals:?}");
                assert!(totals.served >= 25 * 50 * 8 / 10, "{case}");
                assert!(totals.slowest_ms as f64 <= service_ms * 5.0 + 500.0, "{case}");
            }
        }
    }
}

#[test]
fn capacity_is_learned_under_overload_and_raised_when_more_is_served() {
    let burst = |ms| if (10_000..20_000).contains(&ms) { 150.0 } else { 20.0 };
    let learned = simulate(0, 5, burst, |_, _| 100.0).learned_capacity;
    assert!(learned.is_some_and(|rate| (40.0..60.0).contains(&rate)), "{learned:?}");
    let speeds_up = |ms, _| if ms < 20_000 { 100.0 } else { 10.0 };
    let raised = simulate(0, 5, step_at_10s(30.0, 150.0), speeds_up).learned_capacity;
    assert!(raised.is_some_and(|rate| (125.0..180.0).contains(&rate)), "{raised:?}");
    assert_eq!(simulate(0, 5, |_| 20.0, |_, _| 10.0).learned_capacity, None);
}

#[test]
fn healthy_applications_are_never_limited() {
    let services: [(&str, ServiceTimeFn); 4] = [
        ("constant", |_, _| 20.0),
        ("exponential", |_, random| exponential(200.0, random)),
        ("long polls", |_, random| if random < 0.3 { 20_000.0 } else { 5.0 }),
        ("a pause", |ms, _| {
            5.0 + if (10_000..10_500).contains(&ms) {
                (10_500 - ms) as f64
            } else {
                0.0
            }
        }),
    ];
    for (name, service_ms) in services {
        for seed in 0..SEEDS {
            let totals = simulate(seed, usize::MAX, step_at_10s(30.0, 150.0), service_ms);
            assert_eq!(totals.ever_shed, 0, "{name}, seed {seed}");
        }
    }
}

#[test]
fn a_slow_dependency_sheds_little() {
    let services: [(&str, ServiceTimeFn); 3] = [
        ("step", |ms, _| step_at_10s(5.0, 500.0)(ms)),
        ("exponential", |ms, random| {
            exponential(step_at_10s(5.0, 500.0)(ms), random)
        }),
        ("gradual", |ms, _| {
            5.0 + (ms.saturating_sub(10_000) as f64 / 10.0).min(1_000.0)
        }),
    ];
    for (name, service_ms) in services {
        let runs = (0..SEEDS).map(|seed| simulate(seed, usize::MAX, |_| 50.0, service_ms));
        let worst = runs.map(|totals| totals.ever_shed).max().unwrap();
        // A steady rise looks like a queue until a limit has been tried.
        let percent_max = if name == "gradual" { 10 } else { 5 };
        assert!(worst * 100 <= 1_500 * percent_max, "{name}: {worst} of 1,500 were shed");
    }
}

#[test]
fn limit_is_lifted_when_nothing_completes() {
    let mut limit = AdaptiveLimit::default();
    // One worker that needs 20 ms gets a request every 10 ms.
    let limited_at = (0..100).find_map(|index| {
        let call = AdmittedCall {
            started: Duration::from_millis(index * 10),
            concurrency: index as u32 / 2 + 1,
        };
        let now = Duration::from_millis(index * 20 + 20);
        limit.record_response(call, now);
        limit.current(10, now).map(|_| now)
    });
    assert_eq!(limit.current(10, limited_at.unwrap() + STALL_TIME_MIN * 2), None);
}

#[test]
fn overload_is_limited_although_service_times_vary() {
    for seed in 0..SEEDS {
        let totals = simulate(seed, 5, step_at_10s(30.0, 100.0), |_, random| {
            exponential(100.0, random)
        });
        assert!(
            totals.served >= 25 * 50 * 8 / 10 && totals.slowest_ms < 2_500,
            "in seed {seed}: {totals:?}"
        );
    }
}

#[test]
fn limit_is_lifted_when_only_bursts_follow_an_overload() {
    let rate = |ms| match ms {
        0..5_000 => 100.0,
        5_000..10_000 => 400.0,
        _ if ms % 2_000 < 30 => 1_000.0,
        _ => 0.0,
    };
    for seed in 0..SEEDS {
        let totals = simulate(seed, 4, rate, |_, _| 20.0);
        assert!(
            totals.ever_shed > 0 && totals.shed * 10 <= totals.offered,
            "in seed {seed}: {totals:?}"
        );
    }
}

#[test]
fn application_that_becomes_slower_and_overloaded_at_once_is_limited_to_its_new_capacity() {
    for seed in 0..SEEDS {
        let totals = simulate(seed, 4, |_| 200.0, |ms, _| step_at_10s(1.0, 40.0)(ms));
        assert!(
            totals.served >= 25 * 100 * 8 / 10 && totals.slowest_ms < 1_000,
            "in seed {seed}: {totals:?}"
        );
    }
}

#[test]
fn queue_that_outgrows_the_timeout_is_limited() {
    for (workers, service_ms, timeout_ms) in [(2, 100.0, 1_000), (5, 100.0, 1_000), (1, 20.0, 500), (10, 200.0, 2_000)]
    {
        let capacity = workers as f64 * 1e3 / service_ms;
        for (before, after) in [(0.5, 2.0), (0.5, 4.0), (4.0, 4.0)] {
            for seed in 0..SEEDS {
                let (timeout, rate) = (Duration::from_millis(timeout_ms), step_at_10s(before, after));
                let service = |_, random| service_ms * (0.8 + 0.4 * random);
                let totals = simulate_with_timeout(seed, workers, timeout, |ms| rate(ms) * capacity, service);
                let case =
                    format!("{workers} workers, {before} to {after} times the capacity, seed {seed}: {totals:?}");
                assert!(f64::from(totals.served) >= 25.0 * capacity * 0.8, "{case}");
                assert!(totals.abandoned * 100 <= totals.offered, "{case}");
            }
        }
    }
}

#[test]
fn hang_is_not_taken_for_overload() {
    for seed in 0..SEEDS {
        let service = |ms, _| step_at_10s(20.0, 1e6)(ms);
        let totals = simulate_with_timeout(seed, usize::MAX, Duration::from_secs(1), |_| 20.0, service);
        assert_eq!(totals.ever_shed, 0, "seed {seed}");
    }
}

/// Returns a limit that has seen responses every 100 ms with these latencies in milliseconds, eight of each.
fn after_latencies(latencies: &[u64]) -> (AdaptiveLimit, Duration) {
    let (mut limit, mut now) = (AdaptiveLimit::default(), Duration::from_secs(1));
    for latency in latencies.iter().flat_map(|latency| [*latency; 8]) {
        now += Duration::from_millis(100);
        let started = now - Duration::from_millis(latency);
        limit.record_response(
            AdmittedCall {
                started,
                concurrency: 1,
            },
            now,
        );
    }
    (limit, now)
}

fn abandon_burst(limit: &mut AdaptiveLimit, started: Duration, wait: Duration) {
    for concurrency in 1..=50 {
        limit.record_abandoned(AdmittedCall { started, concurrency }, started + wait);
    }
}

#[test]
fn timeouts_after_slightly_slower_responses_set_no_limit() {
    let (mut limit, now) = after_latencies(&[20, 20, 35]);
    abandon_burst(&mut limit, now, Duration::from_secs(1));
    assert_eq!(limit.current(1, now + Duration::from_secs(1)), None);
}

#[test]
fn rejected_requests_are_no_backlog() {
    let (mut limit, now) = after_latencies(&[200, 200, 600]);
    abandon_burst(&mut limit, now, Duration::ZERO);
    let call = AdmittedCall {
        started: now,
        concurrency: 50,
    };
    limit.record_abandoned(call, now + Duration::from_secs(1));
    assert_eq!(limit.current(1, now + Duration::from_secs(1)), None);
}

#[test]
fn one_response_ends_the_backlog_of_an_application_that_cancels_requests() {
    let (mut limit, now) = after_latencies(&[200, 200, 600]);
    abandon_burst(&mut limit, now, Duration::from_secs(1));
    let (started, ended) = (now + Duration::from_secs(1), now + Duration::from_millis(1_200));
    assert_eq!(limit.current(0, started), Some(1));
    limit.record_response(
        AdmittedCall {
            started,
            concurrency: 1,
        },
        ended,
    );
    assert_eq!(limit.current(0, ended), Some(3), "the tight limit, without the backlog");
}
