//! Live configuration reload. Applies the values that can change at run time to the running components; the rest need a
//! restart. If the registry rejects the new services, the previous configuration is restored.

mod claim;
pub(crate) mod pod_state;
mod registered;
pub(crate) mod service_selector;
mod single_active;
mod state;

use std::{future::pending, net::IpAddr, sync::Arc};

use mesh::{
    model::{LABELS_MAX, Labels, ServiceName},
    net::own_address::{AddressMonitor, CAPTURE_LOST_LABEL, OwnAddress},
    subscribe::{LeaseAttachment, LeaseHolder, ViewReader},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tracing::info;

pub(crate) use self::state::CheckedStates;
use self::{
    pod_state::ReportedPod,
    state::{RegistrationStatus, ReloadState},
};
use crate::{
    agent::{
        capture::CaptureDirection,
        probe::CheckResults,
        register::{self, LocalState},
    },
    config::{Config, LocalService, live_pod::LivePod},
    inbound::InboundProxy,
    outbound::OutboundProxy,
    telemetry::ProxyTelemetry,
};

/// The keys and tables that can change at run time. Must match [`merge_reloadable_values`].
const LIVE_KEYS: [&str; 9] = [
    "drain",
    "outbound.outside",
    "outbound.request_timeout",
    "outbound.tries_max",
    "outbound.tunnel_idle",
    "service",
    "telemetry.access_log",
    "workload.capacity_rps",
    "workload.weight",
];

/// Whether a key can change without a restart. `key` is written as in error messages: `service[0].health.path`.
#[must_use]
pub fn is_live(key: &str) -> bool {
    let mut rests = LIVE_KEYS.iter().filter_map(|live| key.strip_prefix(live));
    rests.any(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

/// Returns the current configuration with its reloadable values taken from `new`.
fn merge_reloadable_values(now: &Config, new: &Config) -> Config {
    let mut next = now.clone();
    next.drain = new.drain;
    next.outbound.outside = new.outbound.outside;
    next.outbound.request_timeout = new.outbound.request_timeout;
    next.outbound.tries_max = new.outbound.tries_max;
    next.outbound.tunnel_idle = new.outbound.tunnel_idle;
    next.telemetry.access_log = new.telemetry.access_log;
    next.workload.weight = new.workload.weight;
    next.workload.capacity_rps = new.workload.capacity_rps;
    next.inbound.capacity_rps = new.inbound.capacity_rps;
    next.services.clone_from(&new.services);
    for service in &mut next.services {
        // A namespace change needs a restart, so keep the current one.
        if let Ok(name) = ServiceName::new(service.name.name(), now.workload.namespace.clone()) {
            service.name = name;
        }
    }
    next
}

/// The current configuration of a running proxy. Pushes changes to its components.
pub struct LiveConfig {
    /// Serializes updates to the components, none of which block. Never locked on the request path.
    state: Mutex<ReloadState>,
    /// Whether the registry accepted the latest configuration. Only updated while `state` is locked.
    status: watch::Sender<RegistrationStatus>,
    targets: ReloadTargets,
    /// Starts the probes of a single-active service's active endpoint.
    superseded: Notify,
}

/// The components that receive configuration changes.
pub(crate) struct ReloadTargets {
    pub(crate) services: watch::Sender<Vec<LocalService>>,
    pub(crate) attachment: Arc<LeaseAttachment>,
    pub(crate) inbound: InboundProxy,
    pub(crate) outbound: OutboundProxy,
    pub(crate) telemetry: Arc<ProxyTelemetry>,
    pub(crate) views: ViewReader,
}

impl LiveConfig {
    pub(crate) fn new(config: Config, address: Option<OwnAddress>, targets: ReloadTargets) -> Arc<Self> {
        let mut state = ReloadState::new(config);
        state.address = address;
        Arc::new(Self {
            state: Mutex::new(state),
            status: watch::Sender::new(RegistrationStatus::Pending),
            targets,
            superseded: Notify::new(),
        })
    }

    pub(crate) fn current(&self) -> Arc<Config> {
        Arc::clone(&self.state.lock().current)
    }

    /// Applies the reloadable values of `new`; see [`is_live`].
    pub fn reload(&self, new: &Config) {
        self.update(|state| {
            let next = merge_reloadable_values(&state.current, new);
            Some(state.apply(next, self.targets.attachment.is_attached()))
        });
    }

    /// Applies the pod's labels and open ports. They are not part of the configuration, so that a rejected registration
    /// does not roll them back.
    pub(crate) fn set_pod_metadata(&self, pod: &ReportedPod) {
        let labels: Labels = pod.workload_labels(&self.current()).into_iter().collect();
        self.targets.inbound.set_labels(labels.clone());
        self.targets.outbound.set_labels(labels);
        if let Some(ports) = &pod.open_ports {
            self.targets.inbound.set_open_ports(ports.clone());
        }
    }

    /// Replaces the selected services, and what follows from the state of the pod.
    pub(crate) fn set_selected_services(&self, selected: Vec<LocalService>, pod: LivePod) {
        self.update(|state| {
            let mut next = Config::clone(&state.current);
            (next.selected, next.live_pod) = (selected, pod);
            Some(state.apply(next, self.targets.attachment.is_attached()))
        });
    }

    /// Reports the endpoint state that follows from a new local state.
    pub(crate) fn set_local_state(&self, local: LocalState, results: CheckResults) {
        self.change_health(&mut self.state.lock(), |state| {
            (state.local, state.results) = (local, results)
        });
    }

    /// Tells the registry, for `isthmus doctor`.
    pub(crate) fn set_capture_lost(&self, direction: CaptureDirection, is_lost: bool) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.lost_capture[direction as usize], is_lost) != is_lost {
            self.register(&state);
        }
    }

    /// The registered address.
    pub(crate) fn address(&self) -> IpAddr {
        self.state.lock().registered_address()
    }

    /// Registers each change of the machine's address. Never returns.
    pub(crate) async fn follow_address(self: Arc<Self>, mut monitor: AddressMonitor) {
        loop {
            let address = monitor.next_check().await;
            let mut state = self.state.lock();
            if state.address.replace(address) != Some(address) {
                self.register(&state);
            }
        }
    }

    fn change_health(&self, state: &mut ReloadState, change: impl FnOnce(&mut ReloadState)) {
        let before = state.service_state_labels();
        change(state);
        let has_new_term = self.review_roles(state);
        match !has_new_term && before.is_empty() && state.service_state_labels().is_empty() {
            true => self.targets.attachment.set_state(state.endpoint_state()),
            false => self.register(state),
        }
        info!(state = %state.endpoint_state(), "workload");
    }

    fn register(&self, state: &ReloadState) {
        let mut registration = register::build_registration(&state.current, self.targets.inbound.address());
        register::apply_own_address(&mut registration, state.address);
        if let LeaseHolder::Workload(workload) = &mut registration {
            let room = LABELS_MAX.saturating_sub(workload.labels.len());
            let lost = state
                .lost_capture
                .contains(&true)
                .then(|| (CAPTURE_LOST_LABEL.to_owned(), "true".to_owned()));
            let added = state.term_labels().into_iter().chain(state.service_state_labels());
            workload.labels.extend(added.chain(lost).take(room));
        }
        self.targets
            .attachment
            .redefine_with_state(&registration, state.endpoint_state());
    }

    /// Runs `change` and pushes the result to the components. If it returns `None`, nothing changed.
    fn update(&self, change: impl FnOnce(&mut ReloadState) -> Option<RegistrationStatus>) {
        let mut state = self.state.lock();
        let (before, state_before) = (Arc::clone(&state.current), state.endpoint_state());
        let Some(status) = change(&mut state) else {
            return;
        };
        self.review_roles(&mut state);
        let (now, targets) = (&state.current, &self.targets);
        targets.inbound.set_capacity(now.workload.capacity_rps);
        targets.outbound.set_config(now.outbound.clone());
        // Apply the access log mode only if it changed, so that an override from the admin endpoint survives other
        // reloads.
        if before.telemetry.access_log != now.telemetry.access_log {
            targets.telemetry.set_access_log(now.telemetry.access_log);
        }
        targets
            .telemetry
            .set_service_has_personal_data(now.live_pod.has_personal_data);
        self.publish_services(&state);
        // Register again even after a rollback, so that the registry ends up with what is actually served.
        self.register(&state);
        let endpoint_state = state.endpoint_state();
        if endpoint_state != state_before {
            info!(state = %endpoint_state, "workload");
        }
        self.status.send_replace(status);
    }

    /// Waits for the registry's response to the latest configuration. Returns the reason if it was rejected and rolled
    /// back.
    pub(crate) async fn wait_for_rejection(&self) -> Option<String> {
        let mut status = self.status.subscribe();
        let settled = status.wait_for(|status| *status != RegistrationStatus::Pending).await;
        match &*settled.ok()? {
            RegistrationStatus::Refused(reason) => Some(reason.clone()),
            RegistrationStatus::Pending | RegistrationStatus::Accepted => None,
        }
    }

    fn publish_services(&self, state: &ReloadState) {
        let services = state.services();
        let ids = self.targets.attachment.endpoint_ids().borrow().clone();
        let served = [services.as_slice(), &state.current.live_pod.unregistered].concat();
        let served = register::build_inbound_services(&served, &ids);
        self.targets.inbound.set_services(served);
        self.targets.services.send_if_modified(|checked| {
            let is_new = *checked != services;
            *checked = services;
            is_new
        });
    }

    /// Applies the registry's responses: assigned endpoint IDs, and acceptance or rejection of a new configuration.
    /// Never returns.
    pub(crate) async fn watch_registration(&self) {
        let mut ids = self.targets.attachment.endpoint_ids();
        let mut status = self.status.subscribe();
        loop {
            let submitted = self.current();
            let is_awaited = *status.borrow_and_update() == RegistrationStatus::Pending;
            tokio::select! {
                refusal = self.targets.attachment.wait_for_rejection(), if is_awaited => self.update(|state| {
                    // Ignore a response to a superseded configuration.
                    Arc::ptr_eq(&submitted, &state.current).then(|| state.on_registry_response(refusal))
                }),
                named = ids.changed() => match named {
                    Ok(()) => self.on_endpoint_ids(),
                    // The lease ended during shutdown.
                    Err(_) => pending().await,
                },
                // A newer configuration was applied; wait for its response instead.
                _ = status.changed() => {}
            }
        }
    }

    /// Handles the endpoint IDs that the registry sends each time the workload registers.
    fn on_endpoint_ids(&self) {
        self.update(|state| state.on_attached(*self.status.borrow() == RegistrationStatus::Pending));
        self.publish_services(&self.state.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "region = 'eu'\ncluster = 'eu'\nregistry = ['127.0.0.1:1']\ndata_dir = '/tmp/x'\n\
        [workload]\nid = 'pay-1'\nnamespace = 'shop'\naddress = '10.0.0.5'\n";

    #[test]
    fn only_reloadable_keys_change_on_reload() {
        let service = "name = 'pay'\nport = 80\napp = '127.0.0.1:8080'";
        let before = Config::parse(FILE).unwrap();
        for (key, text) in [
            ("drain.delay", "[drain]\ndelay = '7s'"),
            ("outbound.outside", "[outbound]\noutside = false"),
            ("outbound.request_timeout", "[outbound]\nrequest_timeout = '7s'"),
            ("outbound.tries_max", "[outbound]\ntries_max = 7"),
            ("outbound.tunnel_idle", "[outbound]\ntunnel_idle = '7s'"),
            ("outbound.listen", "[outbound]\nlisten = '127.0.0.1:7'"),
            ("outbound.connect_timeout", "[outbound]\nconnect_timeout = '7s'"),
            ("service[0].name", &format!("[[service]]\n{service}")),
            ("telemetry.access_log", "[telemetry]\naccess_log = 'all'"),
            ("telemetry.access_log_file", "[telemetry]\naccess_log_file = '/tmp/y'"),
            ("inbound.listen", "[inbound]\nlisten = '10.0.0.5:7'"),
            ("workload.weight", "weight = 7"),
            ("workload.capacity_rps", "capacity_rps = 7"),
            ("workload.hostname", "hostname = 'seven'"),
        ] {
            let new = Config::parse(&format!("{FILE}{text}\n")).unwrap();
            let changes = merge_reloadable_values(&before, &new).describe() != before.describe();
            assert_eq!(changes, is_live(key), "{key}");
        }
    }

    #[test]
    fn reload_keeps_services_in_original_namespace() {
        let before = Config::parse(FILE).unwrap();
        let text = FILE.replace("'shop'", "'other'") + "[[service]]\nname = 'pay'\nport = 80\napp = '127.0.0.1:8080'\n";
        let next = merge_reloadable_values(&before, &Config::parse(&text).unwrap());
        assert_eq!(next.services[0].name.to_string(), "pay.shop");
        assert_eq!(next.workload.namespace.as_str(), "shop");
    }
}
