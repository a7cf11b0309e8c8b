//! Invariant: after healing, everything converges in bounded time. The nodes of a region agree, each region holds what
//! its peers export to it, and every watcher has caught up.

use std::collections::BTreeSet;

use mesh::model::{CatalogResource, ResourceKey};
use registry::catalog::CatalogState;

use super::{
    invariants::find_owner_region,
    node_id::{SimNodeId, find_region_index, region_from_index as name},
    world::SimWorld,
};

/// Describes a remaining difference, or returns `None` if everything has converged.
pub(crate) fn find_divergence(sim: &SimWorld) -> Option<String> {
    for region in 0..sim.region_count() {
        if let Some(text) = find_node_divergence(sim, region) {
            return Some(text);
        }
    }
    sim.with_invariants(|laws, _| {
        for region in 0..sim.region_count() {
            let (revision, state) = laws.histories[usize::from(region)].newest_state()?;
            for other in (0..sim.region_count()).filter(|other| *other != region) {
                let (_, theirs) = laws.histories[usize::from(other)].newest_state()?;
                if let Some(text) = find_import_divergence(state, theirs) {
                    return Some(format!("{} of {}: {text}", name(region), name(other)));
                }
            }
            for (who, held) in laws.watchers.held.iter().filter(|(who, _)| who.0 == region) {
                if held.incarnation != state.incarnation() {
                    return Some(format!("watcher {who:?} is at {held:?}, from before the restore"));
                }
                if held.revision.0 + 50 < revision {
                    return Some(format!("watcher {who:?} is at {}, not at {revision}", held.revision));
                }
            }
        }
        None
    })
}

/// Describes a difference between the nodes of a region.
fn find_node_divergence(sim: &SimWorld, region: u8) -> Option<String> {
    let places = sim.node_ids(region);
    let running = |place: &SimNodeId| sim.running_node(*place);
    let Some(leader) = places
        .iter()
        .filter_map(running)
        .find(|node| node.replica.position().is_leader)
    else {
        return Some(format!("{} has no leader", name(region)));
    };
    let newest = leader.replica.position().revision;
    for member in leader.replica.nodes() {
        let place = SimNodeId::new(region, u16::try_from(member.id.0).unwrap_or(0));
        let Some(node) = sim.running_node(place) else {
            let starts = sim.with_node(place, |node| node.busy);
            return Some(match starts {
                Some(true) => format!("{place} is still starting or stopping"),
                Some(false) => format!("{place} does not run"),
                None => format!("{place} is not known"),
            });
        };
        let position = node.replica.position();
        if position.revision != newest {
            return Some(format!("{place} is at {}, its leader at {newest}", position.revision));
        }
    }
    None
}

/// Describes a difference between a region's imports and what the peer exports to it.
fn find_import_divergence(state: &CatalogState, theirs: &CatalogState) -> Option<String> {
    let (own, other) = (state.region()?, theirs.region()?);
    let Some(peer) = state.peer(other) else {
        return Some("is not a peer".to_owned());
    };
    if let Some(held) = peer.held.filter(|held| held.incarnation != theirs.incarnation()) {
        return Some(format!("{held:?} is from before the restore"));
    }
    let held: BTreeSet<ResourceKey> = state.imported_keys(other).into_iter().collect();
    let accepted = |key: &ResourceKey| match key {
        ResourceKey::Service(service) | ResourceKey::Endpoint(service, _) => peer.record.import.accepts(service),
        ResourceKey::Gateway(_) | ResourceKey::Tenant(_) | ResourceKey::Override(_) => true,
        ResourceKey::Bundle(_)
        | ResourceKey::Revocation(_)
        | ResourceKey::ForeignDomain(_)
        | ResourceKey::Region(_)
        | ResourceKey::Object(_) => false,
    };
    let exported: BTreeSet<ResourceKey> = theirs
        .keys()
        .filter(|key| {
            accepted(key)
                && theirs
                    .exported_resource(key)
                    .is_some_and(|(_, audience)| audience.includes(own))
        })
        .collect();
    if let Some(key) = exported.symmetric_difference(&held).next() {
        let is_held = held.contains(key);
        return Some(format!(
            "{key} is {}held at {:?}",
            if is_held { "" } else { "not " },
            peer.held
        ));
    }
    let same = |key: &&ResourceKey| match state.resource(key) {
        Some(
            resource @ (CatalogResource::Endpoint(_)
            | CatalogResource::Gateway(_)
            | CatalogResource::Tenant(_)
            | CatalogResource::Override(_)),
        ) => {
            debug_assert!(find_owner_region(&resource).and_then(find_region_index).is_some());
            theirs
                .exported_resource(key)
                .is_some_and(|(theirs, _)| theirs == resource)
        }
        _ => true,
    };
    held.iter().find(|key| !same(key)).map(|key| format!("{key} differs"))
}
