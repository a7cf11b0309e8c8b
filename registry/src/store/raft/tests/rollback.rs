//! Nodes whose disk went back. The harness does not replace them, so they are rebuilt under their own ID.

use std::{fs, process::Command};

use super::world::{RaftTestCluster, allocate_node_id, eventually, next_node_id};
use crate::store::{
    catalog::CatalogCommand,
    raft::{
        storage::{HintFile, ReplicaStorage},
        witness::HeldEntries,
    },
};

async fn copy_disk(world: &mut RaftTestCluster, id: u64) {
    world.stop(id).await;
    let disk = world.node_data_dir(id);
    let copied = Command::new("cp")
        .arg("-a")
        .arg(&disk)
        .arg(disk.with_extension("old"))
        .status();
    assert!(copied.unwrap().success());
    world.start(id).await;
}

async fn start_from_copy(world: &mut RaftTestCluster, id: u64) {
    let disk = world.node_data_dir(id);
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(disk.with_extension("old"), disk).unwrap();
    world.start(id).await;
}

async fn expect_on_all_nodes(world: &RaftTestCluster, written: u64) {
    let has_it = |id: &u64| next_node_id(&world.replica(*id)) > written;
    eventually("all nodes have the write", || {
        world.running.keys().all(has_it).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_whose_log_shrank_catches_up_in_a_new_term() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    copy_disk(&mut world, 3).await;
    let written = allocate_node_id(&world.replica(1)).await;
    expect_on_all_nodes(&world, written).await;
    let term = eventually("the leader has all acknowledgments", || {
        let mut replicas = world.running.values().map(|it| &it.replica);
        let leader = replicas.find(|it| it.nodes().iter().all(|node| node.lag == Some(0)))?;
        Some(leader.position().term)
    })
    .await;

    world.stop(3).await;
    start_from_copy(&mut world, 3).await;

    expect_on_all_nodes(&world, written).await;
    assert!(world.replica(3).position().term > term);
    assert!(allocate_node_id(&world.replica(3)).await > written);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_lost_a_write_does_not_elect_one_that_missed_it() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    copy_disk(&mut world, 3).await;
    allocate_node_id(&world.replica(1)).await;
    let after_copy = world.replica(1).linearize().await.unwrap().0;
    let files = ReplicaStorage::directory(world.node_data_dir(2)).files;
    eventually("node 2 has stored that node 3 advanced", || {
        let held: HeldEntries = HintFile::open(&*files, "members-held").unwrap().read()?;
        (held.get(&3)?.index >= after_copy).then_some(())
    })
    .await;
    world.stop(2).await;
    let written = allocate_node_id(&world.replica(1)).await;
    world.stop(1).await;
    world.stop(3).await;

    world.start(2).await;
    start_from_copy(&mut world, 3).await;
    // Together, the attempts last longer than a restarted node waits for silent members.
    for id in [2, 3] {
        world.replica(id).propose(CatalogCommand::Noop).await.unwrap_err();
    }

    world.start(1).await;
    expect_on_all_nodes(&world, written).await;
    assert!(allocate_node_id(&world.replica(3)).await > written);
}
