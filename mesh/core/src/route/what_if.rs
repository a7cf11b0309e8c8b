//! Predicts where traffic would go if some endpoints were down or evacuated. Deterministic, no I/O.
//!
//! Each region plans the routes of its own clients with [`forecast_region`], because only it has their policies and
//! observations. The destinations say whether they would admit those clients. [`combine_forecasts`] then applies
//! capacity to the demand of all regions.

mod access;
mod combine;
mod drills;
mod faults;
mod forecast;
mod members;
mod placement;
mod promotion;
mod routes;
mod spillover;
#[cfg(test)]
mod tests;

use proto::admin::v1::{EndpointScope, PredictedProblem, Prediction, ServicePrediction, WhatIfRequest};

pub use self::{
    access::{AccessCheck, add_denials, evaluate_access, may_call},
    combine::combine_forecasts,
    faults::ObservedFaults,
    forecast::{ClientDemand, ForecastInputs, forecast_region, forecast_with_ingresses},
    routes::IngressRoutes,
};
#[doc(hidden)]
pub use self::{
    drills::add_failed_drills,
    members::{add_member_problems, is_member},
};
use super::scope_contains;
use crate::{codes::PredictionCause, model::Endpoint};

/// The values of `PredictedProblem::cause` that a peer may send.
pub const PROBLEM_CAUSES: [&str; 9] = [
    PredictionCause::NoEndpoint.code(),
    PredictionCause::NotExported.code(),
    PredictionCause::Unreachable.code(),
    PredictionCause::Residency.code(),
    PredictionCause::Denied.code(),
    PredictionCause::Overloaded.code(),
    PredictionCause::Failing.code(),
    PredictionCause::Partial.code(),
    PredictionCause::Unproven.code(),
];

/// Starts the text of a problem that exists without the scenario.
const EXISTING_PREFIX: &str = "already the case: ";

/// Smaller shares and rates are rounding errors.
const TOLERANCE: f64 = 1e-6;

/// The failure or drill to predict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    pub scope: EndpointScope,
    /// The share of the scope's traffic that a drill moves, 1 to 100. `None` if the scope is down.
    pub evacuated_percent: Option<u8>,
}

impl Scenario {
    #[must_use]
    pub fn from_request(request: &WhatIfRequest) -> Self {
        let percent = u8::try_from(request.percent.min(100)).ok();
        Self {
            scope: request.scope.clone().unwrap_or_default(),
            evacuated_percent: percent.filter(|percent| *percent > 0),
        }
    }

    fn contains(&self, endpoint: &Endpoint) -> bool {
        scope_contains(&self.scope, endpoint)
    }

    /// Whether the endpoint should get no traffic at all.
    fn removes(&self, endpoint: &Endpoint) -> bool {
        self.evacuated_percent.is_none_or(|percent| percent == 100) && self.contains(endpoint)
    }
}

/// Names a scope, such as "eu" or "pay.shop in zone a of eu".
#[must_use]
pub fn describe_scope(scope: &EndpointScope) -> String {
    let mut text = scope.region.clone();
    for (kind, name) in [("cluster", &scope.cluster), ("zone", &scope.zone)] {
        if !name.is_empty() {
            text = format!("{kind} {name} of {text}");
        }
    }
    match scope.service.as_str() {
        "" => text,
        service => format!("{service} in {text}"),
    }
}

/// Whether a FailoverPolicy keeps the service on the endpoints that a drill evacuates, for all clients that cannot move.
/// An egress gateway needs no policy for that.
#[must_use]
pub fn is_pinned(service: &ServicePrediction) -> bool {
    let is_policy =
        |it: &PredictedProblem| it.cause == PredictionCause::Residency && !it.text.starts_with(EXISTING_PREFIX);
    let is_stuck = |it: &PredictedProblem| it.blocks && it.cause != PredictionCause::Overloaded;
    service.problems.iter().any(is_policy) && !service.problems.iter().any(is_stuck)
}

/// Whether some clients of the service have no endpoint even without the scenario. That blocks no drill or evacuation,
/// since neither can make it worse.
#[must_use]
pub fn is_already_unserved(service: &ServicePrediction) -> bool {
    let mut problems = service.problems.iter();
    problems.any(|problem| match PredictionCause::from_code(&problem.cause) {
        PredictionCause::NoEndpoint | PredictionCause::NotExported | PredictionCause::Unreachable => !problem.blocks,
        PredictionCause::Residency => problem.text.starts_with(EXISTING_PREFIX),
        _ => false,
    })
}

/// Whether a rule or a policy keeps some requests from failing over, although other endpoints exist.
#[must_use]
pub fn is_caused_by_rule(problem: &PredictedProblem) -> bool {
    !problem.rule.is_empty() || problem.cause == PredictionCause::Denied && problem.blocks
}

/// The names of the services for which [`is_pinned`] holds.
#[must_use]
pub fn list_pinned(prediction: Option<&Prediction>) -> Vec<&str> {
    let services = prediction.into_iter().flat_map(|prediction| &prediction.services);
    services.filter(|it| is_pinned(it)).map(|it| &*it.service).collect()
}

fn build_problem(cause: PredictionCause, region: &str, text: String, blocks: bool) -> PredictedProblem {
    PredictedProblem {
        cause: cause.into(),
        region: region.to_owned(),
        text,
        blocks,
        rule: String::new(),
    }
}

/// Keeps one problem of each cause and region, preferring one that blocks, and then one that names a rule.
fn add_problem(problems: &mut Vec<PredictedProblem>, new: PredictedProblem) {
    let is_same = |known: &&mut PredictedProblem| known.cause == new.cause && known.region == new.region;
    let rank = |it: &PredictedProblem| (it.blocks, !it.rule.is_empty());
    match problems.iter_mut().find(is_same) {
        Some(known) if rank(&new) > rank(known) => *known = new,
        Some(_) => {}
        None => problems.push(new),
    }
}
