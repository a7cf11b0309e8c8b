//! Applies committed entries to the catalog and publishes each resulting state in log order.
//!
//! Applying does not wait for the database (see `records`): the log is durable, and missing entries are replayed from
//! it.
#![expect(clippy::result_large_err, reason = "the error is openraft's, and ends the node")]

use std::{io, ops::ControlFlow, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use mesh::{
    model::{Revision, Timestamp},
    runtime::clock,
};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError, storage::RaftStateMachine};
use tokio::sync::watch;

use super::{
    applied::{AppliedState, AppliedStateReader},
    disk::{DiskError, ReplicaDisk},
    records::{
        FlushUrgency, LastAppliedMarker, MARKER, MEMBERSHIP, RECORD_PREFIX, prefix_record_key, put_applied_marker,
    },
    snapshot::{self, SnapshotError, SnapshotHeader, SnapshotStore},
    storage::{DatabaseTable, EngineError, SnapshotFile, StorageEngine, StorageFile, WriteBatch, is_disk_full},
    type_config::{
        LoadError, LogId, Membership, RaftEntry, Snapshot, SnapshotMeta, StorageError, TypeConfig, decode_stored_value,
        flatten_error, storage_write_error,
    },
};
use crate::store::catalog::{
    AppliedBatch, CatalogLoader, CatalogPublisher, CatalogState, CommandReply, PublishedEntry, RecordError,
    ResourceChange,
};

/// Key in the metadata table that is present while a snapshot is being installed.
const INSTALLING: &[u8] = b"installing";
/// Records per write batch during snapshot installation.
const INSTALL_RECORDS_MAX: usize = 256;
/// Delay before retrying a snapshot write on a full disk.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// openraft state machine that holds this node's catalog.
pub(crate) struct StateMachine {
    disk: ReplicaDisk,
    snapshots: AsyncSnapshotStore,
    publish: Arc<dyn CatalogPublisher>,
    applied: AppliedState,
    current: Arc<ArcSwap<AppliedState>>,
    revision: watch::Sender<Revision>,
}

impl StateMachine {
    /// Loads the catalog from the database and publishes it.
    pub(crate) async fn open(
        disk: ReplicaDisk,
        store: SnapshotStore,
        publish: Arc<dyn CatalogPublisher>,
    ) -> Result<(Self, AppliedStateReader), LoadError> {
        let snapshots = AsyncSnapshotStore {
            disk: disk.clone(),
            store,
        };
        let interrupted = disk.run(|engine| engine.get(DatabaseTable::Meta, INSTALLING)).await;
        if interrupted?.is_some() {
            let (header, state) = snapshots.read_newest().await?;
            install_via_disk_queue(&disk, header, state).await?;
        }
        let loaded = disk.run(load_catalog).await?;
        let marker: Option<LastAppliedMarker> = decode_stored_value("applied marker", loaded.marker)?;
        let LastAppliedMarker { last, at } = marker.unwrap_or_default();
        let applied = AppliedState {
            membership: decode_stored_value("membership", loaded.membership)?.unwrap_or_default(),
            state: Arc::new(loaded.state?),
            last,
            at,
        };
        let machine = Self {
            disk,
            snapshots,
            publish,
            current: Arc::new(ArcSwap::from_pointee(applied.clone())),
            revision: watch::Sender::new(applied.revision()),
            applied,
        };
        let (current, revision) = (Arc::clone(&machine.current), machine.revision.subscribe());
        machine.publish_state(current.load_full(), Vec::new(), true);
        Ok((machine, AppliedStateReader { current, revision }))
    }

    /// The last entry of the newest snapshot, which is always committed.
    pub(crate) async fn snapshot_last_log_id(&self) -> Result<Option<LogId>, StorageError> {
        let found = self.snapshots.current().await?;
        Ok(found.and_then(|snapshot| snapshot.meta.last_log_id))
    }

    /// Installs the newest snapshot, after a crash between receiving and installing it.
    pub(crate) async fn install_newest_snapshot(&mut self) -> Result<(), LoadError> {
        let (header, state) = self.snapshots.read_newest().await?;
        Ok(self.replace_state(header, state).await?)
    }

    async fn replace_state(&mut self, header: SnapshotHeader, state: CatalogState) -> Result<(), StorageError> {
        let applied = snapshot_to_applied_state(&header, &state);
        install_via_disk_queue(&self.disk, header, state).await?;
        self.applied = applied;
        self.publish_state(Arc::new(self.applied.clone()), Vec::new(), true);
        Ok(())
    }

