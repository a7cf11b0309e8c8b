//! Tests of what a drill may do to other regions, and of what its record keeps.

use mesh::{codes::VerdictCause, route::what_if::list_pinned};

use super::{
    super::{admit::find_lost_services, evacuation::end_all_drills, find_unknown_target, validate::normalize_drill},
    *,
};

fn build_prediction(service: &str, cause: &str, region: &str, blocks: bool) -> pb::ServicePrediction {
    pb::ServicePrediction {
        service: service.to_owned(),
        problems: vec![pb::PredictedProblem {
            cause: cause.to_owned(),
            region: region.to_owned(),
            text: "x".repeat(100),
            blocks,
            ..pb::PredictedProblem::default()
        }],
        ..pb::ServicePrediction::default()
    }
}

#[test]
fn zone_from_the_api_is_normalized_like_one_from_a_file() {
    let expected = parse_drill_spec(&json!({"region": "eu", "zone": "US-ASHBURN-AD-1"})).unwrap();
    let mut spec = expected.clone();
    spec.evacuate.as_mut().unwrap().scope.as_mut().unwrap().zone = "US-ASHBURN-AD-1".to_owned();
    assert_ne!(spec, expected);
    normalize_drill(&mut spec);
    assert_eq!(spec, expected);
}

#[test]
fn data_cut_is_rejected_if_the_peers_clients_need_this_region() {
    let find = |cause, region| {
        find_lost_services(
            "us",
            "this region",
            &[build_prediction("pay.shop", cause, region, true)],
        )
    };
    assert!(find("no-endpoint", "us").unwrap().contains("for pay.shop;"));
    assert_eq!([find("no-endpoint", "eu"), find("not-exported", "us")], [None, None]);
}

#[test]
fn imported_service_is_evacuated_from_its_own_region() {
    let spec = parse_drill_spec(&json!({"region": "us", "service": "cart.shop"})).unwrap();
    let error = validate_drill(&build_mesh().state, &spec, Timestamp(START)).unwrap_err();
    assert!(error.to_string().contains("run it in us"), "{error}");
}

#[test]
fn only_a_drill_of_the_own_region_is_a_proof() {
    for (region, is_proof) in [("eu", true), ("us", false)] {
        let mut drill = build_drill("d1", &json!({"region": region}));
        drill.mark_finished(DrillEnding::new(SUCCEEDED, VerdictCause::None, "served"));
        let CatalogCommand::PutDrillRun { run, .. } = drill.to_command() else {
            panic!("a drill is stored by PutDrillRun");
        };
        assert_eq!(run.proves.is_some(), is_proof);
    }
}

#[test]
fn truncated_prediction_keeps_the_services_that_stay_by_policy() {
    let services = (0..2_000).map(|it| build_prediction(&format!("service-{it}.shop"), "residency", "eu", false));
    let mut drill = build_drill("d1", &json!({"region": "eu"}));
    drill.set_prediction(pb::Prediction {
        services: services.collect(),
        ..pb::Prediction::default()
    });
    assert_eq!(list_pinned(drill.run.prediction.as_ref()).len(), 2_000);
    assert!(drill.run.encoded_len() < 150 << 10);
}

#[test]
fn evacuation_ends_drills_of_other_targets_but_no_other_evacuation() {
    let mut fixture = DrillFixture::start(&json!({"gateway": {"id": "gw-1"}}), 0);
    evacuate(&mut fixture.world, "ap");
    let (commands, interrupted) = end_all_drills(&fixture.world.state, Timestamp(START), "outage");
    assert_eq!(interrupted[0].run.outcome, INTERRUPTED);
    fixture.world.apply(commands);
    assert_eq!(fixture.listed_at(0), ["evacuate ap until undone"]);
}

#[test]
fn unknown_targets_are_named_but_conflicts_are_not() {
    let mut world = build_mesh();
    evacuate(&mut world, "eu");
    let find = |spec: Value| find_unknown_target(&world.state, &parse_drill_spec(&spec).unwrap(), Timestamp(START));
    for spec in [
        json!({"region": "mars"}),
        json!({"region": "eu", "service": "mars.shop"}),
        json!({"cutLink": {"peer": "mars"}}),
        json!({"gateway": {"id": "mars"}}),
        json!({"fault": {"service": "mars.shop", "errorPercent": 5}}),
    ] {
        assert!(find(spec).unwrap().contains("mars"));
    }
    assert_eq!(find(json!({"region": "eu"})), None);
}
