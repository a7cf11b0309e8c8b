//! Tests of the runner's decisions and commands against a catalog, without a node.

mod admission;

use std::time::Duration;

use mesh::{
    codes::VerdictCause,
    model::{RegionId, Timestamp},
    rules::drill::parse_drill_spec,
};
use prost::Message as _;
use proto::admin::v1 as pb;
use serde_json::{Value, json};

use super::{
    admit::{find_gateway_problem, find_link_problem, reject_blocked_services},
    commands::{DrillCommands, build_override},
    decide::{DrillAction, DrillInputs, DrillObservation, has_settled, needs_checkpoint, next_action},
    evacuation::{is_served_in, select_evacuation},
    list::list_active_drills,
    report::{DrillEnding, FAILED, INCONCLUSIVE, INTERRUPTED, RUNNING, SKIPPED, SUCCEEDED, StoredDrill},
    schedule::{ScheduleHistory, find_incident},
    validate::validate_drill,
};
use crate::store::catalog::{
    CatalogCommand, CommandReply, ImportSet,
    testing::{
        TestCatalog, build_config_object, build_endpoint, build_gateway_lease, build_import_set, build_peer_record,
        build_service, build_workload_lease, import_command, parse_id,
    },
};

/// The time at which a [`TestCatalog`] begins.
const START: i64 = 1_000;

fn build_drill(id: &str, spec: &Value) -> StoredDrill {
    let spec = parse_drill_spec(spec).unwrap();
    StoredDrill::new(parse_id(id), spec, &parse_id("eu"), "ada", Timestamp(START))
}

/// A drill that a leader of term 1 has started in region eu.
struct DrillFixture {
    world: TestCatalog,
    observed: DrillObservation,
    term: u64,
    leading_since: i64,
}

impl DrillFixture {
    fn start(spec: &Value, lease_ms: u64) -> Self {
        let mut fixture = Self {
            world: TestCatalog::new("eu"),
            observed: DrillObservation::default(),
            term: 1,
            leading_since: 0,
        };
        let mut drill = build_drill("d1", spec);
        drill.run.lease_ms = lease_ms;
        assert!(fixture.commit(&drill, |commands| commands.accept()));
        assert_eq!(fixture.action_at(0), Some(DrillAction::Start));
        let mut drill = fixture.drill();
        drill.mark_started(Timestamp(START), 1);
        assert!(fixture.commit(&drill, |commands| commands.start(Timestamp(START))));
        fixture
    }

    fn drill(&self) -> StoredDrill {
        StoredDrill::load(&self.world.state, &parse_id("d1")).unwrap()
    }

