//! Builds this workload's registration and reports its state, derived from health and draining, to the registry.

use std::{collections::BTreeMap, net::SocketAddr};

use mesh::{
    model::{
        EndpointId, EndpointState, FRONTED_ADDRESS_LABEL, LABELS_MAX, READINESS_LABEL, SHARED_PORT_LABEL, fit_labels,
    },
    net::{
        nodes::RegistryNodes,
        own_address::{ADDRESS_LOST_LABEL, AddressMonitor, OwnAddress},
    },
    rules::personal_data,
    runtime::{ExitPolicy, Shutdown, TaskSupervisor, handover::HANDOVER},
    subscribe::{EndpointIds, LeaseHolder},
};
use proto::registry::v1 as pb;
use tokio::sync::watch;

use super::probe::{CheckResults, WorkloadHealth};
use crate::{
    config::{Config, LocalService, live_pod::PodReadiness},
    inbound::{InboundService, ServedPort},
};

/// Builds the workload's registration. `inbound` is the bound inbound listener; it supplies the port, and the address
/// if none is configured.
pub(crate) fn build_registration(config: &Config, inbound: SocketAddr) -> LeaseHolder {
    let workload = &config.workload;
    let mut by_name: BTreeMap<&str, pb::WorkloadService> = BTreeMap::new();
    for service in config.all_services() {
        let entry = by_name.entry(service.name.name()).or_default();
        entry.name = service.name.name().to_owned();
        entry.headless |= service.headless;
        entry.ports.push(pb::Port {
            name: service.port_name.clone(),
            number: service.port.into(),
            protocol: service.protocol.as_str().to_owned(),
        });
    }
    let address = workload.address.unwrap_or(inbound.ip());
    LeaseHolder::Workload(pb::Workload {
        id: workload.id.to_string(),
        namespace: workload.namespace.to_string(),
        service_account: workload.service_account.to_string(),
        cluster: config.cluster.to_string(),
        zone: config.zone.to_string(),
        address: address.to_string(),
        inbound_port: inbound.port().into(),
        services: by_name.into_values().collect(),
        state: pb::EndpointState::Unhealthy.into(),
        labels: build_registered_labels(config),
        weight: workload.weight,
        capacity_rps: workload.capacity_rps,
        hostname: match workload.hostname.as_str() {
            "" => config.live_pod.hostname.clone(),
            hostname => hostname.to_owned(),
        },
        pod: workload.pod.clone().map(|name| pb::OwnPod {
            name,
            address: config.pod_address().unwrap_or(address).to_string(),
        }),
    })
}

/// Starts to monitor the machine's address. `None` for the address of a pod or of loopback, which cannot change.
pub(crate) async fn start_address_monitor(config: &Config, nodes: &RegistryNodes) -> Option<AddressMonitor> {
    let address = config.workload.address.unwrap_or(config.inbound.listen.ip());
    let is_pod = config.workload.pod.is_some() || config.application.is_some();
    if address.is_loopback() || is_pod && !address.is_unspecified() {
        return None;
    }
    Some(AddressMonitor::start(address, nodes.clone(), &config.data_dir).await)
}

pub(crate) fn apply_own_address(registration: &mut LeaseHolder, address: Option<OwnAddress>) {
    if let (LeaseHolder::Workload(workload), Some(address)) = (registration, address) {
        workload.address = address.ip.to_string();
        if address.is_lost && workload.labels.len() < LABELS_MAX {
            workload.labels.insert(ADDRESS_LOST_LABEL.to_owned(), "true".to_owned());
        }
    }
}

/// The labels to register. Those of a pod are cut to the registry's limits, or it would reject the whole workload.
fn build_registered_labels(config: &Config) -> BTreeMap<String, String> {
    let (live, configured) = (&config.live_pod, &config.workload.labels);
    let mut labels = live.labels.as_ref().unwrap_or(configured).clone();
    labels.extend(config.consul_labels().0);
    let headless = || config.services.iter().filter(|service| service.headless);
    let shares_port = headless().any(|one| headless().any(|other| one.port == other.port && one.app != other.app));
    if shares_port && labels.len() < LABELS_MAX {
        labels.insert(SHARED_PORT_LABEL.to_owned(), "true".to_owned());
    }
    if live.has_personal_data {
        labels = BTreeMap::from(&personal_data::tag_endpoint(&labels.into_iter().collect()));
    }
    if config.workload.pod.is_none() && config.application.is_none() {
        return labels;
    }
    if live.labels.is_some() && live.readiness.is_some() {
        labels.insert(READINESS_LABEL.0.to_owned(), READINESS_LABEL.1.to_owned());
    }
    // Lets clients recognize the pod behind the shared proxy, since they also know it by its own address.
    if let Some(pod) = config.application {
        labels.insert(FRONTED_ADDRESS_LABEL.to_owned(), pod.to_string());
    }
    let mut labels: Vec<_> = labels
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .collect();
    // A new label does not displace one that the pod started with.
    labels.sort_by_key(|(key, _)| !configured.contains_key(*key));
    fit_labels(labels.into_iter(), |key| live.selected_label_keys.contains(key))
}

