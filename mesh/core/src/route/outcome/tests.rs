//! Runs one client's controller against simulated tiers, in steps of 10 ms.

use std::time::Duration;

use super::*;
use crate::{
    model::{EndpointId, RegionId},
    route::{EvidenceKinds, RampConfig, TierKey, TierSteering},
};

const SEEDS: u64 = 4;
const ROUND_TRIPS_MS: [u64; 3] = [0, 40, 80];
const ENDPOINTS: usize = 3;
/// When the scenarios' failures begin.
const ONSET_MS: u64 = 10_000;
const TIMEOUT_MS: u64 = 3_000;
const HANG: SimResponse = (u64::MAX / 2, AttemptOutcome::Succeeded);
const FAST: SimResponse = (5, AttemptOutcome::Succeeded);
const ERROR: SimResponse = (1, AttemptOutcome::Failed);

/// An application's latency in milliseconds and its outcome.
type SimResponse = (u64, AttemptOutcome);

#[derive(Clone, Copy)]
struct SimRequest {
    ms: u64,
    tier: usize,
    endpoint: usize,
    random: f64,
}

#[derive(Default)]
struct SimRun {
    requests: Vec<(SimRequest, AttemptOutcome)>,
    events: Vec<(u64, OutcomeEvent)>,
}

impl SimRun {
    /// The fraction of the requests since `from_ms` for which `matches` is true.
    fn share(&self, from_ms: u64, matches: impl Fn(usize, AttemptOutcome) -> bool) -> f64 {
        let requests = self.requests.iter().filter(|(request, _)| request.ms >= from_ms);
        let matching = requests
            .clone()
            .filter(|(request, outcome)| matches(request.tier, *outcome));
        matching.count() as f64 / requests.count() as f64
    }

    fn failed(&self, from_ms: u64) -> f64 {
        self.share(from_ms, |_, outcome| outcome != AttemptOutcome::Succeeded)
    }

    fn moved(&self, from_ms: u64) -> f64 {
        self.share(from_ms, |tier, _| tier > 0)
    }

    fn diversions_of_home(&self) -> Vec<u64> {
        let is_home = |event: &OutcomeEvent| matches!(event, OutcomeEvent::Diverted(TierKey::Zone, _));
        self.events
            .iter()
            .filter(|(_, event)| is_home(event))
            .map(|(ms, _)| *ms)
            .collect()
    }
}

fn tier_key(tier: usize) -> TierKey {
    match tier {
        0 => TierKey::Zone,
        _ => TierKey::Peer(RegionId::parse(&format!("r{tier}")).unwrap()),
    }
}

fn endpoint_id(tier: usize, endpoint: usize) -> EndpointId {
    EndpointId::parse(&format!("ep-{tier}-{endpoint}")).unwrap()
}

fn pick_tier(controller: &OutcomeController, random: &mut fastrand::Rng) -> usize {
    let steering = [0, 1, 2].map(|tier| controller.steering(&tier_key(tier)));
    let mut find = |share: fn(&TierSteering) -> f64| {
        let mut draw = random.f64();
        steering.iter().position(|tier| {
            draw -= share(tier);
            draw < 0.0
        })
    };
    find(|tier| tier.trial_share)
        .or_else(|| find(|tier| tier.keep))
        .unwrap_or(0)
}

fn plan_tiers(controller: &OutcomeController) -> Vec<PlannedTier> {
    let mut left = 1.0;
    let plan = |tier: usize| {
        let share = f64::min(left, controller.steering(&tier_key(tier)).keep);
        left -= share;
        PlannedTier {
            key: tier_key(tier),
            round_trip: Duration::from_millis(ROUND_TRIPS_MS[tier]),
            is_available: true,
            share,
            endpoints: (0..ENDPOINTS).map(|at| (endpoint_id(tier, at), None)).collect(),
        }
    };
    (0..3).map(plan).collect()
}

