//! The view's indexes of this region's objects. Those of peers are ignored. Deterministic, no I/O.

use std::sync::Arc;

use super::{View, scope::keep_in_scope};
use crate::{
    model::{ClusterId, Namespace, ServiceName},
    rules::{InferencePoolSpec, ParsedObject, RouteDestination, ServiceSelectorSpec, Spec},
};

impl View {
    /// Looks up the InferencePool whose members are this service's endpoints.
    #[doc(hidden)]
    #[must_use]
    pub fn inference_pool(&self, service: &ServiceName) -> Option<&Arc<InferencePoolSpec>> {
        let name = InferencePoolSpec::name_for(service)?;
        match &self
            .local_object(InferencePoolSpec::KIND, service.namespace(), name)?
            .rule
        {
            Spec::InferencePool(pool) => Some(pool),
            _ => None,
        }
    }

    /// Looks up the InferencePool that a route's backend names. A reference to a Service has a port.
    pub(crate) fn backend_pool(&self, to: &RouteDestination) -> Option<&Arc<InferencePoolSpec>> {
        self.inference_pool(to.host.service().filter(|_| to.port.is_none())?)
    }

    /// Looks up the Kubernetes Service of this name in `cluster`, whether or not it is in the mesh.
    #[must_use]
    pub fn kubernetes_service(&self, name: &ServiceName, cluster: &ClusterId) -> Option<&ServiceSelectorSpec> {
        self.find_selector_object(name, cluster)?.rule.service_selector()
    }

    /// Whether pods of `cluster` declare its Service single-active, even if none of them is an endpoint.
    #[doc(hidden)]
    #[must_use]
    pub fn is_single_active_in(&self, name: &ServiceName, cluster: &ClusterId) -> bool {
        self.find_selector_object(name, cluster)
            .is_some_and(|it| it.is_single_active)
    }

    fn find_selector_object(&self, name: &ServiceName, cluster: &ClusterId) -> Option<&Arc<ParsedObject>> {
        let find = |id: &str| {
            let parsed = self.local_object("ServiceSelector", name.namespace(), id)?;
            parsed.rule.service_selector()?.is_service_in(cluster).then_some(parsed)
        };
        find(name.name()).or_else(|| find(&format!("{}.{cluster}", name.name())))
    }

    /// Returns the PeerAuthentications in `namespace` and in the root namespaces, oldest first.
    pub(crate) fn peer_authentications(&self, namespace: &Namespace) -> Vec<&Arc<ParsedObject>> {
        keep_in_scope(self.peer_authentications.values(), namespace)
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
                    if let Some(owner) = self.packed_selectors.at_cluster_ip(*address).cloned() {
                        self.unpack_selector(&owner.object.id);
                    }
                    self.by_cluster_ip.insert(*address, Arc::clone(selector));
                }
            }
            Spec::Destinations(rule) if rule.host.is_mesh_wildcard() => self.wildcard_rules.insert(parsed),
            Spec::Outside(_) => self.service_entries.insert(parsed),
            Spec::Failover(_) => self.failover_policies.insert(parsed),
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
            Spec::Destinations(rule) if rule.host.is_mesh_wildcard() => self.wildcard_rules.remove(&parsed.object.id),
            Spec::Outside(_) => self.service_entries.remove(&parsed.object.id),
            Spec::Failover(_) => self.failover_policies.remove(&parsed.object.id),
            Spec::PeerMode(_) => _ = self.peer_authentications.remove(&parsed.object.id),
            _ => {}
        }
    }
}