    /// Applies one entry, buffers and publishes its changes, and returns its replies.
    fn apply_entry(&mut self, entry: RaftEntry) -> Result<Vec<CommandReply>, StorageError> {
        let (applied, mut outcome) = (&mut self.applied, AppliedBatch::default());
        applied.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(batch) => {
                applied.at = batch.at;
                outcome = Arc::make_mut(&mut applied.state).apply(Revision(entry.log_id.index), &batch);
            }
            EntryPayload::Membership(members) => applied.membership = Membership::new(applied.last, members),
        }
        let local = Arc::new(applied.clone());
        let noted = self.disk.records.mark_dirty(outcome.dirty, &local);
        noted.map_err(|reason| StorageIOError::apply(entry.log_id, AnyError::error(reason)))?;
        self.publish_state(local, outcome.changes, false);
        Ok(outcome.replies)
    }

    /// Queues a write of the buffered records when one is due. Waits for it only if the buffer is over its limit.
    async fn flush_if_due(&self) -> Result<(), StorageError> {
        let records = Arc::clone(&self.disk.records);
        let result = match records.flush_urgency() {
            FlushUrgency::Later => return Ok(()),
            FlushUrgency::Now => {
                let write = move |engine: &dyn StorageEngine| {
                    if let Err(error) = records.write(engine) {
                        tracing::error!(error = %flatten_error(&error), "the database failed; this node stops");
                    }
                };
                self.disk.submit(write).await
            }
            FlushUrgency::Overdue => self.disk.run(move |engine| records.write(engine)).await,
        };
        let last = self.applied.last.unwrap_or_default();
        result.map_err(|error| StorageIOError::apply(last, flatten_error(&error)).into())
    }

    /// Publishes a state to local readers and to the watch hub.
    fn publish_state(&self, local: Arc<AppliedState>, changes: Vec<ResourceChange>, reset: bool) {
        let (state, revision, at) = (Arc::clone(&local.state), local.revision(), local.at);
        self.current.store(local);
        self.publish.publish(PublishedEntry {
            state,
            revision,
            at,
            changes,
            reset,
        });
        // Publish the revision last, so that a task woken by it finds the same revision in the watch hub.
        self.revision.send_replace(revision);
    }
}

pub(super) struct LoadedCatalog {
    pub(super) marker: Option<Vec<u8>>,
    membership: Option<Vec<u8>>,
    pub(super) state: Result<CatalogState, RecordError>,
}

/// Decodes the records as they are read, so that they are never in memory twice.
pub(super) fn load_catalog(engine: &dyn StorageEngine) -> Result<LoadedCatalog, EngineError> {
    let (mut loader, mut failed) = (CatalogLoader::default(), None);
    engine.scan(DatabaseTable::Catalogue, &[RECORD_PREFIX], &mut |key, value| {
        let Some((&RECORD_PREFIX, key)) = key.split_first() else {
            return ControlFlow::Break(());
        };
        failed = loader.add(key, value).err();
        match failed {
            None => ControlFlow::Continue(()),
            Some(_) => ControlFlow::Break(()),
        }
    })?;
    Ok(LoadedCatalog {
        marker: engine.get(DatabaseTable::Catalogue, MARKER)?,
        membership: engine.get(DatabaseTable::Catalogue, MEMBERSHIP)?,
        state: failed.map_or_else(|| loader.finish(), Err),
    })
}

/// Replaces all records with those of a saved snapshot. `INSTALLING` is set throughout, so an interrupted installation
/// is redone at startup.
pub(crate) fn install_records(
    engine: &dyn StorageEngine,
    header: &SnapshotHeader,
    state: &CatalogState,
) -> Result<(), EngineError> {
    let mut note = WriteBatch::default();
    note.put(INSTALLING.to_vec(), header.id.clone().into_bytes());
    engine.write_and_sync(DatabaseTable::Meta, note)?;
    engine.clear(DatabaseTable::Catalogue)?;
    let mut writes = WriteBatch::default();
    for (count, (key, value)) in (1..).zip(state.records()) {
        writes.put(prefix_record_key(&key), value);
        if count % INSTALL_RECORDS_MAX == 0 {
            engine.write(DatabaseTable::Catalogue, std::mem::take(&mut writes))?;
        }
    }
    put_applied_marker(&mut writes, &snapshot_to_applied_state(header, state))?;
    engine.write_and_sync(DatabaseTable::Catalogue, writes)?;
    let mut note = WriteBatch::default();
    note.delete(INSTALLING.to_vec());
    engine.write_and_sync(DatabaseTable::Meta, note)
}

fn snapshot_to_applied_state(header: &SnapshotHeader, state: &CatalogState) -> AppliedState {
    AppliedState {
        state: Arc::new(state.clone()),
        last: header.last,
        at: header.at,
        membership: header.membership.clone(),
    }
}

async fn install_via_disk_queue(
    disk: &ReplicaDisk,
    header: SnapshotHeader,
    state: CatalogState,
) -> Result<(), StorageError> {
    let records = Arc::clone(&disk.records);
    let install = move |engine: &dyn StorageEngine| {
        records.discard();
        install_records(engine, &header, &state)
    };
    disk.run(install).await.map_err(storage_write_error)
}

/// A [`SnapshotStore`] whose file I/O runs off the async worker threads.
#[derive(Clone)]
struct AsyncSnapshotStore {
    disk: ReplicaDisk,
    store: SnapshotStore,
}

