//! Converts backends outside the mesh. EgressPolicies and ServiceEntries apply to whole namespaces, so Sidecars keep
//! other workloads from the hosts that only some nodes may call. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{
    caller::MeshCaller,
    nodes::{VirtualNode, VirtualNodes},
    services::VirtualServices,
};
use crate::{names::selects, output::Output, source::Field};

/// What App Mesh allows despite `DROP_ALL`.
const AWS_APIS: (&str, u16) = ("*.amazonaws.com", 443);

/// The nodes of one namespace, as callers of external hosts.
pub(super) struct NamespaceEgress<'a> {
    pub(super) origin: &'a Field<'a>,
    pub(super) namespace: &'a str,
    pub(super) callers: Vec<&'a MeshCaller<'a>>,
}

impl NamespaceEgress<'_> {
    /// Writes a ServiceEntry for each backend whose router leads outside the mesh.
    pub(super) fn write_routed_hosts(
        &self,
        nodes: &VirtualNodes<'_>,
        services: &VirtualServices,
        is_open: bool,
        output: &mut Output,
    ) {
        for (index, service) in services {
            let count = self.callers.iter().filter(|it| it.backends.contains(index)).count();
            let Some(mut spec) = service.external.clone().filter(|_| count > 0) else {
                continue;
            };
            let resource = &nodes.resources.all[*index];
            if is_open || count == self.callers.len() {
                (spec["hosts"], spec["exportTo"]) = (json!([resource.aws_name]), json!(["."]));
                output.add(&resource.spec, "ServiceEntry", self.namespace, &resource.name, spec);
            } else {
                self.report_blocked(&resource.spec);
            }
        }
    }

    fn report_blocked(&self, field: &Field<'_>) {
        field.error(format!(
            "is blocked, because only some nodes in {} may call it; move them to a namespace of their own",
            self.namespace
        ));
    }

    /// Allows the hosts that all nodes may call, and those of one more group of nodes.
    pub(super) fn restrict(&self, nodes: &VirtualNodes<'_>, output: &mut Output) {
        let mut groups: BTreeMap<BTreeSet<usize>, Vec<&VirtualNode<'_>>> = BTreeMap::new();
        for (index, node) in nodes.all.iter().filter(|(_, node)| node.is_external) {
            let callers = self
                .callers
                .iter()
                .filter(|it| it.targets.iter().any(|target| target.node == *index));
            groups
                .entry(callers.map(|it| it.resource.index).collect())
                .or_default()
                .push(node);
        }
        groups.remove(&BTreeSet::new());
        let shared = groups.remove(&self.callers.iter().map(|it| it.resource.index).collect());
        let mut hosts = vec![AWS_APIS];
        hosts.extend(list_hosts(shared.unwrap_or_default()));
        let mut has_sidecars = false;
        for (members, targets) in groups {
            if !has_sidecars && self.can_select(&members) {
                has_sidecars = true;
                self.write_sidecars(&members, &hosts, output);
                hosts.extend(list_hosts(targets));
            } else {
                for target in targets {
                    self.report_blocked(&target.resource.spec.get("serviceDiscovery"));
                }
            }
        }
        let allowed: Vec<_> = hosts.iter().map(|(host, port)| format!("{host}:{port}")).collect();
        let spec = json!({"default": "deny", "allow": allowed});
        output.add(self.origin, "EgressPolicy", self.namespace, "app-mesh", spec);
    }

    fn nodes(&self) -> impl Iterator<Item = &VirtualNode<'_>> {
        self.callers.iter().filter_map(|it| it.node)
    }

    /// Whether labels tell these nodes from the others.
    fn can_select(&self, members: &BTreeSet<usize>) -> bool {
        let (inside, outside): (Vec<_>, Vec<_>) = self.nodes().partition(|it| members.contains(&it.resource.index));
        inside
            .iter()
            .all(|one| outside.iter().all(|other| !selects(&one.selector(), &other.selector())))
    }

    /// Limits all workloads but the `members` to the `shared` hosts.
    fn write_sidecars(&self, members: &BTreeSet<usize>, shared: &[(&str, u16)], output: &mut Output) {
        for (host, port) in shared {
            let ports = json!([{"number": port, "name": format!("port-{port}")}]);
            let spec = json!({"hosts": [host], "ports": ports, "exportTo": ["."]});
            output.add(self.origin, "ServiceEntry", self.namespace, host, spec);
        }
        let spec = json!({"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}});
        output.add(self.origin, "Sidecar", self.namespace, "app-mesh", spec);
        for node in self.nodes().filter(|it| members.contains(&it.resource.index)) {
            let spec = json!({"workloadSelector": {"labels": node.selector()}, "outboundTrafficPolicy": {"mode": "ALLOW_ANY"}});
            output.add(&node.resource.spec, "Sidecar", self.namespace, &node.name(), spec);
        }
    }
}

fn list_hosts<'a>(nodes: Vec<&'a VirtualNode<'a>>) -> impl Iterator<Item = (&'a str, u16)> {
    nodes
        .into_iter()
        .flat_map(|node| node.listeners.iter().map(|it| (node.host.as_str(), it.port)))
}
