//! Splits a peer's update into size-limited commands, so that the import can safely stop after any of them. Ownership
//! is checked when they are applied. Deterministic, no I/O.

use std::{collections::BTreeSet, fmt::Display, sync::Arc};

use mesh::{
    limits::{self, NamedLimit},
    model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, RegionId, ResourceKey},
};
use serde::Serialize;

use crate::store::{
    catalog::{CatalogCommand, CatalogState, ImportSet},
    codec::encoded_len,
};

#[doc(hidden)]
pub use crate::compat::federation_import::*;

/// Maximum encoded size of the records in one import command, below the command size limit.
const SET_BYTES_MAX: usize = 96 * 1024;

/// Splits a peer's update into import sets, to be proposed in order.
///
/// `committed` is the stored cursor, and `owned` the keys already imported. A snapshot too large for one set becomes a
/// series of deltas. Until the last one commits, the cursor is invalid, so an interruption leads to a new snapshot.
#[must_use]
pub fn split_into_sets(update: CatalogUpdate, committed: Option<Cursor>, owned: &[ResourceKey]) -> Vec<ImportSet> {
    let (is_full, held) = (update.full, update.held);
    let named: BTreeSet<ResourceKey> = update.upserts.iter().map(CatalogResource::key).collect();
    let mut packer = ImportSplitter::<ImportSet>::default();
    let is_record = |key: &&ResourceKey| !matches!(key, ResourceKey::Object(_) | ResourceKey::Revocation(_));
    for key in update.removed.iter().filter(is_record) {
        packer.remove(key);
    }
    for resource in update.upserts {
        packer.put(resource);
    }
    if is_full && packer.done.is_empty() {
        let mut only = packer.open;
        only.full = true;
        only.held = held;
        return vec![only];
    }
    if is_full {
        // Remove records that are missing from the snapshot.
        for key in owned.iter().filter(|key| !named.contains(key)) {
            packer.remove(key);
        }
    }
    let between = committed.filter(|_| !is_full).unwrap_or_default();
    let mut sets = packer.done;
    sets.push(packer.open);
    let last = sets.len() - 1;
    for (index, set) in sets.iter_mut().enumerate() {
        set.held = if index == last { held } else { between };
        set.base = if is_full && index == 0 { None } else { Some(between) };
    }
    sets
}

/// The commands that import an update's objects, if any. `owned` lists the objects already imported from the peer.
#[must_use]
pub fn object_import_commands(peer: &RegionId, update: &CatalogUpdate, owned: &[ObjectId]) -> Vec<CatalogCommand> {
    let objects = update.upserts.iter().filter_map(|resource| match resource {
        CatalogResource::Object(object) => Some(object.clone()),
        _ => None,
    });
    let removed = update.removed.iter().filter_map(|key| match key {
        ResourceKey::Object(id) => Some(id.clone()),
        _ => None,
    });
    let (objects, mut removed): (Vec<ConfigObject>, Vec<ObjectId>) = (objects.collect(), removed.collect());
    if update.full {
        // Remove objects that are missing from the snapshot.
        let named: BTreeSet<&ObjectId> = objects.iter().map(|object| &object.id).collect();
        removed.extend(owned.iter().filter(|id| !named.contains(id)).cloned());
    }
    let command = |objects, removed| CatalogCommand::ImportObjects {
        peer: peer.clone(),
        objects,
        removed,
    };
    // Removals first: they make room for the new objects.
    let removals = group_by_size(removed).map(|removed| command(Vec::new(), removed));
    let upserts = group_by_size(objects).map(|objects| command(objects, Vec::new()));
    removals.chain(upserts).collect()
}

/// Splits items into groups of at most [`SET_BYTES_MAX`]. A larger item gets a group of its own.
fn group_by_size<T: Serialize>(items: Vec<T>) -> impl Iterator<Item = Vec<T>> {
    let mut groups = ImportSplitter::<Vec<T>>::default();
    for item in items {
        groups.chunk_with_room(&item).push(item);
    }
    groups.done.into_iter().chain([groups.open]).filter(|it| !it.is_empty())
}

