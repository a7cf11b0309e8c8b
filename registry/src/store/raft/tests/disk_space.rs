//! Tests of disk usage under churn and of a full disk.

use std::{
    fs::File,
    io::{ErrorKind, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command as Program,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use mesh::{
    model::{EndpointState, NodeId},
    runtime::ExitPolicy,
};

use super::world::{RaftTestCluster, allocate_node_id, eventually, list_file_names, next_node_id};
use crate::store::{
    catalog::{
        CatalogCommand, CommandReply,
        testing::{build_workload_lease, init_command, parse_id},
    },
    raft::{
        RaftReplica, propose, restore_snapshot, snapshot,
        storage::{DatabaseTable, SledEngine, StorageEngine, WriteBatch},
    },
};

const MIB: u64 = 1 << 20;

/// Disk space allocated to a directory, recursively.
fn disk_usage(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).unwrap();
    let bytes = entries.filter_map(Result::ok).map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0, // the file was removed after the directory was listed
    });
    bytes.sum()
}

async fn attach_workloads(replica: &RaftReplica, count: usize) -> Vec<(String, u64)> {
    assert_eq!(
        replica.propose(init_command("eu", 7)).await.unwrap().reply,
        CommandReply::Done
    );
    let one = |at: usize| async move {
        let name = format!("w-{at}");
        let lease = Arc::new(build_workload_lease(&name, &["pay.shop"]));
        match replica
            .propose(CatalogCommand::AttachWorkload(lease))
            .await
            .unwrap()
            .reply
        {
            CommandReply::Attached { epoch, .. } => (name, epoch),
            other => panic!("{other:?}"),
        }
    };
    let mut attached = Vec::new();
    for begin in (0..count).step_by(500) {
        attached.extend(join_all((begin..count.min(begin + 500)).map(one)).await);
    }
    attached
}

