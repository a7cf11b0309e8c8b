//! Exchanges forecasts with peer regions. A peer gets and gives them only for the services that it shares with this
//! region, and may ask only about its own callers.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use mesh::{
    model::{RegionId, ServiceName, View},
    route::what_if::PROBLEM_CAUSES,
    traffic::sight::sanitize_to_string,
};
use proto::{
    admin::v1 as pb,
    federation::v1::{CallerAccessList, RegionForecast, ServiceForecast, WhatIfAnswer, WhatIfQuery},
};

use super::{
    forecast::{evaluate_access, forecast_own_region, is_exported, is_shared, query_peer},
    validate_request,
};
use crate::{measurements::load::RPS_MAX, node::context::NodeContext};

/// Allows for the peer's own queries to its nodes and its destinations.
const FORECAST_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Limits on a peer's forecast. What exceeds them is reported as missing.
const SERVICES_MAX: usize = 20_000;
const ITEMS_MAX: usize = 64;

/// Responds to a peer's query. An invalid query gets an empty response.
pub(crate) async fn serve_peer_query(context: &Arc<NodeContext>, peer: &RegionId, query: WhatIfQuery) -> WhatIfAnswer {
    let (request, mut answer) = (query.request.unwrap_or_default(), WhatIfAnswer::default());
    let state = context.replica.state();
    let Some(known) = state.peer(peer).filter(|_| validate_request(&request).is_ok()) else {
        return answer;
    };
    if query.access.is_empty() {
        let forecast = Box::pin(forecast_own_region(context, &request, Some(peer.clone()))).await;
        answer.forecast = forecast.ok();
        if let Some(forecast) = &mut answer.forecast {
            hide_capacities(forecast, &context.views.load(), &context.config.region, peer);
        }
    } else {
        let domain = known.record.bundle.trust_domain().clone();
        let verdicts = evaluate_access(context, &request, query.access, domain, Some(peer.clone())).await;
        answer.access = verdicts.ok().map(|callers| CallerAccessList { callers });
    }
    answer
}

/// Keeps only this region's own capacity, and only for the services that it exports to the peer.
fn hide_capacities(forecast: &mut RegionForecast, view: &View, own: &RegionId, peer: &RegionId) {
    for service in &mut forecast.services {
        let is_visible = ServiceName::parse(&service.service).is_ok_and(|name| is_exported(view, &name, peer));
        service.capacities.retain(|it| is_visible && it.region == own.as_str());
    }
}

/// Asks each peer that shares a service of the request. If one gives no forecast, its `missing` says why.
pub(super) async fn fetch_forecasts(
    context: &NodeContext,
    request: &pb::WhatIfRequest,
) -> Vec<(RegionId, RegionForecast)> {
    let (state, view) = (context.replica.state(), context.views.load());
    let scope = request.scope.clone().unwrap_or_default();
    let only = ServiceName::parse(&scope.service).ok();
    let mut queries = Vec::new();
    for peer in state.peers() {
        let peer = &peer.record.region;
        let is_concerned = match &only {
            Some(name) => is_shared(&view, name, peer),
            None => view.services().any(|(name, _)| is_shared(&view, name, peer)),
        };
        if is_concerned {
            queries.push(fetch_forecast(context, request, peer.clone()));
        }
    }
    join_all(queries).await
}

async fn fetch_forecast(
    context: &NodeContext,
    request: &pb::WhatIfRequest,
    peer: RegionId,
) -> (RegionId, RegionForecast) {
    let answer = query_peer(context, &peer, request, Vec::new(), FORECAST_TIMEOUT).await;
    let reason = match answer.map(|answer| answer.forecast) {
        Some(Some(forecast)) => {
            let view = context.views.load();
            let forecast = sanitize_forecast(forecast, &peer, |name| is_shared(&view, name, &peer));
            return (peer, forecast);
        }
        Some(None) => "runs a release without what-if",
        None if !context.replica.position().is_leader => {
            "can be asked only by the registry's leader, which did not respond"
        }
        None if !context.federation.status(&peer).connected => "is disconnected",
        None => "did not respond",
    };
    let forecast = RegionForecast {
        services: Vec::new(),
        missing: vec![format!("{peer} {reason}; its clients, load and policies are unknown")],
    };
    (peer, forecast)
}