/// Returns whether two configurations produce the same registration.
pub(crate) fn has_same_registration(one: &Config, other: &Config) -> bool {
    // A reload never changes the inbound listener's address, so compare both with the same placeholder.
    let anywhere = SocketAddr::from(([0, 0, 0, 0], 0));
    build_registration(one, anywhere) == build_registration(other, anywhere)
}

/// Builds the inbound listener's service table, with the endpoint IDs assigned by the registry.
pub(crate) fn build_inbound_services(services: &[LocalService], endpoint_ids: &EndpointIds) -> Vec<InboundService> {
    let mut by_name: BTreeMap<&str, InboundService> = BTreeMap::new();
    for service in services {
        let name = service.name.name();
        let entry = by_name.entry(name).or_insert_with(|| InboundService {
            service: service.name.clone(),
            endpoint: endpoint_ids.get(name).and_then(|id| EndpointId::parse(id).ok()),
            ports: Vec::new(),
            allow: service.allow.clone(),
        });
        entry.ports.push(ServedPort {
            port: service.port,
            protocol: service.protocol,
            application: service.app,
        });
    }
    by_name.into_values().collect()
}

/// What the proxy itself knows about the workload's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalState {
    pub(crate) is_healthy: bool,
    pub(crate) is_draining: bool,
    /// Whether the proxy is about to close its inbound listener.
    pub(crate) is_stopping: bool,
    /// Whether it is stopping, but still accepts clients that have no other endpoint.
    pub(crate) is_lingering: bool,
}

/// Combines the proxy's own knowledge and the pod's readiness into an endpoint state. Draining takes precedence because
/// it is deliberate. A terminating pod always drains, but as with kube-proxy it remains the last resort while it serves.
pub(crate) fn derive_endpoint_state(local: LocalState, pod: Option<PodReadiness>) -> EndpointState {
    match pod {
        _ if local.is_lingering && local.is_healthy && !local.is_draining => EndpointState::Serving,
        _ if local.is_stopping => EndpointState::Draining,
        Some(PodReadiness::Terminating) => EndpointState::Draining,
        Some(PodReadiness::ServingWhileTerminating | PodReadiness::ReadyWhileTerminating) => EndpointState::Serving,
        _ if local.is_draining => EndpointState::Draining,
        None | Some(PodReadiness::Ready) if local.is_healthy => EndpointState::Ready,
        _ => EndpointState::Unhealthy,
    }
}

/// Calls `report` with every change of the local state until shutdown. `stopping` is the request to shut down.
pub(crate) fn spawn_state_reporter(
    report: impl Fn(LocalState, CheckResults) + Send + 'static,
    mut healthy: watch::Receiver<WorkloadHealth>,
    mut draining: watch::Receiver<bool>,
    stopping: Shutdown,
    tasks: &TaskSupervisor,
) {
    let stop = tasks.shutdown().clone();
    tasks.spawn("report", ExitPolicy::StopProcess, async move {
        loop {
            let is_stopping = stopping.is_triggered();
            let health = healthy.borrow_and_update().clone();
            let local = LocalState {
                is_healthy: health.is_healthy,
                is_draining: *draining.borrow_and_update(),
                is_stopping,
                is_lingering: is_stopping && HANDOVER.is_enabled(),
            };
            report(local, health.services);
            tokio::select! {
                () = stop.triggered() => return,
                () = stopping.triggered(), if !is_stopping => {}
                // If a sender is dropped, its last value stays in effect.
                Ok(()) = healthy.changed() => {}
                Ok(()) = draining.changed() => {}
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn derive_state(is_healthy: bool, is_draining: bool, pod: Option<PodReadiness>) -> EndpointState {
        let local = LocalState {
            is_healthy,
            is_draining,
            ..LocalState::default()
        };
        derive_endpoint_state(local, pod)
    }

    #[test]
    fn draining_state_takes_precedence_over_health() {
        for (is_healthy, is_draining, expected) in [
            (false, false, EndpointState::Unhealthy),
            (true, false, EndpointState::Ready),
            (true, true, EndpointState::Draining),
            (false, true, EndpointState::Draining),
        ] {
            assert_eq!(derive_state(is_healthy, is_draining, None), expected);
        }
    }

    #[test]
    fn terminating_pod_is_the_last_resort_until_it_stops_serving() {
        for (is_draining, pod, expected) in [
            (false, PodReadiness::NotReady, EndpointState::Unhealthy),
            (false, PodReadiness::Ready, EndpointState::Ready),
            (true, PodReadiness::Ready, EndpointState::Draining),
            (true, PodReadiness::ServingWhileTerminating, EndpointState::Serving),
            (true, PodReadiness::ReadyWhileTerminating, EndpointState::Serving),
            (false, PodReadiness::Terminating, EndpointState::Draining),
        ] {
            assert_eq!(derive_state(true, is_draining, Some(pod)), expected, "{pod:?}");
        }
        let stopping = LocalState {
            is_stopping: true,
            ..LocalState::default()
        };
        let state = derive_endpoint_state(stopping, Some(PodReadiness::ServingWhileTerminating));
        assert_eq!(state, EndpointState::Draining);
    }
}
