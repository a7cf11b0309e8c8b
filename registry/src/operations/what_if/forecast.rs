//! Computes this region's forecast, and asks each destination whether it would admit this region's clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::future::join_all;
use mesh::{
    identity::TrustDomain,
    model::{RegionId, ServiceName, View},
    route::what_if::{self, Scenario},
};
use proto::{
    admin::v1 as pb,
    federation::v1::{CallerAccess, Question, RegionForecast, WhatIfAnswer, WhatIfQuery},
};

use super::inputs::{collect_inputs, compile_ingresses};
use crate::{
    error::RegistryApiError,
    node::context::{ApiResult, NodeContext},
};

/// A peer needs only its catalog to evaluate access.
const ACCESS_TIMEOUT: Duration = Duration::from_millis(800);
/// Maximum pairs of a caller and a service in one query. Further ones are reported as missing.
const ACCESS_CHECKS_MAX: usize = 20_000;

/// Covers all services or, for a peer, those that it shares with this region.
pub(super) async fn forecast_own_region(
    context: &NodeContext,
    request: &pb::WhatIfRequest,
    peer: Option<RegionId>,
) -> ApiResult<RegionForecast> {
    let (inputs, missing) = Box::pin(collect_inputs(context, Scenario::from_request(request))).await;
    let state = context.replica.state();
    let (mut forecast, checks) = run_blocking(move || {
        let is_included = |name: &ServiceName| peer.as_ref().is_none_or(|peer| is_shared(&inputs.view, name, peer));
        what_if::forecast_with_ingresses(&inputs, &compile_ingresses(&state, &inputs.view), is_included)
    })
    .await?;
    forecast.missing.extend(missing);

    let mut by_region: BTreeMap<RegionId, BTreeSet<(String, String)>> = BTreeMap::new();
    for check in &checks {
        let callers = by_region.entry(check.region.clone()).or_default();
        callers.insert((check.service.to_string(), check.caller.clone()));
    }
    let mut queries = Vec::new();
    for (region, callers) in by_region {
        queries.push(fetch_verdicts(context, request, region, callers));
    }
    let answers = join_all(queries).await.into_iter().flatten().collect();
    what_if::add_denials(&mut forecast, &context.config.region, &checks, &answers);
    Ok(forecast)
}

/// Whether the service is exported to the peer or imported from it.
pub(super) fn is_shared(view: &View, name: &ServiceName, peer: &RegionId) -> bool {
    let is_imported = view.service(name).is_some_and(|(it, _)| it.origins.contains(peer));
    is_imported || is_exported(view, name, peer)
}

pub(super) fn is_exported(view: &View, name: &ServiceName, peer: &RegionId) -> bool {
    view.service(name).is_some_and(|(it, _)| it.exported_to.includes(peer))
}

async fn fetch_verdicts(
    context: &NodeContext,
    request: &pb::WhatIfRequest,
    region: RegionId,
    callers: BTreeSet<(String, String)>,
) -> Option<(RegionId, Vec<CallerAccess>)> {
    let mut access = Vec::new();
    for (service, caller) in callers.into_iter().take(ACCESS_CHECKS_MAX) {
        let verdict = String::new();
        access.push(CallerAccess {
            service,
            caller,
            verdict,
        });
    }
    let verdicts = if region == context.config.region {
        let domain = context.trust_domain.clone();
        evaluate_access(context, request, access, domain, None).await.ok()?
    } else {
        query_peer(context, &region, request, access, ACCESS_TIMEOUT)
            .await?
            .access?
            .callers
    };
    Some((region, verdicts))
}

/// Evaluates this region's policies for callers of `domain`. For a peer, covers only the services exported to it.
pub(super) async fn evaluate_access(
    context: &NodeContext,
    request: &pb::WhatIfRequest,
    mut access: Vec<CallerAccess>,
    domain: TrustDomain,
    peer: Option<RegionId>,
) -> ApiResult<Vec<CallerAccess>> {
    access.truncate(ACCESS_CHECKS_MAX);
    let (view, scenario) = ((*context.views.load()).clone(), Scenario::from_request(request));
    run_blocking(move || {
        let is_included = |name: &ServiceName| peer.as_ref().is_none_or(|peer| is_exported(&view, name, peer));
        what_if::evaluate_access(&view, &scenario, &domain, &access, is_included)
    })
    .await
}

/// Returns `None` if the peer does not respond in time, and an empty answer if it is too old to know the query.
pub(super) async fn query_peer(
    context: &NodeContext,
    peer: &RegionId,
    request: &pb::WhatIfRequest,
    access: Vec<CallerAccess>,
    timeout: Duration,
) -> Option<WhatIfAnswer> {
    let request = Some(request.clone());
    let query = Question {
        what_if: Some(WhatIfQuery { request, access }),
        ..Question::default()
    };
    let answer = context.query_peer(peer, query, timeout).await?;
    Some(answer.what_if.unwrap_or_default())
}

/// Planning thousands of services must not delay the heartbeats and Raft messages of this thread.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ApiResult<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| RegistryApiError::Unexpected)
}
