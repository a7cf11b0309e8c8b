//! The members of a headless service are called by their own names, so those calls cannot fail over. Deterministic, no I/O.

use proto::admin::v1::{PredictedProblem, Prediction};

use super::{Scenario, build_problem, combine::sort_by_severity, promotion::find_promotion_problem};
use crate::{
    codes::PredictionCause,
    model::{Endpoint, EndpointState},
    view::View,
};

/// Fewer members cannot outvote a failed one, so they hardly form a quorum.
const QUORUM_MEMBERS_MIN: usize = 3;

/// Says how many members would be left, and which standby must be promoted. The asking region does this, because older peers reject an unknown cause.
pub fn add_member_problems(prediction: &mut Prediction, scenario: &Scenario, view: &View) {
    for predicted in &mut prediction.services {
        let found = predicted.service.parse().ok().and_then(|name| view.service(&name));
        let endpoints = found.into_iter().flat_map(|(_, entry)| entry.endpoints.values());
        let members = Vec::from_iter(endpoints.map(|it| &**it).filter(|it| is_member(view, it)));
        predicted.problems.extend(find_problem(scenario, &members));
        let promotion = found.and_then(|(_, entry)| find_promotion_problem(scenario, view, entry));
        predicted.problems.extend(promotion);
        predicted.problems.sort_by_key(|problem| !problem.blocks);
    }
    sort_by_severity(prediction);
}

/// Whether clients call the endpoint by its own name. Replicas without host names are interchangeable.
#[must_use]
pub fn is_member(view: &View, endpoint: &Endpoint) -> bool {
    !endpoint.hostname.is_empty()
        && view
            .service(&endpoint.service)
            .is_some_and(|(service, _)| service.headless)
}

fn find_problem(scenario: &Scenario, members: &[&Endpoint]) -> Option<PredictedProblem> {
    let left = members
        .iter()
        .filter(|it| it.state == EndpointState::Ready && !scenario.contains(it));
    let (left, all) = (left.count(), members.len());
    let loses_majority = all >= QUORUM_MEMBERS_MIN && left * 2 <= all;

    let mut text = format!("calls to single members cannot move; an outage would leave {left} of {all}");
    if loses_majority {
        text += ", too few if they form one quorum";
    }
    let blocks = loses_majority && scenario.evacuated_percent.is_none();
    (1..all)
        .contains(&left)
        .then(|| build_problem(PredictionCause::Members, "", text, blocks))
}

#[cfg(test)]
mod tests {
    use proto::admin::v1::EndpointScope;

    use super::*;
    use crate::route::failover::fixture::TestMesh;

    #[test]
    fn only_an_outage_that_takes_the_majority_of_members_blocks() {
        for (endpoints, evacuated_percent, blocks) in [
            ("eu-a eu-b us-a", None, Some(true)),
            ("eu-a eu-b us-a us-b", None, Some(true)),
            ("eu-a eu-b us-a", Some(100), Some(false)),
            ("eu-a us-a ap-a", None, Some(false)),
            ("eu-a us-a", None, Some(false)),
            ("eu-a eu-b eu-c", None, None),
        ] {
            let members = TestMesh::new(endpoints).endpoints;

            let scope = EndpointScope {
                region: "eu".into(),
                ..EndpointScope::default()
            };
            let problem = find_problem(
                &Scenario {
                    scope,
                    evacuated_percent,
                },
                &Vec::from_iter(&members),
            );
            assert_eq!(
                problem.map(|it| it.blocks),
                blocks,
                "{endpoints}, {evacuated_percent:?}"
            );
        }
    }
}
