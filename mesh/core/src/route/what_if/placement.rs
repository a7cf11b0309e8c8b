//! Where one client's requests to a service would go, by the routing code of live traffic. Deterministic, no I/O.

use std::collections::BTreeMap;

use proto::admin::v1::{EndpointScope, PredictedProblem};

use super::{
    EXISTING_PREFIX, ObservedFaults, Scenario, TOLERANCE, build_problem, describe_scope,
    faults::{health_state, is_connection_fault},
};
use crate::{
    model::{CatalogUpdate, EndpointId, EndpointState, GatewayId, RegionId, ResourceKey, ServiceName, Timestamp},
    route::{
        CandidateRank, EGRESS_GATEWAY_PORT, FailoverPlan, HealthObservations, HealthState, RankReason, RouteCandidate,
        RouteQuery, RouteSource, build_plan, eject::FailureKind, failover::FailoverPolicies, policy::policy_for_port,
    },
    rules::{LbAlgorithm, Spec},
    view::{ServiceEntry, View},
};

/// The result of the scenario for one client.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// The fraction of its requests that each region would get. Empty if no endpoint would serve them.
    pub(super) shares: BTreeMap<RegionId, f64>,
    /// The regions that accept spillover, in order of preference.
    pub(super) order: Vec<RegionId>,
    /// The fraction of its requests that may leave its region.
    pub(super) leave_max: f64,
    pub(super) uses_learned_capacity: bool,
    /// The fraction of its requests to the scope's region that the scope serves without the scenario, if it sends any.
    pub(super) scope_fraction: Option<f64>,
    pub(super) problem: Option<PredictedProblem>,
}

/// Plans routes with and without a scenario.
pub(super) struct ScenarioPlanner<'a> {
    scenario: &'a Scenario,
    faults: &'a ObservedFaults,
    /// The view without any drill, since a drill's percentage applies to the shares that it gives.
    baseline: View,
    during: View,
    now: Timestamp,
}

/// The observations after the scope's endpoints have been ejected.
struct ScopeDown<'a> {
    planner: &'a ScenarioPlanner<'a>,
    entry: &'a ServiceEntry,
}

impl HealthObservations for ScopeDown<'_> {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        match self.entry.endpoints.get(id) {
            Some(endpoint) if self.planner.scenario.contains(endpoint) => health_state(Some(FailureKind::Connect)),
            _ => self.planner.faults.endpoint(id),
        }
    }

    fn gateway(&self, id: &GatewayId) -> HealthState {
        self.planner.faults.gateway(id)
    }
}

impl<'a> ScenarioPlanner<'a> {
    pub(super) fn new(view: &View, scenario: &'a Scenario, faults: &'a ObservedFaults, now: Timestamp) -> Self {
        Self {
            scenario,
            faults,
            baseline: remove_drills(view, now),
            during: match scenario.evacuated_percent {
                Some(percent) => view.with_evacuation(&scenario.scope, percent, now),
                None => view.clone(),
            },
            now,
        }
    }

    /// Returns the worst result among the ports of the scope's endpoints, since load is not counted by port.
    pub(super) fn place(&self, name: &ServiceName, entry: &ServiceEntry, source: &RouteSource) -> Placement {
        let in_scope = entry.endpoints.values().filter(|it| self.scenario.contains(it));
        let mut ports: Vec<u16> = in_scope.flat_map(|endpoint| endpoint.ports.iter().copied()).collect();
        let is_in_scope = !ports.is_empty();
        if !is_in_scope {
            ports.extend(entry.endpoints.values().find_map(|endpoint| endpoint.ports.first()));
        }
        ports.sort_unstable();
        ports.dedup();
        let place_port = |port| {
            let query = RouteQuery {
                view: &self.during,
                entry,
                port,
                subset: None,
                routed_from: None,
                region: None,
                source,
                prefer: &[],
                now: self.now,
            };
            self.place_port(name, query, is_in_scope)
        };
        let placements = ports.into_iter().map(place_port);
        let worst = placements.max_by_key(|placement| placement.problem.as_ref().map(|problem| problem.blocks));
        worst.unwrap_or_default()
    }

