//! Offline restore of a data directory from a snapshot. Assigns a new incarnation (the ID of a catalog's history), so
//! that old nodes, subscribers and peers cannot confuse new revisions with old ones.

use std::io::Read;

use mesh::model::{Incarnation, RegionId, Revision};
use openraft::{CommittedLeaderId, Membership, StoredMembership};

use super::{
    NodeAddresses, RaftConfig, ReplicaOpenError,
    log::write_purge_marker,
    owner::read_or_init_owner,
    snapshot::{self, SnapshotError, SnapshotStore},
    state_machine::{build_snapshot_header, install_records},
    storage::ReplicaStorage,
    type_config::{LogId, Vote},
};
use crate::store::catalog::CatalogState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// `None` if the region was never initialized.
    pub region: Option<RegionId>,
    /// The last revision in the snapshot.
    pub revision: Revision,
    /// Number of records.
    pub records: usize,
}

/// Reads and verifies a whole snapshot. Blocks. Fails if it is corrupt or truncated.
pub fn inspect_snapshot(mut from: impl Read) -> Result<SnapshotSummary, SnapshotError> {
    let (header, state) = snapshot::read_snapshot(&mut from)?;
    Ok(SnapshotSummary {
        region: state.region().cloned(),
        revision: Revision(header.last.map_or(0, |last| last.index)),
        records: state.records().count(),
    })
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSummary {
    /// `None` if the region was never initialized.
    pub region: Option<RegionId>,
    /// The last revision in the snapshot.
    pub revision: Revision,
    /// The new incarnation, which tells the restored catalog's revisions from the old ones.
    pub incarnation: Incarnation,
    /// Number of records.
    pub records: usize,
}

/// Restores a snapshot into an empty data directory. The node that starts from it is the only voter and must not be
/// initialized. Blocks.
///
/// Fails if the snapshot is corrupt or the directory is not empty.
pub fn restore_snapshot(
    settings: &RaftConfig,
    node: NodeAddresses,
    from: impl Read,
) -> Result<RestoreSummary, ReplicaOpenError> {
    let storage = ReplicaStorage::directory(settings.data_dir.clone());
    restore_snapshot_on(storage, settings, node, from)
}

/// Like [`restore_snapshot`], but with custom storage.
pub fn restore_snapshot_on(
    storage: ReplicaStorage,
    settings: &RaftConfig,
    node: NodeAddresses,
    from: impl Read,
) -> Result<RestoreSummary, ReplicaOpenError> {
    restore_edited_snapshot(storage, settings, node, from, |_, _, _| {})
}

/// Lets `edit` change the catalog first. It also gets the snapshot's revision and its members' API addresses.
pub(crate) fn restore_edited_snapshot(
    storage: ReplicaStorage,
    settings: &RaftConfig,
    node: NodeAddresses,
    mut from: impl Read,
    edit: impl FnOnce(&mut CatalogState, Revision, &[String]),
) -> Result<RestoreSummary, ReplicaOpenError> {
    let path = settings.data_dir.as_path();
    let io = |source| ReplicaOpenError::Io {
        path: path.to_owned(),
        source,
    };
    for dir in ["db", "log", "snapshots"] {
        if !storage.files.list(dir).map_err(io)?.is_empty() {
            return Err(ReplicaOpenError::NotEmpty { path: path.to_owned() });
        }
    }

    let (old, mut state) = snapshot::read_snapshot(&mut from)?;
    let index = old.last.map_or(0, |last| last.index);
    let addresses: Vec<_> = old.membership.nodes().map(|(_, it)| it.api_address.clone()).collect();
    edit(&mut state, Revision(index), &addresses);

    let incarnation = new_incarnation(old.incarnation);
    let state = state.with_incarnation(incarnation);
    let id = settings.node_id.0;
    // Write a snapshot in which this node is the only voter and the whole log is purged. Keep the Raft term, which
    // nothing outside the group sees.
    let term = old.last.map_or(1, |last| last.leader_id.term.max(1));
    let last = LogId::new(CommittedLeaderId::new(term, id), index);
    let members = Membership::new(vec![[id].into()], std::collections::BTreeMap::from([(id, node)]));
    let header = build_snapshot_header(&state, Some(last), old.at, &StoredMembership::new(Some(last), members));
    storage.files.make_folder("").map_err(io)?;
    SnapshotStore::open(storage.files).map_err(io)?.save(&header, &state)?;
    let failed = |error| ReplicaOpenError::database(path, &error);
    let engine = (storage.engine)().map_err(failed)?;
    read_or_init_owner(&*engine, id).map_err(failed)?;
    write_purge_marker(&*engine, &Vote::new(term, id), &last).map_err(failed)?;
    install_records(&*engine, &header, &state).map_err(failed)?;
    engine.sync().map_err(failed)?;
    Ok(RestoreSummary {
        region: state.region().cloned(),
        revision: Revision(index),
        incarnation,
        records: state.records().count(),
    })
}

/// Returns a random catalog incarnation ID that differs from `old`.
fn new_incarnation(old: Incarnation) -> Incarnation {
    loop {
        let new = Incarnation(fastrand::u64(1..));
        if new != old {
            return new;
        }
    }
}
