//! The view's indexes of this region's guardrails, ServiceSelectors and PeerAuthentications. Those of peers are ignored.
//! Deterministic, no I/O.

use std::sync::Arc;

use super::View;
use crate::{
    model::{ClusterId, Namespace, ObjectId, ServiceName},
    rules::{ParsedObject, ServiceSelectorSpec, Spec, access::is_root_namespace},
};

impl View {
    /// Looks up the Kubernetes Service of this name in `cluster`, whether or not it is in the mesh.
    #[must_use]
    pub fn kubernetes_service(&self, name: &ServiceName, cluster: &ClusterId) -> Option<&ServiceSelectorSpec> {
        let find = |object: &str| {
            let id = ObjectId::new(
                "ServiceSelector",
                name.namespace().clone(),
                object,
                self.region()?.clone(),
            );
            match &self.objects.get(&id.ok()?)?.rule {
                Spec::Selector(selector) => Some(&**selector),
                _ => None,
            }
        };
        let selector = find(name.name()).filter(|selector| selector.is_service_in(cluster));
        selector.or_else(|| find(&format!("{}.{cluster}", name.name())).filter(|it| it.is_service_in(cluster)))
    }

    /// Returns the PeerAuthentications in `namespace` and in the root namespaces, oldest first.
    pub(crate) fn peer_authentications(&self, namespace: &Namespace) -> Vec<&Arc<ParsedObject>> {
        let is_in_scope = |other: &Namespace| other == namespace || is_root_namespace(other);
        let all = self.peer_authentications.values();
        let mut found: Vec<_> = all.filter(|parsed| is_in_scope(parsed.object.id.namespace())).collect();
        found.sort_by_key(|parsed| parsed.creation_order());
        found
    }

    pub(super) fn index_local_object(&mut self, parsed: &Arc<ParsedObject>) {
        let id = &parsed.object.id;
        if Some(id.region()) != self.region() {
            return;
        }
        if parsed.guardrail().is_some() {
            self.guardrails.insert(id.clone(), Arc::clone(parsed));
        }
        match &parsed.rule {
            Spec::Selector(selector) => {
                for address in &selector.cluster_ips {
                    self.by_cluster_ip.insert(*address, Arc::clone(selector));
                }
            }
            Spec::PeerMode(_) => _ = self.peer_authentications.insert(id.clone(), Arc::clone(parsed)),
            _ => {}
        }
    }

    pub(super) fn unindex_local_object(&mut self, parsed: &ParsedObject) {
        self.guardrails.remove(&parsed.object.id);
        match &parsed.rule {
            Spec::Selector(selector) => {
                for address in &selector.cluster_ips {
                    // The address may have been reassigned in the same update.
                    let owner = self.by_cluster_ip.get(address);
                    if owner.is_some_and(|owner| Arc::ptr_eq(owner, selector)) {
                        self.by_cluster_ip.remove(address);
                    }
                }
            }
            Spec::PeerMode(_) => _ = self.peer_authentications.remove(&parsed.object.id),
            _ => {}
        }
    }
}
