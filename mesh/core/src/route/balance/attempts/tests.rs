//! Tests of the order in which a request tries endpoints.

use std::time::Duration;

use serde_json::json;

use super::*;
use crate::route::{
    balance::testing::{SimulatedEndpoint, SimulatedStats, build_balancer},
    failover::fixture::{TestMesh, peer_tier},
    outcome::OutcomeController,
};

#[test]
fn replica_that_has_timed_out_gets_only_retests_even_if_no_other_is_drawn() {
    let (plan, controller) = (TestMesh::new("eu-a-1 eu-a-2").plan(), OutcomeController::default());
    let stats: [Arc<SimulatedStats>; 2] = Default::default();
    let balancer = build_balancer(
        &plan,
        &controller,
        &stats,
        |id| usize::from(id.as_str() == "eu-a-2"),
        || 0.0,
    );
    let pick = || {
        balancer
            .pick(None, &[], RetryEndpointExclusion::Nothing)
            .unwrap()
            .position
    };
    let hung = pick();
    let load = &stats[hung].load;
    load.record_abandoned(load.begin(), Duration::from_secs(1));
    load.end();
    assert_eq!((0..1_000).position(|_| pick() == hung), Some(300));
}

#[test]
fn refused_trial_is_taken_back_although_another_request_has_timed_out() {
    let (plan, controller) = (TestMesh::new("eu-a us-a").plan(), OutcomeController::default());
    let stats: [Arc<SimulatedStats>; 2] = Default::default();
    let balancer = build_balancer(
        &plan,
        &controller,
        &stats,
        |id| usize::from(id.as_str() == "us-a"),
        || 0.0,
    );
    let home = &stats[0].load;
    home.record_abandoned(home.begin(), Duration::from_millis(300));

    let mut sequence = AttemptSequence {
        max: 3,
        tried: balancer.tiers[1].endpoints.clone(),
        ..AttemptSequence::default()
    };
    let result = RequestResult {
        status: 404,
        ..RequestResult::default()
    };
    assert!(sequence.take_back(&balancer, result, true));
}

type Sequence = AttemptSequence<SimulatedEndpoint>;

const THREE_ZONES: &str = "eu-a-1 eu-a-2 eu-a-3 eu-b-1 eu-b-2 eu-c-1 us-a-1 us-a-2 ap-a-1";

fn refusal(reason: Reason) -> RequestResult {
    RequestResult {
        status: 503,
        grpc: None,
        reason: Some(reason),
    }
}

fn lose(sequence: &mut Sequence) {
    sequence.record_failure(AttemptFailure::Lost);
}

fn three_attempts() -> Sequence {
    Sequence {
        max: 3,
        ..Sequence::default()
    }
}

fn freeze(sequence: &mut Sequence) {
    sequence.record_failure(AttemptFailure::Unresponsive(Duration::from_secs(1)));
}

fn shed(sequence: &mut Sequence) {
    sequence.record_response(refusal(Reason::OverCapacity), || true);
}

fn respond_with_error(sequence: &mut Sequence) {
    let error = RequestResult {
        status: 503,
        ..RequestResult::default()
    };
    sequence.record_response(error, || false);
}

fn find_position(mesh: &TestMesh, id: &str) -> usize {
    mesh.endpoints.iter().position(|it| it.id.as_str() == id).unwrap()
}

/// The endpoints in `responding` have responded since any attempt froze.
fn build_mesh_balancer(mesh: &TestMesh, responding: &[&str]) -> Arc<LoadBalancer<SimulatedEndpoint>> {
    let stats: Vec<Arc<SimulatedStats>> = mesh.endpoints.iter().map(|_| Arc::default()).collect();
    for id in responding {
        *stats[find_position(mesh, id)].responded_at.lock() = Duration::from_secs(2);
    }
    let (plan, controller) = (mesh.plan(), OutcomeController::default());
    build_balancer(
        &plan,
        &controller,
        &stats,
        |id| find_position(mesh, id.as_str()),
        || 0.0,
    )
}

