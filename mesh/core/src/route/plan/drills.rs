//! Applies drills to a plan: evacuations of a part of a tier, and gateways that are out of use. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use proto::admin::v1 as pb;

use super::{
    FailoverPlan, LocalityTier, PlanAvailability, RankReason, RouteCandidate, RouteQuery, find_usable_gateways,
    shares::TierShares,
};
use crate::{
    model::{ClusterId, Endpoint, Gateway, Timestamp},
    rules::drill_effect::DrillAction,
    view::View,
};

/// Whether an endpoint is in the scope's region, and matches each further field that is set.
#[must_use]
pub fn scope_contains(scope: &pb::EndpointScope, endpoint: &Endpoint) -> bool {
    let allows = |wanted: &str, actual: &str| wanted.is_empty() || wanted == actual;
    let service = &endpoint.service;
    scope.region == endpoint.locality.region.as_str()
        && allows(&scope.cluster, endpoint.cluster.as_str())
        && allows(&scope.zone, endpoint.locality.zone.as_str())
        && (scope.service.is_empty()
            || scope.service.split_once('.') == Some((service.name(), service.namespace().as_str())))
}

/// Returns the gateways through which clients of the view's region may reach a cluster, given the drills at `now`.
#[must_use]
pub fn reachable_gateways(view: &View, cluster: &ClusterId, now: Timestamp) -> Vec<Arc<Gateway>> {
    let is_cut = |gateway: &Gateway| {
        let own = view.region();
        own.is_some_and(|own| view.is_data_link_cut(own, &gateway.region, now))
    };
    let is_in_use = |gateway: &Gateway| !view.is_gateway_out(gateway, now) && !is_cut(gateway);
    find_usable_gateways(view, cluster, is_in_use).cloned().collect()
}

impl FailoverPlan {
    /// Whether healthy endpoints take all traffic, and none of them is fully evacuated. A client whose connection is
    /// drained then reconnects to another endpoint.
    #[must_use]
    pub fn can_take_drained_clients(&self) -> bool {
        let is_last_resort = |tier: &LocalityTier| tier.keep <= 0.0 && tier.share > 0.0;
        let is_only_one = self.candidates().any(|it| it.reason == RankReason::Active);
        self.level == PlanAvailability::Healthy && !is_only_one && !self.tiers.iter().any(is_last_resort)
    }
}

/// Whether a drill evacuates a zone or cluster of the client's region in which the service has an endpoint.
pub(super) fn evacuates_part_of_local_region(query: &RouteQuery<'_>) -> bool {
    query.view.drill_effects(query.now).any(|(_, effect)| {
        let DrillAction::Evacuate { scope, .. } = &effect.action else {
            return false;
        };
        scope.region == query.source.locality.region
            && (scope.zone.is_some() || scope.cluster.is_some())
            && query.entry.endpoints.values().any(|endpoint| scope.contains(endpoint))
    })
}

/// Returns the fraction of its traffic that a tier keeps: that of its least evacuated endpoints, which take over from
/// the others.
pub(super) fn tier_keep(query: &RouteQuery<'_>, candidates: &[RouteCandidate]) -> f64 {
    let least = candidates.iter().map(|it| evacuated_percent(query, it)).min();
    percent_to_keep(least.unwrap_or(0))
}

/// Whether drills treat the endpoints of a tier differently.
pub(super) fn is_partly_evacuated(query: &RouteQuery<'_>, tier: &LocalityTier) -> bool {
    let mut percents = tier.candidates.iter().map(|it| evacuated_percent(query, it));
    let first = percents.next();
    percents.any(|percent| Some(percent) != first)
}

/// Splits a tier into one for each percentage by which its endpoints are evacuated, smallest first. The first takes what
/// the others give up. `normal` is what the whole tier would get without drills.
pub(super) fn split_tier(query: &RouteQuery<'_>, mut tier: LocalityTier, normal: TierShares) -> Vec<LocalityTier> {
    let total: f64 = tier.candidates.iter().map(|it| it.weight).sum();
    let mut by_percent: BTreeMap<u8, Vec<RouteCandidate>> = BTreeMap::new();
    for candidate in std::mem::take(&mut tier.candidates) {
        let percent = evacuated_percent(query, &candidate);
        by_percent.entry(percent).or_default().push(candidate);
    }
    let least_evacuated = by_percent.pop_first().map(|(_, candidates)| candidates);
    let build_part = |(percent, candidates): (u8, Vec<RouteCandidate>)| {
        let (keep, weight) = (
            percent_to_keep(percent),
            candidates.iter().map(|it| it.weight).sum::<f64>(),
        );
        let kept = |normal: f64, current: f64| (normal * keep).min(current) * weight / total;
        LocalityTier {
            share: kept(normal.actual, tier.share),
            planned_share: kept(normal.planned, tier.planned_share),
            session_share: kept(normal.sessions, tier.session_share),
            keep,
            candidates,
            ..tier.clone()
        }
    };
    let mut parts: Vec<_> = by_percent.into_iter().map(build_part).collect();
    for part in &parts {
        tier.share -= part.share;
        tier.planned_share -= part.planned_share;
        tier.session_share -= part.session_share;
    }
    tier.candidates = least_evacuated.unwrap_or_default();
    parts.insert(0, tier);
    parts
}

fn evacuated_percent(query: &RouteQuery<'_>, candidate: &RouteCandidate) -> u8 {
    query.view.evacuated_percent(&candidate.endpoint, query.now)
}

fn percent_to_keep(evacuated: u8) -> f64 {
    1.0 - f64::from(evacuated) / 100.0
}
