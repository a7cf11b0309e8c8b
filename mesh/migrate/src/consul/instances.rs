//! The workloads and ports behind a Consul service, which annotations can set apart from those of its Kubernetes
//! Service. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde_json::json;

use super::entries::{ConfigEntries, read_annotation, read_service_names};
use crate::{
    detect::SourceMesh,
    input::{Input, Service, Workload},
    names::{AccountRef, LabelMap, ServiceRef, selects},
    output::Output,
    source::Field,
};

/// Without the annotation, it depends on a Helm value that no manifest shows.
fn may_have_sidecar(workload: &Workload<'_>) -> bool {
    !["kube-system", "kube-public"].contains(&workload.namespace)
        && read_annotation(workload, "connect-inject").is_none_or(|it| it != ["false"])
}

/// Shows that Consul's default applies even to an input without config entries.
pub(super) fn find_injected_workload<'a>(input: &Input<'a>) -> Option<Field<'a>> {
    let mut workloads = input.workloads.iter();
    let source = workloads
        .find(|it| read_annotation(it, "connect-inject").is_some() && may_have_sidecar(it))?
        .source;
    source.attribute_to(SourceMesh::Consul);
    Some(source.root())
}

/// Argo Rollouts adds the current revision to a Service's selector.
fn remove_revision(mut selector: LabelMap) -> LabelMap {
    selector.retain(|key, _| !key.ends_with("pod-template-hash"));
    selector
}

pub(super) struct ServiceInstances<'a> {
    entries: &'a ConfigEntries<'a>,
    service: &'a ServiceRef,
    pub(super) own: Vec<&'a Workload<'a>>,
}

impl<'a> ServiceInstances<'a> {
    pub(super) fn find(entries: &'a ConfigEntries<'a>, service: &'a ServiceRef) -> Self {
        let selector = entries.input.selector(service);
        let mut own = entries.workloads.get(&service.name).to_vec();
        own.retain(|workload| workload.namespace == service.namespace);
        own.extend(
            selector
                .into_iter()
                .flat_map(|it| entries.input.select_workloads(&service.namespace, it)),
        );
        own.sort_by_key(|workload| workload.source.index);
        own.dedup_by_key(|workload| workload.source.index);
        own.retain(|workload| match (read_service_names(workload), selector) {
            (Some(names), _) => names.contains(&service.name.as_str()),
            (None, Some(selector)) => selects(selector, &workload.labels),
            (None, None) => workload.source.name() == service.name || workload.account == service.name,
        });
        Self { entries, service, own }
    }

    /// Whether a workload is in the service's namespace, but is no instance of it.
    fn is_other(&self, workload: &Workload<'_>) -> bool {
        workload.namespace == self.service.namespace
            && self.own.iter().all(|it| it.source.index != workload.source.index)
    }

    pub(super) fn accounts(&self) -> BTreeSet<AccountRef> {
        self.own
            .iter()
            .filter_map(|it| AccountRef::new(it.namespace, it.account))
            .collect()
    }

    pub(super) fn shares_account(&self, account: &AccountRef) -> bool {
        let mut named = self.entries.workloads.get(&account.name).iter();
        named.any(|it| it.account == account.name && self.is_other(it))
    }

    /// Selectors for all instances, and possibly for more. Empty if the input does not show them.
    pub(super) fn covering_selectors(&self) -> BTreeSet<LabelMap> {
        let shared = self.entries.input.selector(self.service);
        let is_covered = |labels: &LabelMap| shared.is_some_and(|it| selects(it, labels));
        let rest = self.own.iter().map(|it| &it.labels).filter(|it| !is_covered(it));
        rest.chain(shared).cloned().collect()
    }

    /// Selectors that also cover the instances of later revisions.
    pub(super) fn denying_selectors(&self) -> BTreeSet<LabelMap> {
        self.covering_selectors().into_iter().map(remove_revision).collect()
    }

    /// Selectors that match no workload of another service.
    pub(super) fn exclusive_selectors(&self, origin: &Field<'_>) -> BTreeSet<LabelMap> {
        let mut selectors = self.covering_selectors();
        if selectors.is_empty() {
            selectors.insert(self.entries.selector(origin, self.service));
        }
        let find_other = |selector: &LabelMap| {
            let selected = self.entries.input.select_workloads(&self.service.namespace, selector);
            selected.into_iter().find(|it| self.is_other(it))
        };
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

    /// The ports to which Consul's sidecars forward on all selected instances. `None` if none is in the input.
    pub(super) fn ports(&self, selector: &LabelMap) -> Option<BTreeSet<String>> {
        let mut selected = self.own.iter().filter(|it| selects(selector, &it.labels)).peekable();
        selected.peek()?;
        let declared = selected.filter_map(|it| self.read_ports(it));
        Some(declared.reduce(|one, other| &one & &other).unwrap_or_default())
    }

    /// The ports on which the selected instances serve other services, and never this one.
    pub(super) fn foreign_ports(&self, selector: &LabelMap) -> BTreeSet<String> {
        let selected = self.own.iter().filter(|it| selects(selector, &it.labels));
        let foreign = selected.map(|workload| {
            let all = read_mesh_ports(workload).unwrap_or_default();
            &all - &self.read_ports(workload).unwrap_or_default()
        });
        foreign.reduce(|one, other| &one & &other).unwrap_or_default()
    }

    fn read_ports(&self, workload: &Workload<'_>) -> Option<BTreeSet<String>> {
        let names = read_service_names(workload).unwrap_or_default();
        if names.len() > 1 {
            let own = names
                .iter()
                .zip(read_annotation(workload, "connect-service-port").unwrap_or_default())
                .find(|(name, _)| **name == self.service.name);
            return Some(resolve_ports(workload, own.map(|(_, port)| port).as_slice()));
        }
        read_mesh_ports(workload)
    }
}

/// The ports of all services of a pod. The default is the first port of its first container.
fn read_mesh_ports(workload: &Workload<'_>) -> Option<BTreeSet<String>> {
    let first = workload.pod.peek()["spec"]["containers"][0]["ports"][0]["containerPort"].as_u64();
    let annotated = read_annotation(workload, "connect-service-port").map(|it| resolve_ports(workload, &it));
    annotated.or(first.map(|port| [port.to_string()].into()))
}

/// Denies the ports of a Service's pods to which no sidecar forwarded, since a wildcard would open them.
pub(super) fn close_other_ports(input: &Input<'_>, service: &Service<'_>, origin: &Field<'_>, output: &mut Output) {
    let ServiceRef { namespace, name } = &service.id;
    let selector = remove_revision(service.selector.clone());
    let (mut ports, mut excluded) = (BTreeSet::new(), BTreeSet::new());
    for workload in input
        .select_workloads(namespace, &selector)
        .into_iter()
        .filter(|it| may_have_sidecar(it))
    {
        ports.extend(read_mesh_ports(workload).unwrap_or_default());
        let bypassing = read_annotation(workload, "transparent-proxy-exclude-inbound-ports");
        excluded.extend(resolve_ports(workload, &bypassing.unwrap_or_default()));
    }
    if !selector.is_empty() && !ports.is_empty() {
        let ports = Vec::from_iter(&ports | &excluded);
        origin.note(format!("{} accepts only port {}; annotate its pods with connect-service-port, or with connect-inject: \"false\" if they had no sidecar", service.id, ports.join(", ")));
        let rule = json!({"to": [{"operation": {"notPorts": ports}}]});
        output.deny(origin, namespace, &format!("{name}-other-ports"), &selector, &[rule]);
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
    let services = entries.input.services_named(&service.name);
    let workloads = entries.workloads.get(&service.name).iter();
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
