//! A single-active service moves only when a standby is promoted. A prediction assumes that, and says so.
//! Deterministic, no I/O.

use std::sync::Arc;

use proto::admin::v1::PredictedProblem;

use super::{Scenario, build_problem};
use crate::{
    codes::PredictionCause,
    model::{Endpoint, EndpointState},
    view::{ServiceEntry, View},
};

/// The active endpoint, if it is in the scope, and the standbys outside it.
fn find_promotion<'a>(scenario: &Scenario, entry: &'a ServiceEntry) -> Option<(&'a Endpoint, Vec<&'a Endpoint>)> {
    let active = entry.active_endpoint()?;
    let is_standby =
        |it: &&Endpoint| !scenario.contains(it) && (it.is_passing() || it.state == EndpointState::Unhealthy);
    let standbys = Vec::from_iter(entry.endpoints.values().map(|it| &**it).filter(is_standby));
    (scenario.contains(active) && !standbys.is_empty()).then_some((active, standbys))
}

/// The service after a promotion: of a standby in the same region if there is one, else of one that `is_permitted`.
pub(super) fn promote_standby(
    scenario: &Scenario,
    view: &View,
    entry: &ServiceEntry,
    is_permitted: impl Fn(&Endpoint) -> bool,
) -> Option<ServiceEntry> {
    let entry = &view.add_standbys(entry)?;
    let (active, standbys) = find_promotion(scenario, entry)?;
    let rank = |it: &&Endpoint| (!is_permitted(it), it.locality.region != active.locality.region);
    let promoted = standbys.into_iter().min_by_key(rank)?;
    let mut after = entry.clone();
    for endpoint in entry
        .endpoints
        .values()
        .filter(|it| it.is_passing() || it.id == promoted.id)
    {
        let mut endpoint = Endpoint::clone(endpoint);
        endpoint.state = match endpoint.id == promoted.id {
            true => EndpointState::Ready,
            false => EndpointState::Unhealthy,
        };
        after.endpoints.insert(endpoint.id.clone(), Arc::new(endpoint));
    }
    Some(after)
}

pub(super) fn find_promotion_problem(
    scenario: &Scenario,
    view: &View,
    entry: &ServiceEntry,
) -> Option<PredictedProblem> {
    let entry = &view.add_standbys(entry)?;
    let (active, standbys) = find_promotion(scenario, entry)?;
    let standbys = Vec::from_iter(standbys.iter().map(|it| format!("{} in {}", it.id, it.locality.region)));
    let text = format!(
        "its clients stay with {} until a standby is promoted: {}",
        active.id,
        standbys.join(" or ")
    );
    Some(build_problem(
        PredictionCause::Promote,
        active.locality.region.as_str(),
        text,
        false,
    ))
}
