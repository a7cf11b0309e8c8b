//! Tests of who is admitted, who waits and who is returned.

use super::*;

const LOCAL: CallerClass = CallerClass {
    is_local: true,
    fallback: Fallback::Healthy,
};
const REMOTE: CallerClass = CallerClass {
    is_local: false,
    ..LOCAL
};
const STEP: Duration = Duration::from_millis(5);

fn enter(gate: &mut AdmissionGate<u32>, caller: CallerClass, now: Duration) -> Option<Admission> {
    match gate.enter(caller, RequestKind::default(), (|| 0, |_: &u32| false), now) {
        GateDecision::Admitted(admission) => Some(admission),
        _ => None,
    }
}

/// Sends 200 requests per second for 20 s, which the application ends at once as `respond` says. Returns how many
/// were served, rejected and shed in the last 10 s.
fn run(gate: &mut AdmissionGate<u32>, mut respond: impl FnMut(Duration) -> AttemptOutcome) -> [usize; 3] {
    let send = |step| {
        let now = STEP * step;
        let Some(admission) = enter(gate, LOCAL, now) else {
            return AttemptOutcome::Shed;
        };
        let outcome = respond(now);
        gate.finish(admission, outcome, now + STEP / 2);
        outcome
    };
    let outcomes: Vec<_> = (0..4_000).map(send).collect();
    [
        AttemptOutcome::Succeeded,
        AttemptOutcome::Rejected,
        AttemptOutcome::Shed,
    ]
    .map(|outcome| outcomes[2_000..].iter().filter(|it| **it == outcome).count())
}

#[test]
fn excess_of_a_rate_limited_application_is_shed_for_it() {
    let mut due = Duration::ZERO;
    // It serves 100 per second, in bursts of up to ten.
    let [served, rejected, _] = run(&mut AdmissionGate::default(), |now| match now + STEP * 20 >= due {
        true => {
            due = due.max(now) + STEP * 2;
            AttemptOutcome::Succeeded
        }
        false => AttemptOutcome::Rejected,
    });
    assert!(served > 850 && rejected < 20, "{served} served, {rejected} rejected");
}

#[test]
fn rejections_that_do_not_depend_on_load_set_no_lasting_limit() {
    let random = &mut fastrand::Rng::with_seed(1);
    let outcomes = [AttemptOutcome::Succeeded, AttemptOutcome::Rejected];
    let [.., shed] = run(&mut AdmissionGate::default(), |_| {
        outcomes[usize::from(random.f64() < 0.3)]
    });
    assert_eq!(shed, 0);
}

/// Sends 200 requests per second at random for a minute. They take 50 ms, unless the application rejects them at once.
/// Returns the share that the gate does not admit.
fn share_held_back(rejected_share: f64) -> f64 {
    let (mut gate, mut random, mut now) = (AdmissionGate::default(), fastrand::Rng::with_seed(1), Duration::ZERO);
    let (mut running, mut held) = (VecDeque::new(), 0.0);
    for _ in 0..12_000 {
        now += STEP.mul_f64(-(1.0 - random.f64()).ln());
        let done = running.partition_point(|(end, _)| *end <= now);
        running
            .drain(..done)
            .for_each(|(end, admission)| gate.finish(admission, AttemptOutcome::Succeeded, end));
        match enter(&mut gate, LOCAL, now) {
            Some(admission) if random.f64() < rejected_share => gate.finish(admission, AttemptOutcome::Rejected, now),
            Some(admission) => running.push_back((now + STEP * 10, admission)),
            None => held += 1.0,
        }
    }
    held / 12_000.0
}

#[test]
fn random_rejections_hold_few_concurrent_requests_back() {
    for rejected_share in [0.005, 0.03, 0.1, 0.3, 0.5] {
        let held = share_held_back(rejected_share);
        assert!(held < 0.04, "{held} held back with {rejected_share} rejected");
    }
}

