//! Where one client's requests to a service would go, by the routing code of live traffic. Deterministic, no I/O.

use std::{cmp::Reverse, collections::BTreeMap};

use proto::admin::v1::{EndpointScope, PredictedProblem};

use super::{
    EXISTING_PREFIX, ObservedFaults, Scenario, TOLERANCE, build_problem, describe_scope,
    faults::{health_state, is_connection_fault},
    promotion::promote_standby,
    routes::{Destination, RouteIndex},
};
use crate::{
    codes::PredictionCause,
    model::{
        CatalogUpdate, EndpointId, EndpointState, GatewayId, ObjectId, PUBLIC_TARGET_LABEL, RegionId, ResourceKey,
        ServiceName, Timestamp,
    },
    route::{
        CandidateRank, EGRESS_GATEWAY_PORT, FailoverPlan, HealthObservations, HealthState, RankReason, RouteCandidate,
        RouteQuery, RouteSource, RouteTarget, build_plan, eject::FailureKind, explain::service_with_subset_endpoints,
        failover::FailoverPolicies, find_effective_policy, list_fallbacks,
    },
    rules::{LbAlgorithm, Spec},
    view::{ServiceEntry, View},
};

/// The result of the scenario for one destination of a client.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// The destination's fraction of the client's requests to the service.
    pub(super) weight: f64,
    /// The fraction of its requests that each region would get. Empty if no endpoint would serve them.
    pub(super) shares: BTreeMap<RegionId, f64>,
    /// The regions that accept spillover, in order of preference.
    pub(super) order: Vec<RegionId>,
    /// The fraction of its requests that may leave its region.
    pub(super) leave_max: f64,
    pub(super) uses_learned_capacity: bool,
    /// The fractions of its requests that the scope and the scope's region serve without the scenario.
    pub(super) served_by_scope: f64,
    pub(super) served_by_region: f64,
    /// For a subset that the scope serves, its name and the declared capacity that would remain in all regions.
    pub(super) subset_capacity: Option<(String, f64)>,
    pub(super) problem: Option<PredictedProblem>,
}