fn simulate(
    seed: u64,
    rate: f64,
    seconds: u64,
    timeout_ms: u64,
    respond: impl Fn(SimRequest) -> SimResponse,
) -> SimRun {
    let (mut random, mut controller, mut run) = (
        fastrand::Rng::with_seed(seed),
        OutcomeController::default(),
        SimRun::default(),
    );
    let mut windows: [[OutcomeWindow; ENDPOINTS]; 3] = Default::default();
    let mut pending: Vec<(u64, SimRequest, SampleId, AttemptOutcome)> = Vec::new();
    for ms in (0..seconds * 1_000).step_by(10) {
        for (due, request, id, outcome) in pending.extract_if(.., |(due, ..)| *due <= ms) {
            windows[request.tier][request.endpoint].finish(id, outcome, Duration::from_millis(due));
        }
        let now = Duration::from_millis(ms);
        let mut next_tier = (random.f64() < rate / 100.0).then(|| pick_tier(&controller, &mut random));
        while let Some(tier) = next_tier {
            let endpoint = random.usize(..ENDPOINTS);
            let request = SimRequest {
                ms,
                tier,
                endpoint,
                random: random.f64(),
            };
            let (latency, outcome) = match respond(request) {
                (latency, _) if latency > timeout_ms => (timeout_ms, AttemptOutcome::Abandoned),
                (latency, outcome) => (latency + ROUND_TRIPS_MS[tier], outcome),
            };
            pending.push((
                ms + latency,
                request,
                windows[tier][endpoint].begin_kind(RequestKind::default(), now),
                outcome,
            ));
            run.requests.push((request, outcome));
            let mut takes_spillover = |farther: &usize| {
                let steering = controller.steering(&tier_key(*farther));
                steering.diverted.is_none() || random.f64() < steering.keep
            };
            next_tier = (tier + 1..3).find(|farther| outcome == AttemptOutcome::Shed && takes_spillover(farther));
        }
        if ms % 250 == 0 {
            controller.set_tiers(plan_tiers(&controller), EvidenceKinds::default());
            for (tier, windows) in windows.iter_mut().enumerate() {
                for (at, window) in windows.iter_mut().enumerate() {
                    controller.observe(&endpoint_id(tier, at), window, now);
                }
            }
            let events = controller.decide(&EndpointHistories::default(), rate, &RampConfig::default(), now);
            run.events.extend(events.into_iter().map(|event| (ms, event)));
        }
    }
    run
}

/// Runs 40 s at 100 requests/s with each seed. All tiers are healthy until the onset.
fn each_run(respond: impl Fn(SimRequest) -> SimResponse, check: impl Fn(&SimRun)) {
    for seed in 0..SEEDS {
        let run = simulate(seed, 100.0, 40, TIMEOUT_MS, |request| {
            if request.ms < ONSET_MS { FAST } else { respond(request) }
        });
        eprintln!("seed {seed}: {:?}", run.events);
        check(&run);
    }
}

fn with_errors(share: f64, request: SimRequest) -> SimResponse {
    if request.random < share { ERROR } else { FAST }
}

#[test]
fn healthy_service_sends_nothing_to_other_tiers() {
    let services: [fn(SimRequest) -> SimResponse; 4] = [
        |request| with_errors(0.005, request),
        |request| if request.ms == 20_000 { HANG } else { FAST },
        |request| {
            if request.random < 0.2 {
                (2_000, AttemptOutcome::Succeeded)
            } else {
                FAST
            }
        },
        |request| {
            if (20_000..20_400).contains(&request.ms) {
                (400, AttemptOutcome::Succeeded)
            } else {
                FAST
            }
        },
    ];
    for service in services {
        each_run(service, |run| assert_eq!((run.moved(0), run.events.len()), (0.0, 0)));
    }
}

#[test]
fn hung_tier_is_left_within_three_seconds() {
    each_run(
        |request| if request.tier == 0 { HANG } else { FAST },
        |run| assert!(run.failed(ONSET_MS + 3_000) <= 0.01 && run.diversions_of_home().len() == 1),
    );
}

#[test]
fn hung_tiers_are_skipped_together() {
    each_run(
        |request| if request.tier < 2 { HANG } else { FAST },
        |run| {
            assert!(
                run.failed(ONSET_MS + 3_000) <= 0.015,
                "{}",
                run.failed(ONSET_MS + 3_000)
            )
        },
    );
}

#[test]
fn partly_failing_tier_is_left_once() {
    for share in [0.15, 0.3, 1.0] {
        each_run(
            |request| with_errors(if request.tier == 0 { share } else { 0.0 }, request),
            |run| assert!(run.failed(ONSET_MS + 10_000) <= 0.01 && run.diversions_of_home().len() == 1),
        );
    }
}

