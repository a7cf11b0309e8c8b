//! Tests of which requests probe a tier that is down, and of what happens to them there.

use std::time::Duration;

use serde_json::json;

use super::*;
use crate::{
    route::{
        RampConfig, TierKey,
        balance::{
            AttemptSequence,
            testing::{SimulatedBalancer, SimulatedEndpoint, SimulatedStats, build_balancer},
        },
        failover::fixture::TestMesh,
        outcome::{EndpointHistories, OutcomeWindow},
    },
    traffic::{AttemptOutcome, Reason, RequestResult},
};

const ENDPOINTS: [&str; 2] = ["eu-a", "us-a"];
const PROBE_SHARE: f64 = 0.04;
const DRAWS: u32 = 50_000;

fn two_regions() -> TestMesh {
    TestMesh::new(&ENDPOINTS.join(" "))
}

fn limit_remote_requests(percent: u32) -> TestMesh {
    two_regions().policy("shop", &json!({"maxRemotePercent": percent}))
}

/// Builds the balancer of a client that has sent `methods` in turn. `eu` has failed them all, and `us` has served them.
fn fail_in_eu(mesh: TestMesh, methods: &[&str]) -> SimulatedBalancer {
    let (mut controller, mut windows) = (OutcomeController::default(), <[OutcomeWindow; 2]>::default());
    controller.set_plan(&mesh.plan(), &mesh.view(), false);
    for (step, method) in (1..=100).zip(methods.iter().cycle()) {
        let now = Duration::from_millis(50) * step;
        for (at, outcome) in [AttemptOutcome::Failed, AttemptOutcome::Succeeded]
            .into_iter()
            .enumerate()
        {
            let sample = windows[at].begin_kind(RequestKind::new(method, "/"), now);
            windows[at].finish(sample, outcome, now);
            controller.observe(&ENDPOINTS[at].parse().unwrap(), &mut windows[at], now);
        }
        controller.decide(&EndpointHistories::default(), 20.0, &RampConfig::default(), now);
    }
    assert!(controller.is_down(&TierKey::Zone));

    fastrand::seed(1);
    let stats: [Arc<SimulatedStats>; 2] = Default::default();
    let plan = mesh.divert(TierKey::Zone, PROBE_SHARE).plan();
    build_balancer(
        &plan,
        &controller,
        &stats,
        |id| usize::from(id.as_str() == "us-a"),
        fastrand::f64,
    )
}

/// The share of first attempts that go to `eu`. With `is_sticky`, each request has its own session.
fn measure_probes(balancer: &SimulatedBalancer, method: &str, is_sticky: bool) -> f64 {
    let goes_to_eu = |_: &u32| {
        let mut sequence = AttemptSequence::default();
        (sequence.max, sequence.key) = (3, is_sticky.then(|| fastrand::u64(..)));
        let endpoint = sequence.first_endpoint(balancer, || RequestKind::new(method, "/"));
        endpoint.unwrap().position == 0
    };
    (0..DRAWS).filter(goes_to_eu).count() as f64 / f64::from(DRAWS)
}

#[track_caller]
fn assert_near(value: f64, expected: f64) {
    assert!((value / expected - 1.0).abs() < 0.2, "{value} instead of {expected}");
}

#[test]
fn reads_make_most_probes_and_their_number_stays_the_same() {
    let balancer = fail_in_eu(two_regions(), &["GET", "POST"]);
    for is_sticky in [false, true] {
        let [reads, writes] = ["GET", "POST"].map(|method| measure_probes(&balancer, method, is_sticky));
        assert_near(reads / writes, READ_PREFERENCE);
        assert_near(reads.midpoint(writes), PROBE_SHARE);
    }
}

#[test]
fn route_with_one_method_probes_as_often_as_any_other() {
    for method in ["GET", "POST", "PUT"] {
        let balancer = fail_in_eu(two_regions(), &[method]);
        assert_near(measure_probes(&balancer, method, false), PROBE_SHARE);
    }
}

#[test]
fn limit_on_remote_requests_holds_for_reads_and_for_writes() {
    let balancer = fail_in_eu(limit_remote_requests(70), &["GET", "POST"]);
    for method in ["GET", "POST"] {
        assert_near(measure_probes(&balancer, method, false), 0.3);
    }
}

/// Returns the endpoint of the next attempt, if the one to the endpoint at `position` is taken back.
fn take_back(
    balancer: &SimulatedBalancer,
    position: usize,
    max: usize,
    (status, reason): (u16, Option<Reason>),
    is_read: bool,
) -> Option<&'static str> {
    let mut sequence = AttemptSequence::<SimulatedEndpoint>::default();
    sequence.max = max;
    sequence.tried = balancer.tiers[position].endpoints.clone();
    let result = RequestResult {
        status,
        grpc: None,
        reason,
    };
    sequence.record_response(result, || false);
    let is_taken_back = sequence.take_back(balancer, result, is_read);
    is_taken_back.then(|| ENDPOINTS[sequence.next_endpoint(balancer).unwrap().position])
}

#[test]
fn only_a_read_that_fails_as_a_probe_is_taken_back() {
    let (balancer, error) = (fail_in_eu(two_regions(), &["GET"]), (500, None));
    for status in [500, 503] {
        assert_eq!(take_back(&balancer, 0, 3, (status, None), true), Some("us-a"));
    }

    assert_eq!(take_back(&balancer, 0, 3, error, false), None, "a write");
    assert_eq!(take_back(&balancer, 0, 1, error, true), None, "no retries");
    assert_eq!(take_back(&balancer, 1, 3, error, true), None, "a tier in use");
    let bad_response = (502, Some(Reason::BadResponse));
    assert_eq!(take_back(&balancer, 0, 3, bad_response, true), None, "a bad response");
}

#[test]
fn failed_read_stays_in_its_region_once_remote_requests_are_at_their_limit() {
    let balancer = fail_in_eu(limit_remote_requests(70), &["GET"]);
    assert_eq!(take_back(&balancer, 0, 3, (500, None), true), None);
}
