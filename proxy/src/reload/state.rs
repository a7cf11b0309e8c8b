//! Tracks the current configuration and the last one that the registry accepted. Deterministic, no I/O.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use mesh::{
    consul::service_state_label,
    model::{EndpointState, ServiceName, active_term_label},
    net::own_address::OwnAddress,
};

use super::claim::ActiveClaim;
use crate::{
    agent::{
        probe::{CheckResult, CheckResults},
        register::{self, LocalState},
    },
    config::{Config, LocalService},
    inbound::{BlockedServices, ServiceBlock},
};

/// The registry's response to the latest configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RegistrationStatus {
    Pending,
    /// The registry has the workload's current services.
    Accepted,
    /// Rejected, with the reason.
    Refused(String),
}

/// The state of each service that follows from the checks registered through Consul's API.
pub(crate) type CheckedStates = BTreeMap<ServiceName, EndpointState>;

pub(super) struct ReloadState {
    pub(super) current: Arc<Config>,
    /// The last configuration that the registry accepted, used for rollback.
    accepted: Option<Arc<Config>>,
    pub(super) local: LocalState,
    pub(super) results: CheckResults,
    pub(super) checked: CheckedStates,
    /// By single-active service.
    pub(super) claims: BTreeMap<ServiceName, ActiveClaim>,
    /// `None` in a pod, whose address never changes.
    pub(super) address: Option<OwnAddress>,
    /// By `CaptureDirection`.
    pub(super) lost_capture: [bool; 2],
}

impl ReloadState {
    pub(super) fn new(config: Config) -> Self {
        Self {
            current: Arc::new(config),
            accepted: None,
            local: LocalState::default(),
            results: CheckResults::new(),
            checked: CheckedStates::new(),
            claims: BTreeMap::new(),
            address: None,
            lost_capture: [false; 2],
        }
    }

    pub(super) fn is_address_lost(&self) -> bool {
        self.address.is_some_and(|address| address.is_lost)
    }

    pub(super) fn registered_address(&self) -> IpAddr {
        let address = self.address.map(|own| own.ip).or(self.current.workload.address);
        address.unwrap_or(self.current.inbound.listen.ip())
    }

    /// A service that the workload does not register fails, as when its pod has lost a role label.
    pub(super) fn check_result(&self, name: &ServiceName) -> CheckResult {
        let is_withdrawn = self.checked.get(name).is_some_and(|it| *it > EndpointState::Serving);
        match is_withdrawn || self.current.all_services().all(|it| it.name != *name) {
            true => CheckResult::Failing,
            false => self.results.get(name).copied().unwrap_or_default(),
        }
    }

    /// The services that fail the proxy's own checks. As with kube-proxy, a pod's readiness refuses no connection.
    pub(super) fn failing_services(&self) -> BlockedServices {
        let is_failing = |it: &&LocalService| {
            let result = self.results.get(&it.name).copied().unwrap_or_default();
            result < CheckResult::Unknown && !it.publishes_not_ready && it.health.reported.is_none()
        };
        let failing = self.current.all_services().filter(is_failing);
        failing.map(|it| (it.name.clone(), ServiceBlock::Failing)).collect()
    }

    pub(super) fn term_labels(&self) -> Vec<(String, String)> {
        let claimed = self.claims.iter().filter(|(_, claim)| claim.term > 0);
        claimed
            .map(|(name, claim)| (active_term_label(name), claim.term.to_string()))
            .collect()
    }

    /// The worst state of all services.
    pub(super) fn endpoint_state(&self) -> EndpointState {
        match register::derive_endpoint_state(self.local, self.current.live_pod.readiness) {
            EndpointState::Draining => EndpointState::Draining,
            _ if self.is_address_lost() => EndpointState::Unhealthy,
            own => self.checked.values().copied().fold(own, Ord::max),
        }
    }