/// Removes from an import the records that are over a limit of this region, so that they do not block the rest of the peer's update.
/// An earlier version of such a record stays in effect. Returns the reason for each.
pub fn drop_oversized(command: &mut CatalogCommand, state: &CatalogState) -> Vec<String> {
    let mut reasons = Vec::new();
    let mut fits = |subject: &dyn Display, limit: NamedLimit, bytes: usize| {
        let report = |error| reasons.push(format!("{subject}: {error}"));
        limit.check(bytes).map_err(report).is_ok()
    };
    match command {
        CatalogCommand::ImportObjects { objects, .. } => {
            objects.retain(|object| fits(&object.id, state.object_size_limit(), object.body.len()));
        }
        CatalogCommand::Import { set, .. } => {
            set.tenants.retain(|tenant| {
                let subject = ResourceKey::Tenant(tenant.id.clone());
                fits(&subject, state.record_size_limit(), stored_record_size(tenant))
            });
            set.bundles
                .retain(|bundle| fits(&"trust bundle", limits::TRUST_BUNDLE_SIZE, stored_record_size(bundle)));
            // An older node would pass longer lists on to proxies that cannot decode them.
            let limit = state.service_port_limit();
            for service in &mut set.services {
                if !fits(
                    &format_args!("some ports of {}", service.name),
                    limit,
                    service.ports.len(),
                ) {
                    service.ports.truncate(limit.max);
                }
            }
            for endpoint in &mut set.endpoints {
                endpoint.ports.truncate(limit.max);
            }
        }
        _ => {}
    }
    reasons
}

/// The stored size: a version byte and the value.
fn stored_record_size(record: &impl Serialize) -> usize {
    encoded_len(record).map_or(usize::MAX, |bytes| bytes + 1)
}

#[derive(Default)]
struct ImportSplitter<T> {
    done: Vec<T>,
    open: T,
    bytes: usize,
}

impl ImportSplitter<ImportSet> {
    fn remove(&mut self, key: &ResourceKey) {
        let key = key.to_string();
        self.chunk_with_room(&key).removed.push(key);
    }

    fn put(&mut self, resource: CatalogResource) {
        match resource {
            CatalogResource::Service(service) => self.chunk_with_room(&service).services.push(service),
            CatalogResource::Endpoint(it) => self
                .chunk_with_room(it.as_ref())
                .endpoints
                .push(Arc::unwrap_or_clone(it)),
            CatalogResource::Gateway(gateway) => self.chunk_with_room(&gateway).gateways.push(gateway),
            // Each region decides for itself whom it trusts.
            CatalogResource::ForeignDomain(_) => {}
            CatalogResource::Bundle(bundle) => self.chunk_with_room(&bundle).bundles.push(bundle),
            CatalogResource::Tenant(tenant) => self.chunk_with_room(&tenant).tenants.push(tenant),
            CatalogResource::Override(order) => self.chunk_with_room(&order).overrides.push(order),
            // A peer's region statuses are not imported, and objects and revocations have their own commands.
            CatalogResource::Region(_) | CatalogResource::Object(_) | CatalogResource::Revocation(_) => {}
        }
    }
}

