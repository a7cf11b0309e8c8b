//! Finds the standbys that are no endpoints of their service. Deterministic, no I/O.

use std::sync::Arc;

use super::{ServiceEntry, View};
use crate::model::{Endpoint, EndpointState};

impl View {
    /// A single-active service with all its standbys, for explanations. `None` for other services. A Service that selects a
    /// role label leaves them out, so they are known only from their other services.
    pub(crate) fn add_standbys(&self, entry: &ServiceEntry) -> Option<ServiceEntry> {
        let member = entry.endpoints.values().find(|it| it.is_single_active())?;
        let (service, mut all) = (&member.service, entry.clone());
        let neighbors = self.services_in(service.namespace().as_str());
        let neighbors = neighbors.filter(|(name, _)| *name != service);
        for other in neighbors.flat_map(|(_, it)| it.endpoints.values()) {
            let is_same = |it: &Arc<Endpoint>| (&it.cluster, it.address) == (&other.cluster, other.address);
            if other.is_passing()
                && other.labels.declares_single_active(service.name())
                && !all.endpoints.values().any(is_same)
            {
                let standby = Endpoint {
                    service: service.clone(),
                    ports: member.ports.clone(),
                    state: EndpointState::Unhealthy,
                    ..Endpoint::clone(other)
                };
                all.endpoints.insert(standby.id.clone(), Arc::new(standby));
            }
        }
        Some(all)
    }
}
