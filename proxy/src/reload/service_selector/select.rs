//! Decides which ServiceSelectors' services a workload serves. For a pod that the registry reports, EndpointSlices
//! decide; otherwise labels and health checks do. Deterministic, no I/O.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use mesh::{
    limits::SERVICE_PORTS,
    model::{LABELS_MAX, Labels, Port, ServiceName, View},
    rules::{SelectedPort, ServiceSelectorSpec, Spec, TargetPort},
};
use proto::registry::v1 as pb;

use crate::{
    config::{
        Config, LocalService,
        health_check::{HealthCheckConfig, HealthCheckKind},
        live_pod::{LivePod, PodReadiness},
    },
    reload::pod_state::ReportedPod,
};

/// The most labels that the proxy adds when it registers.
const ADDED_LABELS_MAX: usize = 3;

/// A named target port that no container declares: service, service port and port name.
pub(super) type MissingTargetPort = (ServiceName, u16, Box<str>);

#[derive(Debug, Default)]
pub(super) struct Selection {
    /// The services to register.
    pub(super) services: Vec<LocalService>,
    pub(super) pod: LivePod,
    pub(super) missing: Vec<MissingTargetPort>,
}

/// A service that matches the workload's labels or lists its pod.
struct Candidate<'a> {
    selector: &'a ServiceSelectorSpec,
    membership: Option<&'a pb::PodMembership>,
    /// Whether the registry lets the workload's service account register for the service.
    is_permitted: bool,
}

impl Candidate<'_> {
    fn readiness(&self) -> Option<PodReadiness> {
        let membership = self.membership.filter(|_| self.is_permitted)?;
        Some(match (membership.ready, membership.serving, membership.terminating) {
            (true, _, false) => PodReadiness::Ready,
            (true, _, true) => PodReadiness::ReadyWhileTerminating,
            (false, true, true) => PodReadiness::ServingWhileTerminating,
            (false, false, true) => PodReadiness::Terminating,
            (false, _, false) => PodReadiness::NotReady,
        })
    }
}

pub(super) fn select_services(view: &View, config: &Config, pod: &ReportedPod) -> Selection {
    let labels = pod.workload_labels(config);
    let matched: Labels = labels.clone().into_iter().collect();
    let candidates = find_candidates(view, config, pod, &matched);
    // All endpoints of a workload have one state, so the pod registers only for the Services in which it is most ready.
    // They differ if only some have `publishNotReadyAddresses`.
    let best = candidates.iter().filter_map(Candidate::readiness).max();
    let readiness = pod.memberships.as_ref().map(|_| best.unwrap_or(PodReadiness::Ready));
    let mut selection = Selection::default();
    let consul_labels = config.consul.as_ref().map_or(0, |_| mesh::consul::METADATA_LABELS_MAX);
    if labels.len() + ADDED_LABELS_MAX + consul_labels > LABELS_MAX {
        selection.pod.selected_label_keys = find_selected_keys(view, &matched);
    }
    selection.pod.labels = pod.labels.is_some().then_some(labels);
    selection.pod.readiness = readiness;
    selection.pod.has_personal_data = candidates.iter().any(|it| it.selector.has_personal_data);
    for candidate in &candidates {
        let is_registered = match readiness {
            Some(_) => candidate.readiness() == readiness,
            None => candidate.is_permitted,
        };
        if is_registered || readiness.is_some() {
            selection.add_ports(candidate, is_registered, config);
        }
        if let Some(membership) = candidate.membership.filter(|_| selection.pod.hostname.is_empty()) {
            selection.pod.hostname.clone_from(&membership.hostname);
        }
    }
    selection.add_other_addresses(config, &pod.addresses);
    selection
}

/// The keys of the subsets and selectors that match `labels`.
fn find_selected_keys(view: &View, labels: &Labels) -> BTreeSet<String> {
    let mut selectors: Vec<&Labels> = Vec::new();
    for parsed in view.objects() {
        match &parsed.rule {
            Spec::Destinations(rule) => selectors.extend(rule.subsets.iter().map(|subset| &subset.labels)),
            Spec::Selector(selector) => selectors.push(&selector.labels),
            rule => selectors.extend(rule.inbound_selector()),
        }
    }
    let matching = selectors.into_iter().filter(|selector| labels.has_all(selector));
    matching.flat_map(Labels::iter).map(|(key, _)| key.to_owned()).collect()
}

