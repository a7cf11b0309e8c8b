//! Decides whether a drill may start: it must be valid and, unless it is forced, must not be predicted to fail requests.

use std::time::Duration;

use mesh::model::{EndpointState, ServiceName};
use proto::admin::v1 as pb;

use super::{
    report::{gateway_target, planned_percent},
    validate::{shorten_reason, validate_drill},
};
use crate::{
    catalog::{CatalogState, CommandRejection},
    context::{ApiResult, NodeContext},
    error::RegistryApiError,
    health, what_if,
};

/// Maximum number of services listed in an error.
const NAMED_MAX: usize = 20;

/// Runs every check that precedes a drill, and shortens its reason. Returns the prediction for an evacuation.
pub(crate) async fn check_drill(
    parts: &NodeContext,
    state: &CatalogState,
    spec: &mut pb::DrillSpec,
) -> ApiResult<Option<pb::Prediction>> {
    spec.reason = shorten_reason(&spec.reason);
    validate_drill(state, spec, parts.now())?;
    if let Some(evacuation) = &spec.evacuate {
        let request = pb::WhatIfRequest {
            scope: evacuation.scope.clone(),
            percent: planned_percent(spec, Duration::MAX),
        };
        let predicted = what_if::predict(parts, &request).await;
        if spec.force {
            return Ok(predicted.ok());
        }
        let prediction = predicted?;
        reject_blocked_services(&request.scope.unwrap_or_default().region, &prediction.services)?;
        return Ok(Some(prediction));
    }
    let problem = match (&spec.gateway, &spec.cut_link) {
        _ if spec.force => None,
        (Some(outage), _) => find_gateway_problem(state, &outage.id),
        (_, Some(link)) if link.data => {
            let health = health::assess_services(parts, None).await;
            match find_link_problem(state, &link.peer, &health.services) {
                // For the peer's clients, the cut is an outage of this region.
                None => {
                    let mut outage = pb::WhatIfRequest::default();
                    outage.scope.get_or_insert_default().region = parts.config.region.to_string();
                    find_peer_problem(&link.peer, &what_if::predict(parts, &outage).await?.services)
                }
                problem => problem,
            }
        }
        _ => None,
    };
    problem.map_or(Ok(None), |text| Err(CommandRejection::Conflict(text).into()))
}

/// Fails if any of the services has a blocking problem.
pub(super) fn reject_blocked_services(region: &str, services: &[pb::ServicePrediction]) -> ApiResult<()> {
    let blocked = services.iter().filter_map(|predicted| {
        let problem = predicted.problems.iter().find(|problem| problem.blocks)?;
        Some(format!("{} ({})", predicted.service, problem.text))
    });
    let (region, services) = (region.to_owned(), shorten_list(blocked.collect()));
    match services.is_empty() {
        true => Ok(()),
        false => Err(RegistryApiError::Capacity { region, services }),
    }
}

fn shorten_list(mut names: Vec<String>) -> Vec<String> {
    if names.len() > NAMED_MAX {
        let unnamed = names.split_off(NAMED_MAX).len();
        names.push(format!("{unnamed} more"));
    }
    names
}

/// Explains why the gateway's cluster would be unreachable without it. Gateways that other drills take out do not count.
pub(super) fn find_gateway_problem(state: &CatalogState, id: &str) -> Option<String> {
    let gateway = state.gateways().find(|gateway| gateway.id.as_str() == id)?;
    let is_drilled = |target: String| {
        let mut runs = state.drill_runs();
        runs.any(|(_, record)| record.run.phase.is_active() && record.run.target == target)
    };
    let has_other = state.gateways().any(|other| {
        let is_sibling = other.id != gateway.id && other.region == gateway.region && other.cluster == gateway.cluster;
        is_sibling && other.state == EndpointState::Ready && !is_drilled(gateway_target(other.id.as_str()))
    });
    let cluster = &gateway.cluster;
    (!has_other).then(|| format!("{id} is the last ready gateway of cluster {cluster}; add another, or use --force"))
}

/// Names the called services whose only ready endpoints are in the peer region.
pub(super) fn find_link_problem(state: &CatalogState, peer: &str, services: &[pb::ServiceHealth]) -> Option<String> {
    let needs_peer = |service: &ServiceName| {
        let ready = || state.endpoints(service).filter(|it| it.state == EndpointState::Ready);
        ready().next().is_some() && ready().all(|it| it.locality.region.as_str() == peer)
    };
    let called = services.iter().filter(|health| health.requests_per_second > 0.0);
    let lost = called.filter(|health| health.service.parse().is_ok_and(|service| needs_peer(&service)));
    let lost = shorten_list(lost.map(|health| health.service.clone()).collect()).join(", ");
    (!lost.is_empty()).then(|| format!("only {peer} has ready endpoints of {lost}; add some elsewhere, or use --force"))
}

/// Names the services that the peer's clients would lose, given the prediction for an outage of this region.
pub(super) fn find_peer_problem(peer: &str, services: &[pb::ServicePrediction]) -> Option<String> {
    // The region of these two causes is that of the clients.
    let is_lost = |it: &pb::PredictedProblem| {
        it.blocks && it.region == peer && matches!(it.cause.as_str(), "no-endpoint" | "residency")
    };
    let lost = services.iter().filter(|it| it.problems.iter().any(is_lost));
    let lost = shorten_list(lost.map(|it| it.service.clone()).collect()).join(", ");
    (!lost.is_empty()).then(|| {
        format!("the clients in {peer} can use only this region for {lost}; add endpoints elsewhere, or use --force")
    })
}
