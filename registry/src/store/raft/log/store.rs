//! openraft's log and vote storage. Acknowledged entries and saved votes survive power loss, and writes happen in call
//! order.
#![expect(clippy::result_large_err, reason = "the error is openraft's, and ends the node")]

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use mesh::runtime::{ExitPolicy, TaskSupervisor, clock};
use openraft::{
    AnyError, CommittedLeaderId, LogState, OptionalSend, RaftLogReader,
    storage::{LogFlushed, RaftLogStorage},
};
use parking_lot::Mutex;

use super::{EncodedEntry, LogError, LogUsage, SegmentLimits, SegmentedLog, recent::EntryCache, recover_log};
use crate::store::{
    catalog::LEVEL,
    raft::{
        applied::AppliedStateReader,
        disk::{DiskError, DiskQueue, ReplicaDisk},
        encoding,
        records::put_encoded_value,
        storage::{DatabaseTable, EngineError, StorageEngine, WriteBatch},
        type_config::{
            LoadError, LogId, RaftEntry, StorageError, TypeConfig, Vote, decode_stored_value, flatten_error,
            storage_read_error, storage_write_error,
        },
    },
};

const VOTE: &[u8] = b"vote";
const PURGED: &[u8] = b"purged";
/// Maximum size of one append to a follower, unless a single entry is larger.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// Handle to a node's Raft log. Clones share the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    disk: ReplicaDisk,
    /// The disk queue that owns the log.
    pub(crate) log: DiskQueue<SegmentedLog>,
    pub(crate) usage: Arc<LogUsage>,
    /// The state machine's applied state; `None` if the log is used without one.
    applied: Option<AppliedStateReader>,
    tasks: TaskSupervisor,
    node_id: u64,
    /// Guards the in-memory state only; never held across an await.
    state: Arc<Mutex<LogStoreState>>,
}

#[derive(Default)]
struct LogStoreState {
    recent: EntryCache,
    last: Option<LogId>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    /// The last persisted vote.
    vote: Option<Vote>,
    /// The persisted purge marker. Accessed only from the database queue.
    marked: Option<LogId>,
}

impl LogStore {
    /// Opens the log and completes any interrupted purge. `proven` is an entry that the local snapshot shows to be
    /// committed.
    pub(crate) async fn open(
        node_id: u64,
        disk: ReplicaDisk,
        applied: Option<AppliedStateReader>,
        proven: Option<LogId>,
        limits: SegmentLimits,
        tasks: &TaskSupervisor,
    ) -> Result<Self, LoadError> {
        let purged = decode_stored_value("purge marker", read_meta_value(&disk, PURGED).await?)?;
        let files = Arc::clone(&disk.files);
        let log = DiskQueue::open("raft-log", disk.pace.as_ref(), tasks, move || {
            recover_log(files, purged, limits)
        });
        let log = log.await?;
        let known = log.run(|log| Ok::<_, LogError>((log.last(), log.committed()?, Arc::clone(log.usage()))));
        let (last, committed, usage) = known.await?;
        let known = LogStoreState {
            last,
            purged,
            committed: committed.max(proven.filter(|proven| Some(*proven) <= last)),
            marked: purged,
            ..LogStoreState::default()
        };
        Ok(Self {
            disk,
            log,
            usage,
            applied,
            tasks: tasks.clone(),
            node_id,
            state: Arc::new(Mutex::new(known)),
        })
    }

    pub(crate) fn last(&self) -> Option<LogId> {
        self.state.lock().last
    }

    pub(crate) async fn load_vote(&self) -> Result<Option<Vote>, LoadError> {
        Ok(decode_stored_value("vote", read_meta_value(&self.disk, VOTE).await?)?)
    }

    /// Whether this node appends `entry` as leader: its saved vote is committed, for itself, and of the entry's term.
    fn is_leader_append(&self, entry: LogId) -> bool {
        let leads = |vote: Vote| {
            let (term, leader) = (vote.leader_id.term, vote.leader_id.node_id);
            vote.committed && leader == self.node_id && entry.leader_id == CommittedLeaderId::new(term, leader)
        };
        self.state.lock().vote.is_some_and(leads)
    }

    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<RaftEntry>, StorageError> {
        let start = start.max(self.state.lock().purged.map_or(0, |purged| purged.index + 1));
        if start >= end {
            return Ok(Vec::new());
        }
        if let Some(entries) = self.state.lock().recent.range(start, end, bytes_max) {
            return Ok(entries);
        }
        let found = self.log.run(move |log| log.read(start, end, bytes_max)).await;
        let found = found.map_err(storage_read_error)?;
        let decode = |bytes: &Vec<u8>| encoding::decode_entry(bytes).map_err(storage_read_error);
        found.iter().map(decode).collect()
    }

    /// Syncs the catalog records, then the purge marker, and only then deletes segments.
    async fn purge_durably(&self, upto: LogId) -> Result<(), LogError> {
        let (known, records) = (Arc::clone(&self.state), Arc::clone(&self.disk.records));
        let mark = move |engine: &dyn StorageEngine| {
            if known.lock().marked >= Some(upto) {
                return Ok(());
            }
            records.write(engine)?;
            let mut writes = WriteBatch::default();
            put_encoded_value(&mut writes, PURGED, "purge marker", &upto)?;
            engine.write_and_sync(DatabaseTable::Meta, writes)?;
            known.lock().marked = Some(upto);
            Ok(())
        };
        self.disk.run(mark).await?;
        self.log.run(move |log| log.purge(upto)).await
    }
}

