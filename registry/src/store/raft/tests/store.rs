//! Storage tests: openraft's conformance suite and additional cases.

use std::sync::Arc;

use mesh::{ops::MetricsRegistry, runtime::TaskSupervisor};
use openraft::{
    storage::RaftLogStorage,
    testing::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use crate::store::{
    catalog::CatalogState,
    raft::{
        disk::ReplicaDisk,
        log::{LogStore, SegmentLimits},
        snapshot::{self, SnapshotError, SnapshotStore},
        state_machine::{StateMachine, build_snapshot_header},
        storage::ReplicaStorage,
        type_config::{Membership, StorageError, TypeConfig, Vote},
    },
    watch::NoopPublisher,
};

struct TestStoreBuilder;

/// Keeps the temporary directory alive while the database is open.
struct TempDirGuard {
    _folder: TempDir,
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDirGuard> for TestStoreBuilder {
    async fn build(&self) -> Result<(TempDirGuard, LogStore, StateMachine), StorageError> {
        let folder = tempfile::tempdir().unwrap();
        let storage = ReplicaStorage::directory(folder.path().to_owned());
        let tasks = TaskSupervisor::default();
        let disk = ReplicaDisk::open(storage, &MetricsRegistry::default(), &tasks)
            .await
            .unwrap();
        let shelf = SnapshotStore::open(Arc::clone(&disk.files)).unwrap();
        let log = LogStore::open(
            1,
            disk.clone(),
            None,
            None,
            SegmentLimits::for_log_size(1 << 20),
            &tasks,
        )
        .await
        .unwrap();
        let (machine, _) = StateMachine::open(disk, shelf, Arc::new(NoopPublisher)).await.unwrap();
        Ok((TempDirGuard { _folder: folder }, log, machine))
    }
}

#[test]
fn openraft_storage_suite_passes() {
    Suite::test_all(TestStoreBuilder).unwrap();
}

/// Followers may hold entries that the leader had not flushed, so it must not write more in that term.
#[tokio::test]
async fn restarted_leader_must_be_reelected() {
    let (_guard, mut log, _) = TestStoreBuilder.build().await.unwrap();
    log.save_vote(&Vote::new_committed(3, 1)).await.unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
    let others = Vote::new_committed(4, 2);
    log.save_vote(&others).await.unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(others));
}

#[test]
fn corrupt_or_truncated_snapshot_is_rejected() {
    let state = CatalogState::default();
    let mut bytes = Vec::new();
    snapshot::write_snapshot(
        &mut bytes,
        &build_snapshot_header(&state, None, Default::default(), &Membership::default()),
        &state,
    )
    .unwrap();
    let (_, read) = snapshot::read_snapshot(&mut bytes.as_slice()).unwrap();
    assert_eq!(read.records().collect::<Vec<_>>(), state.records().collect::<Vec<_>>());
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(
            snapshot::read_snapshot(&mut damaged.as_slice()).is_err(),
            "byte {at} of {}",
            bytes.len()
        );
        assert!(
            snapshot::read_snapshot(&mut &bytes[..at]).is_err(),
            "cut at {at} of {}",
            bytes.len()
        );
    }
    let newer = [b"ISTHSNAP".as_slice(), &9_u32.to_be_bytes()].concat();
    assert!(matches!(
        snapshot::read_snapshot(&mut newer.as_slice()),
        Err(SnapshotError::Newer { found: 9 })
    ));
}