    fn place_port(&self, name: &ServiceName, query: RouteQuery<'_>, is_in_scope: bool) -> Placement {
        let (planner, entry) = (self, query.entry);
        let during = match self.scenario.evacuated_percent {
            Some(_) => build_plan(&query, self.faults),
            None => build_plan(&query, &ScopeDown { planner, entry }),
        };
        let target = (name, query.port, None);
        let balance = policy_for_port(entry, query.view.region(), target, &query.source.client).balance;
        let is_sticky = balance.is_some_and(|balance| matches!(balance.choice, LbAlgorithm::Hash(_)));
        let mut placement = Placement {
            leave_max: during.leave_max,
            uses_learned_capacity: during.evidence.capacity && !is_sticky,
            ..Placement::default()
        };
        for (candidate, share) in list_served_shares(&during) {
            let region = candidate.endpoint.locality.region.clone();
            *placement.shares.entry(region).or_default() += share;
        }
        let open = during.tiers.iter().filter(|tier| tier.keep >= 1.0);
        for candidate in open.flat_map(|tier| &tier.candidates) {
            let region = &candidate.endpoint.locality.region;
            if self.is_survivor(candidate) && !placement.order.contains(region) {
                placement.order.push(region.clone());
            }
        }
        if is_in_scope {
            let view = &self.baseline;
            let baseline = build_plan(&RouteQuery { view, ..query }, self.faults);
            let in_region = |it: &RouteCandidate| it.endpoint.locality.region.as_str() == self.scenario.scope.region;
            let (of_scope, of_region) = (self.scope_share(&baseline), sum_shares(&baseline, in_region));
            placement.scope_fraction = (of_region > TOLERANCE).then(|| of_scope / of_region);
            placement.problem = self.find_problem(name, of_scope, &during, &query.source.locality.region);
        }
        placement
    }

    fn is_survivor(&self, candidate: &RouteCandidate) -> bool {
        candidate.rank < CandidateRank::Ejected && !self.scenario.contains(&candidate.endpoint)
    }

    fn scope_share(&self, plan: &FailoverPlan) -> f64 {
        sum_shares(plan, |candidate| self.scenario.contains(&candidate.endpoint))
    }

    /// `served` is the fraction of the client's requests that the scope serves without the scenario.
    fn find_problem(
        &self,
        name: &ServiceName,
        served: f64,
        during: &FailoverPlan,
        client: &RegionId,
    ) -> Option<PredictedProblem> {
        let has_survivor = during.candidates().any(|candidate| self.is_survivor(candidate));
        if !has_survivor {
            let mut problem = self.explain_no_survivor(name, during, client);
            // In a drill the endpoints keep serving, as the policy intends.
            problem.blocks = problem.cause != "residency" || self.scenario.evacuated_percent.is_none();
            if served < TOLERANCE {
                problem.text = format!("{EXISTING_PREFIX}{}", problem.text);
                problem.blocks = false;
            }
            return Some(problem);
        }
        let keep = 1.0 - f64::from(self.scenario.evacuated_percent?) / 100.0;
        let kept = self.scope_share(during);
        if served < TOLERANCE || kept <= served * keep + TOLERANCE {
            return None;
        }
        let remote = sum_shares(during, |candidate| candidate.tier.is_remote());
        let text = match during.leave_max < 1.0 && remote + TOLERANCE >= during.leave_max {
            true => {
                let percent = during.leave_max * 100.0;
                format!("a FailoverPolicy lets at most {percent:.0} % leave while {client} has a healthy endpoint")
            }
            false => "the other endpoints are being evacuated or are not ready".to_owned(),
        };
        Some(build_problem(
            "partial",
            client.as_str(),
            text,
            served - kept < TOLERANCE,
        ))
    }

