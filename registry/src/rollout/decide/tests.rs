use mesh::rules::{
    self, Rule,
    rollout::{Phase, Rollout},
};
use serde_json::json;

use super::*;

/// A rollout in virtual time: what it is told, and where that leads.
struct Trial {
    plan: Rollout,
    generation: u64,
    state: Option<Progress>,
    ordered: Option<Ordered>,
    seen: Seen,
    now: Timestamp,
    /// Changes, of which each is a commit.
    commits: usize,
}

impl Trial {
    fn new(on_breach: &str) -> Self {
        Self {
            plan: plan(on_breach, "v1", "v2"),
            generation: 1,
            state: None,
            ordered: None,
            seen: Seen {
                ready: (2, 1),
                ..Seen::default()
            },
            now: Timestamp(1_000_000),
            commits: 0,
        }
    }

    /// After so many seconds: the phase, the step and how much the new version gets.
    fn after(&mut self, seconds: u64) -> (Phase, usize, u32) {
        self.now = self.now.plus(Duration::from_secs(seconds));
        let next = decide(&Facts {
            plan: &self.plan,
            generation: self.generation,
            state: self.state.as_ref(),
            ordered: self.ordered.as_ref(),
            seen: &self.seen,
            now: self.now,
        });
        let found = (next.phase, next.step, next.weight);
        if self.state.as_ref() != Some(&next) {
            self.commits += 1;
            self.state = Some(next);
        }
        found
    }

    fn order(&mut self, order: Order) {
        let number = self.ordered.as_ref().map_or(1, |ordered| ordered.number + 1);
        let by = "alice".to_owned();
        self.ordered = Some(Ordered { number, order, by });
    }

    fn measured(&mut self, good: u32, failed: u32) {
        let mut counts = Counts::default();
        counts.times.put(200, good + failed);
        counts.failed.insert("500".into(), failed);
        (self.seen.step, self.seen.lately) = (counts.clone(), counts);
    }

    fn reason(&self) -> &str {
        self.state.as_ref().map_or("", |state| &state.reason)
    }
}

fn plan(on_breach: &str, from: &str, to: &str) -> Rollout {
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
    match rules::read(&object) {
        (Some((_, Rule::Rollout(plan))), _) => plan.as_ref().clone(),
        (_, findings) => panic!("{findings:?}"),
    }
}

#[test]
fn a_good_version_goes_through_its_steps() {
    let mut trial = Trial::new("rollback");
    assert_eq!(trial.after(0), (Phase::Progressing, 1, 0));
    assert!(
        trial.state.as_ref().is_some_and(|state| state.headers.is_object()),
        "testers have it"
    );
    trial.measured(1_000, 5);
    assert_eq!(trial.after(59), (Phase::Progressing, 1, 0), "it has not held yet");
    assert_eq!(trial.after(1), (Phase::Progressing, 2, 10));
    assert_eq!(
        trial.reason(),
        "step 2 of 3 began: v2 held step 1 for 60 s with 1005 requests, 5 of them failed"
    );
    assert_eq!(trial.after(300), (Phase::Progressing, 3, 50));
    assert_eq!(trial.after(300), (Phase::Done, 3, 100));
    assert_eq!(trial.commits, 4);
    trial.measured(0, 1_000);
    assert_eq!(trial.after(9_999), (Phase::Done, 3, 100), "it is over");
}

#[test]
fn nothing_is_promoted_without_data() {
    let mut trial = Trial::new("rollback");
    trial.after(0);
    trial.measured(99, 0);
    assert_eq!(trial.after(9_999), (Phase::Progressing, 1, 0));
    assert!(
        trial.reason().contains("waits until v2 has had 100 requests"),
        "{}",
        trial.reason()
    );
    let commits = trial.commits;
    trial.after(2);
    assert_eq!(trial.commits, commits, "it says so once");
    trial.measured(100, 0);
    assert_eq!(trial.after(2), (Phase::Progressing, 2, 10));
}

#[test]
fn a_bad_version_goes_back_in_one_commit() {
    let mut trial = Trial::new("rollback");
    trial.after(0);
    trial.measured(1_000, 0);
    trial.after(60);
    trial.measured(30, 2);
    let commits = trial.commits;
    assert_eq!(
        trial.after(4),
        (Phase::RolledBack, 0, 0),
        "no number of good ones could make up for it"
    );
    assert_eq!(trial.commits, commits + 1);
    assert_eq!(
        trial.reason(),
        "v2 in step 2: 2 of 32 requests failed, most with 500; 1 % may; v1 has all requests again"
    );
    assert_eq!(
        trial.state.as_ref().map(|state| state.headers.is_null()),
        Some(true),
        "testers go back, too"
    );
    assert_eq!(trial.after(9_999), (Phase::RolledBack, 0, 0));
    trial.generation = 2;
    assert_eq!(
        trial.after(1),
        (Phase::Progressing, 1, 0),
        "a new plan is a new attempt"
    );
}

#[test]
fn what_is_new_does_not_drown_in_a_long_step() {
    let mut trial = Trial::new("rollback");
    trial.after(0);
    trial.measured(100_000, 0);
    trial.after(60);
    let before = trial.seen.step.clone();
    trial.measured(950, 50);
    trial.seen.step = before;
    assert_eq!(trial.after(200).0, Phase::RolledBack);
}

