//! One region's part of a prediction: where the requests of its clients would go. Deterministic, no I/O.

mod capacity;

use std::collections::{BTreeMap, BTreeSet};

use proto::{
    admin::v1::EndpointLoad,
    federation::v1::{ClientFlow, RegionForecast, ServiceForecast},
};

use self::capacity::list_capacities;
use super::{
    AccessCheck, ObservedFaults, Scenario, TOLERANCE, add_problem, build_problem,
    combine::EXCESS_FRACTION_MIN,
    placement::{Placement, ScenarioPlanner},
    routes::{IngressRoutes, RouteIndex},
};
use crate::{
    codes::PredictionCause,
    model::{EndpointId, EndpointState, RegionId, ServiceName, Timestamp},
    route::{ClientAttributes, RouteSource},
    view::{ServiceEntry, View},
};

/// One client's current requests to a service.
#[derive(Clone, Debug)]
pub struct ClientDemand {
    pub source: RouteSource,
    /// `<namespace>/<service account>`
    pub caller: String,
    /// Requests per second by the region that gets them; the empty key means that no endpoint is found.
    pub current_rps: BTreeMap<String, f64>,
}

/// What a region knows about its clients and endpoints.
#[derive(Clone, Debug)]
pub struct ForecastInputs {
    pub view: View,
    pub scenario: Scenario,
    pub faults: ObservedFaults,
    pub clients: BTreeMap<ServiceName, Vec<ClientDemand>>,
    /// The inbound load of the region's own endpoints.
    pub loads: BTreeMap<EndpointId, EndpointLoad>,
    /// A client in this region, which stands in where a service has none.
    pub idle_client: RouteSource,
    pub now: Timestamp,
}

/// Like [`forecast_with_ingresses`], for a region that has none.
#[must_use]
pub fn forecast_region(
    inputs: &ForecastInputs,
    is_included: impl Fn(&ServiceName) -> bool,
) -> (RegionForecast, BTreeSet<AccessCheck>) {
    forecast_with_ingresses(inputs, &[], is_included)
}

/// Forecasts the services that `is_included` selects. Also returns the callers that their destinations must admit, for
/// [`super::add_denials`].
#[must_use]
pub fn forecast_with_ingresses(
    inputs: &ForecastInputs,
    ingresses: &[IngressRoutes],
    is_included: impl Fn(&ServiceName) -> bool,
) -> (RegionForecast, BTreeSet<AccessCheck>) {
    let routes = &RouteIndex::new(&inputs.view, ingresses);
    let mut forecaster = RegionForecaster {
        inputs,
        routes,
        planner: ScenarioPlanner::new(&inputs.view, &inputs.scenario, &inputs.faults, routes, inputs.now),
        checks: BTreeSet::new(),
    };
    let only = &inputs.scenario.scope.service;
    let is_selected = |name: &ServiceName| (only.is_empty() || name.to_string() == *only) && is_included(name);
    let services = inputs.view.services();
    let services = services.filter(|(name, entry)| !entry.endpoints.is_empty() && is_selected(name));
    let services = services.map(|(name, entry)| forecaster.forecast_service(name, entry));
    let forecast = RegionForecast {
        services: services.collect(),
        missing: Vec::new(),
    };
    (forecast, forecaster.checks)
}

struct RegionForecaster<'a> {
    inputs: &'a ForecastInputs,
    routes: &'a RouteIndex<'a>,
    planner: ScenarioPlanner<'a>,
    checks: BTreeSet<AccessCheck>,
}

