//! Runs a few simulation seeds and checks determinism. `just sim` runs many more.

use tests::sim::{SimPlan, run_simulation};

const STEPS: u64 = 5_000;

#[test]
fn same_seed_gives_identical_simulation() {
    let plan = SimPlan { seed: 7, steps: STEPS };
    let (first, second) = (run_simulation(plan), run_simulation(plan));
    assert_eq!(
        (first.steps, first.hash),
        (second.steps, second.hash),
        "{}",
        second.shown
    );
    let other = run_simulation(SimPlan { seed: 8, steps: STEPS });
    assert_ne!(first.hash, other.hash, "different seeds give different runs");
}

#[test]
fn a_few_seeds_violate_no_invariant() {
    for seed in 1..=4 {
        let report = run_simulation(SimPlan { seed, steps: STEPS });
        if let Some(violation) = report.violation {
            panic!(
                "seed {seed}, {} steps: {}\nexpected: {}\nfound: {}\n{}",
                report.steps, violation.invariant, violation.expected, violation.found, report.shown
            );
        }
    }
}