impl<T: Default> ImportSplitter<T> {
    /// Returns the group of imported records that has room for `record`, starting a new one if necessary.
    fn chunk_with_room(&mut self, record: &impl Serialize) -> &mut T {
        // Encoding cannot fail for these records; if it did, the proposal would be rejected.
        let len = encoded_len(record).unwrap_or(0);
        if self.bytes > 0 && self.bytes + len > SET_BYTES_MAX {
            self.done.push(std::mem::take(&mut self.open));
            self.bytes = 0;
        }
        self.bytes += len;
        &mut self.open
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::{
        CatalogCommand, CommandReply,
        testing::{
            TestCatalog, build_endpoint, build_import_set, build_peer_record, import_command, parse_id, parse_region,
        },
    };

    fn build_test_update(
        full: bool,
        revision: u64,
        endpoints: std::ops::Range<usize>,
        removed: &[&str],
    ) -> CatalogUpdate {
        let endpoints = endpoints.map(|n| CatalogResource::from(build_endpoint(&format!("ep-{n}"), "pay.shop", "us")));
        CatalogUpdate {
            region: parse_region("us"),
            held: build_import_set(revision, full).held,
            full,
            upserts: endpoints.collect(),
            removed: removed.iter().map(|key| ResourceKey::parse(key).unwrap()).collect(),
            committed_at: None,
        }
    }

    fn list_endpoint_ids(world: &TestCatalog) -> BTreeSet<String> {
        world.endpoint_ids("pay.shop").into_iter().collect()
    }

    #[test]
    fn imported_objects_are_split_into_size_limited_commands() {
        let object = |name: &str| ConfigObject {
            body: "x".repeat(40 * 1024).into(),
            ..crate::store::catalog::testing::build_config_object(name, "us")
        };
        let mut shown = build_test_update(true, 5, 0..0, &[]);
        shown.upserts = ["a", "b", "c", "d"]
            .map(|name| CatalogResource::Object(object(name)))
            .into();
        let mut world = TestCatalog::new("eu");
        world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        let names = |world: &TestCatalog| {
            world
                .state
                .objects()
                .map(|object| object.id.name().to_owned())
                .collect::<String>()
        };
        let owned = |world: &TestCatalog| {
            world
                .state
                .object_histories()
                .map(|(id, _)| id.clone())
                .collect::<Vec<_>>()
        };
        let commands = object_import_commands(&parse_region("us"), &shown, &owned(&world));
        assert_eq!(commands.len(), 2);
        for command in commands {
            assert_eq!(world.apply_command(command), CommandReply::Done);
        }
        assert_eq!(names(&world), "abcd");
        shown.upserts.remove(1);
        for command in object_import_commands(&parse_region("us"), &shown, &owned(&world)) {
            world.apply_command(command);
        }
        assert_eq!(names(&world), "acd", "what a snapshot does not name is gone");
    }

    #[test]
    fn long_ids_and_removals_count_toward_the_size_of_a_command() {
        let named = |at: usize| crate::store::catalog::testing::build_config_object(&format!("{at:0250}"), "us");
        let mut shown = build_test_update(true, 5, 0..0, &[]);
        shown.upserts = (0..1_000).map(|at| CatalogResource::Object(named(at))).collect();
        let owned: Vec<_> = (1_000..2_000).map(|at| named(at).id).collect();
        let commands = object_import_commands(&parse_region("us"), &shown, &owned);
        assert_eq!(commands.len(), 6);
        assert!(
            commands
                .iter()
                .all(|command| encoded_len(command).unwrap() < 128 * 1024)
        );
    }

    #[test]
    fn small_peer_update_is_not_split() {
        let owned = [ResourceKey::Service(parse_id("gone.shop"))];
        let full = split_into_sets(build_test_update(true, 5, 0..3, &[]), None, &owned);
        assert_eq!(full.len(), 1);
        assert!(full[0].full && full[0].removed.is_empty() && full[0].base.is_none());
        let held = Some(full[0].held);
        let delta = split_into_sets(build_test_update(false, 6, 3..4, &["service/gone.shop"]), held, &[]);
        assert_eq!((delta.len(), delta[0].base), (1, held));
    }

    #[test]
    fn split_snapshot_sets_cursor_only_in_last_part() {
        let mut world = TestCatalog::new("eu");
        world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
        for set in split_into_sets(build_test_update(true, 5, 0..10, &[]), None, &[]) {
            assert_eq!(world.apply_command(import_command("us", set)), CommandReply::Done);
        }
        let owned = world.state.imported_keys(&parse_region("us"));
        let parts = split_into_sets(build_test_update(true, 9, 5..3_000, &[]), None, &owned);
        assert!(parts.len() > 2);
        let last = parts.len() - 1;
        for (index, set) in parts.into_iter().enumerate() {
            assert!(postcard::to_vec(&set).unwrap().len() < 128 * 1024);
            assert_eq!(world.apply_command(import_command("us", set)), CommandReply::Done);
            let held = world.state.peer(&parse_region("us")).unwrap().held.unwrap();
            let expected = if index == last {
                build_import_set(9, false).held
            } else {
                Cursor::default()
            };
            assert_eq!(held, expected);
        }
        let expected: BTreeSet<String> = (5..3_000).map(|n| format!("ep-{n}")).collect();
        assert_eq!(list_endpoint_ids(&world), expected);
    }

    #[test]
    fn split_delta_advances_cursor_only_in_last_part() {
        let base = build_import_set(5, false).held;
        let parts = split_into_sets(build_test_update(false, 9, 0..3_000, &[]), Some(base), &[]);
        let last = parts.len() - 1;
        for (index, set) in parts.iter().enumerate() {
            assert_eq!(set.base, Some(base));
            assert_eq!(set.held == base, index != last);
        }
    }
}
