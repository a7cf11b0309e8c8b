//! A client in the middle of a chain, which makes requests for guests and for its region's own clients.

use super::*;

/// Sends 50 requests per second to one endpoint. From the onset, four in five are for guests and end with `guests` after
/// `guest_wait_ms`. The others succeed, or are not sent. Returns whether the controller ever moves traffic.
fn moves_traffic(guests: AttemptOutcome, guest_wait_ms: u64, has_local_requests: bool) -> bool {
    let (mut controller, mut window) = (OutcomeController::default(), OutcomeWindow::default());
    let mut pending: Vec<(u64, SampleId, AttemptOutcome)> = Vec::new();
    (0..2 * ONSET_MS).step_by(20).any(|ms| {
        let now = Duration::from_millis(ms);
        for (_, id, outcome) in pending.extract_if(.., |(due, ..)| *due <= ms) {
            window.finish(id, outcome, now);
        }

        if ms >= ONSET_MS && ms % 100 != 0 {
            let mut id = window.begin_kind(RequestKind::default(), now);
            window.mark_guest(&mut id);
            pending.push((ms + guest_wait_ms, id, guests));
        } else if ms < ONSET_MS || has_local_requests {
            let id = window.begin_kind(RequestKind::default(), now);
            pending.push((ms + FAST.0, id, FAST.1));
        }

        if ms % 200 == 0 {
            controller.set_tiers(plan_tiers(&controller), EvidenceKinds::default());
            controller.observe(&endpoint_id(0, 0), &mut window, now);
            controller.decide(&EndpointHistories::default(), 50.0, &RampConfig::default(), now);
        }
        controller.steering(&tier_key(1)).trial_share > 0.0
    })
}

const TURNED_AWAY: [(AttemptOutcome, u64); 2] =
    [(AttemptOutcome::Abandoned, TIMEOUT_MS), (AttemptOutcome::Rejected, 1)];

#[test]
fn guests_without_room_move_nothing_while_others_are_served() {
    for (outcome, wait_ms) in TURNED_AWAY {
        assert!(!moves_traffic(outcome, wait_ms, true), "{outcome:?}");
    }
}

#[test]
fn guests_show_a_tier_that_serves_nothing() {
    for (outcome, wait_ms) in TURNED_AWAY {
        assert!(moves_traffic(outcome, wait_ms, false), "{outcome:?}");
    }
}

#[test]
fn errors_of_guests_count_like_any() {
    assert!(moves_traffic(ERROR.1, ERROR.0, true));
}
