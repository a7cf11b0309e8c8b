//! Proxies before release 0.5.0 reject a whole update if a foreign trust domain has over 16 roots, so they get only the
//! first ones. Deterministic, no I/O.

use mesh::model::{CatalogResource, CatalogUpdate, REGION_ROOTS_MAX};

/// Releases before these ignore foreign trust domains.
pub(crate) fn has_root_limit(version: &str) -> bool {
    matches!(version, "0.3.0" | "0.4.0")
}

pub(crate) fn has_foreign_domain(update: &CatalogUpdate) -> bool {
    update
        .upserts
        .iter()
        .any(|it| matches!(it, CatalogResource::ForeignDomain(_)))
}

pub(crate) fn remove_excess_roots(mut update: CatalogUpdate) -> CatalogUpdate {
    for resource in &mut update.upserts {
        if let CatalogResource::ForeignDomain(domain) = resource {
            domain.bundle.truncate(REGION_ROOTS_MAX);
        }
    }
    update
}
