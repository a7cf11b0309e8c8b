//! Interns the strings and labels that many records repeat, such as service names, regions, zones and identities. Saves
//! memory without changing any value. Deterministic, no I/O.

use mesh::model::{Endpoint, ServiceName};

use super::{CatalogState, WorkloadLease};

impl CatalogState {
    /// Returns the catalog's shared copy of a service name, if it has one.
    pub(super) fn interned_service_name(&self, name: ServiceName) -> ServiceName {
        match self.definitions.get_key_value(&name) {
            Some((known, _)) => known.clone(),
            None => name,
        }
    }

    /// Interns an endpoint's strings before it is stored.
    pub(super) fn intern_endpoint(&mut self, endpoint: &mut Endpoint) {
        match self.definitions.get_key_value(&endpoint.service) {
            Some((known, _)) => endpoint.service = known.clone(),
            None => endpoint.service.intern(&mut self.texts),
        }
        endpoint.intern(&mut self.texts);
    }

    /// Interns a lease's strings before it is stored, sharing IDs and labels with its existing endpoints.
    pub(super) fn intern_lease(&mut self, lease: &mut WorkloadLease) {
        lease.namespace.share(&mut self.texts);
        lease.service_account.share(&mut self.texts);
        lease.identity.intern(&mut self.texts);
        lease.cluster.share(&mut self.texts);
        lease.zone.share(&mut self.texts);
        lease.services.shrink_to_fit();
        lease.hostname.shrink_to_fit();
        for service in &mut lease.services {
            if let Some((known, _)) = self.definitions.get_key_value(&service.name) {
                service.name = known.clone();
            }
            service.ports.shrink_to_fit();
            let kept = self.endpoints.get(&service.name);
            if let Some(kept) = kept.and_then(|kept| kept.get(&service.endpoint)) {
                service.endpoint = kept.id.clone();
                lease.labels.share_allocation(&kept.labels);
            }
        }
    }
}
