//! Write-behind buffer for catalog records. The database always holds the catalog as of one log entry, together with a
//! marker naming that entry.
//!
//! Applying does not wait for the database, because the log is durable and is replayed at startup. Changed keys are
//! written together about twice a minute, with their latest values. The log is purged only up to what has been written.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mesh::{model::Timestamp, runtime::clock};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    applied::AppliedState,
    storage::{DatabaseTable, EngineError, StorageEngine, WriteBatch},
    type_config::{LogId, encode_with_version},
};

/// Key prefix of catalog records, so that they can share a table and a write batch with the marker of the last applied
/// entry.
pub(crate) const RECORD_PREFIX: u8 = b'r';
pub(crate) const MARKER: &[u8] = b"m/applied";
pub(crate) const MEMBERSHIP: &[u8] = b"m/membership";
/// How long catalog changes are buffered before a database write, and so roughly how much log is replayed at startup.
/// Every write takes memory, even of an existing key: sled keeps its current segment, of up to 16 MiB, in a buffer.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);
/// Number of dirty keys that triggers an early write.
const KEYS_DUE: usize = 4 * 1024;
/// Number of dirty keys at which applying waits for the database. A batch holds about 2 KB per key until it completes.
const KEYS_MAX: usize = 4 * KEYS_DUE;

/// The last log entry reflected in the stored records.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct LastAppliedMarker {
    pub(crate) last: Option<LogId>,
    pub(crate) at: Timestamp,
}

/// Whether buffered records should be written after applying entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlushUrgency {
    Later,
    /// Queue [`CatalogWriteBuffer::write`] on the database.
    Now,
    /// Queue the write and wait for it.
    Overdue,
}

/// Changes that are applied but not yet written to the database.
#[derive(Default)]
pub(crate) struct CatalogWriteBuffer {
    /// The changed keys. The lock is held only while keys are added or taken.
    dirty: Mutex<DirtyRecords>,
}

#[derive(Default)]
struct DirtyRecords {
    keys: BTreeSet<Vec<u8>>,
    latest: Option<Arc<AppliedState>>,
    begun: Option<Instant>,
    /// Whether a database write is already queued.
    write_queued: bool,
    failed: Option<String>,
}

impl CatalogWriteBuffer {
    /// Records the keys that an entry changed and the resulting state. Fails if an earlier database write failed.
    pub(crate) fn mark_dirty(&self, keys: Vec<Vec<u8>>, local: &Arc<AppliedState>) -> Result<(), String> {
        let mut dirty = self.dirty.lock();
        if let Some(failed) = &dirty.failed {
            return Err(failed.clone());
        }
        dirty.keys.extend(keys);
        dirty.latest = Some(Arc::clone(local));
        dirty.begun.get_or_insert_with(clock::now);
        Ok(())
    }

    /// Decides whether the buffered records are due to be written. Returning `Now` marks the write as queued.
    pub(crate) fn flush_urgency(&self) -> FlushUrgency {
        let mut dirty = self.dirty.lock();
        let keys = dirty.keys.len();
        if keys > KEYS_MAX {
            return FlushUrgency::Overdue;
        }
        let is_old = dirty.begun.is_some_and(|begun| begun.elapsed() >= FLUSH_INTERVAL);
        if dirty.write_queued || !(is_old || keys > KEYS_DUE) {
            return FlushUrgency::Later;
        }
        dirty.write_queued = true;
        FlushUrgency::Now
    }

    /// Writes the buffered records. Runs on the database queue. A failure is permanent, so that log entries that are
    /// still needed are never purged.
    pub(crate) fn write(&self, engine: &dyn StorageEngine) -> Result<(), EngineError> {
        let (keys, latest) = {
            let mut dirty = self.dirty.lock();
            if dirty.failed.is_some() {
                return Err(EngineError::Broken);
            }
            dirty.write_queued = false;
            dirty.begun = None;
            (std::mem::take(&mut dirty.keys), dirty.latest.take())
        };
        let Some(local) = latest else { return Ok(()) };
        let written = build_write_batch(keys, &local).and_then(|writes| engine.write(DatabaseTable::Catalogue, writes));
        if let Err(error) = &written {
            // The dirty keys are lost. The process exits and recovers them from the log.
            self.dirty.lock().failed = Some(error.to_string());
        }
        written
    }

    /// Discards buffered changes when a snapshot replaces the records. Runs on the database queue.
    pub(crate) fn discard(&self) {
        let failed = self.dirty.lock().failed.clone();
        *self.dirty.lock() = DirtyRecords {
            failed,
            ..DirtyRecords::default()
        };
    }
}

fn build_write_batch(keys: BTreeSet<Vec<u8>>, local: &AppliedState) -> Result<WriteBatch, EngineError> {
    let mut writes = WriteBatch::default();
    for key in keys {
        match local.state.record(&key) {
            Some(value) => writes.put(prefix_record_key(&key), value),
            None => writes.delete(prefix_record_key(&key)),
        }
    }
    put_applied_marker(&mut writes, local)?;
    Ok(writes)
}

/// Adds the Raft membership and the ID of the last applied entry to a write batch.
pub(crate) fn put_applied_marker(writes: &mut WriteBatch, local: &AppliedState) -> Result<(), EngineError> {
    let (last, at) = (local.last, local.at);
    put_encoded_value(writes, MEMBERSHIP, "membership", &local.membership)?;
    put_encoded_value(writes, MARKER, "applied marker", &LastAppliedMarker { last, at })
}

/// Encodes a value and adds it to a write batch. `what` names the value in errors.
pub(crate) fn put_encoded_value(
    writes: &mut WriteBatch,
    key: &[u8],
    what: &'static str,
    value: &impl Serialize,
) -> Result<(), EngineError> {
    let encoded = encode_with_version(what, value).map_err(|error| EngineError::Encode { source: error.into() })?;
    writes.put(key.to_vec(), encoded);
    Ok(())
}

pub(crate) fn prefix_record_key(key: &[u8]) -> Vec<u8> {
    [&[RECORD_PREFIX], key].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_record_that_keeps_changing_is_rarely_written() {
        let applied = Arc::new(AppliedState {
            state: Arc::default(),
            last: None,
            at: Timestamp(0),
            membership: Default::default(),
        });
        let (buffer, mut writes) = (CatalogWriteBuffer::default(), 0);
        for _ in 0..100 {
            buffer.mark_dirty(vec![b"lease".to_vec()], &applied).unwrap();
            tokio::time::advance(Duration::from_secs(1)).await;
            if buffer.flush_urgency() == FlushUrgency::Now {
                buffer.discard();
                writes += 1;
            }
        }
        assert_eq!(writes, 3);
    }
}
