//! Evacuations that hold until they are undone. Each is a traffic override whose lease never runs out, so proxies and
//! peers of every release obey it, also while the registry is down.

use std::time::Duration;

use mesh::model::{EndpointState, RegionId, Timestamp, TrafficOverride, WireError};
use proto::admin::v1 as pb;
use tracing::info;

use super::{
    admit::{predict_region, reject_blocked_services},
    commands::build_override,
    control::{build_interruption, commit_with_retries, generate_drill_id, log_interruption},
    list::{describe_order, describe_override, describe_own_override},
    report::StoredDrill,
    validate::{parse_known_region, shorten_reason},
};
use crate::{
    error::RegistryApiError,
    node::context::{ApiResult, NodeContext},
    store::catalog::{CatalogCommand, CatalogState, CommandRejection, FailoverDrill},
};

const HOLD_TIME: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Evacuates a region. Ends all of this region's drills in the same commit. If the region is already evacuated, returns
/// that evacuation.
pub(crate) async fn order_evacuation(
    context: &NodeContext,
    request: &pb::EvacuateRequest,
    by: &str,
) -> ApiResult<pb::Drill> {
    context.replica.linearize().await?;
    let (state, own) = (context.replica.state(), &context.config.region);
    let region = parse_known_region(&state, &request.region)?;
    if let Some(existing) = find_evacuation(&state, &region, context.now()) {
        return Ok(existing);
    }
    if !request.force {
        check_takeover(context, &state, &region).await?;
    }
    let (id, reason) = (
        generate_drill_id(TrafficOverride::EVACUATION_PREFIX),
        shorten_reason(&request.reason),
    );
    let evacuation = FailoverDrill {
        lease: HOLD_TIME,
        ..build_override(id, region.clone(), 100, own, &reason, context.now().plus(HOLD_TIME))
    };
    let text = format!("{by} ordered the evacuation of {region}");
    let (_, (drill, interrupted)) = commit_with_retries(context, |state| {
        if let Some(existing) = find_evacuation(state, &region, context.now()) {
            return Ok((CatalogCommand::Noop, (existing, Vec::new())));
        }
        let (commands, interrupted) = end_all_drills(state, context.now(), &text);
        let start = CatalogCommand::StartDrill(evacuation.clone());
        // A single command also works at the feature levels before `Together`.
        let command = match commands.is_empty() {
            true => start,
            false => CatalogCommand::Together([commands, vec![start]].concat()),
        };
        Ok((command, (describe_own_override(&evacuation), interrupted)))
    })
    .await?;
    for drill in &interrupted {
        log_interruption(context, drill, by);
    }
    info!(target: "audit", operator = %by, changed = format!("evacuation of {region}"), from = "off", to = "on");
    Ok(drill)
}

/// The commands that end every drill of this region, and the interrupted runs. Any drill may take away what the
/// evacuated traffic needs.
pub(super) fn end_all_drills(
    state: &CatalogState,
    now: Timestamp,
    text: &str,
) -> (Vec<CatalogCommand>, Vec<StoredDrill>) {
    let runs = state.drill_runs().filter(|(_, record)| record.run.phase.is_active());
    let runs = runs.filter_map(|(id, _)| build_interruption(state, now, id, text));
    let (mut commands, interrupted): (Vec<_>, Vec<_>) = runs.unzip();
    let orders = state.drills().map(|drill| &drill.order);
    let others = orders.filter(|order| !order.is_evacuation() && state.drill_run(&order.id).is_none());
    commands.extend(others.map(|order| CatalogCommand::EndDrill(order.id.clone())));
    (commands, interrupted)
}

fn find_evacuation(state: &CatalogState, region: &RegionId, now: Timestamp) -> Option<pb::Drill> {
    let mut orders = state.overrides(now);
    let order = orders.find(|order| order.region == *region && order.is_evacuation())?;
    Some(describe_override(state, order))
}

/// Rejects an evacuation that would cause a blocking problem. Traffic that the region already does not serve cannot
/// get worse.
async fn check_takeover(context: &NodeContext, state: &CatalogState, region: &RegionId) -> ApiResult<()> {
    if state.region_statuses().any(|it| it.region == *region && !it.connected) {
        return Ok(());
    }
    let mut services = predict_region(context, region.as_str(), "", 100).await?.services;
    services.retain(|predicted| is_served_in(state, region, predicted));
    reject_blocked_services(region.as_str(), &services)
}

/// Whether the region has a ready endpoint of the service, and its traffic has not already left.
pub(super) fn is_served_in(state: &CatalogState, region: &RegionId, predicted: &pb::ServicePrediction) -> bool {
    let has_left = predicted.requests_per_second > 0.0 && predicted.affected_requests_per_second == 0.0;
    let is_ready = predicted.service.parse().is_ok_and(|service| {
        let mut endpoints = state.endpoints(&service);
        endpoints.any(|it| it.locality.region == *region && it.state == EndpointState::Ready)
    });
    is_ready && !has_left
}

/// Ends this region's evacuation of `region`, or its only one if `region` is empty.
pub(crate) async fn undo_evacuation(context: &NodeContext, region: &str, by: &str) -> ApiResult<pb::Drill> {
    context.replica.linearize().await?;
    let order = select_evacuation(&context.replica.state(), region, context.now())?;
    context.propose(CatalogCommand::EndDrill(order.id.clone())).await?;
    info!(target: "audit", operator = %by, changed = format!("evacuation of {}", order.region), from = "on", to = "off");
    Ok(pb::Drill {
        ends_at_ms: context.now().0,
        ..describe_order(&order)
    })
}

/// The evacuation that an undo refers to.
pub(super) fn select_evacuation(state: &CatalogState, region: &str, now: Timestamp) -> ApiResult<TrafficOverride> {
    let orders = state.overrides(now).filter(|order| order.is_evacuation());
    let orders = orders.filter(|order| region.is_empty() || order.region.as_str() == region);
    let (own, others): (Vec<_>, Vec<_>) = orders.partition(|order| state.region() == Some(&order.origin));
    match (own.as_slice(), others.first()) {
        ([only], _) => Ok(TrafficOverride::clone(only)),
        ([], Some(TrafficOverride { region, origin, .. })) => Err(CommandRejection::Conflict(format!(
            "region {origin} ordered the evacuation of {region}; run `isthmus evacuate --undo` in region {origin}"
        ))
        .into()),
        ([], None) => Err(RegistryApiError::NotEvacuated(match region {
            "" => "no region is".to_owned(),
            region => format!("region {region} is not"),
        })),
        (several, _) => {
            let regions: Vec<_> = several.iter().map(|order| order.region.as_str()).collect();
            Err(WireError::new("region", format!("is missing; name one of {}", regions.join(", "))).into())
        }
    }
}
