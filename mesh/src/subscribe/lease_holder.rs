//! The workload or gateway definition that is registered under a lease. Deterministic, no I/O.

use proto::registry::v1::{self as pb, agent_message::Kind};

/// The workload or gateway that holds a lease. Its `state` is the initial endpoint state.
#[derive(Clone, Debug, PartialEq)]
pub enum LeaseHolder {
    /// A proxy with its application.
    Workload(pb::Workload),
    /// An east-west gateway.
    Gateway(pb::Gateway),
}

impl LeaseHolder {
    pub(super) fn state(&self) -> pb::EndpointState {
        match self {
            Self::Workload(workload) => workload.state(),
            Self::Gateway(gateway) => gateway.state(),
        }
    }

    pub(super) fn set_state(&mut self, state: pb::EndpointState) {
        match self {
            Self::Workload(workload) => workload.set_state(state),
            Self::Gateway(gateway) => gateway.set_state(state),
        }
    }

    pub(super) fn with_state(&self, state: pb::EndpointState) -> Self {
        let mut holder = self.clone();
        holder.set_state(state);
        holder
    }

    /// Names of the services that a workload serves.
    pub(super) fn services(&self) -> impl Iterator<Item = String> + '_ {
        let services = match self {
            Self::Workload(workload) => workload.services.as_slice(),
            Self::Gateway(_) => &[],
        };
        services.iter().map(|service| service.name.clone())
    }

    pub(super) fn into_message(self) -> Kind {
        match self {
            Self::Workload(workload) => Kind::Attach(workload),
            Self::Gateway(gateway) => Kind::Gateway(gateway),
        }
    }
}

/// Returns the smallest message that brings the registry from the definition `sent` to the new one.
pub(super) fn build_update_message(sent: &LeaseHolder, desired: &LeaseHolder) -> Kind {
    let state = desired.state();
    if sent.with_state(state) == *desired {
        Kind::State(pb::StateChange { state: state.into() })
    } else {
        desired.clone().into_message()
    }
}