#[test]
fn partly_hanging_tier_is_left() {
    each_run(
        |request| {
            if request.tier == 0 && request.random < 0.2 {
                HANG
            } else {
                FAST
            }
        },
        |run| assert!(run.failed(ONSET_MS + 15_000) <= 0.01),
    );
}

#[test]
fn slow_tier_is_left() {
    each_run(
        |request| {
            if request.tier == 0 {
                (500, AttemptOutcome::Succeeded)
            } else {
                FAST
            }
        },
        |run| assert!(run.moved(ONSET_MS + 10_000) >= 0.99),
    );
}

#[test]
fn degradation_of_all_tiers_moves_little() {
    let services: [fn(SimRequest) -> SimResponse; 6] = [
        |request| with_errors(0.15, request),
        |request| with_errors(0.5, request),
        |_| ERROR,
        |_| HANG,
        |_| (500, AttemptOutcome::Succeeded),
        |request| if request.random < 0.5 { HANG } else { FAST },
    ];
    for service in services {
        each_run(service, |run| {
            assert!(run.moved(ONSET_MS) <= 0.05, "{}", run.moved(ONSET_MS))
        });
    }
}

#[test]
fn long_polls_move_little() {
    for share in [0.1, 0.5, 0.9, 1.0] {
        for seed in 0..SEEDS {
            let run = simulate(seed, 100.0, 60, u64::MAX, |request| {
                if request.random < share {
                    (20_000, AttemptOutcome::Succeeded)
                } else {
                    FAST
                }
            });
            assert!(
                run.moved(0) <= 0.05,
                "{share}, seed {seed}: {} {:?}",
                run.moved(0),
                run.events
            );
        }
    }
}

#[test]
fn tier_that_fails_fast_or_hangs_attracts_no_traffic() {
    each_run(
        |request| {
            if request.tier == 0 {
                (500, AttemptOutcome::Succeeded)
            } else {
                ERROR
            }
        },
        |run| assert!(run.diversions_of_home().is_empty() && run.failed(ONSET_MS) <= 0.03),
    );
    each_run(
        |request| match request.tier {
            0 => with_errors(0.2, request),
            _ => {
                if request.random < 0.6 {
                    HANG
                } else {
                    FAST
                }
            }
        },
        |run| {
            assert!(
                run.diversions_of_home().is_empty() && run.moved(ONSET_MS) <= 0.05,
                "{}",
                run.moved(ONSET_MS)
            )
        },
    );
}

#[test]
fn traffic_ramps_back_after_recovery() {
    for broken in [HANG, ERROR] {
        for seed in 0..SEEDS {
            let is_broken = |request: SimRequest| request.tier == 0 && (ONSET_MS..20_000).contains(&request.ms);
            let run = simulate(seed, 100.0, 70, TIMEOUT_MS, |request| {
                if is_broken(request) { broken } else { FAST }
            });
            assert_eq!(
                (run.diversions_of_home().len(), run.moved(60_000)),
                (1, 0.0),
                "{:?}",
                run.events
            );
        }
    }
}

#[test]
fn traffic_returns_when_the_other_tiers_become_as_bad() {
    for seed in 0..SEEDS {
        let run = simulate(seed, 100.0, 100, TIMEOUT_MS, |request| {
            with_errors(
                if request.ms > [ONSET_MS, 25_000, 25_000][request.tier] {
                    0.3
                } else {
                    0.0
                },
                request,
            )
        });
        assert!(run.moved(60_000) <= 0.05, "{:?}", run.events);
    }
}

#[test]
fn flapping_tier_is_held_down_longer_each_time() {
    let run = simulate(0, 100.0, 300, TIMEOUT_MS, |request| {
        if request.tier == 0 && request.ms / 10_000 % 2 == 1 {
            HANG
        } else {
            FAST
        }
    });
    assert!(run.diversions_of_home().len() <= 7, "15 outages: {:?}", run.events);
}

#[test]
fn client_with_little_traffic_fails_over() {
    for seed in 0..SEEDS {
        let run = simulate(seed, 1.0, 600, TIMEOUT_MS, |request| {
            if request.tier == 0 && request.ms > 60_000 {
                HANG
            } else {
                FAST
            }
        });
        assert!(run.failed(120_000) <= 0.05, "{} {:?}", run.failed(120_000), run.events);
    }
}