/// Plans routes with and without a scenario.
pub(super) struct ScenarioPlanner<'a> {
    scenario: &'a Scenario,
    faults: &'a ObservedFaults,
    routes: &'a RouteIndex<'a>,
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
    pub(super) fn new(
        view: &View,
        scenario: &'a Scenario,
        faults: &'a ObservedFaults,
        routes: &'a RouteIndex<'a>,
        now: Timestamp,
    ) -> Self {
        Self {
            scenario,
            faults,
            routes,
            baseline: remove_drills(view, now),
            during: match scenario.evacuated_percent {
                Some(percent) => view.with_evacuation(&scenario.scope, percent, now),
                None => view.clone(),
            },
            now,
        }
    }

    /// Places each of the client's destinations in a service. Load is not counted by port or by the name that was called,
    /// so all of it goes to the route table with the worst result.
    pub(super) fn place(&self, name: &ServiceName, entry: &ServiceEntry, source: &RouteSource) -> Vec<Placement> {
        let in_scope = entry.endpoints.values().filter(|it| self.scenario.contains(it));
        let mut ports: Vec<u16> = in_scope.flat_map(|endpoint| endpoint.ports.iter().copied()).collect();
        let is_in_scope = !ports.is_empty();
        if !is_in_scope {
            ports.extend(entry.endpoints.values().find_map(|endpoint| endpoint.ports.first()));
        }
        ports.sort_unstable();
        ports.dedup();
        let tables = self.routes.list_tables(name, &ports, source);
        let place = |to: &Destination| self.place_destination(entry, to, source, is_in_scope);
        let mut tables = Vec::from_iter(tables.iter().map(|it| Vec::from_iter(it.iter().filter_map(place))));
        let severity = |table: &[Placement]| {
            let problems = table.iter().filter(|it| it.weight > 0.0);
            let problems = problems.map(|it| it.problem.as_ref().filter(|_| it.served_by_scope >= TOLERANCE));
            problems.map(|problem| problem.map(|it| it.blocks)).max()
        };
        let worst = (0..tables.len()).min_by_key(|at| Reverse(severity(&tables[*at])));
        for (_, table) in tables.iter_mut().enumerate().filter(|(at, _)| Some(*at) != worst) {
            table.iter_mut().for_each(|it| it.weight = 0.0);
        }
        let mut placements = Vec::from_iter(tables.into_iter().flatten());
        // A rule without known load matters only if the scenario changes where it leads.
        placements.retain(|it| it.weight > 0.0 || it.served_by_scope >= TOLERANCE);
        placements
    }

    fn place_destination(
        &self,
        entry: &ServiceEntry,
        to: &Destination,
        source: &RouteSource,
        is_in_scope: bool,
    ) -> Option<Placement> {
        let (planner, target) = (self, &to.target);
        let subset = match target.subset {
            Some(_) => Some(service_with_subset_endpoints(&self.during, target, &source.client)?),
            None => None,
        };
        let query = RouteQuery {
            view: &self.during,
            entry: subset.as_ref().unwrap_or(entry),
            port: target.port,
            subset: target.subset.as_deref(),
            routed_from: target.routed_from.as_ref(),
            region: target.region.as_ref(),
            source,
            prefer: &[],
            now: self.now,
        };
        let promoted = promote_standby(self.scenario, query.view, query.entry, |it| {
            let policies = FailoverPolicies::for_service(query.view, &target.service);
            policies.excluded_by(&it.locality.region).is_none()
        });
        let after = RouteQuery {
            entry: promoted.as_ref().unwrap_or(query.entry),
            ..query
        };
        let during = match self.scenario.evacuated_percent {
            Some(_) => build_plan(&after, self.faults),
            None => build_plan(&after, &ScopeDown { planner, entry }),
        };
        let balance = find_effective_policy(entry, query.view, target, &query.source.client).balance;
        let is_sticky = balance.is_some_and(|balance| matches!(balance.choice, LbAlgorithm::Hash(_)));
        let mut placement = Placement {
            weight: to.share,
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
            let served = self.scope_share(&baseline);
            (placement.served_by_scope, placement.served_by_region) = (served, sum_shares(&baseline, in_region));
            placement.problem = self.find_problem(to, served, &during, &source.locality.region);
            if let Some(problem) = &mut placement.problem
                && during.is_down()
                && let Some(fallback) = self.find_fallback(&query, target)
            {
                problem.text += &format!("; its fallback {} would get the requests", fallback.describe());
            }
            if subset.is_some() && served >= TOLERANCE {
                placement.subset_capacity = self.sum_declared_capacity(&during).map(|it| (to.target.describe(), it));
            }
        }
        Some(placement)
    }

    fn find_fallback(&self, query: &RouteQuery<'_>, target: &RouteTarget) -> Option<RouteTarget> {
        let (view, client) = (query.view, &query.source.client);
        list_fallbacks(view, target, client).into_iter().find(|fallback| {
            let entry = service_with_subset_endpoints(view, fallback, client).unwrap_or_default();
            build_plan(&fallback.as_query(query, &entry), self.faults)
                .candidates()
                .any(|it| self.is_survivor(it))
        })
    }

    /// `None` unless endpoints would remain, and all of them declare a capacity.
    fn sum_declared_capacity(&self, plan: &FailoverPlan) -> Option<f64> {
        let remaining = plan
            .candidates()
            .filter(|it| it.rank < CandidateRank::Ejected && !self.scenario.removes(&it.endpoint));
        let declared = remaining.map(|it| Some(f64::from(it.endpoint.capacity_rps)).filter(|rps| *rps > 0.0));
        declared.sum::<Option<f64>>().filter(|rps| *rps > 0.0)
    }

    /// Returns the destination's rule if it passes over a ready endpoint outside the scope.
    fn find_limiting_rule<'d>(&self, to: &'d Destination) -> Option<&'d str> {
        let entries = to.passed_over.iter().filter_map(|name| self.during.entry_of(name));
        let mut endpoints = entries.flat_map(|entry| entry.endpoints.values());
        let has_other = endpoints.any(|it| it.state == EndpointState::Ready && !self.scenario.contains(it));
        to.rule.as_deref().filter(|_| has_other)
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
        to: &Destination,
        served: f64,
        during: &FailoverPlan,
        client: &RegionId,
    ) -> Option<PredictedProblem> {
        let has_survivor = during.candidates().any(|candidate| self.is_survivor(candidate));
        if !has_survivor {
            let mut problem = self.explain_no_survivor(to, during, client);
            // In a drill the endpoints keep serving, as the policy intends.
            problem.blocks = problem.cause != PredictionCause::Residency || self.scenario.evacuated_percent.is_none();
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
        let mut problem = build_problem(
            PredictionCause::Partial,
            client.as_str(),
            String::new(),
            served - kept < TOLERANCE,
        );
        if during.leave_max < 1.0 && remote + TOLERANCE >= during.leave_max {
            let percent = during.leave_max * 100.0;
            problem.text =
                format!("a FailoverPolicy lets at most {percent:.0} % leave while {client} has a healthy endpoint");
            "FailoverPolicy".clone_into(&mut problem.rule);
        } else {
            "the other endpoints are being evacuated or are not ready".clone_into(&mut problem.text);
        }
        Some(problem)
    }

    /// Explains why the plan has no ready endpoint outside the scope, not even an unusable one.
    fn explain_no_alternative(&self, to: &Destination, plan: &FailoverPlan, client: &RegionId) -> PredictedProblem {
        let place = describe_scope(&EndpointScope {
            service: String::new(),
            ..self.scenario.scope.clone()
        });
        let ready = plan.candidates().find(|it| it.endpoint.state == EndpointState::Ready);
        let policies = FailoverPolicies::for_service(&self.during, &to.target.service);
        let (mut cause, rule) = (PredictionCause::NoEndpoint, self.find_limiting_rule(to));
        let text = match (ready.map(|it| policies.pinned_by(&it.endpoint.locality.region)), rule) {
            (None, None) => format!("the clients in {client} have no ready endpoint"),
            (None, Some(rule)) => format!("{rule}: {} has no ready endpoint", to.target.describe()),
            (Some(Some(policy)), _) => return explain_residency(policy, client),
            (_, Some(rule)) if to.target.subset.is_none() && to.target.region.is_none() => format!(
                "{rule}: only {place} has ready endpoints of {0}; if it runs in another region, run \
                 `isthmus export {0} --to {client}` there",
                to.target.service
            ),
            (_, Some(rule)) => format!("{rule}: only {place} has ready endpoints of {}", to.target.describe()),
            _ if ready.is_some_and(|it| it.endpoint.ports[..] == [EGRESS_GATEWAY_PORT]) => {
                cause = PredictionCause::Residency;
                format!("an egress gateway serves only the clients in {client}")
            }
            _ if ready.is_some_and(|it| it.endpoint.is_single_active()) => {
                format!(
                    "its writer is in {place}, and no standby is known elsewhere; start one and export its services"
                )
            }
            _ if ready.is_some_and(|it| it.endpoint.labels.get(PUBLIC_TARGET_LABEL).is_some()) => {
                format!("only {place} has ingresses for public DNS; export this service from another region")
            }
            _ if self.scenario.evacuated_percent.is_some() => {
                format!("only {place} has ready endpoints; if it must stay, a FailoverPolicy can declare it local")
            }
            _ => format!("only {place} has ready endpoints"),
        };
        PredictedProblem {
            rule: rule.unwrap_or_default().to_owned(),
            ..build_problem(cause, client.as_str(), text, true)
        }
    }

    fn explain_no_survivor(&self, to: &Destination, plan: &FailoverPlan, client: &RegionId) -> PredictedProblem {
        let candidates = plan.candidates().map(|it| (&it.endpoint, &it.reason));
        let all = candidates.chain(plan.excluded.iter().map(|it| (&it.endpoint, &it.reason)));
        let all = all.filter(|(_, reason)| !matches!(reason, RankReason::OtherRegion(_)));
        let others = all.filter(|(it, _)| it.state == EndpointState::Ready && !self.scenario.contains(it));
        // A policy is the cause only if it excludes all of them.
        let other = others.min_by_key(|(_, reason)| matches!(reason, RankReason::RegionExcluded(..)));
        let Some((endpoint, reason)) = other else {
            return self.explain_no_alternative(to, plan, client);
        };
        let region = &endpoint.locality.region;
        let problem = |cause, text| build_problem(cause, region.as_str(), text, true);
        let unreachable = |detail| {
            problem(
                PredictionCause::Unreachable,
                format!("region {region} is unreachable{detail}"),
            )
        };
        match reason {
            RankReason::RegionExcluded(_, policy) => explain_residency(policy, client),
            RankReason::Ejected(fault, _) if is_connection_fault(*fault) => unreachable(format!(" from {client}")),
            RankReason::Ejected(..) => problem(PredictionCause::Failing, format!("{region} fails requests or hangs")),
            RankReason::GatewaysOut(id) => {
                unreachable(format!(" from {client}: no gateway into cluster {id} responds"))
            }
            RankReason::NoGateway(_) | RankReason::GatewayOutage(_) | RankReason::LinkCut(_) => {
                unreachable(format!(": {reason}"))
            }
            _ => {
                let text = format!("cannot use region {region}: {reason}");
                build_problem(PredictionCause::NoEndpoint, client.as_str(), text, true)
            }
        }
    }
}

fn explain_residency(policy: &ObjectId, client: &RegionId) -> PredictedProblem {
    let text = format!("{policy} excludes the other regions for the clients in {client}");
    PredictedProblem {
        rule: policy.to_string(),
        ..build_problem(PredictionCause::Residency, client.as_str(), text, true)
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
