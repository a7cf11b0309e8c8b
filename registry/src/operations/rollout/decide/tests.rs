use mesh::rules::{
    self, Spec,
    rollout::{RolloutPhase, RolloutSpec},
};
use serde_json::json;

use super::*;

/// Drives a rollout in virtual time.
struct RolloutFixture {
    plan: RolloutSpec,
    generation: u64,
    state: Option<RolloutProgress>,
    command: Option<OperatorCommand>,
    observed: RolloutObservations,
    now: Timestamp,
    /// Number of state changes, each of which would be a commit.
    commits: usize,
}

impl RolloutFixture {
    fn new(on_breach: &str) -> Self {
        Self {
            plan: build_rollout_spec(on_breach, "v1", "v2"),
            generation: 1,
            state: None,
            command: None,
            observed: RolloutObservations {
                ready: (2, 1),
                ..RolloutObservations::default()
            },
            now: Timestamp(1_000_000),
            commits: 0,
        }
    }

    /// Advances the clock and returns the phase, the step and the new version's weight.
    fn advance_secs(&mut self, seconds: u64) -> (RolloutPhase, usize, u32) {
        self.now = self.now.plus(Duration::from_secs(seconds));
        let next = next_rollout_state(&RolloutInputs {
            plan: &self.plan,
            generation: self.generation,
            state: self.state.as_ref(),
            command: self.command.as_ref(),
            observed: &self.observed,
            now: self.now,
        });
        let found = (next.phase, next.step, next.weight);
        if self.state.as_ref() != Some(&next) {
            self.commits += 1;
            self.state = Some(next);
        }
        found
    }

    fn send_command(&mut self, order: RolloutInstruction) {
        let number = self.command.as_ref().map_or(1, |ordered| ordered.number + 1);
        let by = "alice".to_owned();
        self.command = Some(OperatorCommand { number, order, by });
    }

    fn set_request_counts(&mut self, good: u32, failed: u32) {
        let mut counts = RequestStats::default();
        counts.times.add_to_bucket(200, good + failed);
        counts.failed.insert("500".into(), failed);
        (self.observed.step, self.observed.recent) = (counts.clone(), counts);
    }

    fn reason(&self) -> &str {
        self.state.as_ref().map_or("", |state| &state.reason)
    }
}

fn build_rollout_spec(on_breach: &str, from: &str, to: &str) -> RolloutSpec {
    let object = json!({
        "apiVersion": "isthmus.dev/v1",
        "kind": "Rollout",
        "metadata": { "name": "pay", "namespace": "shop" },
        "spec": {
            "from": from,
            "to": to,
            "steps": [
                { "headers": { "x-canary": { "exact": "true" } }, "hold": "1m" },
                { "weight": 10, "hold": "5m" },
                { "weight": 50, "hold": "5m" },
            ],
            "objectives": { "successRate": 99, "minimumRequests": 100 },
            "onBreach": on_breach,
        },
    });
    match rules::parse_object(&object) {
        (Some((_, Spec::Rollout(plan))), _) => plan.as_ref().clone(),
        (_, findings) => panic!("{findings:?}"),
    }
}

#[test]
fn healthy_version_passes_all_rollout_steps() {
    let mut rollout = RolloutFixture::new("rollback");
    assert_eq!(rollout.advance_secs(0), (RolloutPhase::Progressing, 1, 0));
    assert!(
        rollout.state.as_ref().is_some_and(|state| state.headers.is_object()),
        "header routing is active"
    );
    rollout.set_request_counts(1_000, 5);
    assert_eq!(
        rollout.advance_secs(59),
        (RolloutPhase::Progressing, 1, 0),
        "the hold time has not elapsed"
    );
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::Progressing, 2, 10));
    assert_eq!(
        rollout.reason(),
        "step 2 of 3 began: v2 held step 1 for 60 s with 1005 requests, 5 of them failed"
    );
    assert_eq!(rollout.advance_secs(300), (RolloutPhase::Progressing, 3, 50));
    assert_eq!(rollout.advance_secs(300), (RolloutPhase::Done, 3, 100));
    assert_eq!(rollout.commits, 4);
    rollout.set_request_counts(0, 1_000);
    assert_eq!(rollout.advance_secs(9_999), (RolloutPhase::Done, 3, 100), "it is over");
}

#[test]
fn rollout_does_not_advance_without_requests() {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.advance_secs(0);
    rollout.set_request_counts(99, 0);
    assert_eq!(rollout.advance_secs(9_999), (RolloutPhase::Progressing, 1, 0));
    assert!(
        rollout.reason().contains("waits until v2 has had 100 requests"),
        "{}",
        rollout.reason()
    );
    let commits = rollout.commits;
    rollout.advance_secs(2);
    assert_eq!(rollout.commits, commits, "an unchanged reason is not committed again");
    rollout.set_request_counts(100, 0);
    assert_eq!(rollout.advance_secs(2), (RolloutPhase::Progressing, 2, 10));
}