impl AsyncSnapshotStore {
    async fn run_file_io<T: Send + 'static>(
        &self,
        work: impl FnOnce(SnapshotStore) -> Result<T, SnapshotError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let failed = |error: AnyError| StorageError::from(StorageIOError::write_snapshot(None, error));
        let store = self.store.clone();
        let done = self.disk.run_blocking(move || work(store)).await;
        let done = done.map_err(|error| failed(flatten_error(&error)))?;
        done.map_err(|error| failed(flatten_error(&error)))
    }

    fn async_file(&self, file: Arc<dyn StorageFile>) -> Box<SnapshotFile> {
        Box::new(SnapshotFile::new(file, self.disk.pace.is_none()))
    }

    async fn current(&self) -> Result<Option<Snapshot>, StorageError> {
        let found = self.run_file_io(|store| store.newest()).await?;
        Ok(found.map(|(header, file)| Snapshot {
            meta: header.meta(),
            snapshot: self.async_file(file),
        }))
    }

    async fn read_newest(&self) -> Result<(SnapshotHeader, CatalogState), LoadError> {
        let read = self.run_file_io(|store| match store.newest()? {
            Some((_, file)) => snapshot::read_snapshot(&mut snapshot::buffered_reader(file)).map(Some),
            None => Ok(None),
        });
        let missing = "the file of a half-installed snapshot is missing or damaged";
        Ok(read
            .await?
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, missing))?)
    }

    /// Saves a snapshot, retrying while the disk is full. Waiting only delays the log purge.
    async fn save(&self, header: &SnapshotHeader, state: &CatalogState) -> Result<(), StorageError> {
        loop {
            let (header, state) = (header.clone(), state.clone());
            let saved = self.run_file_io(move |store| match store.save(&header, &state) {
                Err(SnapshotError::Io(error)) if is_disk_full(&error) => Ok(false),
                saved => saved.map(|()| true),
            });
            if saved.await? {
                return Ok(());
            }
            if self.disk.database.is_closed() {
                return Err(storage_write_error(DiskError::Stopped));
            }
            tracing::warn!("no disk space for a snapshot; retrying");
            tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
        }
    }
}

fn missing_snapshot_error(reason: &str) -> StorageError {
    StorageIOError::read_snapshot(None, AnyError::error(reason)).into()
}

/// Writes a snapshot of one state while later entries are being applied.
pub(crate) struct SnapshotWriter {
    snapshots: AsyncSnapshotStore,
    header: SnapshotHeader,
    state: Arc<CatalogState>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotWriter {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        self.snapshots.save(&self.header, &self.state).await?;
        let saved = self.snapshots.current().await?;
        saved.ok_or_else(|| missing_snapshot_error("cannot read back a new snapshot; check the disk"))
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        Ok((self.applied.last, self.applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Vec<CommandReply>>, StorageError>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        if let Some(last) = entries.last().map(|entry| entry.log_id) {
            let durable = self.disk.flushes.wait_durable(last).await;
            durable.map_err(|error| StorageIOError::apply(last, flatten_error(&error)))?;
        }
        let (begun, mut replies) = (clock::now(), Vec::with_capacity(entries.len()));
        for entry in entries {
            replies.push(self.apply_entry(entry)?);
        }
        self.flush_if_due().await?;
        self.disk.apply_seconds.record(begun.elapsed().as_secs_f64());
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let applied = &self.applied;
        SnapshotWriter {
            snapshots: self.snapshots.clone(),
            header: build_snapshot_header(&applied.state, applied.last, applied.at, &applied.membership),
            state: Arc::clone(&applied.state),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        let file = self
            .snapshots
            .run_file_io(|store| Ok(store.create_receive_file()?))
            .await?;
        Ok(self.snapshots.async_file(file))
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Box<SnapshotFile>) -> Result<(), StorageError> {
        let file = snapshot.file;
        let received = self
            .snapshots
            .run_file_io(|_| snapshot::read_snapshot(&mut snapshot::buffered_reader(file)));
        let ((mut header, state), meta) = (received.await?, meta.clone());
        // The log ID, membership and snapshot ID sent by the leader replace those in the file's header.
        (header.last, header.membership, header.id) = (meta.last_log_id, meta.last_membership, meta.snapshot_id);
        self.snapshots.save(&header, &state).await?;
        self.replace_state(header, state).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        if let Some(snapshot) = self.snapshots.current().await? {
            return Ok(Some(snapshot));
        }
        if self.applied.last.is_none() || !self.snapshots.store.had_snapshot() {
            return Ok(None); // at startup, openraft builds a snapshot if the log has been purged
        }
        // The snapshot file is missing or corrupt; rebuild it from the current state.
        self.get_snapshot_builder().await.build_snapshot().await.map(Some)
    }
}

/// Builds the header for a snapshot of `state`.
pub(crate) fn build_snapshot_header(
    state: &CatalogState,
    last: Option<LogId>,
    at: Timestamp,
    membership: &Membership,
) -> SnapshotHeader {
    let unique = fastrand::u32(..);
    let (term, index) = last.map_or((0, 0), |last| (last.leader_id.term, last.index));
    SnapshotHeader {
        last,
        membership: membership.clone(),
        id: format!("{term}-{index}-{unique:08x}"),
        at,
        region: state.region().cloned(),
        incarnation: state.incarnation(),
    }
}
