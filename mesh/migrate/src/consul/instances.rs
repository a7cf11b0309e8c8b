//! The workloads and ports behind a Consul service, which annotations can set apart from those of its Kubernetes
//! Service. Deterministic, no I/O.

use std::collections::BTreeSet;

use super::entries::ConfigEntries;
use crate::{
    input::Workload,
    names::{LabelMap, ServiceRef, selects},
    source::Field,
};

fn read_annotation<'a>(workload: &Workload<'a>, key: &str) -> Option<Vec<&'a str>> {
    let text = workload.annotations().peek()[format!("consul.hashicorp.com/{key}")].as_str()?;
    Some(text.split(',').map(str::trim).collect())
}

fn read_service_names<'a>(workload: &Workload<'a>) -> Option<Vec<&'a str>> {
    read_annotation(workload, "connect-service").or_else(|| read_annotation(workload, "kubernetes-service"))
}

pub(super) struct ServiceInstances<'a> {
    entries: &'a ConfigEntries<'a>,
    service: &'a ServiceRef,
    pub(super) own: Vec<&'a Workload<'a>>,
    /// The other workloads of the namespace.
    pub(super) others: Vec<&'a Workload<'a>>,
}

impl<'a> ServiceInstances<'a> {
    pub(super) fn find(entries: &'a ConfigEntries<'a>, service: &'a ServiceRef) -> Self {
        let selector = entries.known_selector(service);
        let all = entries.input.select_workloads(&service.namespace, &LabelMap::new());
        let (own, others) = all
            .into_iter()
            .partition(|workload| match (read_service_names(workload), selector) {
                (Some(names), _) => names.contains(&service.name.as_str()),
                (None, Some(selector)) => selects(selector, &workload.labels),
                (None, None) => workload.source.name() == service.name || workload.account == service.name,
            });
        Self {
            entries,
            service,
            own,
            others,
        }
    }

    /// Selectors for all instances, and possibly for more. Empty if the input does not show them.
    pub(super) fn covering_selectors(&self) -> BTreeSet<LabelMap> {
        let shared = self.entries.known_selector(self.service);
        let is_covered = |labels: &LabelMap| shared.is_some_and(|it| selects(it, labels));
        let rest = self.own.iter().map(|it| &it.labels).filter(|it| !is_covered(it));
        rest.chain(shared).cloned().collect()
    }

    /// Selectors that match no workload of another service.
    pub(super) fn exclusive_selectors(&self, origin: &Field<'_>) -> BTreeSet<LabelMap> {
        let mut selectors = self.covering_selectors();
        if selectors.is_empty() {
            selectors.insert(self.entries.selector(origin, self.service));
        }
        let find_other = |selector: &LabelMap| self.others.iter().find(|it| selects(selector, &it.labels));
        if !self.own.is_empty() && selectors.iter().any(|it| find_other(it).is_some()) {
            selectors = self.own.iter().map(|it| it.labels.clone()).collect();
        }
        selectors.retain(|selector| {
            let Some(other) = find_other(selector) else { return true };
            origin.error(format!(
                "allows nothing, because {} is another service with the same labels; give {} a label of its own",
                other.source.name(),
                self.service
            ));
            false
        });
        selectors
    }

    /// The ports to which Consul's sidecars forward on all selected instances. `None` if none of them declares any.
    pub(super) fn ports(&self, selector: &LabelMap) -> Option<BTreeSet<String>> {
        let selected = self.own.iter().filter(|it| selects(selector, &it.labels));
        selected
            .filter_map(|it| self.read_ports(it))
            .reduce(|one, other| &one & &other)
    }

    /// The ports on which the selected instances serve other services, and never this one.
    pub(super) fn foreign_ports(&self, selector: &LabelMap) -> BTreeSet<String> {
        let selected = self.own.iter().filter(|it| selects(selector, &it.labels));
        let foreign = selected.map(|workload| {
            let all = resolve_ports(
                workload,
                &read_annotation(workload, "connect-service-port").unwrap_or_default(),
            );
            &all - &self.read_ports(workload).unwrap_or_default()
        });
        foreign.reduce(|one, other| &one & &other).unwrap_or_default()
    }

    fn read_ports(&self, workload: &Workload<'_>) -> Option<BTreeSet<String>> {
        let (names, ports) = (
            read_service_names(workload).unwrap_or_default(),
            read_annotation(workload, "connect-service-port"),
        );
        if names.len() > 1 {
            let own = names
                .iter()
                .zip(ports.unwrap_or_default())
                .find(|(name, _)| **name == self.service.name);
            return Some(resolve_ports(workload, own.map(|(_, port)| port).as_slice()));
        }
        let first = workload.pod.peek()["spec"]["containers"][0]["ports"][0]["containerPort"].as_u64();
        ports
            .map(|it| resolve_ports(workload, &it))
            .or(first.map(|port| [port.to_string()].into()))
    }
}

fn resolve_ports(workload: &Workload<'_>, ports: &[&str]) -> BTreeSet<String> {
    let numbers = ports
        .iter()
        .flat_map(|port| workload.named_ports(port).into_iter().chain(port.parse().ok()));
    numbers.map(|number| number.to_string()).collect()
}

/// The services with the same name in other namespaces. Without Consul's namespaces, they are all one service.
pub(super) fn find_namesakes(entries: &ConfigEntries<'_>, service: &ServiceRef) -> Vec<ServiceRef> {
    let services = entries.input.services.iter().filter(|it| it.id.name == service.name);
    let workloads = entries.input.workloads.iter();
    let annotated =
        workloads.filter(|it| read_service_names(it).is_some_and(|names| names.contains(&service.name.as_str())));
    let mut namespaces: BTreeSet<_> = annotated.map(|it| it.namespace).collect();
    namespaces.extend(services.map(|it| it.id.namespace.as_str()));
    namespaces.remove(service.namespace.as_str());
    namespaces
        .into_iter()
        .map(|it| ServiceRef::new(it, &service.name))
        .collect()
}
