//! Applies the services that the application registers through Consul's API, and the result of their checks.

use futures_util::FutureExt;
use mesh::model::EndpointState;
use tracing::info;

use super::LiveConfig;
use crate::config::{Config, RegisteredService};

impl LiveConfig {
    /// Changes both in one commit, so that a new service is not ready before its checks pass.
    pub(crate) fn set_registered_services(&self, services: Vec<RegisteredService>, checked: EndpointState) {
        self.update(|state| {
            (state.current.registered != services).then(|| {
                let mut next = Config::clone(&state.current);
                (next.registered, state.checked) = (services, checked);
                state.apply(next, self.parts.attachment.is_attached())
            })
        });
        self.set_checked_state(checked);
    }

    pub(crate) fn set_checked_state(&self, checked: EndpointState) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.checked, checked) != checked {
            self.parts.attachment.set_state(state.endpoint_state());
            info!(state = %state.endpoint_state(), "workload");
        }
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.parts.attachment.is_attached()
    }

    /// Why the registry refuses the whole workload, if it does.
    pub(crate) fn lease_rejection(&self) -> Option<String> {
        let rejection = self.parts.attachment.wait_for_rejection().now_or_never();
        rejection.flatten().filter(|_| !self.is_attached())
    }
}