#[test]
fn bad_version_rolls_back_in_one_commit() {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.advance_secs(0);
    rollout.set_request_counts(1_000, 0);
    rollout.advance_secs(60);
    rollout.set_request_counts(30, 2);
    let commits = rollout.commits;
    assert_eq!(
        rollout.advance_secs(4),
        (RolloutPhase::RolledBack, 0, 0),
        "the failures already exceed the budget"
    );
    assert_eq!(rollout.commits, commits + 1);
    assert_eq!(
        rollout.reason(),
        "v2 in step 2: 2 of 32 requests failed, most with 500; 1 % allowed; v1 has all requests again"
    );
    assert_eq!(
        rollout.state.as_ref().map(|state| state.headers.is_null()),
        Some(true),
        "header routing is rolled back too"
    );
    assert_eq!(rollout.advance_secs(9_999), (RolloutPhase::RolledBack, 0, 0));
    rollout.generation = 2;
    assert_eq!(
        rollout.advance_secs(1),
        (RolloutPhase::Progressing, 1, 0),
        "a new plan is a new attempt"
    );
}

#[test]
fn long_step_does_not_mask_recent_failures() {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.advance_secs(0);
    rollout.set_request_counts(100_000, 0);
    rollout.advance_secs(60);
    let before = rollout.observed.step.clone();
    rollout.set_request_counts(950, 50);
    rollout.observed.step = before;
    assert_eq!(rollout.advance_secs(200).0, RolloutPhase::RolledBack);
}

#[test]
fn missed_objective_can_pause_rollout() {
    let mut rollout = RolloutFixture::new("pause");
    rollout.advance_secs(0);
    rollout.set_request_counts(1_000, 0);
    rollout.advance_secs(60);
    rollout.set_request_counts(0, 50);
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::Breached, 2, 10));
    assert_eq!(rollout.advance_secs(9_999), (RolloutPhase::Breached, 2, 10));
    rollout.send_command(RolloutInstruction::Resume);
    assert_eq!(
        rollout.advance_secs(1),
        (RolloutPhase::Progressing, 2, 10),
        "what was measured before does not count"
    );
    assert_eq!(
        rollout.advance_secs(1),
        (RolloutPhase::Breached, 2, 10),
        "what comes after it does"
    );
    rollout.send_command(RolloutInstruction::Abort);
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::RolledBack, 0, 0));
    assert!(rollout.reason().starts_with("aborted by alice"), "{}", rollout.reason());
}

#[test]
fn commands_apply_once_and_paused_rollout_still_checks_objectives() {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.send_command(RolloutInstruction::Abort);
    assert_eq!(
        rollout.advance_secs(0),
        (RolloutPhase::Progressing, 1, 0),
        "commands for an earlier rollout are ignored"
    );
    rollout.send_command(RolloutInstruction::Promote);
    assert_eq!(
        rollout.advance_secs(1),
        (RolloutPhase::Progressing, 2, 10),
        "without data, because an operator says so"
    );
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::Progressing, 2, 10));
    rollout.send_command(RolloutInstruction::Pause);
    rollout.set_request_counts(1_000, 0);
    assert_eq!(rollout.advance_secs(9_999), (RolloutPhase::Paused, 2, 10));
    rollout.send_command(RolloutInstruction::Resume);
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::Progressing, 3, 50));
    rollout.send_command(RolloutInstruction::Pause);
    rollout.advance_secs(1);
    rollout.set_request_counts(0, 9);
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::RolledBack, 0, 0));
}

#[test]
fn versions_without_endpoints_get_no_traffic() {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.observed.ready = (0, 1);
    assert_eq!(
        rollout.advance_secs(0),
        (RolloutPhase::Waiting, 0, 0),
        "there is nothing to go back to"
    );
    rollout.observed.ready = (1, 0);
    assert_eq!(
        rollout.advance_secs(1),
        (RolloutPhase::Progressing, 0, 0),
        "the old version keeps everything"
    );
    rollout.observed.ready = (1, 1);
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::Progressing, 1, 0));
    rollout.observed.ready = (0, 0);
    assert_eq!(
        rollout.advance_secs(1),
        (RolloutPhase::Breached, 1, 0),
        "going back would lead nowhere"
    );
    assert!(
        rollout.reason().contains("v1 has no ready endpoint"),
        "{}",
        rollout.reason()
    );
}