#[test]
fn request_that_passes_as_another_ends_does_not_turn_a_concurrency_limit_into_a_rate_limit() {
    let (mut limit, mut now) = (RejectionLimit::default(), Duration::ZERO);
    // The application has two workers, and a third request is sometimes lucky.
    for (concurrency, is_served) in [(2, true), (2, true), (3, false), (3, true)].repeat(3) {
        let call = AdmittedCall {
            started: now + STEP,
            concurrency,
        };
        now += STEP * 40;
        limit.charge(now);
        if is_served {
            limit.record_served(call, now)
        } else {
            limit.record_rejected(call, false, now)
        }
    }
    assert!(limit.has_room(1, true, now) && !limit.has_room(2, false, now));
}

#[test]
fn limit_from_a_single_rejection_is_soon_forgotten() {
    let mut gate = with_one_worker();
    assert!((0..100).all(|_| enter(&mut gate, LOCAL, Duration::from_secs(25)).is_some()));
}

#[test]
fn more_requests_than_any_candidate_has_workers_are_admitted() {
    let (mut gate, end) = (AdmissionGate::default(), Duration::from_secs(200));
    let polls: Vec<_> = (0..30_000)
        .map(|step| (step, enter(&mut gate, LOCAL, STEP * step).unwrap()))
        .collect();
    for (step, poll) in polls {
        let outcome = [AttemptOutcome::Succeeded, AttemptOutcome::Abandoned][usize::from(step % 10 == 9)];
        gate.finish(poll, outcome, end + STEP * step);
        assert!(enter(&mut gate, LOCAL, end + STEP * step).is_some());
    }
}

#[test]
fn guests_cause_only_a_short_queue_unless_the_application_hangs() {
    let (mut gate, now) = (AdmissionGate::default(), Duration::from_secs(20));
    assert_eq!(run(&mut gate, |_| AttemptOutcome::Succeeded), [2_000, 0, 0]);
    let guests = (0..1_000).map_while(|_| enter(&mut gate, REMOTE, now)).count();
    assert!((30..60).contains(&guests), "{guests} guests at 200 requests per second");
    assert!(enter(&mut gate, LOCAL, now).is_some());
    assert!(enter(&mut gate, REMOTE, now + Duration::from_secs(2)).is_some_and(|it| it.is_guest()));
}

#[test]
fn remote_clients_are_no_guests_where_there_are_no_local_ones() {
    let mut gate = AdmissionGate::default();
    assert!((0..1_000).all(|_| enter(&mut gate, REMOTE, STEP).is_some_and(|it| !it.is_guest())));
}

/// Returns a gate that has learned at 20 s that its application serves one request at a time.
fn with_one_worker() -> AdmissionGate<u32> {
    let mut gate = AdmissionGate::default();
    run(&mut gate, |_| AttemptOutcome::Succeeded);
    let then = Duration::from_secs(20);
    let [first, second] = [(); 2].map(|()| enter(&mut gate, LOCAL, then).unwrap());
    gate.finish(second, AttemptOutcome::Rejected, then);
    gate.finish(first, AttemptOutcome::Succeeded, then + STEP);
    gate
}

/// The same, with a guest's long poll in flight.
fn with_guest_on_the_only_worker() -> (AdmissionGate<u32>, Duration) {
    let (mut gate, now) = (with_one_worker(), Duration::from_secs(21));
    assert!(enter(&mut gate, REMOTE, now).is_some_and(|it| it.is_guest()));
    (gate, now)
}

#[test]
fn long_poll_does_not_block_an_application_that_has_rejected_requests() {
    let (mut gate, now) = with_guest_on_the_only_worker();
    assert!(enter(&mut gate, LOCAL, now).is_none());
    assert!(enter(&mut gate, LOCAL, now + Duration::from_secs(2)).is_some());
}

#[test]
fn guest_waits_for_a_limited_time_and_requests_that_left_are_forgotten() {
    let (mut gate, now) = with_guest_on_the_only_worker();
    let last_resort = CallerClass {
        fallback: Fallback::None,
        ..REMOTE
    };
    for number in 0..1_000 {
        // The oldest waiter stays, and all others leave.
        let decision = gate.enter(
            last_resort,
            RequestKind::default(),
            (|| number, |it: &u32| *it > 0),
            now,
        );
        assert!(
            matches!(decision, GateDecision::Queued(Some(GUEST_HOLD))),
            "{decision:?}"
        );
    }
    assert!(gate.waiters[1].len() < 10);
}
