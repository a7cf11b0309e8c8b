//! Builds a snapshot from what is still readable in a damaged replica, for a region that has no other copy.

use std::{collections::BTreeMap, io, sync::Arc};

use mesh::model::Revision;
use openraft::EntryPayload;

use super::{
    encoding::decode_entry,
    log::{frame, read_durable_mark, read_segment_files},
    records::LastAppliedMarker,
    snapshot::{SnapshotStore, buffered_reader, read_snapshot, write_snapshot},
    state_machine::{build_snapshot_header, load_catalog},
    storage::{FileSystem, OpenEngine, ReplicaStorage},
    type_config::{Membership, decode_versioned, log_index},
};
use crate::store::catalog::CatalogState;

type StoredCatalog = (LastAppliedMarker, CatalogState);

/// Applies every readable log entry to the newest readable catalog, and writes the result to `out`. Returns how many
/// entries are known to be missing. Commands are validated as they are applied, so a gap leaves a consistent catalog.
/// Blocks.
pub(crate) fn salvage_replica(storage: ReplicaStorage, out: &mut std::fs::File) -> io::Result<u64> {
    let catalogs = [read_database(storage.engine), read_newest_snapshot(&storage.files)];
    let newest = catalogs.into_iter().flatten().max_by_key(|(marker, _)| marker.last);
    let (mut marker, mut state) = newest.unwrap_or_default();
    let base = log_index(marker.last);

    let mut entries = BTreeMap::new();
    for segment in read_segment_files(&*storage.files)? {
        let readable = frame::find_intact_payloads(&segment).filter_map(|payload| decode_entry(payload).ok());
        entries.extend(readable.map(|entry| (entry.log_id.index, entry)));
    }
    let entries = entries.split_off(&(base + 1));
    for (&index, entry) in &entries {
        marker.last = Some(entry.log_id);
        if let EntryPayload::Normal(batch) = &entry.payload {
            marker.at = batch.at;
            state.apply(Revision(index), batch);
        }
    }
    if state.region().is_none() {
        return Err(io::Error::other("no catalog is readable"));
    }

    let header = build_snapshot_header(&state, marker.last, marker.at, &Membership::default());
    write_snapshot(out, &header, &state).map_err(io::Error::other)?;
    let end = log_index(marker.last).max(log_index(read_durable_mark(&*storage.files)?));
    Ok(end - base - entries.len() as u64)
}

fn read_database(open: OpenEngine) -> Option<StoredCatalog> {
    let loaded = load_catalog(&*open().ok()?).ok()?;
    Some((
        decode_versioned("applied marker", &loaded.marker?).ok()?,
        loaded.state.ok()?,
    ))
}

fn read_newest_snapshot(files: &Arc<dyn FileSystem>) -> Option<StoredCatalog> {
    let (_, file) = SnapshotStore::open(Arc::clone(files)).ok()?.newest().ok()??;
    let (header, state) = read_snapshot(&mut buffered_reader(file)).ok()?;
    let (last, at) = (header.last, header.at);
    Some((LastAppliedMarker { last, at }, state))
}