#[test]
fn next_rollout_starts_from_previous_version() {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.advance_secs(0);
    rollout.set_request_counts(1_000, 0);
    for _ in 0..3 {
        rollout.advance_secs(300);
    }
    assert_eq!(
        rollout.state.as_ref().map(|state| state.phase),
        Some(RolloutPhase::Done)
    );
    rollout.generation = 2;
    assert_eq!(
        rollout.advance_secs(1),
        (RolloutPhase::Done, 3, 100),
        "the same versions stay as they are"
    );
    (rollout.plan, rollout.generation) = (build_rollout_spec("rollback", "v2", "v3"), 3);
    assert_eq!(rollout.advance_secs(1), (RolloutPhase::Progressing, 1, 0));
    assert!(rollout.state.is_some_and(|state| *state.from == *"v2"));
}

#[test]
fn rollout_waits_for_preceding_region_to_finish_same_version() {
    let mut first = RolloutFixture::new("rollback");
    first.advance_secs(0);
    let there = |phase, to: &str| {
        first.state.clone().map(|state| RolloutProgress {
            phase,
            to: to.into(),
            ..state
        })
    };
    let mut rollout = RolloutFixture::new("rollback");
    for (state, step, reason) in [
        (None, 0, "export pay.shop from there"),
        (there(RolloutPhase::Done, "v1"), 0, "apply the same Rollout there"),
        (
            there(RolloutPhase::RolledBack, "v2"),
            0,
            "region eu, where the rollout is rolled-back",
        ),
        (there(RolloutPhase::Done, "v2"), 1, "step 1 of 3 began"),
    ] {
        rollout.observed.preceding_region = Some(("eu".parse().unwrap(), state));
        assert_eq!(rollout.advance_secs(2), (RolloutPhase::Progressing, step, 0));
        assert!(rollout.reason().contains(reason), "{}", rollout.reason());
        rollout.send_command(RolloutInstruction::Abort);
        rollout.advance_secs(2);
        rollout.send_command(RolloutInstruction::Resume);
        assert_eq!(
            rollout.advance_secs(2),
            (RolloutPhase::Progressing, step, 0),
            "a restart still waits for the preceding region"
        );
    }
}

#[test]
fn large_region_does_not_mask_failures_in_small_region() {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.advance_secs(0);
    rollout.set_request_counts(50, 50);
    rollout
        .observed
        .by_region
        .insert("ap".into(), rollout.observed.recent.clone());
    rollout.set_request_counts(100_000, 50);
    assert_eq!(rollout.advance_secs(2).0, RolloutPhase::RolledBack);
    assert!(rollout.reason().contains("in ap, 50 of 100"), "{}", rollout.reason());
}

/// A rollout in its first step, with `finished` requests, `latest` of them in the last seconds, and `overdue` more.
fn start_with_overdue_requests(finished: u32, latest: u32, overdue: u32) -> RolloutFixture {
    let mut rollout = RolloutFixture::new("rollback");
    rollout.advance_secs(0);
    rollout.set_request_counts(finished, 0);
    let (seen, mut counts) = (&mut rollout.observed, RequestStats::default());
    counts.times.add_to_bucket(200, latest);
    for counts in [&mut seen.step, &mut seen.recent, &mut counts] {
        counts.waiting.overdue = overdue;
    }
    seen.latest_by_region.insert("eu".into(), counts);
    rollout
}

#[test]
fn few_overdue_requests_hold_a_step_for_a_while() {
    let mut rollout = start_with_overdue_requests(100, 20, 2);
    assert_eq!(rollout.advance_secs(60), (RolloutPhase::Progressing, 1, 0));
    assert!(rollout.reason().contains("no response yet"), "{}", rollout.reason());
    assert_eq!(rollout.advance_secs(60), (RolloutPhase::Progressing, 2, 10));
}

#[test]
fn hanging_or_stalled_version_is_rolled_back() {
    for (finished, overdue, seconds) in [(10_000, 8, 10), (0, 2, 60)] {
        let mut rollout = start_with_overdue_requests(finished, 0, overdue);
        assert_eq!(rollout.advance_secs(seconds - 1).0, RolloutPhase::Progressing);
        assert_eq!(rollout.advance_secs(1).0, RolloutPhase::RolledBack);
    }
}

#[test]
fn wholly_denied_version_is_rolled_back_after_the_hold() {
    for (served, denied, expected) in [
        (0, 100, RolloutPhase::RolledBack),
        (0, 99, RolloutPhase::Progressing),
        (1, 100, RolloutPhase::RolledBack),
    ] {
        let mut rollout = RolloutFixture::new("rollback");
        rollout.advance_secs(0);
        rollout.set_request_counts(served, 0);
        rollout.observed.denied = denied;
        assert_eq!(rollout.advance_secs(59).0, RolloutPhase::Progressing);
        assert_eq!(rollout.advance_secs(1).0, expected, "{}", rollout.reason());
    }
}
