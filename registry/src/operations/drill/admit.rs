//! Decides whether a drill may start: it must be valid and, unless it is forced, must not be predicted to fail requests.

use std::time::Duration;

use futures_util::future::join3;
use mesh::{
    codes::PredictionCause,
    model::{EndpointState, ServiceName},
    route::what_if::is_caused_by_rule,
};
use proto::admin::v1 as pb;

use super::{
    report::{gateway_target, planned_percent},
    validate::{normalize_drill, validate_drill},
};
use crate::{
    error::RegistryApiError,
    node::context::{ApiResult, NodeContext},
    operations::{health, what_if},
    store::catalog::{CatalogState, CommandRejection},
};

/// Maximum number of services listed in an error.
const NAMED_MAX: usize = 20;

/// Normalizes a drill and runs every check that precedes it. Returns the prediction for an evacuation, and
/// for a fault whose target a rule keeps from failing over.
pub(crate) async fn check_drill(
    context: &NodeContext,
    state: &CatalogState,
    spec: &mut pb::DrillSpec,
) -> ApiResult<Option<pb::Prediction>> {
    normalize_drill(spec);
    validate_drill(state, spec, context.now())?;
    if let Some(evacuation) = &spec.evacuate {
        let request = pb::WhatIfRequest {
            scope: evacuation.scope.clone(),
            percent: planned_percent(spec, Duration::MAX),
        };
        let predicted = what_if::predict(context, &request).await;
        if spec.force {
            return Ok(predicted.ok());
        }
        let prediction = predicted?;
        reject_blocked_services(&request.scope.unwrap_or_default().region, &prediction.services)?;
        return Ok(Some(prediction));
    }
    let own = context.config.region.as_str();
    if let Some(fault) = &spec.fault {
        // Clients leave failing endpoints as they leave evacuated ones. A fault may also be meant to reach them, so
        // nothing blocks it.
        let prediction = predict_region(context, own, &fault.service, 100).await.ok();
        let has_rule = |service: &pb::ServicePrediction| service.problems.iter().any(is_caused_by_rule);
        return Ok(prediction.filter(|it| it.services.iter().any(has_rule)));
    }
    let problem = match (&spec.gateway, &spec.cut_link) {
        _ if spec.force => None,
        (Some(outage), _) => find_gateway_problem(state, &outage.id),
        (_, Some(link)) if link.data => {
            // For the clients on each side, the cut is an outage of the other side.
            let (health, here, there) = Box::pin(join3(
                health::assess_services(context, None),
                predict_region(context, own, "", 0),
                predict_region(context, &link.peer, "", 0),
            ))
            .await;
            let (here, mut there) = (here?.services, there?.services);
            there.retain(|it| it.affected_requests_per_second > 0.0);
            find_link_problem(state, &link.peer, &health.services)
                .or_else(|| find_lost_services(&link.peer, "this region", &here))
                .or_else(|| find_lost_services(own, &link.peer, &there))
        }
        _ => None,
    };
    problem.map_or(Ok(None), |text| Err(CommandRejection::Conflict(text).into()))
}

pub(super) async fn predict_region(
    context: &NodeContext,
    region: &str,
    service: &str,
    percent: u32,
) -> ApiResult<pb::Prediction> {
    let scope = Some(pb::EndpointScope {
        region: region.to_owned(),
        service: service.to_owned(),
        ..pb::EndpointScope::default()
    });
    what_if::predict(context, &pb::WhatIfRequest { scope, percent }).await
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
    let is_drilled = |target: String| {
        let mut runs = state.drill_runs();
        runs.any(|(_, record)| record.run.phase.is_active() && record.run.target == target)
    };
    if let Some(edge) = state.edge_gateway(id) {
        let mut others = state.other_replicas(edge);
        let has_other = others.any(|it| {
            it.state == EndpointState::Ready
                && !state.is_in_maintenance(&it.id)
                && !is_drilled(gateway_target(it.id.as_str()))
        });
        return (!has_other)
            .then(|| format!("{id} has no other ready replica in this region; add one, or use --force"));
    }

    let gateway = state.gateways().find(|gateway| gateway.id.as_str() == id)?;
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

/// Names the services that the clients in one region would lose, given the prediction for an outage of `server`.
pub(super) fn find_lost_services(clients: &str, server: &str, services: &[pb::ServicePrediction]) -> Option<String> {
    // The region of these two causes is that of the clients.
    let is_lost = |it: &pb::PredictedProblem| {
        let cause = PredictionCause::from_code(&it.cause);
        it.blocks && it.region == clients && matches!(cause, PredictionCause::NoEndpoint | PredictionCause::Residency)
    };
    let lost = services.iter().filter(|it| it.problems.iter().any(is_lost));
    let lost = shorten_list(lost.map(|it| it.service.clone()).collect()).join(", ");
    (!lost.is_empty()).then(|| {
        format!("the clients in {clients} can use only {server} for {lost}; add endpoints elsewhere, or use --force")
    })
}
