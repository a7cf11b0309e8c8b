//! Combines the forecasts of all regions into one prediction. Deterministic, no I/O.

use std::{cmp::Reverse, collections::BTreeMap};

use proto::{
    admin::v1::{PredictedLoad, PredictedProblem, Prediction, ServicePrediction},
    federation::v1::{RegionCapacity, RegionForecast, ServiceForecast},
};

use super::{
    EXISTING_PREFIX, Scenario, TOLERANCE, add_problem, build_problem,
    spillover::{Distribution, distribute_load},
};
use crate::{codes::PredictionCause, model::RegionId};

/// Without a known capacity, a load of more than this multiple of the highest measured one is reported.
const UNPROVEN_FACTOR: f64 = 1.5;
/// An excess below this fraction of the capacity is within the error of the measured rates.
pub(super) const EXCESS_FRACTION_MIN: f64 = 0.02;
/// Inbound and outbound rates cover slightly different periods, so a smaller difference is no unreported load.
const UNREPORTED_FRACTION_MIN: f64 = 0.25;
/// Clients count a stream when it ends and servers when it begins, so at low rates they differ by about this much.
const UNREPORTED_RPS_MIN: f64 = 3.0;
/// Smaller rates are not worth a warning.
const NOTABLE_RPS: f64 = 1.0;

/// Returns the prediction for each service with an endpoint in the scope, without its request and time.
#[must_use]
pub fn combine_forecasts(
    scenario: &Scenario,
    own: &RegionId,
    forecasts: &BTreeMap<RegionId, RegionForecast>,
) -> Prediction {
    let mut prediction = Prediction {
        shared_only: own.as_str() != scenario.scope.region,
        ..Prediction::default()
    };
    let mut by_service: BTreeMap<&str, BTreeMap<&str, &ServiceForecast>> = BTreeMap::new();
    for (region, forecast) in forecasts {
        prediction.missing.extend(forecast.missing.iter().cloned());
        for service in &forecast.services {
            let regions = by_service.entry(&service.service).or_default();
            regions.insert(region.as_str(), service);
        }
    }
    let mut unreported = Vec::new();
    for (name, forecasts) in by_service {
        if !forecasts.values().any(|forecast| forecast.is_in_scope) {
            continue;
        }
        let service = ServiceForecasts::new(forecasts);
        let scope = service.capacities.get(scenario.scope.region.as_str());
        if scope.is_some_and(|it| service.has_unreported_clients(it)) {
            unreported.push(name);
        }
        prediction.services.push(service.predict(name, scenario, own));
    }
    if let Some(first) = unreported.first() {
        let more = match unreported.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more services"),
        };
        let text = format!(
            "some requests to {first}{more} come from clients that report no traffic, or are retries, rejected or only seconds old"
        );
        prediction.missing.push(text);
    }
    sort_by_severity(&mut prediction);
    prediction
}

pub(super) fn sort_by_severity(prediction: &mut Prediction) {
    prediction.services.sort_by(|one, other| {
        let severity = |it: &ServicePrediction| it.problems.iter().map(|problem| problem.blocks).max();
        let by_load = other.requests_per_second.total_cmp(&one.requests_per_second);
        severity(other).cmp(&severity(one)).then(by_load)
    });
}

/// What all regions say about one service.
struct ServiceForecasts<'a> {
    /// By the region of the clients.
    forecasts: BTreeMap<&'a str, &'a ServiceForecast>,
    /// By the region of the endpoints.
    capacities: BTreeMap<&'a str, &'a RegionCapacity>,
}

impl<'a> ServiceForecasts<'a> {
    fn new(forecasts: BTreeMap<&'a str, &'a ServiceForecast>) -> Self {
        let mut capacities = BTreeMap::new();
        for (&reporter, &forecast) in &forecasts {
            for capacity in &forecast.capacities {
                // A region knows its own endpoints best.
                let region = capacity.region.as_str();
                if region == reporter || !capacities.contains_key(region) {
                    capacities.insert(region, capacity);
                }
            }
        }
        Self { forecasts, capacities }
    }