    fn explain_no_survivor(&self, name: &ServiceName, plan: &FailoverPlan, client: &RegionId) -> PredictedProblem {
        let candidates = plan.candidates().map(|it| (&it.endpoint, &it.reason));
        let all = candidates.chain(plan.excluded.iter().map(|it| (&it.endpoint, &it.reason)));
        let others = all.filter(|(it, _)| it.state == EndpointState::Ready && !self.scenario.contains(it));
        // A policy is the cause only if it excludes all of them.
        let other = others.min_by_key(|(_, reason)| matches!(reason, RankReason::RegionExcluded(..)));
        let Some((endpoint, reason)) = other else {
            let place = describe_scope(&EndpointScope {
                service: String::new(),
                ..self.scenario.scope.clone()
            });
            let ready = plan.candidates().find(|it| it.endpoint.state == EndpointState::Ready);
            let policies = FailoverPolicies::for_service(&self.during, name);
            let (cause, text) = match ready.map(|it| policies.pinned_by(&it.endpoint.locality.region)) {
                None => ("no-endpoint", format!("the clients in {client} have no ready endpoint")),
                Some(Some(policy)) => (
                    "residency",
                    format!("{policy} excludes the other regions for the clients in {client}"),
                ),
                Some(None) if ready.is_some_and(|it| it.endpoint.ports[..] == [EGRESS_GATEWAY_PORT]) => (
                    "residency",
                    format!("an egress gateway serves only the clients in {client}"),
                ),
                Some(None) if self.scenario.evacuated_percent.is_some() => (
                    "no-endpoint",
                    format!("only {place} has ready endpoints; if it must stay, a FailoverPolicy can declare it local"),
                ),
                Some(None) => ("no-endpoint", format!("only {place} has ready endpoints")),
            };
            return build_problem(cause, client.as_str(), text, true);
        };
        let region = &endpoint.locality.region;
        let (cause, region, text) = match reason {
            RankReason::RegionExcluded(_, policy) => (
                "residency",
                client,
                format!("{policy} excludes the other regions for the clients in {client}"),
            ),
            RankReason::Ejected(fault, _) if !is_connection_fault(*fault) => {
                ("failing", region, format!("{region} fails requests or hangs"))
            }
            RankReason::Ejected(..) => (
                "unreachable",
                region,
                format!("region {region} is unreachable from {client}"),
            ),
            RankReason::GatewaysOut(cluster) => (
                "unreachable",
                region,
                format!("region {region} is unreachable from {client}: no gateway into cluster {cluster} responds"),
            ),
            RankReason::NoGateway(_) | RankReason::GatewayOutage(_) | RankReason::LinkCut(_) => (
                "unreachable",
                region,
                format!("region {region} is unreachable: {reason}"),
            ),
            _ => ("no-endpoint", client, format!("cannot use region {region}: {reason}")),
        };
        build_problem(cause, region.as_str(), text, true)
    }
}

/// Returns the candidates that get requests, with their fractions. If all are ejected or unhealthy, retries end at the
/// first one that can be reached.
fn list_served_shares(plan: &FailoverPlan) -> Vec<(&RouteCandidate, f64)> {
    let is_used = |it: &&RouteCandidate| it.rank < CandidateRank::Ejected && it.percent > 0.0;
    let used: Vec<_> = plan
        .candidates()
        .filter(is_used)
        .map(|it| (it, it.percent / 100.0))
        .collect();
    if !used.is_empty() {
        return used;
    }
    let is_reachable =
        |it: &&RouteCandidate| matches!(it.reason, RankReason::Ejected(fault, _) if !is_connection_fault(fault));
    Vec::from_iter(plan.candidates().find(is_reachable).map(|it| (it, 1.0)))
}

fn sum_shares(plan: &FailoverPlan, is_counted: impl Fn(&RouteCandidate) -> bool) -> f64 {
    let counted = list_served_shares(plan).into_iter().filter(|(it, _)| is_counted(it));
    counted.map(|(_, share)| share).sum()
}

fn remove_drills(view: &View, now: Timestamp) -> View {
    let Some(region) = view.region() else {
        return view.clone();
    };
    let overrides = view.overrides(now).map(|drill| ResourceKey::Override(drill.id.clone()));
    let effects = view.objects().filter(|it| matches!(it.rule, Spec::DrillEffect(_)));
    let effects = effects.map(|parsed| ResourceKey::Object(parsed.object.id.clone()));
    view.with_update(CatalogUpdate {
        region: region.clone(),
        held: view.cursor(),
        full: false,
        upserts: Vec::new(),
        removed: overrides.chain(effects).collect(),
        committed_at: None,
    })
}
