//! Opens a replica's files, and checks that they fit together.

use std::sync::Arc;

use mesh::{ops::MetricsRegistry, runtime::TaskSupervisor};

use super::{
    RaftConfig, ReplicaOpenError,
    applied::AppliedStateReader,
    disk::ReplicaDisk,
    log::{LogStore, SegmentLimits, read_durable_mark},
    owner::check_database_owner,
    snapshot::SnapshotStore,
    state_machine::StateMachine,
    storage::ReplicaStorage,
    type_config::{LoadError, log_index},
};
use crate::store::catalog::CatalogPublisher;

/// What a node requires of its stored replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaCheck {
    /// Nothing that was synced is known to be missing.
    Readable,
    /// The log and the vote are not empty, and not behind the other files. Otherwise a member has lost data.
    Complete,
}

/// Opens the database, the catalog and the log, and completes any interrupted snapshot installation.
pub(super) async fn open_storage(
    storage: ReplicaStorage,
    settings: &RaftConfig,
    check: ReplicaCheck,
    publish: Arc<dyn CatalogPublisher>,
    metrics: &MetricsRegistry,
    tasks: &TaskSupervisor,
) -> Result<(ReplicaDisk, LogStore, StateMachine, AppliedStateReader), ReplicaOpenError> {
    let (id, path) = (settings.node_id.0, &settings.data_dir);
    let io = |source| ReplicaOpenError::Io {
        path: path.clone(),
        source,
    };

    storage.files.make_folder("").map_err(io)?;
    let disk = ReplicaDisk::open(storage, metrics, tasks).await;
    let disk = disk.map_err(|error| ReplicaOpenError::database(path, &error))?;
    if let Err(error) = check_database_owner(&disk, settings).await {
        disk.close().await; // release the database lock for the node that owns this directory
        return Err(error);
    }

    let snapshots = SnapshotStore::open(Arc::clone(&disk.files)).map_err(io)?;
    let failed = |error: LoadError| ReplicaOpenError::database(path, &*error);
    let machine = StateMachine::open(disk.clone(), snapshots, publish).await;
    let (mut machine, applied) = machine.map_err(failed)?;
    let snapshot = machine
        .snapshot_last_log_id()
        .await
        .map_err(|error| failed(error.into()))?;
    let limits = SegmentLimits::for_log_size(settings.log_mib << 20);
    let log = LogStore::open(id, disk.clone(), Some(applied.clone()), snapshot, limits, tasks).await;
    let log = log.map_err(failed)?;

    // Checked before Raft starts, which would hide a short log by purging it.
    let vote = log.load_vote().await.map_err(failed)?;
    let synced = read_durable_mark(&*disk.files).map_err(io)?;
    let logged = log.last().max(snapshot);
    let last = logged.max(applied.load().last);
    let is_complete = vote.is_some() && logged.is_some() && logged == last;
    let has_lost_vote = vote.unwrap_or_default().leader_id.term < logged.unwrap_or_default().leader_id.term;
    if last < synced || has_lost_vote || check == ReplicaCheck::Complete && !is_complete {
        disk.close().await;
        let reason = match last < synced {
            true => format!(
                "the log ends at entry {}, but was synced up to entry {}",
                log_index(last),
                log_index(synced)
            ),
            false => "a part of it is missing".to_owned(),
        };
        return Err(ReplicaOpenError::damaged(path, reason));
    }

    if snapshot > log.last() {
        machine.install_newest_snapshot().await.map_err(failed)?;
    }
    Ok((disk, log, machine, applied))
}