/// Records how an attempt has ended.
type Ending = fn(&mut Sequence);
/// An endpoint, and how the attempt there ends.
type Attempt = (&'static str, Ending);

/// Returns the endpoint that follows two attempts, and any that were shed.
fn third_endpoint<const N: usize>(mesh: &TestMesh, responding: &[&str], attempts: [Attempt; N]) -> String {
    let balancer = build_mesh_balancer(mesh, responding);
    let mut sequence = Sequence {
        offers_spillover: true,
        ..three_attempts()
    };
    for (id, fail) in attempts {
        let endpoint = balancer.all_endpoints().find(|it| it.endpoint().id.as_str() == id);
        sequence.tried.push(Arc::clone(endpoint.unwrap()));
        fail(&mut sequence);
    }
    sequence.next_endpoint(&balancer).unwrap().endpoint().id.to_string()
}

/// Returns the zones of a request's attempts, from the endpoint `first` on. Those in its region end as `fail` records.
fn zones_tried(mesh: &TestMesh, first: &str, mut sequence: Sequence, fail: impl Fn(&mut Sequence)) -> String {
    let (balancer, position) = (build_mesh_balancer(mesh, &[]), |id| find_position(mesh, id));
    let mut next = balancer
        .all_endpoints()
        .find(|it| it.position == position(first))
        .cloned();
    let (dead, mut zones) = (&mesh.endpoints[position(first)].locality.region, Vec::new());
    while let Some(endpoint) = next {
        zones.push(endpoint.endpoint().locality.to_string());
        if endpoint.endpoint().locality.region != *dead {
            break;
        }
        sequence.tried.push(endpoint);
        fail(&mut sequence);
        next = sequence
            .can_retry()
            .then(|| sequence.next_endpoint(&balancer))
            .flatten();
    }
    zones.join(" ")
}

#[test]
fn request_tries_another_zone_and_then_another_region_however_its_endpoints_are_down() {
    let failures: [fn(&mut Sequence); 5] = [
        lose,
        |it| it.record_failure(AttemptFailure::Unprocessed),
        |it| it.record_response(refusal(Reason::ApplicationDown), || false),
        |it| it.record_response(refusal(Reason::ApplicationClosing), || false),
        |it| {
            it.record_response(refusal(Reason::ApplicationBrokeOff), || false);
            it.record_unread();
        },
    ];
    let mesh = TestMesh::new(THREE_ZONES);
    for (at, fail) in failures.into_iter().enumerate() {
        for (first, expected) in [("eu-a-1", "eu/a eu/b us/a"), ("eu-b-1", "eu/b eu/a us/a")] {
            assert_eq!(zones_tried(&mesh, first, three_attempts(), fail), expected, "{at}");
        }
    }
}

#[test]
fn request_that_was_returned_leaves_a_region_that_then_goes_down() {
    for was_redirected in [false, true] {
        let sequence = Sequence {
            offers_spillover: true,
            was_redirected,
            ..three_attempts()
        };
        let zones = zones_tried(&TestMesh::new(THREE_ZONES), "eu-a-1", sequence, |it| {
            match it.tried.len() {
                1 => it.record_response(refusal(Reason::OverCapacity), || true),
                _ => it.record_failure(AttemptFailure::Unprocessed),
            }
        });
        assert_eq!(zones, "eu/a eu/a eu/b us/a");
    }
}

#[test]
fn final_attempt_goes_to_an_evacuated_or_diverted_region_last() {
    let mesh = || TestMesh::new(THREE_ZONES);
    for (mesh, expected) in [
        (mesh().divert(peer_tier("us"), 0.0), "eu/a eu/b ap/a"),
        (mesh().drill("us", 100), "eu/a eu/b ap/a"),
        (mesh().divert(peer_tier("us"), 0.0).drill("ap", 100), "eu/a eu/b ap/a"),
        (
            TestMesh::new("eu-a-1 eu-b-1 eu-c-1 us-a-1").drill("us", 10),
            "eu/a eu/b us/a",
        ),
        (
            TestMesh::new("eu-a-1 eu-b-1 eu-c-1 us-a-1").divert(peer_tier("us"), 0.0),
            "eu/a eu/b us/a",
        ),
    ] {
        assert_eq!(zones_tried(&mesh, "eu-a-1", three_attempts(), lose), expected);
    }
}

#[test]
fn request_that_must_stay_in_its_region_does() {
    let mut sequence = three_attempts();
    sequence.stay_in_region();
    let zones = zones_tried(&TestMesh::new(THREE_ZONES), "eu-a-1", sequence, lose);
    assert_eq!(zones, "eu/a eu/b eu/c");
}

#[test]
fn only_retry_goes_to_the_next_tier() {
    for (ids, first, expected) in [
        (THREE_ZONES, "eu-a-1", "eu/a eu/b"),
        ("eu-b-1 eu-c-1 us-a-1", "eu-b-1", "eu/b us/a"),
    ] {
        let sequence = Sequence {
            max: 2,
            ..Sequence::default()
        };
        assert_eq!(zones_tried(&TestMesh::new(ids), first, sequence, lose), expected);
    }
}

#[test]
fn request_leaves_a_frozen_region_whose_zones_are_separate_tiers() {
    let zones = json!({"distribute": [{"from": "*", "to": {"eu/a": 40, "eu/b": 30, "eu/c": 20, "us": 10}}]});
    let mesh = TestMesh::new("eu-a-1 eu-b-1 eu-c-1 us-a-1").locality_lb(&zones);
    assert_eq!(zones_tried(&mesh, "eu-a-1", three_attempts(), freeze), "eu/a eu/b us/a");
}

#[test]
fn request_that_may_crash_replicas_goes_to_a_region_that_can_spare_one() {
    let mesh = TestMesh::new("eu-a-1 eu-b-1 eu-c-1 us-a-1 ap-a-1 ap-a-2");
    let zones = zones_tried(&mesh, "eu-a-1", three_attempts(), |it| match it.tried.len() {
        1 => it.record_failure(AttemptFailure::BrokenOff),
        _ => lose(it),
    });
    assert_eq!(zones, "eu/a eu/b ap/a");
}

#[test]
fn first_retry_keeps_its_zone_for_a_session_a_priority_or_an_error_of_the_application() {
    let mesh = TestMesh::new(THREE_ZONES);
    let session = Sequence {
        key: Some(7),
        ..three_attempts()
    };
    assert_eq!(zones_tried(&mesh, "eu-a-1", session, lose), "eu/a eu/a us/a");

    let zones = zones_tried(&mesh, "eu-a-1", three_attempts(), respond_with_error);
    assert_eq!(zones, "eu/a eu/a eu/b");

    let mesh =
        TestMesh::new("eu-a-v1 eu-a-v1-2 eu-b-v2 us-a-v2").locality_lb(&json!({"failoverPriority": ["version=v1"]}));
    assert_eq!(zones_tried(&mesh, "eu-a-v1", three_attempts(), lose), "eu/a eu/a us/a");
}

#[test]
fn trial_of_a_region_that_is_down_returns_at_once() {
    let mesh = TestMesh::new("eu-a-1 us-a-1 us-b-1");
    assert_eq!(zones_tried(&mesh, "us-a-1", three_attempts(), lose), "us/a eu/a");
}

#[test]
fn region_that_has_just_responded_is_not_silent() {
    let mesh = TestMesh::new("eu-a-1 eu-a-2 eu-b-1 us-a-1");
    let attempts: [Attempt; 2] = [("eu-a-1", freeze), ("eu-a-2", respond_with_error)];
    assert_eq!(third_endpoint(&mesh, &["eu-a-2"], attempts), "eu-b-1");
}

#[test]
fn request_that_is_returned_after_a_freeze_skips_an_evacuated_region() {
    let mesh = TestMesh::new("eu-a-1 eu-b-1 us-a-1 us-a-2 ap-a-1").drill("ap", 100);
    let balancer = build_mesh_balancer(&mesh, &[]);
    let mut sequence = Sequence {
        offers_spillover: true,
        ..three_attempts()
    };
    for _ in 0..2 {
        let endpoint = sequence.next_endpoint(&balancer).unwrap();
        sequence.tried.push(endpoint);
        freeze(&mut sequence);
    }
    let full = sequence.next_endpoint(&balancer).unwrap();
    assert_eq!(full.endpoint().locality.to_string(), "us/a");
    sequence.tried.push(full);
    sequence.record_response(refusal(Reason::OverCapacity), || true);
    let next = sequence.next_endpoint(&balancer).unwrap();
    assert_eq!(next.endpoint().locality.to_string(), "us/a");
}

#[test]
fn request_that_a_full_region_returns_is_not_lost_in_a_silent_region() {
    let meshes = [
        "eu-a-1 eu-a-2 eu-a-3 us-a-1",
        "eu-a-1 eu-a-2 eu-b-1 us-a-1 us-a-2",
        THREE_ZONES,
    ];
    // A digit for each attempt in `eu`: it is unresponsive, is a read that stalls, or is lost.
    for (ids, pattern) in meshes.into_iter().flat_map(|ids| (0..27).map(move |it| (ids, it))) {
        let balancer = build_mesh_balancer(&TestMesh::new(ids), &[]);
        let mut sequence = Sequence {
            offers_spillover: true,
            ..three_attempts()
        };
        let mut failures = [1, 3, 9].map(|digit| pattern / digit % 3).into_iter();
        loop {
            let tried = Vec::from_iter(sequence.tried.iter().map(|it| it.endpoint().id.to_string()));
            let next = sequence.can_retry().then(|| sequence.next_endpoint(&balancer));
            let next = next.flatten().unwrap_or_else(|| panic!("{ids}, {pattern}: {tried:?}"));
            let is_silent = next.endpoint().locality.region.as_str() == "eu";
            let failure = is_silent.then(|| failures.next().unwrap());
            if failure == Some(1) {
                sequence.choose_alternative(&balancer, &next, Duration::from_secs(1));
            }
            sequence.tried.push(next);
            match failure {
                Some(2) => lose(&mut sequence),
                Some(_) => freeze(&mut sequence),
                None if sequence.offers_spillover => shed(&mut sequence),
                None => break,
            }
        }
    }
}

#[test]
fn returned_request_goes_back_to_a_region_that_is_not_silent_or_that_it_must_stay_in() {
    let refuse = |it: &mut Sequence| it.record_failure(AttemptFailure::Unprocessed);
    let lose_and_stay = |it: &mut Sequence| {
        lose(it);
        it.stay_in_region();
    };
    let cases: [(&[&str], [Ending; 2]); 4] = [
        (&["eu-b-1"], [freeze, freeze]),
        (&[], [refuse, refuse]),
        (&[], [lose, respond_with_error]),
        (&[], [lose, lose_and_stay]),
    ];
    let mesh = TestMesh::new("eu-a-1 eu-a-2 eu-b-1 us-a-1");
    for (at, (responding, [first, second])) in cases.into_iter().enumerate() {
        let attempts: [Attempt; 3] = [("eu-a-1", first), ("eu-a-2", second), ("us-a-1", shed)];
        assert_eq!(third_endpoint(&mesh, responding, attempts), "eu-b-1", "{at}");
    }
}

#[test]
fn final_attempt_after_a_freeze_prefers_an_endpoint_that_still_responds() {
    let mesh = TestMesh::new("eu-a-1 eu-a-2 eu-b-1 us-a-1 ap-a-1");
    let cases: [([Attempt; 2], &str); 2] = [
        ([("eu-a-1", respond_with_error), ("us-a-1", freeze)], "eu-a-2"),
        ([("eu-a-1", freeze), ("eu-b-1", freeze)], "ap-a-1"),
    ];
    for (attempts, responding) in cases {
        assert_eq!(third_endpoint(&mesh, &[responding], attempts), responding);
    }
}

#[test]
fn request_that_finds_another_region_down_may_return_to_its_own() {
    let mesh = TestMesh::new("eu-a-1 eu-b-1 us-a-1 ap-a-1");
    for fail in [lose, freeze] {
        let attempts: [Attempt; 2] = [("eu-a-1", respond_with_error), ("us-a-1", fail)];
        assert_eq!(third_endpoint(&mesh, &[], attempts), "eu-b-1");
    }
}

/// Whether an attempt to the first endpoint of `endpoints` could be returned, after `prepare` has set up the request.
fn has_alternative(endpoints: &str, prepare: impl Fn(&mut Sequence, &[Arc<SimulatedEndpoint>])) -> bool {
    let balancer = build_mesh_balancer(&TestMesh::new(endpoints), &[]);
    let (all, mut sequence) = (Vec::from_iter(balancer.all_endpoints().cloned()), three_attempts());
    prepare(&mut sequence, &all);
    sequence.has_alternative_to(&balancer, &all[0])
}

#[test]
fn attempt_is_returned_only_if_the_request_can_go_elsewhere() {
    assert!(has_alternative("eu-a us-a", |_, _| {}));
    assert!(!has_alternative("eu-a", |_, _| {}));
    assert!(!has_alternative("eu-a us-a", |sequence, _| sequence.max = 1));
    assert!(!has_alternative("eu-a us-a", |sequence, _| sequence.stay_in_region()));
    assert!(!has_alternative("eu-a us-a", |sequence, all| {
        sequence.tried.push(Arc::clone(&all[1]));
        lose(sequence);
    }));
}

#[test]
fn full_endpoint_is_an_alternative_for_the_request_that_it_has_shed() {
    assert!(has_alternative("eu-a us-a", |sequence, all| {
        sequence.offers_spillover = true;
        sequence.tried.push(Arc::clone(&all[1]));
        sequence.record_response(refusal(Reason::OverCapacity), || true);
    }));
}
