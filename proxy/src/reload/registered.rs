//! Applies the services that the application registers through Consul's API, and the result of their checks.

use futures_util::FutureExt;

use super::{CheckedStates, LiveConfig};
use crate::config::{Config, RegisteredService};

impl LiveConfig {
    /// Changes both in one commit, so that a new service is not ready before its checks pass.
    pub(crate) fn set_registered_services(&self, services: Vec<RegisteredService>, checked: CheckedStates) {
        self.update(|state| {
            (state.current.registered != services).then(|| {
                let mut next = Config::clone(&state.current);
                (next.registered, state.checked) = (services, checked.clone());
                state.apply(next, self.targets.attachment.is_attached())
            })
        });
        self.set_checked_state(checked);
    }

    pub(crate) fn set_checked_state(&self, checked: CheckedStates) {
        let mut state = self.state.lock();
        if state.checked != checked {
            self.change_health(&mut state, |state| state.checked = checked);
        }
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.targets.attachment.is_attached()
    }

    /// Why the registry refuses the whole workload, if it does.
    pub(crate) fn lease_rejection(&self) -> Option<String> {
        let rejection = self.targets.attachment.wait_for_rejection().now_or_never();
        rejection.flatten().filter(|_| !self.is_attached())
    }
}
