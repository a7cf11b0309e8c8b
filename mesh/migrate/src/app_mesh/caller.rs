//! What a virtual node or virtual gateway calls, and with which identity. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    nodes::{VirtualNode, VirtualNodes},
    resources::{MeshResource, to_label},
    routes::RouteTarget,
    services::VirtualServices,
};
use crate::{
    input::Input,
    names::{AccountRef, LabelMap, selects},
    source::Field,
};

/// A virtual node or virtual gateway.
pub(super) struct MeshCaller<'a> {
    pub(super) resource: &'a MeshResource<'a>,
    pub(super) node: Option<&'a VirtualNode<'a>>,
    /// The indexes of the virtual services that a node may call.
    pub(super) backends: Vec<usize>,
    pub(super) targets: BTreeSet<RouteTarget>,
    /// The client policies that replace its default one.
    pub(super) backend_policies: BTreeMap<RouteTarget, Field<'a>>,
}

impl<'a> MeshCaller<'a> {
    pub(super) fn namespace(&self) -> &str {
        self.node.map_or(self.resource.namespace, |node| node.namespace())
    }

    fn selects(&self, labels: &LabelMap) -> bool {
        let selector = self.node.and_then(|node| node.known_selector.as_ref());
        selector.is_some_and(|it| selects(it, labels))
    }

    fn client_policies(&self) -> Vec<Field<'a>> {
        let spec = &self.resource.spec;
        list_backends(spec)
            .chain([spec.get("backendDefaults")])
            .filter_map(|it| it.get("clientPolicy").nonzero())
            .collect()
    }

    pub(super) fn note_client_policies(&self, nodes: &VirtualNodes<'_>, services: &VirtualServices) {
        let calls_outside = self
            .targets
            .iter()
            .filter_map(|it| nodes.all.get(&it.node))
            .any(|it| it.is_external)
            || self.backends.iter().any(|it| services[it].external.is_some());
        for policy in self.client_policies() {
            if calls_outside {
                policy.error("is not converted for hosts outside the mesh; write a DestinationRule with tls");
            } else {
                policy.note_if_present("is replaced by mutual TLS with mesh certificates");
            }
        }
    }

    /// Whether it presents a certificate to the target's port, with one of `names` as far as its host or SDS secret shows.
    pub(super) fn has_certificate(&self, target: &RouteTarget, port: u16, names: &[&str]) -> bool {
        let default = self.resource.spec.get("backendDefaults").get("clientPolicy");
        let tls = self.backend_policies.get(target).unwrap_or(&default).get("tls");
        let (ports, certificate) = (tls.get("ports").items(), tls.get("certificate"));
        let is_enforced = tls.get("enforce").boolean() != Some(false)
            && (ports.is_empty() || ports.iter().any(|it| it.port() == Some(port)));
        let name = certificate.get("sds").get("secretName").text();
        let name = name.or(self.node.map(|node| node.host.as_str()));
        is_enforced && certificate.is_some() && (names.is_empty() || name.is_some_and(|name| names.contains(&name)))
    }

    /// Its pods' service accounts if no other workload or node has them, or else a new one with its name.
    pub(super) fn find_principals(&self, input: &Input<'_>, callers: &[MeshCaller<'_>]) -> Vec<String> {
        let (name, namespace, origin) = (&self.resource.name, self.namespace(), &self.resource.spec);
        if let Some(account) = input.options.accounts.get(name) {
            return vec![account.principal()];
        }
        let others = callers
            .iter()
            .filter(|it| it.resource.index != self.resource.index && it.namespace() == namespace);
        let (mut own, mut taken) = (BTreeSet::new(), BTreeSet::from(["default".to_owned()]));
        for workload in input.workloads.iter().filter(|it| it.namespace == namespace) {
            let is_own = self.selects(&workload.labels) && !others.clone().any(|it| it.selects(&workload.labels));
            let accounts = if is_own { &mut own } else { &mut taken };
            accounts.insert(workload.account.to_owned());
        }
        if own.is_empty() || !own.is_disjoint(&taken) {
            taken.extend(others.map(|it| to_label(&it.resource.name)));
            let mut account = to_label(name);
            while taken.contains(&account) {
                account = format!("{account}-{}", self.resource.index);
            }
            origin.note(format!(
                "needs its own service account {namespace}/{account} to call its backends; --account '{name}=NAMESPACE/ACCOUNT' chooses another"
            ));
            own = BTreeSet::from([account]);
        }
        own.iter()
            .filter_map(|it| Some(AccountRef::new(namespace, it)?.principal()))
            .collect()
    }
}

/// The `virtualService` of each backend of a node.
pub(super) fn list_backends<'a>(spec: &Field<'a>) -> impl Iterator<Item = Field<'a>> {
    let backends = spec.get("backends").items().into_iter();
    backends.map(|it| it.get("virtualService"))
}
