//! The endpoints and gateways that a region's clients cannot use right now. Deterministic, no I/O.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    model::{EndpointId, GatewayId},
    route::{
        DegradedCause, HealthObservations, HealthState,
        eject::FailureKind,
        report::{EndpointCondition, decode_health_report},
    },
};

/// Faults by endpoint or gateway ID. One proxy's report counts for all clients of its region.
#[derive(Clone, Debug, Default)]
pub struct ObservedFaults(BTreeMap<String, FailureKind>);

impl ObservedFaults {
    /// Adds a proxy's health report. Slow endpoints still serve, and so do those that keep their traffic.
    pub fn add_report(&mut self, entries: impl IntoIterator<Item = String>) {
        for (id, condition) in decode_health_report(entries) {
            let fault = match condition {
                None | Some(EndpointCondition::StandbyUnreachable) => FailureKind::Connect,
                Some(EndpointCondition::Ejected(fault)) => fault,
                Some(EndpointCondition::Diverted(DegradedCause::Errors)) => FailureKind::ErrorRate,
                Some(EndpointCondition::Diverted(DegradedCause::Stalled)) => FailureKind::Stalled,
                Some(_) => continue,
            };
            self.0.entry(id).or_insert(fault);
        }
    }

    pub fn add_unreachable_gateway(&mut self, id: &GatewayId) {
        self.0.insert(id.to_string(), FailureKind::Connect);
    }

    pub fn add_failing_endpoint(&mut self, id: &EndpointId) {
        self.0.entry(id.to_string()).or_insert(FailureKind::ErrorRate);
    }

    pub(super) fn of_endpoint(&self, id: &EndpointId) -> Option<FailureKind> {
        self.0.get(id.as_str()).copied()
    }
}

/// Whether requests do not reach the application at all.
pub(super) fn is_connection_fault(fault: FailureKind) -> bool {
    matches!(fault, FailureKind::Connect | FailureKind::Lost)
}

pub(super) fn health_state(fault: Option<FailureKind>) -> HealthState {
    let left = Duration::ZERO;
    fault.map_or(HealthState::Up, |fault| HealthState::Out { left, fault })
}

impl HealthObservations for ObservedFaults {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        health_state(self.of_endpoint(id))
    }

    fn gateway(&self, id: &GatewayId) -> HealthState {
        health_state(self.0.get(id.as_str()).copied())
    }
}
