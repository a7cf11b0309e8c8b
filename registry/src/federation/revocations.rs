//! Imports a peer's revocations. Those that it loses in a snapshot restore stay in effect here, and are reported to it.
//! Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::{
    identity::RevocationId,
    model::{CatalogResource, CatalogUpdate, RegionId, ResourceKey},
};

use crate::store::catalog::{CatalogCommand, CatalogState, REVOCATION_LEVEL, RevocationChange};

/// Keeps a command of the longest IDs under 100 KiB.
const IDS_PER_COMMAND: usize = 250;
/// Maximum lost revocations in one digest. The rest follow when these are repaired.
pub(super) const LOST_MAX: usize = 32;

/// The commands that import an update's revocations. They must commit before the update's cursor.
pub(super) fn import_commands(state: &CatalogState, update: &CatalogUpdate) -> Vec<CatalogCommand> {
    if state.level() < REVOCATION_LEVEL {
        return Vec::new();
    }
    let (peer, incarnation) = (&update.region, update.held.incarnation);
    let added = update.upserts.iter().filter_map(|resource| match resource {
        CatalogResource::Revocation(id) => Some(id.clone()),
        _ => None,
    });
    let removed = update.removed.iter().filter_map(|key| match key {
        ResourceKey::Revocation(id) => Some(id.clone()),
        _ => None,
    });
    let (added, mut removed): (Vec<_>, Vec<_>) = (added.collect(), removed.collect());
    if update.full {
        let listed: BTreeSet<_> = added.iter().collect();
        let known = state.imported_revocations(peer).into_iter();
        let undone = known.filter(|(id, from)| *from == incarnation && !listed.contains(id));
        removed.extend(undone.map(|(id, _)| id));
    }
    let command = |added: &[RevocationId], removed: &[RevocationId]| {
        CatalogCommand::from(RevocationChange::Import {
            peer: peer.clone(),
            incarnation,
            added: added.to_vec(),
            removed: removed.to_vec(),
        })
    };
    let removals = removed.chunks(IDS_PER_COMMAND).map(|ids| command(&[], ids));
    removals
        .chain(added.chunks(IDS_PER_COMMAND).map(|ids| command(ids, &[])))
        .collect()
}

/// The revocations that the peer's current incarnation has not sent. Empty until its snapshot is imported.
pub(super) fn list_lost(state: &CatalogState, region: &RegionId) -> Vec<String> {
    let peer = state.peer(region);
    let Some(held) = peer.and_then(|peer| peer.held.filter(|held| held.incarnation == peer.record.incarnation)) else {
        return Vec::new();
    };
    let known = state.imported_revocations(region).into_iter();
    let lost = known.filter(|(id, from)| *from != held.incarnation && !id.is_lapse_notice());
    lost.take(LOST_MAX).map(|(id, _)| id.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use mesh::model::{Cursor, Incarnation, Revision};

    use super::*;
    use crate::store::catalog::{
        ImportSet, PeerRecord,
        testing::{TestCatalog, build_peer_record, import_command, parse_id},
    };

    const PAY: &str = "us.test/workload/pay";
    const CART: &str = "us.test/workload/cart";

    /// Imports a snapshot of `us`, and returns the revocations that are then in effect.
    fn import_snapshot(world: &mut TestCatalog, incarnation: u64, ids: &[&str]) -> Vec<String> {
        let (incarnation, revision) = (Incarnation(incarnation), Revision(1));
        let held = Cursor { incarnation, revision };
        world.apply_command(CatalogCommand::PutPeer(PeerRecord {
            incarnation,
            ..build_peer_record("us")
        }));
        let update = CatalogUpdate {
            region: parse_id("us"),
            held,
            full: true,
            upserts: ids.iter().map(|id| CatalogResource::Revocation(parse_id(id))).collect(),
            removed: Vec::new(),
            committed_at: None,
        };
        world.apply(import_commands(&world.state, &update));
        world.apply_command(import_command(
            "us",
            ImportSet {
                held,
                ..ImportSet::default()
            },
        ));
        world.state.revocations().map(|(id, _)| id.to_string()).collect()
    }

    #[test]
    fn snapshot_undoes_a_revocation_but_a_restore_does_not() {
        let (mut world, us) = (TestCatalog::new("eu"), parse_id("us"));
        assert_eq!(import_snapshot(&mut world, 1, &[CART, PAY]), [CART, PAY]);
        assert_eq!(import_snapshot(&mut world, 1, &[PAY]), [PAY]);
        assert!(list_lost(&world.state, &us).is_empty());

        assert_eq!(import_snapshot(&mut world, 2, &[]), [PAY]);
        assert_eq!(list_lost(&world.state, &us), [PAY]);
        import_snapshot(&mut world, 2, &[PAY]);
        assert!(list_lost(&world.state, &us).is_empty());
        assert!(import_snapshot(&mut world, 2, &[]).is_empty());
    }
}