fn find_candidates<'a>(view: &'a View, config: &Config, pod: &'a ReportedPod, labels: &Labels) -> Vec<Candidate<'a>> {
    // For an endpoint that is not a pod, the shared proxy has already chosen the ports that may be served.
    if config.application.is_some() && config.workload.pod.is_none() {
        return Vec::new();
    }
    let local_objects = || {
        view.objects()
            .filter(|parsed| parsed.object.id.region() == &config.region)
    };
    // For a pod without a sidecar, only exported services matter: clients in this region reach the others directly.
    let is_exported = |service: &ServiceName| {
        local_objects().any(|parsed| matches!(&parsed.rule, Spec::Exported(exported) if exported == service))
    };
    let candidates = local_objects().filter_map(|parsed| {
        let Spec::Selector(selector) = &parsed.rule else {
            return None;
        };
        if selector.service.namespace() != &config.workload.namespace {
            return None;
        }
        let mut memberships = pod.memberships.iter().flatten();
        let membership = memberships.find(|membership| membership.service == selector.service.name());
        let is_candidate = (membership.is_some() || labels.has_all(&selector.labels))
            && (config.application.is_none() || is_exported(&selector.service));
        is_candidate.then(|| Candidate {
            selector,
            membership,
            is_permitted: selector.accounts.contains(&config.workload.service_account),
        })
    });
    candidates.collect()
}

impl Selection {
    fn add_ports(&mut self, candidate: &Candidate<'_>, is_registered: bool, config: &Config) {
        let selector = candidate.selector;
        for (index, port) in selector.ports.iter().enumerate() {
            let is_same_port = |other: &LocalService| other.name == selector.service && other.port == port.number;
            if config.services.iter().chain(&self.services).any(is_same_port) {
                continue;
            }
            let target = match resolve_target_port(port, candidate.membership, config) {
                Ok(Some(target)) => target,
                Ok(None) => continue,
                Err(name) => {
                    self.missing.push((selector.service.clone(), port.number, name));
                    continue;
                }
            };
            // Use the pod IP, as Kubernetes does: the application may listen only there.
            let address = config.pod_address().unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
            let port_name = Port::for_selected(&port.name, port.number, port.protocol).name;
            let app = SocketAddr::new(address, target);
            let service = LocalService {
                headless: selector.headless,
                health: build_health_check(self.pod.readiness, config),
                ..LocalService::new(selector.service.clone(), port.number, port_name, port.protocol, app)
            };
            // One port too many would make the registry reject all of the workload's services.
            match is_registered && index < SERVICE_PORTS.max {
                true => self.services.push(service),
                false => self.pod.unregistered.push(service),
            }
        }
    }

    /// A client without a sidecar may connect to either address of a dual-stack pod. The ports have the same protocols
    /// on both.
    fn add_other_addresses(&mut self, config: &Config, addresses: &[IpAddr]) {
        let mut others = Vec::new();
        for address in addresses
            .iter()
            .filter(|address| Some(**address) != config.pod_address())
        {
            let services = self.services.iter().chain(&self.pod.unregistered);
            others.extend(services.map(|service| LocalService {
                app: SocketAddr::new(*address, service.app.port()),
                ..service.clone()
            }));
        }
        self.pod.unregistered.extend(others);
    }
}

/// The application's port for a service port; `None` if the pod's EndpointSlices do not have it. Fails with the name of
/// a target port that no container declares.
fn resolve_target_port(
    port: &SelectedPort,
    membership: Option<&pb::PodMembership>,
    config: &Config,
) -> Result<Option<u16>, Box<str>> {
    match (
        membership.map(|membership| membership.ports.get(&*port.name)),
        &port.target,
    ) {
        (Some(Some(number)), _) => Ok(u16::try_from(*number).ok()),
        (Some(None), TargetPort::Number(_)) => Ok(None),
        (None, TargetPort::Number(number)) => Ok(Some(*number)),
        (_, TargetPort::Named(name)) => match config.workload.ports.get(&**name) {
            Some(number) => Ok(membership.is_none().then_some(*number)),
            None => Err(name.clone()),
        },
    }
}

fn build_health_check(readiness: Option<PodReadiness>, config: &Config) -> HealthCheckConfig {
    if let Some(readiness) = readiness {
        return HealthCheckConfig {
            reported: Some(readiness.accepts_requests()),
            ..HealthCheckConfig::with_defaults(HealthCheckKind::None)
        };
    }
    let check = match &config.workload.ready {
        checks if checks.is_empty() => HealthCheckKind::Tcp,
        checks => HealthCheckKind::All(checks.clone()),
    };
    HealthCheckConfig {
        // Without readiness probes, one service that passes its check makes the workload healthy. With them, every
        // check must pass.
        is_one_enough: config.workload.ready.is_empty(),
        ..HealthCheckConfig::with_defaults(check)
    }
}