#[test]
fn a_breach_may_wait_for_an_operator() {
    let mut trial = Trial::new("pause");
    trial.after(0);
    trial.measured(1_000, 0);
    trial.after(60);
    trial.measured(0, 50);
    assert_eq!(trial.after(1), (Phase::Breached, 2, 10));
    assert_eq!(trial.after(9_999), (Phase::Breached, 2, 10));
    trial.order(Order::Resume);
    assert_eq!(
        trial.after(1),
        (Phase::Progressing, 2, 10),
        "what was measured before does not count"
    );
    assert_eq!(trial.after(1), (Phase::Breached, 2, 10), "what comes after it does");
    trial.order(Order::Abort);
    assert_eq!(trial.after(1), (Phase::RolledBack, 0, 0));
    assert!(trial.reason().starts_with("aborted by alice"), "{}", trial.reason());
}

#[test]
fn orders_are_carried_out_once_and_a_pause_still_guards() {
    let mut trial = Trial::new("rollback");
    trial.order(Order::Abort);
    assert_eq!(
        trial.after(0),
        (Phase::Progressing, 1, 0),
        "it was meant for what was before"
    );
    trial.order(Order::Promote);
    assert_eq!(
        trial.after(1),
        (Phase::Progressing, 2, 10),
        "without data, because an operator says so"
    );
    assert_eq!(trial.after(1), (Phase::Progressing, 2, 10));
    trial.order(Order::Pause);
    trial.measured(1_000, 0);
    assert_eq!(trial.after(9_999), (Phase::Paused, 2, 10));
    trial.order(Order::Resume);
    assert_eq!(trial.after(1), (Phase::Progressing, 3, 50));
    trial.order(Order::Pause);
    trial.after(1);
    trial.measured(0, 9);
    assert_eq!(trial.after(1), (Phase::RolledBack, 0, 0));
}

#[test]
fn versions_without_endpoints_get_nothing() {
    let mut trial = Trial::new("rollback");
    trial.seen.ready = (0, 1);
    assert_eq!(trial.after(0), (Phase::Waiting, 0, 0), "there is nothing to go back to");
    trial.seen.ready = (1, 0);
    assert_eq!(
        trial.after(1),
        (Phase::Progressing, 0, 0),
        "the old version keeps everything"
    );
    trial.seen.ready = (1, 1);
    assert_eq!(trial.after(1), (Phase::Progressing, 1, 0));
    trial.seen.ready = (0, 0);
    assert_eq!(trial.after(1), (Phase::Breached, 1, 0), "going back would lead nowhere");
    assert!(
        trial.reason().contains("v1 has no ready endpoint"),
        "{}",
        trial.reason()
    );
}

#[test]
fn the_next_version_begins_where_the_last_one_ended() {
    let mut trial = Trial::new("rollback");
    trial.after(0);
    trial.measured(1_000, 0);
    for _ in 0..3 {
        trial.after(300);
    }
    assert_eq!(trial.state.as_ref().map(|state| state.phase), Some(Phase::Done));
    trial.generation = 2;
    assert_eq!(
        trial.after(1),
        (Phase::Done, 3, 100),
        "the same versions stay as they are"
    );
    (trial.plan, trial.generation) = (plan("rollback", "v2", "v3"), 3);
    assert_eq!(trial.after(1), (Phase::Progressing, 1, 0));
    assert!(trial.state.is_some_and(|state| *state.from == *"v2"));
}

#[test]
fn a_region_begins_when_the_one_before_is_done_with_the_same_version() {
    let mut first = Trial::new("rollback");
    first.after(0);
    let there = |phase, to: &str| {
        first.state.clone().map(|state| Progress {
            phase,
            to: to.into(),
            ..state
        })
    };
    let mut trial = Trial::new("rollback");
    for (state, step, reason) in [
        (None, 0, "export pay.shop from there"),
        (there(Phase::Done, "v1"), 0, "apply the same Rollout there"),
        (
            there(Phase::RolledBack, "v2"),
            0,
            "region eu, where the rollout is rolled-back",
        ),
        (there(Phase::Done, "v2"), 1, "step 1 of 3 began"),
    ] {
        trial.seen.ahead = Some(("eu".parse().unwrap(), state));
        assert_eq!(trial.after(2), (Phase::Progressing, step, 0));
        assert!(trial.reason().contains(reason), "{}", trial.reason());
        trial.order(Order::Abort);
        trial.after(2);
        trial.order(Order::Resume);
        assert_eq!(
            trial.after(2),
            (Phase::Progressing, step, 0),
            "to begin anew skips nobody"
        );
    }
}

#[test]
fn a_small_region_that_fails_does_not_drown_in_a_large_one() {
    let mut trial = Trial::new("rollback");
    trial.after(0);
    trial.measured(50, 50);
    trial.seen.by_region.insert("ap".into(), trial.seen.lately.clone());
    trial.measured(100_000, 50);
    assert_eq!(trial.after(2).0, Phase::RolledBack);
    assert!(trial.reason().contains("in ap, 50 of 100"), "{}", trial.reason());
}