    /// Returns whether the catalog accepted the command.
    fn commit(&mut self, drill: &StoredDrill, build: impl Fn(&DrillCommands<'_>) -> CatalogCommand) -> bool {
        let command = build(&drill.commands(&self.world.state));
        self.world.apply_command(command) == CommandReply::Done
    }

    fn renew_at(&mut self, ms: i64) -> bool {
        self.world.at = START + ms;
        self.commit(&self.drill(), |commands| commands.renew(Timestamp(START + ms)))
    }

    fn action_at(&mut self, ms: i64) -> Option<DrillAction> {
        self.world.at = START + ms;
        let (state, drill) = (&self.world.state, &self.drill());
        next_action(&DrillInputs {
            drill,
            lease_expiry: state.drill_lease(&drill.id).unwrap_or_default(),
            has_effect: drill.commands(state).has_effect(),
            observed: Some(&self.observed),
            term: self.term,
            leading_since: Timestamp(START + self.leading_since),
            now: Timestamp(self.world.at),
        })
    }

    /// When the drill ends if the leader looks at `ms`, its outcome and the cause.
    fn end_at(&mut self, ms: i64) -> (i64, &'static str, String) {
        match self.action_at(ms) {
            Some(DrillAction::End(at, Some(ending))) => (at.0 - START, ending.outcome, ending.verdict.cause),
            other => panic!("{other:?}"),
        }
    }

    /// The summaries of the listed drills.
    fn listed_at(&self, ms: i64) -> Vec<String> {
        let drills = list_active_drills(&self.world.state, Timestamp(START + ms));
        drills.into_iter().map(|drill| drill.summary).collect()
    }
}

#[test]
fn detached_drill_is_renewed_ends_as_planned_and_proves_the_region() {
    let mut fixture = DrillFixture::start(&json!({"region": "eu", "for": "12s"}), 0);
    assert_eq!(fixture.action_at(1_900), None);
    assert_eq!(fixture.action_at(2_000), Some(DrillAction::Renew));
    assert!(fixture.renew_at(2_000));
    assert_eq!(fixture.listed_at(11_999), ["evacuate eu"]);
    assert_eq!(fixture.action_at(5_000), None, "no checkpoint is built yet");
    fixture.observed.checkpoint = Some(vec![1]);
    assert_eq!(fixture.action_at(5_000), Some(DrillAction::Checkpoint));
    let end = Timestamp(START + 12_000);
    assert_eq!(fixture.action_at(12_100), Some(DrillAction::End(end, None)));
    let mut drill = fixture.drill();
    drill.mark_ended(end, None);
    assert!(fixture.commit(&drill, |commands| commands.end()));
    assert_eq!(fixture.action_at(13_000), None, "the last reports are outstanding");
    let mut drill = fixture.drill();
    drill.mark_finished(DrillEnding::new(SUCCEEDED, VerdictCause::None, "served"));
    assert!(fixture.commit(&drill, |commands| commands.drill.to_command()));
    assert!(fixture.world.state.drill_proof(&parse_id("eu")).is_some());
    let mut untested = drill.clone();
    untested.run.verdict.as_mut().unwrap().service = "idle.shop".to_owned();
    assert!(matches!(untested.to_command(), CatalogCommand::PutDrillRun { run, .. } if run.proves.is_none()));

    let mut later = fixture.drill();
    (later.id, later.revision, later.run.outcome) = (parse_id("later"), None, "FAILED".to_owned());
    fixture.world.at += 1_000;
    assert!(fixture.commit(&later, |commands| commands.drill.to_command()));
    assert!(fixture.world.state.drill_proof(&parse_id("eu")).is_none());

    drill.run.verdict.as_mut().unwrap().open_streams = 1;
    let command = drill.to_command();
    assert!(matches!(command, CatalogCommand::PutDrillRun { run, .. } if run.proves.is_none()));
}

#[test]
fn checkpoint_is_built_only_before_a_commit() {
    let fixture = DrillFixture::start(&json!({"region": "eu", "steps": [10, 100], "for": "8s"}), 0);
    let mut drill = fixture.drill();
    let needs = |drill: &StoredDrill, ms| needs_checkpoint(drill, &fixture.observed, Timestamp(START + ms));
    assert_eq!([500, 2_900, 3_100].map(|ms| needs(&drill, ms)), [false, false, true]);
    drill.run.percent = 100;
    assert_eq!([4_900, 5_000].map(|ms| needs(&drill, ms)), [false, true]);
    drill.updated_at = Timestamp(START + 5_000);
    assert_eq!([6_900, 7_100].map(|ms| needs(&drill, ms)), [false, true]);
}

#[test]
fn verdict_waits_up_to_ten_seconds_for_a_peer() {
    let mut drill = DrillFixture::start(&json!({"cutLink": {"peer": "us"}}), 0).drill();
    drill.mark_ended(Timestamp(START), None);
    let settled = |awaits| [2_999, 3_000, 10_000].map(|ms| has_settled(&drill, awaits, Timestamp(START + ms)));
    assert_eq!(
        [settled(false), settled(true)],
        [[false, true, true], [false, false, true]]
    );
}

#[test]
fn breach_removes_the_effect_and_decides_the_verdict() {
    let mut fixture = DrillFixture::start(&json!({"region": "eu", "drain": true}), 0);
    let ending = DrillEnding::new(FAILED, VerdictCause::Breach, "pay.shop hangs");
    fixture.observed.breach = Some(ending.verdict.clone());
    assert_eq!(fixture.end_at(700), (700, FAILED, "breach".to_owned()));
    let mut drill = fixture.drill();
    drill.mark_ended(Timestamp(START + 700), Some(ending));
    assert!(fixture.commit(&drill, |commands| commands.end()));
    assert!(fixture.listed_at(700).is_empty() && !fixture.renew_at(800));
    let mut drill = fixture.drill();
    assert_eq!(drill.to_proto().outcome, RUNNING);
    drill.mark_finished(DrillEnding::new(SUCCEEDED, VerdictCause::None, ""));
    assert_eq!(drill.to_proto().outcome, FAILED);
}

#[test]
fn new_leader_resumes_a_leased_drill_but_never_restarts_an_expired_one() {
    for (spec, lease) in [
        (json!({"region": "eu"}), 10_000),
        (json!({"region": "eu", "zone": "a"}), 15_000),
    ] {
        let mut fixture = DrillFixture::start(&spec, 0);
        fixture.term = 2;
        assert_eq!(fixture.action_at(1_000), Some(DrillAction::Resume));
        // Also if the planned end has passed meanwhile.
        for ms in [lease, 600_000] {
            assert_eq!(
                fixture.end_at(ms),
                (lease, INCONCLUSIVE, "registry-unavailable".to_owned())
            );
            assert!(!fixture.renew_at(ms) && fixture.listed_at(ms).is_empty());
        }
    }
}

#[test]
fn attached_drill_ends_ten_seconds_after_the_last_renewal() {
    for spec in [json!({"region": "eu"}), json!({"cutLink": {"peer": "us"}})] {
        let mut fixture = DrillFixture::start(&spec, 10_000);
        assert_eq!(fixture.action_at(3_000), None, "the leader does not renew it");
        assert!(fixture.renew_at(3_000));
        (fixture.term, fixture.leading_since) = (2, 8_000);
        assert_eq!(fixture.action_at(12_999), Some(DrillAction::Resume));
        assert_eq!(
            fixture.end_at(13_000),
            (13_000, INTERRUPTED, "lease-expired".to_owned())
        );
    }
}

#[test]
fn step_changes_the_percentage_without_extending_the_lease() {
    let mut fixture = DrillFixture::start(&json!({"region": "eu", "steps": [10, 100], "for": "16s"}), 10_000);
    let percent = |fixture: &DrillFixture| fixture.world.state.drills().next().unwrap().order.percent;
    assert_eq!(percent(&fixture), 10);
    assert_eq!(fixture.action_at(8_000), Some(DrillAction::Step(100)));
    let mut drill = fixture.drill();
    drill.run.percent = 100;
    assert!(fixture.commit(&drill, |commands| commands.change_step()));
    assert_eq!(percent(&fixture), 100);
    assert_eq!(fixture.end_at(10_000).1, INTERRUPTED);
}

#[test]
fn report_stays_within_its_limits() {
    let mut drill = build_drill("d1", &json!({"region": "eu"}));
    let service = pb::ServicePrediction {
        service: "a".repeat(100),
        ..pb::ServicePrediction::default()
    };
    drill.set_prediction(pb::Prediction {
        services: vec![service; 2_000],
        ..pb::Prediction::default()
    });
    (0..500).for_each(|ms| drill.add_event(Timestamp(ms), &"x".repeat(5_000)));
    assert!(drill.run.encoded_len() < 100 << 10);
    assert_eq!(
        (drill.run.timeline[0].at_ms, drill.run.timeline.last().unwrap().at_ms),
        (0, 499)
    );
    assert!(drill.run.prediction.unwrap().missing[0].contains("more services"));
}

/// Region eu with pay.shop and one gateway, and its peer us with cart.shop.
fn build_mesh() -> TestCatalog {
    let mut world = TestCatalog::new("eu");
    world.attach(build_workload_lease("pay-1", &["pay.shop"]));
    let imports = ImportSet {
        services: vec![build_service("cart.shop", "us")],
        endpoints: vec![build_endpoint("ep-us", "cart.shop", "us")],
        ..build_import_set(1, true)
    };
    world.apply(vec![
        CatalogCommand::AttachGateway(build_gateway_lease("gw-1", "eu").into()),
        CatalogCommand::PutPeer(build_peer_record("us")),
        import_command("us", imports),
        set_connected(true),
    ]);
    world
}

fn set_connected(connected: bool) -> CatalogCommand {
    CatalogCommand::PutPeerStatus {
        peer: parse_id("us"),
        connected,
        round_trip: Some(Duration::from_millis(1)),
        heard_at: Timestamp(START),
    }
}

fn evacuate(world: &mut TestCatalog, region: &str) {
    let (id, own) = (parse_id(&format!("evacuation-{region}")), parse_id("eu"));
    let order = build_override(id, parse_id(region), 100, &own, "", Timestamp(i64::MAX));
    world.apply_command(CatalogCommand::StartDrill(order));
}

#[test]
fn validation_names_the_field() {
    let mut world = build_mesh();
    let check = |world: &TestCatalog, spec: &pb::DrillSpec| {
        validate_drill(&world.state, spec, Timestamp(START)).map_err(|error| error.to_string())
    };
    for (spec, error) in [
        (json!({"region": "ap"}), "peer \"ap\" not found"),
        (json!({"region": "eu", "zone": "nowhere"}), "zone \"nowhere\" not found"),
        (
            json!({"region": "eu", "cluster": "nowhere"}),
            "cluster \"nowhere\" not found",
        ),
        (
            json!({"region": "eu", "service": "cart.shop"}),
            "service \"cart.shop\" not found",
        ),
        (
            json!({"region": "eu", "steps": [1, 2, 3], "for": "2s"}),
            "evacuate.steps",
        ),
        (json!({"cutLink": {"peer": "eu"}}), "peer \"eu\" not found"),
        (json!({"gateway": {"id": "gw-2"}}), "did you mean \"gw-1\""),
        (
            json!({"fault": {"service": "cart.shop", "delay": "1s"}}),
            "fault.service",
        ),
    ] {
        let found = check(&world, &parse_drill_spec(&spec).unwrap()).unwrap_err();
        assert!(found.contains(error), "{found}");
    }
    let mut fault = parse_drill_spec(&json!({"fault": {"service": "pay.shop", "delay": "1s"}})).unwrap();
    assert_eq!(check(&world, &fault), Ok(()));
    fault.fault.as_mut().unwrap().delay_ms = 0;
    assert!(check(&world, &fault).unwrap_err().contains("no effect"));
    assert!(
        check(&world, &pb::DrillSpec::default())
            .unwrap_err()
            .contains("exactly one")
    );
    evacuate(&mut world, "eu");
    let scoped = parse_drill_spec(&json!({"region": "eu", "service": "pay.shop"})).unwrap();
    assert!(check(&world, &scoped).unwrap_err().contains("isthmus evacuate --undo"));
}

fn build_health(service: &str, state: &str, requests_per_second: f64) -> pb::ServiceHealth {
    pb::ServiceHealth {
        service: service.to_owned(),
        state: state.to_owned(),
        requests_per_second,
        ..pb::ServiceHealth::default()
    }
}

#[test]
fn drills_that_would_fail_requests_are_rejected() {
    let mut world = build_mesh();
    assert!(
        find_gateway_problem(&world.state, "gw-1")
            .unwrap()
            .contains("last ready gateway")
    );
    world.apply_command(CatalogCommand::AttachGateway(build_gateway_lease("gw-2", "eu").into()));
    assert_eq!(find_gateway_problem(&world.state, "gw-1"), None);
    world.apply_command(build_drill("d1", &json!({"gateway": {"id": "gw-2"}})).to_command());
    assert!(find_gateway_problem(&world.state, "gw-1").is_some());

    let called = |rate| ["pay.shop", "cart.shop"].map(|service| build_health(service, "healthy", rate));
    assert!(
        find_link_problem(&world.state, "us", &called(5.0))
            .unwrap()
            .contains("of cart.shop;")
    );
    assert_eq!(find_link_problem(&world.state, "us", &called(0.0)), None);

    let predict = |blocks| pb::ServicePrediction {
        service: "pay.shop".to_owned(),
        problems: vec![pb::PredictedProblem {
            text: "us has room for 10/s".to_owned(),
            blocks,
            ..pb::PredictedProblem::default()
        }],
        ..pb::ServicePrediction::default()
    };
    assert!(reject_blocked_services("eu", &[predict(false)]).is_ok());
    let error = reject_blocked_services("eu", &[predict(true)]).unwrap_err().to_string();
    assert!(error.starts_with("CAPACITY_CHECK_FAILED") && error.contains("pay.shop (us has room for 10/s)"));
}

#[test]
fn evacuation_ignores_services_that_the_region_no_longer_serves() {
    let (world, eu) = (build_mesh(), parse_id::<RegionId>("eu"));
    let is_served = |service: &str, affected_requests_per_second| {
        let predicted = pb::ServicePrediction {
            service: service.to_owned(),
            requests_per_second: 10.0,
            affected_requests_per_second,
            ..pb::ServicePrediction::default()
        };
        is_served_in(&world.state, &eu, &predicted)
    };
    assert!(is_served("pay.shop", 10.0));
    assert!(!is_served("pay.shop", 0.0) && !is_served("cart.shop", 10.0));
}

#[test]
fn undo_selects_one_evacuation_or_says_where_to_run_it() {
    let mut world = build_mesh();
    let select = |world: &TestCatalog, region| match select_evacuation(&world.state, region, Timestamp(START)) {
        Ok(order) => order.id.to_string(),
        Err(error) => error.to_string(),
    };
    assert!(select(&world, "").starts_with("no region is evacuated"));
    evacuate(&mut world, "eu");
    assert_eq!(select(&world, ""), "evacuation-eu");
    evacuate(&mut world, "us");
    assert!(select(&world, "").contains("name one of eu, us"));
    assert_eq!(select(&world, "us"), "evacuation-us");
    let foreign = build_override(
        parse_id("evacuation-1"),
        parse_id("ap"),
        100,
        &parse_id("us"),
        "",
        Timestamp(i64::MAX),
    );
    let imports = ImportSet {
        overrides: vec![foreign.order],
        ..build_import_set(2, true)
    };
    world.apply_command(import_command("us", imports));
    assert!(select(&world, "ap").contains("--undo` in region us"));
}

#[test]
fn incident_blocks_a_scheduled_drill() {
    let mut world = build_mesh();
    let incident = |world: &TestCatalog, health: pb::ServiceHealth| {
        let drills = list_active_drills(&world.state, Timestamp(START));
        find_incident(&world.state, &drills, &[health]).unwrap_or_default()
    };
    let healthy = || build_health("pay.shop", "healthy", 1.0);
    assert_eq!(incident(&world, healthy()), "");
    assert_eq!(
        incident(&world, build_health("pay.shop", "failing", 1.0)),
        "pay.shop is failing"
    );
    let mut degraded = build_health("pay.shop", "degraded", 1.0);
    degraded.problems.push(pb::HealthProblem::default());
    assert_eq!(incident(&world, degraded.clone()), "", "nobody calls it");
    degraded.outcomes.get_or_insert_default().succeeded = 10;
    assert!(incident(&world, degraded.clone()).contains("has failed over"));
    degraded.problems[0].cause = "rate-limited".to_owned();
    assert_eq!(incident(&world, degraded), "", "a limit does what it is meant to do");
    world.apply_command(set_connected(false));
    assert_eq!(incident(&world, healthy()), "peer us is disconnected");
    evacuate(&mut world, "us");
    assert_eq!(
        incident(&world, healthy()),
        "evacuation-us is running: evacuate us until undone"
    );
}

#[test]
fn skip_counts_until_the_schedule_has_run_again() {
    let (mut world, schedule) = (TestCatalog::new("eu"), build_config_object("weekly", "eu").id);
    let mut store = |id, at, ending: Option<DrillEnding>| {
        let mut drill = build_drill(id, &json!({"region": "eu"}));
        drill.schedule = Some(schedule.clone());
        if ending.is_some() {
            drill.mark_ended(Timestamp(at), ending);
        }
        world.at = at;
        world.apply_command(drill.to_command());
        let ScheduleHistory { last_run, skipped } = ScheduleHistory::load(&world.state, &schedule);
        (last_run.map(|at| at.0), skipped.map(|(_, at)| at.0))
    };
    let skip = DrillEnding::new(SKIPPED, VerdictCause::Incident, "peer us is disconnected");
    assert_eq!(store("d1", 2_000, Some(skip)), (None, Some(2_000)));
    assert_eq!(store("d2", 3_000, None), (Some(3_000), None));
}