async fn read_meta_value(disk: &ReplicaDisk, key: &'static [u8]) -> Result<Option<Vec<u8>>, DiskError> {
    disk.run(|engine| engine.get(DatabaseTable::Meta, key)).await
}

/// Writes the vote and purge marker for a database restored from a snapshot.
pub(crate) fn write_purge_marker(engine: &dyn StorageEngine, vote: &Vote, purged: &LogId) -> Result<(), EngineError> {
    let mut writes = WriteBatch::default();
    put_encoded_value(&mut writes, VOTE, "vote", vote)?;
    put_encoded_value(&mut writes, PURGED, "purge marker", purged)?;
    engine.write(DatabaseTable::Meta, writes)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, StorageError> {
        let start = match range.start_bound() {
            Bound::Included(&start) => start,
            Bound::Excluded(&before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&last) => last.saturating_add(1),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, StorageError> {
        self.read(start, end, APPEND_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let known = self.state.lock();
        Ok(LogState {
            last_purged_log_id: known.purged,
            last_log_id: known.last.max(known.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let mut writes = WriteBatch::default();
        put_encoded_value(&mut writes, VOTE, "vote", vote).map_err(storage_write_error)?;
        let save = move |engine: &dyn StorageEngine| engine.write_and_sync(DatabaseTable::Meta, writes);
        self.disk.run(save).await.map_err(storage_write_error)?;
        self.state.lock().vote = Some(*vote);
        Ok(())
    }

    /// A restarted leader must win a new term. Followers may hold entries that it had not flushed, and new entries in
    /// the old term would reuse their IDs.
    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let stored = self.load_vote().await;
        let mut vote = stored.map_err(|error| openraft::StorageIOError::read_vote(flatten_error(&*error)))?;
        if let Some(vote) = &mut vote {
            vote.committed &= vote.leader_id.node_id != self.node_id;
        }
        self.state.lock().vote = vote;
        Ok(vote)
    }

    /// Only updates memory. The commit index is persisted with the next append, so the value recovered at startup may
    /// lag.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let mut known = self.state.lock();
        known.committed = known.committed.max(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let applied = self.applied.as_ref();
        let level = applied.map_or(LEVEL, |applied| applied.load().state.level());
        let mut pending = Vec::new();
        for entry in entries {
            let payload = encoding::encode_for_level("log entry", &entry, level).map_err(storage_write_error)?;
            let log_id = entry.log_id;
            let mut known = self.state.lock();
            known.recent.push(entry, payload.len());
            known.last = Some(log_id);
            pending.push(EncodedEntry { log_id, payload });
        }
        let committed = self.state.lock().committed.map_or(0, |committed| committed.index);
        let (seconds, flushes) = (self.disk.sync_seconds.clone(), Arc::clone(&self.disk.flushes));
        if flushes.has_failed() {
            return Err(storage_write_error(LogError::Broken));
        }
        let last = pending.last().map(|entry| entry.log_id);
        let reported_early = last.filter(|last| self.is_leader_append(*last));
        let callback = match reported_early {
            Some(last) => {
                flushes.mark_reported(last);
                callback.log_io_completed(Ok(()));
                None
            }
            None => Some(callback),
        };
        let append = move |log: &mut SegmentedLog| {
            let begun = clock::now();
            let done = log.append(&pending, committed);
            seconds.record(begun.elapsed().as_secs_f64());
            match (reported_early, &done) {
                (Some(last), Ok(())) => flushes.mark_durable(last),
                (Some(_), Err(error)) => {
                    tracing::error!(error = %flatten_error(error), "cannot write the log; this node stops");
                    flushes.mark_failed();
                }
                (None, _) => {}
            }
            if let Some(callback) = callback {
                callback.log_io_completed(done.map_err(|error| io::Error::other(flatten_error(&error))));
            }
        };
        // Readers find the entries in memory, or wait in the same queue behind this job.
        self.log.submit(append).await.map_err(storage_write_error)
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.state.lock().recent.truncate(log_id.index);
        let truncate = move |log: &mut SegmentedLog| log.truncate(log_id.index).map(|()| log.last());
        let last = self.log.run(truncate).await.map_err(storage_write_error)?;
        self.state.lock().last = last;
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let past_the_end = {
            let mut known = self.state.lock();
            known.recent.purge(log_id.index);
            known.purged = known.purged.max(Some(log_id));
            known.last < Some(log_id)
        };
        let index = mesh::model::Revision(log_id.index);
        let lagging = self
            .applied
            .as_ref()
            .filter(|applied| applied.load().revision() < index);
        if lagging.is_none() && !past_the_end {
            let store = self.clone();
            // Purge in the background: a delay only costs disk space.
            self.tasks.spawn("raft-purge", ExitPolicy::Ignore, async move {
                if let Err(error) = store.purge_durably(log_id).await
                    && !store.disk.database.is_closed()
                {
                    tracing::error!(error = %flatten_error(&error), "cannot delete old log entries");
                }
            });
            return Ok(());
        }
        // A snapshot is replacing the log. It must be durable before anything else is appended.
        if let Some(applied) = lagging
            && !applied.wait_for_revision(index).await
        {
            let failed = AnyError::error("cannot install the snapshot that replaces the log");
            return Err(openraft::StorageIOError::write_logs(failed).into());
        }
        self.purge_durably(log_id).await.map_err(storage_write_error)?;
        let mut known = self.state.lock();
        known.last = known.last.max(known.purged);
        Ok(())
    }
}
