//! The registered services with the status of their checks. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    consul::CheckStatus,
    model::{EndpointState, Timestamp},
};
use serde::{Deserialize, Serialize};

use super::{
    check::CheckDefinition,
    error::{ApiError, ApiResult},
    registration::Registration,
};
use crate::{config::RegisteredService, reload::CheckedStates};

/// For all services of a workload.
const CHECKS_MAX: usize = 64;
/// As in Consul.
const OUTPUT_CHARACTERS_MAX: usize = 4096;

/// A check and its last result. Times count from the start of the proxy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CheckState {
    pub(super) definition: CheckDefinition,
    pub(super) status: CheckStatus,
    pub(super) output: String,
    /// When the TTL expires or the next probe starts.
    #[serde(skip)]
    due: Option<Timestamp>,
    #[serde(skip)]
    changed_at: Timestamp,
    /// Consecutive results that differ from the status.
    #[serde(skip)]
    streak: u32,
}

impl CheckState {
    pub(super) fn new(definition: CheckDefinition, now: Timestamp) -> Self {
        Self {
            status: definition.initial,
            definition,
            output: String::new(),
            due: None,
            changed_at: now,
            streak: 0,
        }
    }

    pub(super) fn record(&mut self, status: CheckStatus, output: &str, now: Timestamp) {
        let needed = match status {
            _ if self.definition.probe.is_none() => 1,
            CheckStatus::Critical => self.definition.failures_min,
            CheckStatus::Passing | CheckStatus::Warning => self.definition.successes_min,
        };
        self.streak = if status == self.status { 0 } else { self.streak + 1 };
        if self.streak >= needed {
            (self.status, self.changed_at, self.streak) = (status, now, 0);
        }
        self.output = output.chars().take(OUTPUT_CHARACTERS_MAX).collect();
        self.due = Some(now.plus(self.definition.interval));
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct AgentService {
    pub(super) registration: Registration,
    pub(super) checks: Vec<CheckState>,
    /// The reason, while the service is in maintenance.
    pub(super) maintenance: Option<String>,
}

/// What registering a service again does with the checks that it does not list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum UnlistedChecks {
    Keep,
    Remove,
}

/// The services by ID.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ServiceTable {
    pub(super) services: BTreeMap<String, AgentService>,
}

impl ServiceTable {
    /// Replaces the services with the same ID or name, and returns them. Under the same ID, maintenance and the status
    /// of checks are kept.
    pub(super) fn insert(
        &mut self,
        registration: Registration,
        checks: Vec<CheckDefinition>,
        unlisted: UnlistedChecks,
        now: Timestamp,
    ) -> Self {
        let id = registration.metadata.id.clone();
        let all = std::mem::take(&mut self.services).into_iter();
        let (replaced, kept): (BTreeMap<String, AgentService>, BTreeMap<String, AgentService>) =
            all.partition(|(other, service)| *other == id || service.registration.name == registration.name);
        let before = replaced.get(&id);
        let mut old = before.map(|it| it.checks.clone()).unwrap_or_default();
        let mut states = Vec::new();
        for definition in checks {
            let at = old.iter().position(|check| check.definition.id == definition.id);
            states.push(match at.map(|at| old.remove(at)) {
                Some(same) if same.definition == definition => same,
                Some(CheckState { status, output, .. }) => CheckState {
                    status,
                    output,
                    ..CheckState::new(definition, now)
                },
                None => CheckState::new(definition, now),
            });
        }
        if unlisted == UnlistedChecks::Keep {
            states.extend(old);
        }
        let service = AgentService {
            registration,
            checks: states,
            maintenance: before.and_then(|it| it.maintenance.clone()),
        };
        self.services = kept;
        self.services.insert(id, service);
        Self { services: replaced }
    }

    pub(super) fn validate_checks(&self) -> ApiResult<()> {
        let mut ids = BTreeSet::new();
        for check in self.checks() {
            if !ids.insert(&check.definition.id) {
                return Err(ApiError::invalid(
                    "CheckID",
                    format!("{:?} is used twice", check.definition.id),
                ));
            }
        }
        match ids.len() > CHECKS_MAX {
            true => Err(ApiError::invalid(
                "Checks",
                format!("a workload may have at most {CHECKS_MAX}"),
            )),
            false => Ok(()),
        }
    }

    pub(super) fn checks(&self) -> impl Iterator<Item = &CheckState> {
        self.services.values().flat_map(|service| &service.checks)
    }

    pub(super) fn service_mut(&mut self, id: &str) -> ApiResult<&mut AgentService> {
        self.services
            .get_mut(id)
            .ok_or_else(|| ApiError::NotFound("service", id.to_owned()))
    }

    pub(super) fn check_mut(&mut self, id: &str) -> ApiResult<&mut CheckState> {
        let mut checks = self.services.values_mut().flat_map(|service| &mut service.checks);
        checks
            .find(|check| check.definition.id == id)
            .ok_or_else(|| ApiError::NotFound("check", id.to_owned()))
    }

    pub(super) fn remove_check(&mut self, id: &str) {
        for service in self.services.values_mut() {
            service.checks.retain(|check| check.definition.id != id);
        }
    }

    pub(super) fn registered_services(&self) -> Vec<RegisteredService> {
        self.services
            .values()
            .map(|service| service.registration.to_service())
            .collect()
    }

    pub(super) fn checked_states(&self) -> CheckedStates {
        let state = |service: &AgentService| match service.checks.iter().map(|check| check.status).max() {
            _ if service.maintenance.is_some() => EndpointState::Maintenance,
            None | Some(CheckStatus::Passing) => EndpointState::Ready,
            Some(CheckStatus::Warning) => EndpointState::Serving,
            Some(CheckStatus::Critical) => EndpointState::Unhealthy,
        };
        self.services
            .values()
            .map(|service| (service.registration.name.clone(), state(service)))
            .collect()
    }

    /// Expires TTLs, and returns the probes to start.
    pub(super) fn advance(&mut self, now: Timestamp) -> Vec<CheckDefinition> {
        let mut probes = Vec::new();
        for check in self.services.values_mut().flat_map(|service| &mut service.checks) {
            let next = now.plus(check.definition.interval);
            if check.definition.probe.is_none() {
                if *check.due.get_or_insert(next) <= now {
                    check.record(CheckStatus::Critical, "TTL expired", now);
                }
            } else if check.due.is_none_or(|due| due <= now) {
                check.due = Some(next.plus(check.definition.timeout));
                probes.push(check.definition.clone());
            }
        }
        probes
    }

    /// The ID of a service that has been critical for its `DeregisterCriticalServiceAfter`.
    pub(super) fn find_expired(&self, now: Timestamp) -> Option<String> {
        let is_expired = |check: &CheckState| {
            let limit = check.definition.deregister_after;
            check.status == CheckStatus::Critical && limit.is_some_and(|limit| now.since(check.changed_at) >= limit)
        };
        let found = self
            .services
            .iter()
            .find(|(_, service)| service.checks.iter().any(is_expired));
        found.map(|(id, _)| id.clone())
    }
}