async fn set_workload_states(replica: &RaftReplica, workloads: &[(String, u64)], state: EndpointState) {
    for part in workloads.chunks(500) {
        let changes = part.iter().map(|(name, epoch)| {
            replica.propose(CatalogCommand::SetWorkloadState {
                workload: parse_id(name),
                epoch: *epoch,
                state,
            })
        });
        for done in join_all(changes).await {
            assert_eq!(done.unwrap().reply, CommandReply::Done);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_use_stays_bounded_under_churn() {
    const ENDPOINTS: usize = 1_000;
    const ROUNDS: usize = 100;
    let mut world = RaftTestCluster::new();
    (world.log_mib, world.snapshot_every) = (1, 1_000_000);
    world.start(1).await;
    let replica = world.replica(1);
    replica.initialise(world.node(1)).await.unwrap();
    world.leader().await;
    let workloads = attach_workloads(&replica, ENDPOINTS).await;
    let log = world.node_data_dir(1).join("log");
    let first = list_file_names(&log).into_iter().min().unwrap();
    let mut most = 0;
    for round in 0..ROUNDS {
        let state = if round % 2 == 0 {
            EndpointState::Draining
        } else {
            EndpointState::Ready
        };
        set_workload_states(&replica, &workloads, state).await;
        most = most.max(disk_usage(&log));
    }
    let written = replica.core().metrics.borrow().last_log_index.unwrap();
    let is_bounded = || (!list_file_names(&log).contains(&first) && disk_usage(&log) < 3 * MIB / 2).then_some(());
    eventually("old entries are gone and the log is within its bound", is_bounded).await;
    assert!(most < 6 * MIB, "the log took up to {most} bytes");
    assert!(list_file_names(&world.node_data_dir(1).join("snapshots")).len() <= 2);
    let all = disk_usage(&world.node_data_dir(1));
    assert!(all < 160 * MIB, "{all} bytes after {written} entries");
    let before: Vec<_> = replica.state().records().collect();
    drop(replica);
    world.restart(1).await;
    let replica = world.replica(1);
    replica.linearize().await.unwrap();
    assert!(replica.state().records().eq(before), "and nothing is lost");
}

/// A size-limited tmpfs mount.
struct SmallTmpfs(PathBuf);

impl SmallTmpfs {
    fn new(dir: &Path, mib: u64) -> Self {
        let mount = dir.join("mount");
        std::fs::create_dir(&mount).unwrap();
        let mut program = Program::new("mount");
        let program = program.args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"]);
        let done = program.arg(&mount).output().unwrap();
        assert!(done.status.success(), "{done:?}");
        Self(mount)
    }

    /// Uses up all free space, as another process might.
    fn fill(&self) {
        let mut file = File::options()
            .append(true)
            .create(true)
            .open(self.0.join("filler"))
            .unwrap();
        for part in [vec![1; 1 << 20], vec![1; 1 << 12]] {
            loop {
                match file.write_all(&part) {
                    Ok(()) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }

    fn free_space(&self) {
        std::fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        let _ = Program::new("umount").arg("-l").arg(&self.0).output();
    }
}

#[test]
fn database_opens_on_a_full_disk_without_releasing_its_reserve() {
    test_support::require!(Mount);
    let dir = tempfile::tempdir().unwrap();
    let small = SmallTmpfs::new(dir.path(), 64);
    let path = small.0.join("db");
    for start in 0..4 {
        let engine = SledEngine::open(&path).unwrap();
        if start == 0 {
            engine.reserve().unwrap();
        }
        assert!(path.join("db").metadata().unwrap().blocks() * 512 >= 32 * MIB);
        assert!((0..start).all(|key| engine.get(DatabaseTable::Meta, &[key]).unwrap().is_some()));
        let mut writes = WriteBatch::default();
        writes.put(vec![start], vec![1]);
        engine.write(DatabaseTable::Meta, writes).unwrap();
        engine.sync().unwrap();
        small.fill();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_rejects_writes_until_space_is_freed() {
    test_support::require!(Mount);
    let dir = tempfile::tempdir().unwrap();
    let small = SmallTmpfs::new(dir.path(), 224);
    let mut world = RaftTestCluster::with_base_dir(dir, small.0.clone());
    (world.log_mib, world.disk_reserve_mib) = (8, 16);
    world.start(1).await;
    world.replica(1).initialise(world.node(1)).await.unwrap();
    world.leader().await;
    world.replica(1).linearize().await.unwrap();
    let (acknowledged, refused) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let stopped = Arc::new(std::sync::OnceLock::new());
    for _ in 0..4 {
        let replica = world.replica(1);
        let (acknowledged, refused, stopped) = (acknowledged.clone(), refused.clone(), stopped.clone());
        let write = async move {
            loop {
                match replica.propose(CatalogCommand::AllocateNode).await {
                    Ok(committed) => {
                        let CommandReply::Node(NodeId(id)) = committed.reply else {
                            return;
                        };
                        acknowledged.fetch_max(id, Ordering::Relaxed);
                    }
                    Err(propose::ProposeError::DiskFull { .. }) => {
                        refused.fetch_add(1, Ordering::Relaxed);
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    // Keep a write in flight while the node stops.
                    Err(propose::ProposeError::Unknown { .. }) => tokio::task::yield_now().await,
                    // A panic in this task would not fail the test.
                    Err(error) => {
                        let _ = stopped.set(error);
                        return;
                    }
                }
            }
        };
        world.running[&1].tasks.spawn("writer", ExitPolicy::Ignore, write);
    }
    for round in 0..3 {
        let before = acknowledged.load(Ordering::Relaxed);
        eventually("writes go on", || {
            (acknowledged.load(Ordering::Relaxed) > before + 100).then_some(())
        })
        .await;
        let refusals = refused.load(Ordering::Relaxed);
        small.fill();
        eventually("writes are refused", || {
            (refused.load(Ordering::Relaxed) > refusals + 200).then_some(())
        })
        .await;
        assert_eq!(stopped.get(), None, "round {round}: a full disk must not end the node");
        world.replica(1).linearize().await.expect("reads continue");
        assert!(world.replica(1).position().is_leader);
        small.free_space();
    }
    let before = acknowledged.load(Ordering::Relaxed);
    eventually("writes go on", || {
        (acknowledged.load(Ordering::Relaxed) > before + 100).then_some(())
    })
    .await;
    world.restart(1).await;
    assert!(next_node_id(&world.replica(1)) > acknowledged.load(Ordering::Relaxed));
    allocate_node_id(&world.replica(1)).await;
    world.stop(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_is_consistent_during_concurrent_writes() {
    let world = RaftTestCluster::start_single_node().await;
    let replica = world.replica(1);
    attach_workloads(&replica, 3_000).await;
    let mut parts = replica.snapshot();
    let at = replica.state();
    let (mut bytes, mut received) = (Vec::new(), 0);
    while let Some(part) = parts.recv().await {
        // Simulate a slow receiver: commit a write between any two chunks.
        allocate_node_id(&replica).await;
        bytes.extend_from_slice(&part);
        received += 1;
    }
    assert!(received > 3, "{received} parts");
    let (header, state) = snapshot::read_snapshot(&mut bytes.as_slice()).unwrap();
    assert!(
        state.records().eq(at.records()),
        "the records of the revision at which it was asked for"
    );
    let revision = header.last.unwrap().index;
    assert!(replica.position().revision.0 >= revision + received, "writes went on");
    assert_eq!(next_node_id(&replica), at.next_node().0 + received);
    let dir = tempfile::tempdir().unwrap();
    let mut settings = world.settings(9);
    settings.data_dir = dir.path().join("9");
    let restored = restore_snapshot(&settings, world.node(1), bytes.as_slice()).unwrap();
    assert_eq!(restored.revision.0, revision);
    assert_ne!(restored.incarnation, at.incarnation());
    let error = restore_snapshot(&settings, world.node(1), bytes.as_slice()).unwrap_err();
    assert!(error.to_string().contains("is not empty"), "{error}");
}