    /// The labels of the services that get requests although the workload is not ready.
    pub(super) fn service_state_labels(&self) -> BTreeMap<String, String> {
        let label = |service: &LocalService| {
            let local = LocalState {
                is_healthy: self.local.is_healthy
                    || service.publishes_not_ready
                    || self.results.get(&service.name) == Some(&CheckResult::Passing),
                ..self.local
            };
            let status = match (
                register::derive_endpoint_state(local, self.current.live_pod.readiness),
                self.checked.get(&service.name),
            ) {
                (EndpointState::Ready, None | Some(EndpointState::Ready)) => "passing",
                (EndpointState::Ready, Some(EndpointState::Serving)) => "warning",
                (EndpointState::Ready, Some(EndpointState::Unhealthy)) if service.publishes_not_ready => "warning",
                _ => return None,
            };
            Some((service_state_label(&service.name), status.to_owned()))
        };
        let is_needed = self.endpoint_state() != EndpointState::Ready && !self.is_address_lost();
        self.current
            .all_services()
            .filter(|_| is_needed)
            .filter_map(label)
            .collect()
    }

    /// Makes `next` the current configuration. If the workload is registered and its registration is unchanged, this
    /// counts as accepted at once, since the registry will send no response.
    pub(super) fn apply(&mut self, next: Config, is_attached: bool) -> RegistrationStatus {
        self.current = Arc::new(next);
        if let Some(accepted) = &mut self.accepted
            && register::has_same_registration(accepted, &self.current)
        {
            *accepted = Arc::clone(&self.current);
            if is_attached {
                return RegistrationStatus::Accepted;
            }
        }
        RegistrationStatus::Pending
    }

    /// Handles a successful registration, which confirms either the first configuration or one that the registry had
    /// already accepted.
    pub(super) fn on_attached(&mut self, is_pending: bool) -> Option<RegistrationStatus> {
        let is_known = match &self.accepted {
            None => true,
            Some(accepted) => is_pending && Arc::ptr_eq(accepted, &self.current),
        };
        is_known.then(|| self.on_registry_response(None))
    }

    /// Applies the registry's response, rolling back to the last accepted configuration on a rejection.
    pub(super) fn on_registry_response(&mut self, refusal: Option<String>) -> RegistrationStatus {
        let Some(reason) = refusal else {
            self.accepted = Some(Arc::clone(&self.current));
            return RegistrationStatus::Accepted;
        };
        if let Some(accepted) = &mut self.accepted {
            if self.current.live_pod.readiness.is_some() {
                *accepted = Arc::new(keep_withdrawals(accepted, &self.current));
            }
            self.current = Arc::clone(accepted);
        }
        RegistrationStatus::Refused(reason)
    }

    /// The services to serve. Old ones are kept until the registry accepts the change, because clients still route to
    /// them. For a pod that follows its EndpointSlices, `service_selector` keeps them for a fixed time instead.
    pub(super) fn services(&self) -> Vec<LocalService> {
        let mut services: Vec<_> = self.current.all_services().cloned().collect();
        let accepted = self
            .accepted
            .iter()
            .filter(|_| self.current.live_pod.readiness.is_none());
        for old in accepted.flat_map(|accepted| accepted.all_services()) {
            if !services.iter().any(|new| new.is_same_port(old)) {
                services.push(old.clone());
            }
        }
        services
    }
}

