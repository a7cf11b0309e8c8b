//! Maintenance mode, which takes a workload out of service across restarts until an operator ends it.
//! Deterministic, no I/O.

use mesh::{
    consul::service_state_label,
    model::{EndpointState, ServiceName, WorkloadId},
};

use super::{BatchTransaction, CommandResult, not_found_error};
use crate::store::catalog::{CommandReply, SERVICE_STATES_LEVEL, WorkloadLease};

impl BatchTransaction<'_> {
    pub(super) fn set_maintenance(&mut self, id: &WorkloadId, begins: bool) -> CommandResult {
        let region = self.own_region()?;
        let hold = self.state.workloads.get(id).cloned();
        let since = self.state.maintenance.get(id).copied();
        if hold.is_none() && (begins || since.is_none()) {
            return Err(not_found_error("workload", id));
        }
        self.put_maintenance(id, begins.then(|| since.unwrap_or(self.at)));
        if let Some(hold) = hold {
            self.put_endpoints(&region, &hold.lease, hold.unverified);
        }
        Ok(CommandReply::Done)
    }

    /// The published endpoint state: maintenance overrides the state that the workload reports.
    pub(super) fn effective_state(&self, lease: &WorkloadLease, service: &ServiceName) -> EndpointState {
        let is_ready_alone =
            || self.state.level() >= SERVICE_STATES_LEVEL && lease.labels.get(&service_state_label(service)).is_some();
        match self.state.is_in_maintenance(&lease.id) {
            true => EndpointState::Maintenance,
            false if !matches!(lease.state, EndpointState::Ready | EndpointState::Draining) && is_ready_alone() => {
                EndpointState::Ready
            }
            false => lease.state,
        }
    }
}