#[test]
fn single_bad_endpoint_is_an_outlier() {
    let services: [fn(SimRequest) -> SimResponse; 2] = [|_| HANG, |request| with_errors(0.3, request)];
    for broken in services {
        each_run(
            |request| {
                if (request.tier, request.endpoint) == (0, 1) {
                    broken(request)
                } else {
                    FAST
                }
            },
            |run| {
                // This model ejects nothing, so only the first event counts.
                let is_found =
                    matches!(&run.events[..], [(_, OutcomeEvent::Outlier(id, _)), ..] if *id == endpoint_id(0, 1));
                assert!(is_found, "{:?}", run.events);
            },
        );
    }
}

#[test]
fn partly_failing_tier_is_used_again_when_the_others_hang() {
    for seed in 0..SEEDS {
        let run = simulate(seed, 100.0, 60, TIMEOUT_MS, |request| match request.tier {
            0 => with_errors(if request.ms > ONSET_MS { 0.15 } else { 0.0 }, request),
            _ if request.ms > 25_000 => HANG,
            _ => FAST,
        });
        assert!(run.failed(40_000) <= 0.2, "{} {:?}", run.failed(40_000), run.events);
    }
}

#[test]
fn failing_tier_stays_diverted_when_the_others_only_become_slow() {
    for seed in 0..SEEDS {
        let run = simulate(seed, 100.0, 40, TIMEOUT_MS, |request| match request.tier {
            0 => with_errors(if request.ms > ONSET_MS { 0.5 } else { 0.0 }, request),
            _ if request.ms > 12_000 => (2_800, AttemptOutcome::Succeeded),
            _ => FAST,
        });
        // Until their first slow responses, the others seem to hang.
        assert!(run.moved(20_000) >= 0.95, "{:?}", run.events);
    }
}

#[test]
fn broken_tier_gets_no_spillover_until_it_recovers() {
    const RECOVERY_MS: u64 = 40_000;
    for broken in [HANG, ERROR] {
        let run = simulate(0, 100.0, 80, TIMEOUT_MS, |request| match request.tier {
            0 if request.ms > ONSET_MS && request.random < 0.3 => (1, AttemptOutcome::Shed),
            1 if request.ms < RECOVERY_MS => broken,
            _ => FAST,
        });
        let is_restored_once = matches!(
            &run.events[..],
            [
                (_, OutcomeEvent::Diverted(..)),
                (RECOVERY_MS.., OutcomeEvent::Restored(_))
            ]
        );
        assert!(is_restored_once, "{:?}", run.events);
    }
}

#[test]
fn requests_that_clients_cancel_early_are_no_symptom() {
    each_run(
        |request| {
            if request.random < 0.2 {
                (2, AttemptOutcome::Abandoned)
            } else {
                FAST
            }
        },
        |run| assert_eq!(run.moved(0), 0.0),
    );
}

#[test]
fn quiet_client_returns_soon_after_its_first_good_probe() {
    const END_MS: u64 = 2 * ONSET_MS;
    for seed in 0..SEEDS {
        let run = simulate(seed, 6.0, 90, TIMEOUT_MS, |request| match request.ms {
            ONSET_MS..END_MS if request.tier == 0 => HANG,
            _ => FAST,
        });
        let probe = run.requests.iter().find(|(it, _)| it.tier == 0 && it.ms >= END_MS);
        let restored = run
            .events
            .iter()
            .find(|(_, it)| *it == OutcomeEvent::Restored(TierKey::Zone));
        let (probe, restored) = probe.zip(restored).expect("it returns");
        assert!(
            restored.0 < probe.0.ms + 8_000,
            "seed {seed}: {} {:?}",
            probe.0.ms,
            run.events
        );
    }
}

#[test]
fn waiting_reads_stay_if_they_may_be_long_polls() {
    for (has_long_poll, is_moved) in [(false, true), (true, false)] {
        let (mut controller, mut window) = (OutcomeController::default(), OutcomeWindow::default());
        for ms in (0..5_000).step_by(20) {
            let id = window.begin_kind(RequestKind::default(), Duration::from_millis(ms));
            if ms < 3_000 && !(has_long_poll && ms == 1_000) {
                window.finish(id, AttemptOutcome::Succeeded, Duration::from_millis(ms + 5));
            }
        }
        controller.set_tiers(plan_tiers(&controller), EvidenceKinds::default());
        controller.observe(&endpoint_id(0, 0), &mut window, Duration::from_secs(5));
        assert_eq!(controller.stall_timeouts(&endpoint_id(0, 0)).is_some(), is_moved);
    }
}
