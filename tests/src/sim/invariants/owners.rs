//! Invariant: only the region that owns a record changes it. An imported record equals what its owner published at the
//! imported revision, and a region's own records were created in that region.

use mesh::model::{CatalogResource, RegionId, ResourceKey};
use registry::{catalog::CatalogState, watch::PublishedEntry};

use super::{InvariantResult, build_violation, region_history::RegionHistory};
use crate::sim::{
    hostile::FORGED,
    node_id::{REGIONS, find_region_index, region_from_index as name},
};

const INVARIANT: &str = "a record changes only by its owner";

/// Returns the region that owns a record.
pub(crate) fn find_owner_region(resource: &CatalogResource) -> Option<&RegionId> {
    match resource {
        CatalogResource::Endpoint(endpoint) => Some(&endpoint.locality.region),
        CatalogResource::Gateway(gateway) => Some(&gateway.region),
        CatalogResource::ForeignDomain(domain) => Some(domain.bundle.region()),
        CatalogResource::Tenant(tenant) => Some(&tenant.region),
        CatalogResource::Override(order) => Some(&order.origin),
        CatalogResource::Bundle(bundle) => Some(bundle.region()),
        // Imported objects and revocations are committed before the import cursor advances, so they cannot be compared at
        // that cursor.
        CatalogResource::Service(_)
        | CatalogResource::Region(_)
        | CatalogResource::Revocation(_)
        | CatalogResource::Object(_) => None,
    }
}

pub(super) fn check_record_owners(
    histories: &[RegionHistory],
    region: u8,
    published: &PublishedEntry,
) -> InvariantResult {
    let state = &published.state;
    for change in &published.changes {
        let Some(resource) = state.resource(&change.key) else {
            continue;
        };
        let Some(owner) = find_owner_region(&resource) else {
            continue;
        };
        if *owner == name(region) {
            check_local_record(region, state, &change.key)?;
            continue;
        }
        let Some(held) = state.peer(owner).and_then(|peer| peer.held) else {
            continue;
        };
        let Some(shown) =
            find_region_index(owner).and_then(|owner| histories[usize::from(owner)].state_at_position(held))
        else {
            continue; // the owner's state at that cursor is no longer retained
        };
        if matches!(change.key, ResourceKey::Bundle(_)) {
            continue; // a trust bundle is versioned by its own sequence number, not by the import cursor
        }
        let theirs = shown.exported_resource(&change.key).map(|(resource, _)| resource);
        if theirs.as_ref() != Some(&resource) {
            let expected = format!("{} as {owner} has it at {}: {theirs:?}", change.key, held.revision);
            let found = format!("{} has at {}: {resource:?}", name(region), published.revision);
            return Err(build_violation(INVARIANT, expected, found));
        }
    }
    Ok(())
}

/// Checks that a record attributed to this region was created here, by its name and its lease.
fn check_local_record(region: u8, state: &CatalogState, key: &ResourceKey) -> InvariantResult {
    let mine = REGIONS[usize::from(region)];
    let is_good = match key {
        ResourceKey::Endpoint(_, id) => {
            let workload = id.as_str().strip_prefix("ep-").and_then(|rest| rest.rsplit_once('-'));
            let workload = workload.and_then(|(workload, _)| workload.parse().ok());
            !id.as_str().starts_with(FORGED) && workload.is_some_and(|workload| state.workload(&workload).is_some())
        }
        ResourceKey::Tenant(id) => id.as_str().starts_with(&format!("t-{mine}-")),
        ResourceKey::Override(id) => id.as_str().starts_with(&format!("d-{mine}-")),
        _ => true,
    };
    if is_good {
        return Ok(());
    }
    let found = format!("{key} is said to be its own: {:?}", state.resource(key));
    Err(build_violation(
        INVARIANT,
        format_args!("only {mine} makes records of {mine}"),
        found,
    ))
}