impl RegionForecaster<'_> {
    fn forecast_service(&mut self, name: &ServiceName, entry: &ServiceEntry) -> ServiceForecast {
        let (inputs, scenario) = (self.inputs, &self.inputs.scenario);
        let capacities = list_capacities(inputs, entry);
        let mut forecast = ServiceForecast {
            service: name.to_string(),
            is_in_scope: entry.endpoints.values().any(|endpoint| scenario.contains(endpoint)),
            visible_regions: capacities.iter().map(|it| it.region.clone()).collect(),
            capacities,
            ..ServiceForecast::default()
        };
        let clients = inputs.clients.get(name).map_or(&[][..], Vec::as_slice);
        // Most clients share a plan: their attributes matter only to the service's rules.
        let has_rules = !entry.rulings.is_empty() || !self.routes.sample_clients(name).is_empty();
        let (mut planned, mut subset_loads) = (BTreeMap::new(), BTreeMap::new());
        for client in clients {
            let source = &client.source;
            let caller = has_rules.then(|| format!("{:?}", source.client));
            let placements: &Vec<_> = planned
                .entry((&source.locality, &source.cluster, caller))
                .or_insert_with(|| self.planner.place(name, entry, source));
            let to_region = client.current_rps.get(&scenario.scope.region).copied();
            let scope_fraction =
                find_scope_fraction(placements).unwrap_or_else(|| count_scope_fraction(scenario, entry));
            forecast.affected_rps += to_region.unwrap_or(0.0) * scope_fraction;
            for (region, rps) in &client.current_rps {
                *forecast.current_rps.entry(region.clone()).or_default() += rps;
            }
            for placement in placements {
                let rps = client.current_rps.values().sum::<f64>() * placement.weight;
                add_placement(&mut forecast, &source.locality.region, rps, placement);
                self.add_access_checks(name, client, placement);
                if let (Some((subset, capacity)), Some(region)) = (&placement.subset_capacity, placement.order.first())
                {
                    subset_loads
                        .entry(subset.clone())
                        .or_insert((0.0, *capacity, region.clone()))
                        .0 += rps;
                }
            }
        }
        // The capacity of a region includes the endpoints that a subset leaves out.
        for (subset, (rps, capacity, region)) in subset_loads {
            if rps - capacity > capacity * EXCESS_FRACTION_MIN {
                let text =
                    format!("{subset} would get {rps:.0}/s, but its remaining endpoints can serve {capacity:.0}/s");
                add_problem(
                    &mut forecast.problems,
                    build_problem(PredictionCause::Overloaded, region.as_str(), text, true),
                );
            }
        }
        if clients.is_empty() && forecast.is_in_scope {
            for mut source in self.list_idle_clients(entry) {
                for client in [&ClientAttributes::default()]
                    .into_iter()
                    .chain(self.routes.sample_clients(name))
                {
                    source.client.clone_from(client);
                    let problems = self
                        .planner
                        .place(name, entry, &source)
                        .into_iter()
                        .filter_map(|it| it.problem);
                    problems.for_each(|problem| add_problem(&mut forecast.idle_problems, problem));
                }
            }
        }
        forecast
    }

    /// Assumes a client wherever the scope has an endpoint in this region, or else a single one.
    fn list_idle_clients(&self, entry: &ServiceEntry) -> Vec<RouteSource> {
        let own = &self.inputs.idle_client;
        let in_scope = entry.endpoints.values().filter(|it| self.inputs.scenario.contains(it));
        let local = in_scope.filter(|endpoint| endpoint.locality.region == own.locality.region);
        let places: BTreeSet<_> = local.map(|it| (&it.locality, &it.cluster)).collect();
        if places.is_empty() {
            return vec![own.clone()];
        }
        let sources = places.into_iter().map(|(locality, cluster)| RouteSource {
            locality: locality.clone(),
            cluster: cluster.clone(),
            client: ClientAttributes::default(),
        });
        sources.collect()
    }

    fn add_access_checks(&mut self, service: &ServiceName, client: &ClientDemand, placement: &Placement) {
        let own = &client.source.locality.region;
        for region in placement.shares.keys().chain(&placement.order) {
            // A region that gets most of the caller's requests admits it. A few may be trials, or older than a policy.
            let most = client.current_rps.values().sum::<f64>() / 2.0;
            let is_serving = client.current_rps.get(region.as_str()).is_some_and(|rps| *rps >= most);
            // In the caller's own, other endpoints may take over.
            let has_other_endpoints = region == own && own.as_str() == self.inputs.scenario.scope.region;
            if has_other_endpoints || !is_serving {
                self.checks.insert(AccessCheck {
                    region: region.clone(),
                    service: service.clone(),
                    caller: client.caller.clone(),
                    is_spillover: !placement.shares.contains_key(region),
                });
            }
        }
    }
}

/// The scope's fraction of a client's requests to the scope's region, if its routes send any there.
fn find_scope_fraction(placements: &[Placement]) -> Option<f64> {
    let sum = |served: fn(&Placement) -> f64| placements.iter().map(|it| it.weight * served(it)).sum::<f64>();
    let (of_scope, of_region) = (sum(|it| it.served_by_scope), sum(|it| it.served_by_region));
    (of_region > TOLERANCE).then(|| of_scope / of_region)
}

/// The scope's fraction of the ready endpoints in its region.
fn count_scope_fraction(scenario: &Scenario, entry: &ServiceEntry) -> f64 {
    let ready = entry.endpoints.values().filter(|it| it.state == EndpointState::Ready);
    let in_region = ready.filter(|endpoint| endpoint.locality.region.as_str() == scenario.scope.region);
    let in_region: Vec<_> = in_region.collect();
    let in_scope = in_region.iter().filter(|endpoint| scenario.contains(endpoint)).count();
    in_scope as f64 / in_region.len().max(1) as f64
}

/// Adds the `rps` requests per second that a client in the region `own` sends to one destination.
fn add_placement(forecast: &mut ServiceForecast, own: &RegionId, rps: f64, placement: &Placement) {
    if let Some(problem) = &placement.problem {
        add_problem(&mut forecast.problems, problem.clone());
    }
    if placement.shares.is_empty() {
        let lost = ClientFlow::default();
        add_flow(&mut forecast.flows, ClientFlow { rps, ..lost });
    }
    for (region, share) in placement.shares.iter().filter(|(_, share)| **share > TOLERANCE) {
        let spill_share = match region == own {
            true => (placement.leave_max - (1.0 - share)).max(0.0),
            false => *share,
        };
        let alternatives = placement.order.iter().filter(|other| *other != region);
        let flow = ClientFlow {
            region: region.to_string(),
            rps: rps * share,
            alternatives: alternatives.map(RegionId::to_string).collect(),
            spill_rps_max: rps * spill_share,
            uses_learned_capacity: placement.uses_learned_capacity,
        };
        add_flow(&mut forecast.flows, flow);
    }
}

fn add_flow(flows: &mut Vec<ClientFlow>, new: ClientFlow) {
    let is_alike = |flow: &&mut ClientFlow| {
        (&flow.region, &flow.alternatives, flow.uses_learned_capacity)
            == (&new.region, &new.alternatives, new.uses_learned_capacity)
    };
    match flows.iter_mut().find(is_alike) {
        Some(flow) => {
            flow.rps += new.rps;
            flow.spill_rps_max += new.spill_rps_max;
        }
        None => flows.push(new),
    }
}
