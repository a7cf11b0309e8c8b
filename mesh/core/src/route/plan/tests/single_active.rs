//! Services with one active endpoint.

use super::*;
use crate::model::{SINGLE_ACTIVE_LABEL, active_term_label};

fn with_terms(near: u64, far: u64) -> PlanScenario {
    let set_term = |term: u64| {
        move |it: &mut Endpoint| {
            let declaration = (SINGLE_ACTIVE_LABEL.to_owned(), "other.pay".to_owned());
            it.labels = Labels::from_iter([declaration, (active_term_label(&it.service), term.to_string())]);
        }
    };
    let scenario = PlanScenario::with_endpoints(&[("near", "eu/a"), ("far", "us/a")]);
    scenario
        .modify_endpoint("near", set_term(near))
        .modify_endpoint("far", set_term(far))
}

#[test]
fn the_highest_passing_term_is_the_only_candidate() {
    assert_eq!(with_terms(9, 10).shares(), "far 100");
    let mut demoted = with_terms(9, 10).modify_endpoint("far", |it| it.state = EndpointState::Unhealthy);
    demoted.held.push("near");
    demoted.other_resources.push(build_drill("eu", 100, i64::MAX));
    let plan = demoted.plan();
    assert_eq!(
        Vec::from_iter(plan.candidates().map(|it| (&it.reason, it.percent))),
        [(&RankReason::Active, 100.0)]
    );
    assert_eq!(plan.excluded[0].reason, RankReason::Standby);
    assert!(!plan.can_take_drained_clients());
}

#[test]
fn a_name_for_the_region_of_a_superseded_endpoint_leads_nowhere() {
    let mut scenario = with_terms(1, 2);
    scenario.region = Some(parse_region("eu"));
    assert_eq!(scenario.plan().level, PlanAvailability::Nobody);
}

#[test]
fn an_unreachable_endpoint_yields_only_to_an_equal_term() {
    for (far, expected) in [(0, "near 100"), (1, "far 100")] {
        let mut scenario = with_terms(0, far);
        assert_eq!(scenario.shares(), "far 100");
        let (left, fault) = (Duration::ZERO, FailureKind::Connect);
        scenario.gateways = HealthState::Out { left, fault };
        assert_eq!(scenario.shares(), expected);
    }
}
