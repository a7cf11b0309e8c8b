//! Tests of what the controller does in each kind of failure.

use super::*;
use crate::route::{DegradedCause, failover::fixture::TestMesh};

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
fn long_polls_that_begin_everywhere_eject_no_endpoint() {
    for seed in 0..100 {
        let run = simulate(seed, 100.0, 12, u64::MAX, |request| match request.ms {
            2_000.. if request.random < 0.2 => (8_000, AttemptOutcome::Succeeded),
            _ => FAST,
        });
        let is_ejection = |(_, event): &(_, OutcomeEvent)| matches!(event, OutcomeEvent::Outlier(..));
        assert!(!run.events.iter().any(is_ejection), "seed {seed}: {:?}", run.events);
    }
}

#[test]
fn stalled_trials_are_not_reported_beside_long_polls() {
    let mut standby = TestMesh::new("eu-a us-a").plan().tiers.remove(1);
    (standby.key, standby.steering.diverted) = (tier_key(1), Some(DegradedCause::Stalled));
    for (polls, planned_share, is_reported) in [(0.2, 0.0, false), (0.2, 0.01, true), (0.0, 0.0, true)] {
        let run = simulate(0, 100.0, 7, u64::MAX, |request| match request.ms {
            2_000.. if request.random < polls => (8_000, AttemptOutcome::Succeeded),
            _ => FAST,
        });
        standby.planned_share = planned_share;
        assert_eq!(
            run.controller.moved_cause(&standby).is_some(),
            is_reported,
            "{polls}, {planned_share}"
        );
    }
}

#[test]
fn stalled_trials_are_reported_only_if_home_has_far_fewer_late_responses() {
    let mut standby = TestMesh::new("eu-a us-a").plan().tiers.remove(1);
    (standby.key, standby.steering.diverted) = (tier_key(1), Some(DegradedCause::Stalled));
    for seed in 0..SEEDS {
        let hung = simulate(seed, 100.0, 20, TIMEOUT_MS, |request| match request.ms {
            _ if request.tier > 0 => HANG,
            _ if request.random > 0.99 => (200, AttemptOutcome::Succeeded),
            ONSET_MS.. => with_errors(0.2, request),
            _ => FAST,
        });
        assert!(hung.controller.moved_cause(&standby).is_some(), "seed {seed}");

        for seconds in [13, 15, 20] {
            let polled = simulate(seed, 100.0, seconds, u64::MAX, |request| match request.ms {
                ONSET_MS.. if request.random < 0.2 => (8_000, AttemptOutcome::Succeeded),
                _ => FAST,
            });
            assert_eq!(
                polled.controller.moved_cause(&standby),
                None,
                "seed {seed}, {seconds} s"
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
        // The first round learns the usual latency.
        for now in [4_750, 5_000].map(Duration::from_millis) {
            controller.observe(&endpoint_id(0, 0), &mut window, now);
            controller.decide(&EndpointHistories::default(), 50.0, &RampConfig::default(), now);
        }
        assert_eq!(controller.stall_timeouts(&endpoint_id(0, 0)).is_some(), is_moved);
    }
}
