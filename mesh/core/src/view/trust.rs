//! Who is revoked, and what other trust domains may call. Deterministic, no I/O.

use std::sync::Arc;

use imbl::OrdMap;

use super::View;
use crate::{
    model::{ForeignTrustDomain, ServiceName},
    spiffe::{RevocationSet, TrustDomain},
};

impl View {
    #[must_use]
    pub fn revocations(&self) -> &RevocationSet {
        &self.revocations
    }

    /// Whether the service is exported to a peer region with this trust domain.
    #[must_use]
    pub fn is_exported_to(&self, name: &ServiceName, domain: &TrustDomain) -> bool {
        let Some((service, _)) = self.service(name) else {
            return false;
        };
        let mut peers = self.regions.values().filter(|status| status.trust_domain == *domain);
        peers.any(|status| service.exported_to.includes(&status.region))
    }

    /// The trust domains outside the mesh.
    #[must_use]
    pub fn foreign_domains(&self) -> &OrdMap<TrustDomain, Arc<ForeignTrustDomain>> {
        &self.foreign_domains
    }
}
