//! Assesses a service by what its clients experience. Commands, events, alerts and the dashboard all show this one
//! assessment; `docs/design/operations.md` lists its thresholds. Deterministic, no I/O.

mod assess;
mod evidence;
mod findings;
mod setup;
#[cfg(test)]
mod tests;

use proto::admin::v1 as pb;

pub use assess::assess_service;
pub use evidence::{QUIET_REQUESTS_MAX, RegionEvidence, ServiceEvidence, SingleActiveEvidence};
pub use findings::{has_failing_share, is_failing, is_hanging};
pub use setup::{find_misconfiguration, is_zero_weight_backend};

/// The values of `ServiceHealth.state`.
pub mod state {
    pub const FAILING: &str = "failing";
    pub const DEGRADED: &str = "degraded";
    pub const HEALTHY: &str = "healthy";
    pub const NO_DATA: &str = "no-data";
}

/// The kinds of the events about a service's health, besides each [`Mitigation`].
pub mod event {
    pub use super::state::{DEGRADED, FAILING};

    pub const FAILBACK: &str = "failback";
    pub const RECOVERED: &str = "recovered";
    /// The service was removed while it had a problem.
    pub const REMOVED: &str = "removed";
    /// The service was removed while its clients failed. They probably still do, but are no longer measured.
    pub const REMOVED_FAILING: &str = "removed-failing";
}

/// What is wrong with a service in one region, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemCause {
    MultipleActive,
    NoEndpoints,
    Unreachable,
    Hanging,
    Errors,
    Denied,
    RateLimited,
    Overloaded,
    Slow,
    Misconfigured,
    Evacuated,
}

impl ProblemCause {
    /// The value of `HealthProblem.cause`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::MultipleActive => "multiple-active",
            Self::NoEndpoints => "no-endpoints",
            Self::Unreachable => "unreachable",
            Self::Hanging => "hanging",
            Self::Errors => "errors",
            Self::Denied => "denied",
            Self::RateLimited => "rate-limited",
            Self::Overloaded => "overloaded",
            Self::Slow => "slow",
            Self::Misconfigured => "misconfigured",
            Self::Evacuated => "evacuated",
        }
    }
}

/// What proxies do about a problem, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mitigation {
    /// They avoid endpoints or gateways, and no other region replaces them.
    Ejection,
    /// They send the excess elsewhere.
    Spill,
    /// They have moved the traffic.
    Failover,
}

impl Mitigation {
    /// The value of `HealthProblem.mitigation`, which is also the kind of its event.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ejection => "ejection",
            Self::Spill => "spill",
            Self::Failover => "failover",
        }
    }
}

/// Formats a problem as `hanging in eu: ...`.
#[must_use]
pub fn describe_problem(problem: &pb::HealthProblem) -> String {
    format!("{} in {}: {}", problem.cause, problem.region, problem.text)
}

/// Whether a service has neither endpoints nor requests, like one that is scaled to zero. That is no incident.
#[must_use]
pub fn is_dormant(service: &pb::ServiceHealth) -> bool {
    let lacks_endpoints = |problem: &pb::HealthProblem| problem.cause == ProblemCause::NoEndpoints.as_str();
    // Each region that has endpoints or requests is listed.
    service.regions.is_empty() && service.problems.iter().any(lacks_endpoints)
}

/// Sorts services worst first. Equal ones keep their order.
pub fn sort_worst_first(services: &mut [pb::ServiceHealth]) {
    let order = [state::FAILING, state::DEGRADED, state::HEALTHY];
    let rank = |service: &pb::ServiceHealth| order.iter().take_while(|state| **state != service.state).count();
    let success = |service: &pb::ServiceHealth| service.success_percent.unwrap_or(100.0);
    services.sort_by(|a, b| rank(a).cmp(&rank(b)).then(success(a).total_cmp(&success(b))));
}