/// The accepted configuration with the parts of a rejected one that cannot have caused the rejection: the pod's
/// readiness, and the removal of services. A pod must leave a Service even if it cannot join another.
fn keep_withdrawals(accepted: &Config, rejected: &Config) -> Config {
    let mut kept = accepted.clone();
    kept.live_pod.readiness = rejected.live_pod.readiness;
    kept.live_pod.unregistered.clone_from(&rejected.live_pod.unregistered);
    kept.selected.clear();
    for service in &rejected.selected {
        match accepted.selected.iter().find(|old| old.is_same_port(service)) {
            Some(old) => kept.selected.push(LocalService {
                app: service.app,
                health: service.health.clone(),
                ..old.clone()
            }),
            None => kept.live_pod.unregistered.push(service.clone()),
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::live_pod::PodReadiness;

    fn config_with_service(name: &str, app: u16) -> Config {
        let text = format!(
            "region = 'eu'\ncluster = 'eu'\nregistry = ['127.0.0.1:1']\ndata_dir = '/tmp/x'\n\
             [workload]\nid = 'cart-1'\nnamespace = 'shop'\naddress = '10.0.0.5'\n\
             [[service]]\nname = '{name}'\nport = 80\napp = '127.0.0.1:{app}'\n"
        );
        Config::parse(&text).unwrap()
    }

    fn list_served_ports(state: &ReloadState) -> Vec<String> {
        let services = state.services();
        let each = services
            .iter()
            .map(|service| format!("{} {}", service.name.name(), service.app.port()));
        each.collect()
    }

    #[test]
    fn rejected_config_rolls_back_to_last_accepted() {
        let mut state = ReloadState::new(config_with_service("cart", 1));
        assert_eq!(state.on_registry_response(None), RegistrationStatus::Accepted);
        // The application's address is not part of the registration.
        assert_eq!(
            state.apply(config_with_service("cart", 2), true),
            RegistrationStatus::Accepted
        );

        assert_eq!(
            state.apply(config_with_service("api", 2), true),
            RegistrationStatus::Pending
        );
        assert_eq!(
            list_served_ports(&state),
            ["api 2", "cart 2"],
            "clients still route to the old service"
        );
        assert_eq!(
            state.on_attached(true),
            None,
            "the attach may be for the old configuration"
        );
        let refused = RegistrationStatus::Refused("taken".to_owned());
        assert_eq!(state.on_registry_response(Some("taken".to_owned())), refused);
        assert_eq!(list_served_ports(&state), ["cart 2"]);
        assert_eq!(
            state.on_attached(false),
            None,
            "the rejection has not been reported yet"
        );

        // The operator reverts the file.
        assert_eq!(
            state.apply(config_with_service("cart", 2), false),
            RegistrationStatus::Pending
        );
        assert_eq!(state.on_attached(true), Some(RegistrationStatus::Accepted));
        assert_eq!(
            state.apply(config_with_service("cart", 2), true),
            RegistrationStatus::Accepted
        );

        // The registry may accept the same configuration on a later attempt.
        assert_eq!(
            state.apply(config_with_service("api", 2), true),
            RegistrationStatus::Pending
        );
        assert_eq!(state.on_registry_response(None), RegistrationStatus::Accepted);
        assert_eq!(list_served_ports(&state), ["api 2"]);
    }

    #[test]
    fn pod_leaves_a_service_although_joining_another_is_rejected() {
        let pod_in = |names: &[&str], readiness| {
            let mut config = config_with_service("cart", 1);
            config.services.clear();
            let services = names.iter().flat_map(|name| config_with_service(name, 1).services);
            (config.selected, config.live_pod.readiness) = (services.collect(), Some(readiness));
            config
        };
        let mut state = ReloadState::new(pod_in(&["all", "primary"], PodReadiness::Ready));
        state.local.is_healthy = true;
        state.on_registry_response(None);
        state.apply(pod_in(&["all", "replica"], PodReadiness::NotReady), true);
        assert_eq!(list_served_ports(&state), ["all 1", "replica 1"]);
        state.on_registry_response(Some("quota".to_owned()));
        assert_eq!(list_served_ports(&state), ["all 1"]);
        assert_eq!(state.endpoint_state(), EndpointState::Unhealthy);
    }

    #[test]
    fn no_rollback_before_first_acceptance() {
        let mut state = ReloadState::new(config_with_service("cart", 1));
        state.on_registry_response(Some("not granted".to_owned()));
        assert_eq!(
            state.apply(config_with_service("api", 1), false),
            RegistrationStatus::Pending
        );
        state.on_registry_response(Some("not granted".to_owned()));
        assert_eq!(list_served_ports(&state), ["api 1"]);
        assert_eq!(
            state.on_attached(false),
            Some(RegistrationStatus::Accepted),
            "granted meanwhile"
        );
    }
}