/// Drops the services that the peer does not share, and those with invalid values.
fn sanitize_forecast(
    mut forecast: RegionForecast,
    peer: &RegionId,
    is_shared: impl Fn(&ServiceName) -> bool,
) -> RegionForecast {
    let missing = forecast.missing.iter().take(ITEMS_MAX);
    let mut missing: Vec<_> = missing.map(|text| sanitize_to_string(text)).collect();
    let services = &mut forecast.services;
    services.retain(|it| ServiceName::parse(&it.service).is_ok_and(|name| is_shared(&name)));
    let received = services.len();
    services.truncate(SERVICES_MAX);
    services.retain(|service| is_valid(service, peer));
    if services.len() < received {
        missing.push(format!("a part of the forecast of {peer} is invalid or too large"));
    }
    for service in services {
        let problems = service.problems.iter_mut().chain(&mut service.spill_problems);
        for problem in problems.chain(&mut service.idle_problems) {
            problem.text = sanitize_to_string(&problem.text);
            problem.rule = sanitize_to_string(&problem.rule);
        }
    }
    RegionForecast { missing, ..forecast }
}

fn is_valid(service: &ServiceForecast, peer: &RegionId) -> bool {
    // The range excludes NaN.
    let is_rate = |rps: f64| (0.0..=RPS_MAX).contains(&rps);
    let is_region = |name: &String| name.is_empty() || RegionId::parse(name).is_ok();
    let are_regions = |names: &[String]| names.len() <= ITEMS_MAX && names.iter().all(is_region);
    let are_problems = |problems: &[pb::PredictedProblem]| {
        let is_problem = |it: &pb::PredictedProblem| PROBLEM_CAUSES.contains(&&*it.cause) && is_region(&it.region);
        problems.len() <= ITEMS_MAX && problems.iter().all(is_problem)
    };
    let (mut flows, mut capacities) = (service.flows.iter(), service.capacities.iter());
    service.flows.len().max(service.current_rps.len()) <= ITEMS_MAX
        && service.capacities.len() <= 1
        && is_rate(service.affected_rps)
        && are_regions(&service.visible_regions)
        && are_problems(&service.problems)
        && are_problems(&service.spill_problems)
        && are_problems(&service.idle_problems)
        && service
            .current_rps
            .iter()
            .all(|(region, rps)| is_region(region) && is_rate(*rps))
        && flows.all(|it| {
            is_region(&it.region) && are_regions(&it.alternatives) && is_rate(it.rps) && is_rate(it.spill_rps_max)
        })
        && capacities.all(|it| {
            let rates = [it.peak_rps, it.inbound_rps, it.remaining_inbound_rps];
            it.region == peer.as_str() && rates.into_iter().chain(it.capacity_rps).all(is_rate)
        })
}

#[cfg(test)]
mod tests {
    use proto::federation::v1::{ClientFlow, RegionCapacity};

    use super::*;
    use crate::store::catalog::testing::parse_region;

    fn build_service(name: &str, rps: f64, capacity_of: &str) -> ServiceForecast {
        ServiceForecast {
            service: name.to_owned(),
            flows: vec![ClientFlow {
                rps,
                ..ClientFlow::default()
            }],
            capacities: vec![RegionCapacity {
                region: capacity_of.to_owned(),
                ..RegionCapacity::default()
            }],
            ..ServiceForecast::default()
        }
    }

    #[test]
    fn peer_is_believed_only_about_shared_services_and_its_own_capacity() {
        let forecast = RegionForecast {
            services: vec![
                build_service("pay.shop", 5.0, "us"),
                build_service("secret.shop", 5.0, "us"),
                build_service("cart.shop", f64::NAN, "us"),
                build_service("mail.shop", 5.0, "eu"),
            ],
            missing: vec!["a node\u{1b}[2J".to_owned()],
        };
        let forecast = sanitize_forecast(forecast, &parse_region("us"), |name| name.to_string() != "secret.shop");
        assert_eq!(forecast.services, [build_service("pay.shop", 5.0, "us")]);
        let expected = ["a node[2J", "a part of the forecast of us is invalid or too large"];
        assert_eq!(forecast.missing, expected);
    }

    #[test]
    fn capacity_of_a_service_that_is_not_exported_stays_private() {
        let mut forecast = RegionForecast {
            services: vec![build_service("pay.shop", 5.0, "eu")],
            missing: Vec::new(),
        };
        hide_capacities(
            &mut forecast,
            &View::default(),
            &parse_region("eu"),
            &parse_region("us"),
        );
        assert_eq!(forecast.services[0].capacities, []);
    }
}