    /// The fraction of a region's inbound load that no client's proxy reports, such as plaintext requests.
    fn unreported_fraction(&self, capacity: &RegionCapacity) -> f64 {
        let forecasts = self.forecasts.values();
        let reported: f64 = forecasts.filter_map(|it| it.current_rps.get(&capacity.region)).sum();
        let fraction = (capacity.inbound_rps - reported) / capacity.inbound_rps.max(TOLERANCE);
        if fraction >= UNREPORTED_FRACTION_MIN {
            fraction
        } else {
            0.0
        }
    }

    /// Whether a region clearly serves more than the reporting clients can explain. All requests of its own clients
    /// count, because after a failback their rates still include the time when other regions served them.
    fn has_unreported_clients(&self, capacity: &RegionCapacity) -> bool {
        let mut explained = 0.0;
        for (&client, forecast) in &self.forecasts {
            let rates = forecast.current_rps.iter();
            let rates = rates.filter(|(server, _)| client == capacity.region || **server == capacity.region);
            explained += rates.map(|(_, rps)| rps).sum::<f64>();
        }
        capacity.inbound_rps - explained >= (capacity.inbound_rps * UNREPORTED_FRACTION_MIN).max(UNREPORTED_RPS_MIN)
    }

    fn predict(&self, name: &str, scenario: &Scenario, own: &RegionId) -> ServicePrediction {
        let mut flows = Vec::new();
        for (&client, &forecast) in &self.forecasts {
            flows.extend(forecast.flows.iter().map(|flow| (client, flow)));
        }
        let capacities = self.capacities.iter();
        let fixed = capacities.map(|(region, it)| (*region, self.unreported_fraction(it) * it.remaining_inbound_rps));
        let distribution = distribute_load(&flows, &self.capacities, fixed.collect());
        // Starting from 0.0 avoids the -0.0 of an empty sum.
        let total = distribution.load.values().fold(0.0, |sum, rps| sum + rps);
        let affected: f64 = self.forecasts.values().map(|forecast| forecast.affected_rps).sum();

        let mut problems = self.list_client_problems(scenario, own, &distribution);
        let mut regions = Vec::new();
        for (&region, &rps) in &distribution.load {
            let capacity = self.capacities.get(region).copied();
            let excess = distribution.excess.get(region).copied().unwrap_or(0.0);
            if let Some(mut problem) = find_capacity_problem(region, capacity, rps, excess) {
                if affected < TOLERANCE {
                    problem.text = format!("{EXISTING_PREFIX}{}", problem.text);
                    problem.blocks = false;
                }
                // The scope's region never gets more than it has now, unless a part of it takes over.
                let is_new = affected >= TOLERANCE && !is_whole_scope(scenario, region);
                if problem.cause != PredictionCause::Unproven || is_new {
                    add_problem(&mut problems, problem);
                }
            }
            let known = capacity.filter(|it| it.capacity_rps.is_some());
            let source = known.map_or("", |it| if it.is_declared { "declared" } else { "learned" });
            regions.push(PredictedLoad {
                region: region.to_owned(),
                requests_per_second: rps,
                percent: 100.0 * rps / total,
                capacity_rps: known.and_then(|it| it.capacity_rps),
                capacity_source: source.to_owned(),
            });
        }
        regions.sort_by(|one, other| other.requests_per_second.total_cmp(&one.requests_per_second));
        problems.sort_by_key(|problem| Reverse(problem.blocks));
        ServicePrediction {
            service: name.to_owned(),
            requests_per_second: total,
            affected_requests_per_second: affected,
            regions,
            problems,
        }
    }

