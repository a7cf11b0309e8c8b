//! Endpoints whose state comes from Kubernetes.

use super::*;

fn set_pod_state(state: EndpointState) -> impl Fn(&mut Endpoint) {
    move |endpoint| (endpoint.state, endpoint.labels) = (state, [crate::model::READINESS_LABEL].into_iter().collect())
}

#[test]
fn unready_pod_is_not_the_last_resort() {
    let alone = || PlanScenario::with_endpoints(&[("a", "eu/a")]);
    let checked = alone().modify_endpoint("a", |endpoint| endpoint.state = EndpointState::Unhealthy);
    assert_eq!(checked.shares(), "a 100");
    let plan = alone()
        .modify_endpoint("a", set_pod_state(EndpointState::Unhealthy))
        .plan();
    assert_eq!(plan.level, PlanAvailability::Nobody);
    assert_eq!(plan.excluded[0].reason, RankReason::PodNotReady);
}

#[test]
fn terminating_pod_is_the_last_resort_and_causes_no_spillover() {
    let shares = |places: &[(&str, &str)]| {
        let scenario = PlanScenario::with_endpoints(places);
        scenario
            .modify_endpoint("old", set_pod_state(EndpointState::Serving))
            .shares()
    };
    assert_eq!(shares(&[("old", "eu/a"), ("new", "eu/a"), ("far", "us/a")]), "new 100");
    assert_eq!(shares(&[("old", "eu/a")]), "old 100");
}
