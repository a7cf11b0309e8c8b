use std::time::Duration;

use mesh::model::Timestamp;

use crate::store::catalog::{
    CatalogCommand, CatalogState, CommandReply, DrillPhase, DrillRunState,
    drill_run::{DRILL_REPORTS_MAX, RUNNING_DRILLS_MAX},
    testing::{TestCatalog, build_drill_run, parse_id},
};

fn put_command(world: &TestCatalog, id: &str, run: DrillRunState) -> CatalogCommand {
    let id = parse_id(id);
    CatalogCommand::PutDrillRun {
        expected: world.state.drill_run(&id).map(|record| record.revision),
        id,
        run: Box::new(run),
    }
}

fn put(world: &mut TestCatalog, id: &str, run: DrillRunState) {
    world.at += 1;
    assert_eq!(world.apply_command(put_command(world, id, run)), CommandReply::Done);
}

#[test]
fn stale_writer_cannot_overwrite_a_drill() {
    let mut world = TestCatalog::new("eu");
    put(&mut world, "d1", build_drill_run(DrillPhase::InEffect, "region eu"));
    let stale = put_command(&world, "d1", build_drill_run(DrillPhase::InEffect, "region eu"));
    let end = put_command(&world, "d1", build_drill_run(DrillPhase::Finished, "region eu"));
    let applied = world.apply(vec![end]);
    assert!(applied.changes.is_empty(), "subscribers and peers see nothing");
    assert!(world.expect_rejection(stale).contains("modified concurrently"));
    assert_eq!(CatalogState::from_records(world.state.records()).unwrap(), world.state);
}

#[test]
fn expired_lease_is_not_renewed() {
    let mut world = TestCatalog::new("eu");
    put(&mut world, "d1", build_drill_run(DrillPhase::InEffect, "region eu"));
    let renew = || CatalogCommand::LeaseDrillRun {
        id: parse_id("d1"),
        lease: Duration::from_secs(10),
        ends_at: Timestamp(60_000),
    };
    assert_eq!(world.apply_command(renew()), CommandReply::Done);
    world.at = world.state.drill_lease(&parse_id("d1")).unwrap().0;
    assert!(world.expect_rejection(renew()).contains("active drill"));
    put(&mut world, "d1", build_drill_run(DrillPhase::Settling, "region eu"));
    assert_eq!(world.state.drill_lease(&parse_id("d1")), None);
    assert!(world.expect_rejection(renew()).contains("active drill"));
}

#[test]
fn active_drills_are_limited_and_have_distinct_targets() {
    let mut world = TestCatalog::new("eu");
    let preparing = |target: &str| build_drill_run(DrillPhase::Preparing, target);
    for number in 0..RUNNING_DRILLS_MAX {
        put(
            &mut world,
            &format!("d{number}"),
            preparing(&format!("gateway g{number}")),
        );
    }
    for (target, error) in [("gateway g0", "drill d0 is already running"), ("region eu", "limit")] {
        let command = put_command(&world, "next", preparing(target));
        assert!(world.expect_rejection(command).contains(error));
    }
}

#[test]
fn newest_reports_and_last_proof_are_kept() {
    let mut world = TestCatalog::new("eu");
    for number in 0..DRILL_REPORTS_MAX + 3 {
        let run = DrillRunState {
            proves: (number < 2).then(|| parse_id("eu")),
            ..build_drill_run(DrillPhase::Finished, "region eu")
        };
        put(&mut world, &format!("d{number}"), run);
    }
    let is_kept = ["d0", "d1", "d2", "d3"].map(|id| world.state.drill_run(&parse_id(id)).is_some());
    assert_eq!(is_kept, [false, true, false, true]);
    assert_eq!(world.state.drill_proof(&parse_id("eu")).unwrap().0.as_str(), "d1");
}