    fn list_client_problems(
        &self,
        scenario: &Scenario,
        own: &RegionId,
        distribution: &Distribution<'_>,
    ) -> Vec<PredictedProblem> {
        let mut problems = Vec::new();
        for (&client, forecast) in &self.forecasts {
            let spilled = forecast.spill_problems.iter();
            let spilled = spilled.filter(|it| distribution.spills.contains(&(client, it.region.as_str())));
            for problem in forecast.problems.iter().chain(spilled) {
                add_problem(&mut problems, self.explain_missing_export(problem));
            }
        }
        // Idle clients are assumed in the scope's region or, if it did not respond, in this one.
        let idle = self.forecasts.get(scenario.scope.region.as_str());
        if let Some(forecast) = idle.or_else(|| self.forecasts.get(own.as_str())) {
            for problem in &forecast.idle_problems {
                add_problem(&mut problems, self.explain_missing_export(problem));
            }
        }
        problems
    }

    /// Names the region, if clients have no endpoint only because they cannot see those that would remain there.
    fn explain_missing_export(&self, problem: &PredictedProblem) -> PredictedProblem {
        let client = problem.region.as_str();
        let is_visible = |region: &str| {
            let forecast = self.forecasts.get(client);
            forecast.is_none_or(|it| it.visible_regions.iter().any(|visible| visible == region))
        };
        let mut capacities = self.capacities.iter();
        let hidden = capacities.find(|(region, it)| it.has_endpoints && !is_visible(region));
        match hidden.filter(|_| problem.cause == PredictionCause::NoEndpoint && problem.rule.is_empty()) {
            Some((region, _)) => {
                let text =
                    format!("{region} has endpoints, but they are not exported to {client} or not imported there");
                build_problem(PredictionCause::NotExported, region, text, problem.blocks)
            }
            None => problem.clone(),
        }
    }
}

fn is_whole_scope(scenario: &Scenario, region: &str) -> bool {
    let scope = &scenario.scope;
    scope.region == region && scope.cluster.is_empty() && scope.zone.is_empty()
}

fn find_capacity_problem(
    region: &str,
    capacity: Option<&RegionCapacity>,
    rps: f64,
    excess: f64,
) -> Option<PredictedProblem> {
    if region.is_empty() {
        return None;
    }
    if capacity.is_some_and(|it| it.is_failing) {
        let text = format!("{region} fails requests or hangs");
        return Some(build_problem(PredictionCause::Failing, region, text, true));
    }
    let Some(capacity_rps) = capacity.and_then(|it| it.capacity_rps) else {
        let peak = capacity.map_or(0.0, |it| it.peak_rps);
        let text =
            format!("{region} would get {rps:.0}/s; its capacity is unknown, and its measured peak is {peak:.0}/s");
        let is_unproven = rps > peak * UNPROVEN_FACTOR && rps - peak >= NOTABLE_RPS;
        return is_unproven.then(|| build_problem(PredictionCause::Unproven, region, text, false));
    };
    let text =
        format!("{region} would get {rps:.0}/s but can serve {capacity_rps:.0}/s, and the rest fits nowhere else");
    (excess > capacity_rps * EXCESS_FRACTION_MIN)
        .then(|| build_problem(PredictionCause::Overloaded, region, text, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_differences_and_a_recent_failback_are_no_unreported_clients() {
        for (inbound_rps, [in_eu, in_us], expected) in [
            (4.0, [2.5, 0.0], false),
            (40.0, [10.0, 30.0], false),
            (40.0, [10.0, 0.0], true),
        ] {
            let forecast = ServiceForecast {
                current_rps: [("eu".to_owned(), in_eu), ("us".to_owned(), in_us)].into(),
                ..ServiceForecast::default()
            };
            let capacity = RegionCapacity {
                region: "eu".to_owned(),
                inbound_rps,
                ..RegionCapacity::default()
            };
            let service = ServiceForecasts::new([("eu", &forecast)].into());
            assert_eq!(
                service.has_unreported_clients(&capacity),
                expected,
                "{inbound_rps} {in_eu} {in_us}"
            );
        }
    }
}
