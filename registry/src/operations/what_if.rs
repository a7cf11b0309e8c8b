//! Predicts where traffic would go if some endpoints were down or evacuated. Gathers the inputs of `mesh::route::what_if`
//! from this region and its peers, within three seconds. What it cannot get in time is listed as missing.

mod forecast;
mod inputs;
mod peers;

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join;
use mesh::{
    model::{ClusterId, RegionId, ServiceName, WireError, Zone},
    route::what_if::{Scenario, add_failed_drills, add_member_problems, combine_forecasts},
};
use proto::admin::v1 as pb;
use tokio::time::timeout;

pub(crate) use self::peers::serve_peer_query;
use crate::{
    error::check_parsed_field,
    node::{
        cluster_rpc::query_leader,
        context::{ApiResult, NodeContext},
    },
};

/// How long a follower waits for the leader, which may itself wait for a silent peer.
const LEADER_TIMEOUT: Duration = Duration::from_millis(2_800);
/// After this time, a follower also starts its own prediction, so that it is ready when the leader's times out.
const FALLBACK_DELAY: Duration = Duration::from_millis(1_500);

/// Predicts on any node. Only the leader can ask peers, so followers forward the request to it.
pub(crate) async fn predict(context: &NodeContext, request: &pb::WhatIfRequest) -> ApiResult<pb::Prediction> {
    validate_request(request)?;
    if context.replica.position().is_leader {
        return predict_on_this_node(context, request).await;
    }
    let query = query_leader(context, |mut admin| async move { admin.what_if(request.clone()).await });
    let mut forwarded = Box::pin(async { timeout(LEADER_TIMEOUT, query).await.ok()? });
    let (of_leader, own) = match timeout(FALLBACK_DELAY, &mut forwarded).await {
        Ok(Some(prediction)) => return Ok(prediction),
        Ok(None) => (None, predict_on_this_node(context, request).await),
        Err(_) => join(forwarded, predict_on_this_node(context, request)).await,
    };
    of_leader.map_or(own, Ok)
}

/// On a follower, all peers are missing from the result.
pub(crate) async fn predict_on_this_node(
    context: &NodeContext,
    request: &pb::WhatIfRequest,
) -> ApiResult<pb::Prediction> {
    let own = Box::pin(forecast::forecast_own_region(context, request, None));
    let (own, of_peers) = join(own, Box::pin(peers::fetch_forecasts(context, request))).await;
    let mut forecasts = BTreeMap::from_iter(of_peers);
    forecasts.insert(context.config.region.clone(), own?);

    let scenario = Scenario::from_request(request);
    let mut prediction = combine_forecasts(&scenario, &context.config.region, &forecasts);
    let state = context.replica.state();
    let runs = state.newest_drill_runs().into_iter();
    add_failed_drills(&mut prediction, &scenario, runs.map(|(_, it)| it.run.decode_report()));
    add_member_problems(&mut prediction, &scenario, &context.views.load());
    Ok(pb::Prediction {
        request: Some(request.clone()),
        predicted_at_ms: context.now().0,
        ..prediction
    })
}

/// Checks the syntax of a request, and returns its region and service.
pub(crate) fn validate_request(request: &pb::WhatIfRequest) -> ApiResult<(RegionId, Option<ServiceName>)> {
    let scope = request.scope.clone().unwrap_or_default();
    if request.percent > 100 {
        return Err(WireError::new("percent", "must be 1 to 100, or 0 for endpoints that are down").into());
    }
    if !scope.cluster.is_empty() {
        check_parsed_field("scope.cluster", scope.cluster.parse::<ClusterId>())?;
    }
    if !scope.zone.is_empty() {
        check_parsed_field("scope.zone", scope.zone.parse::<Zone>())?;
    }
    let service = (!scope.service.is_empty()).then(|| scope.service.parse::<ServiceName>());
    Ok((
        check_parsed_field("scope.region", scope.region.parse::<RegionId>())?,
        check_parsed_field("scope.service", service.transpose())?,
    ))
}
