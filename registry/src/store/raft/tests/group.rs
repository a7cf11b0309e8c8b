//! Tests of a Raft group: replication, reads, failover, membership and snapshots.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mesh::{
    identity::SystemRole,
    model::{NodeId, Revision},
    net::grpc::{ChannelTimeouts, ClientCredentials, dial_grpc},
    ops::MetricsRegistry,
    runtime::{Shutdown, TaskSupervisor, clock},
};
use proto::raft::v1::{Payload, raft_client::RaftClient};

use super::world::{RaftTestCluster, allocate_node_id, eventually, list_file_names, next_node_id};
use crate::store::{
    catalog::{CatalogCommand, CommandReply},
    raft::{RaftReplica, ReplicaOpenError, membership, propose, restore_snapshot},
    watch::NoopPublisher,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_survives_restart() {
    let mut world = RaftTestCluster::start_single_node().await;
    for _ in 0..20 {
        allocate_node_id(&world.replica(1)).await;
    }
    let before = next_node_id(&world.replica(1));
    let revision = world.replica(1).position().revision;
    world.restart(1).await;
    let replica = world.replica(1);
    assert_eq!(
        next_node_id(&replica),
        before,
        "read back from the records, before any election"
    );
    assert!(replica.is_initialised().await.unwrap());
    replica.linearize().await.unwrap();
    assert!(
        replica.position().revision > revision,
        "a new leader commits an entry of its own first"
    );
    let published = world.running[&1].published.revisions();
    assert_eq!(published[0], (revision.0, true), "a start publishes what it has read");
    assert!(published.windows(2).all(|pair| pair[0].0 < pair[1].0), "{published:?}");
    assert!(matches!(
        replica.initialise(world.node(1)).await,
        Err(membership::MembershipError::Initialised { node: 1 })
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_are_batched_and_get_individual_replies() {
    let world = RaftTestCluster::start_single_node().await;
    let replica = world.replica(1);
    let before = replica.position().revision;
    let all = (0..500).map(|_| allocate_node_id(&replica));
    let ids: BTreeSet<u64> = join_all(all).await.into_iter().collect();
    assert_eq!(ids.len(), 500, "node IDs are unique");
    let entries = replica.position().revision.0 - before.0;
    assert!(entries < 100, "{entries} entries for 500 proposals");
    let rendered = world.running[&1].metrics.render();
    assert!(rendered.contains("isthmus_raft_commands_total 5"), "{rendered}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_forward_proposals_and_serve_linearizable_reads() {
    let world = RaftTestCluster::start_three_nodes().await;
    let leader = world.leader().await;
    let mut highest = 0;
    for round in 0..10 {
        for id in [1, 2, 3] {
            let node = allocate_node_id(&world.replica(id)).await;
            assert!(node > highest, "round {round}: {node} after {highest}");
            highest = node;
            let reader = world.replica(1 + id % 3);
            reader.linearize().await.unwrap();
            assert!(
                next_node_id(&reader) > highest,
                "a read on another node sees what was acknowledged"
            );
        }
    }
    let follower = world.replica(if leader == 1 { 2 } else { 1 });
    let position = follower.position();
    assert_eq!((position.is_leader, position.leader), (false, Some(NodeId(leader))));
    let begun = clock::now();
    eventually("the follower learns again that it is up to date", || {
        let since = begun.elapsed();
        follower.position().age.filter(|age| *age < since)
    })
    .await;
    let nodes = world.replica(leader).nodes();
    assert_eq!(
        nodes
            .iter()
            .filter(|node| node.voter && node.reachable == Some(true))
            .count(),
        3,
        "{nodes:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_reads_share_a_leadership_check() {
    let world = RaftTestCluster::start_single_node().await;
    let replica = world.replica(1);
    let all = join_all((0..200).map(|_| replica.linearize())).await;
    assert!(
        all.iter().all(Result::is_ok),
        "{:?}",
        all.iter().find(|one| one.is_err())
    );
    let rendered = world.running[&1].metrics.render();
    let line = rendered
        .lines()
        .find(|line| line.starts_with("isthmus_raft_read_checks_total"))
        .unwrap();
    let checks: u64 = line.split(' ').next_back().unwrap().parse().unwrap();
    assert!((1..50).contains(&checks), "{checks} checks for 200 readers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_after_leader_failure_and_old_leader_catches_up() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let first = world.leader().await;
    let before = allocate_node_id(&world.replica(first)).await;
    world.stop(first).await;
    let other = *world.running.keys().next().unwrap();
    let after = allocate_node_id(&world.replica(other)).await;
    assert!(after > before);
    let second = world.leader().await;
    assert_ne!(second, first);
    world.start(first).await;
    let back = world.replica(first);
    back.linearize().await.unwrap();
    assert!(next_node_id(&back) > after);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_time_out_without_quorum_but_local_reads_work() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let last = allocate_node_id(&world.replica(1)).await;
    world.replica(3).linearize().await.unwrap();
    for id in [1, 2] {
        world.stop(id).await;
    }
    let alone = world.replica(3);
    let refused = tokio::time::timeout(Duration::from_secs(20), alone.propose(CatalogCommand::Sweep)).await;
    let refused = refused.expect("an answer in time").expect_err("no majority");
    assert!(
        matches!(
            refused,
            propose::ProposeError::NoLeader { majority: 2, .. } | propose::ProposeError::Unknown { .. }
        ),
        "{refused}"
    );
    assert!(alone.linearize().await.is_err());
    assert!(next_node_id(&alone) > last, "local reads go on");
    world.start(1).await;
    assert!(
        allocate_node_id(&world.replica(3)).await > last,
        "two of three are a majority"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_replaced_while_the_group_runs() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let dead = 3;
    world.stop(dead).await;
    world.start(4).await;
    // Any node accepts the request and forwards it to the leader.
    world.add_node(2, 4).await;
    world.replica(2).remove_node(NodeId(dead)).await.unwrap();
    let replica = world.replica(4);
    let id = allocate_node_id(&replica).await;
    replica.linearize().await.unwrap();
    assert!(next_node_id(&replica) > id);
    let leader = world.leader().await;
    let nodes: Vec<u64> = world.replica(leader).nodes().iter().map(|node| node.id.0).collect();
    assert_eq!(nodes, [1, 2, 4]);
    assert!(matches!(
        world.replica(2).remove_node(NodeId(dead)).await,
        Err(membership::MembershipError::NotFound { node: 3 })
    ));
    // The removed node restarts, learns of its removal and shuts down.
    world.start(dead).await;
    let running = world.running.remove(&dead).unwrap();
    tokio::time::timeout(Duration::from_secs(30), running.replica.removed())
        .await
        .expect("learns that it was removed");
    assert_eq!(
        running.replica.propose(CatalogCommand::Sweep).await,
        Err(propose::ProposeError::Removed)
    );
    running
        .tasks
        .join(Duration::from_secs(10))
        .await
        .expect_err("removal shuts the process down");
    allocate_node_id(&world.replica(4)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_leader_responds_and_shuts_down() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let leader = world.leader().await;
    world.replica(leader).remove_node(NodeId(leader)).await.unwrap();
    let running = world.running.remove(&leader).unwrap();
    tokio::time::timeout(Duration::from_secs(30), running.replica.removed())
        .await
        .expect("learns that it was removed");
    let other = *world.running.keys().next().unwrap();
    allocate_node_id(&world.replica(other)).await;
    assert_ne!(world.leader().await, leader);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_that_would_lose_quorum_is_rejected() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let leader = world.leader().await;
    let (one, other) = match leader {
        1 => (2, 3),
        2 => (1, 3),
        _ => (1, 2),
    };
    world.stop(one).await;
    eventually("the loss is noticed", || {
        let nodes = world.replica(leader).nodes();
        nodes
            .iter()
            .any(|node| node.id.0 == one && node.reachable == Some(false))
            .then_some(())
    })
    .await;
    let refused = world.replica(leader).remove_node(NodeId(other)).await.unwrap_err();
    assert!(
        matches!(
            refused,
            membership::MembershipError::QuorumLost {
                live: 1,
                voters: 2,
                majority: 2,
                ..
            }
        ),
        "{refused}"
    );
    assert!(refused.to_string().contains("bring"), "{refused}");
    world.replica(leader).remove_node(NodeId(one)).await.unwrap();
    world.replica(leader).remove_node(NodeId(other)).await.unwrap();
    let refused = world.replica(leader).remove_node(NodeId(leader)).await.unwrap_err();
    assert_eq!(refused, membership::MembershipError::LastVoter { node: leader });
    allocate_node_id(&world.replica(leader)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_node_catches_up_from_a_snapshot() {
    let mut world = RaftTestCluster::new();
    world.snapshot_every = 100;
    world.start(1).await;
    world.replica(1).initialise(world.node(1)).await.unwrap();
    for _ in 0..400 {
        allocate_node_id(&world.replica(1)).await;
    }
    let purged = || {
        world
            .replica(1)
            .core()
            .metrics
            .borrow()
            .purged
            .map(|log_id| log_id.index)
    };
    eventually("the log is purged", || purged().filter(|index| *index > 100)).await;
    world.start(2).await;
    world.add_node(1, 2).await;
    let replica = world.replica(2);
    replica.linearize().await.unwrap();
    assert_eq!(next_node_id(&replica), next_node_id(&world.replica(1)));
    let published = world.running[&2].published.revisions();
    assert!(
        published[1..].iter().any(|(_, reset)| *reset),
        "a snapshot is published as a reset: {published:?}"
    );
    assert!(
        list_file_names(&world.node_data_dir(2).join("snapshots"))
            .iter()
            .all(|name| name.ends_with(".snapshot"))
    );
    world.restart(2).await;
    let replica = world.replica(2);
    replica.linearize().await.unwrap();
    assert_eq!(next_node_id(&replica), next_node_id(&world.replica(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_snapshot_gets_new_incarnation() {
    let mut world = RaftTestCluster::start_single_node().await;
    let last = allocate_node_id(&world.replica(1)).await;
    let mut parts = world.replica(1).snapshot();
    let mut bytes = Vec::new();
    while let Some(part) = parts.recv().await {
        bytes.extend_from_slice(&part);
    }
    let old = world.replica(1).state().incarnation();
    let revision = world.replica(1).position().revision;
    world.stop(1).await;
    assert!(matches!(
        restore_snapshot(&world.settings(1), world.node(1), bytes.as_slice()),
        Err(ReplicaOpenError::NotEmpty { .. })
    ));
    std::fs::remove_dir_all(world.node_data_dir(1)).unwrap();
    let restored = restore_snapshot(&world.settings(1), world.node(1), bytes.as_slice()).unwrap();
    assert_ne!(restored.incarnation, old);
    assert_eq!(restored.revision, revision);
    world.start(1).await;
    assert_eq!(
        allocate_node_id(&world.replica(1)).await,
        last + 1,
        "the catalog continues from the snapshot"
    );
    assert_eq!(world.replica(1).state().incarnation(), restored.incarnation);
    world.start(2).await;
    world.add_node(1, 2).await;
    world.replica(2).linearize().await.unwrap();
    assert_eq!(next_node_id(&world.replica(2)), last + 2, "and followers get all of it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_registry_nodes_are_admitted() {
    let world = RaftTestCluster::start_single_node().await;
    let address = world.node(1).raft_address;
    let expect = mesh::identity::ExpectedPeer::TrustDomain(world.identity(SystemRole::Registry).trust_domain());
    for role in [SystemRole::Gateway, SystemRole::Operator] {
        let credentials = ClientCredentials::from(world.identity(role));
        let channel = dial_grpc(&address, &credentials, &expect, ChannelTimeouts::default())
            .await
            .unwrap();
        let refused = RaftClient::new(channel).vote(Payload::default()).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{role:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directory_of_another_node_is_rejected() {
    let mut world = RaftTestCluster::start_single_node().await;
    let command = CatalogCommand::RemovePeer(mesh::model::RegionId::parse("us").unwrap());
    assert!(matches!(
        world.replica(1).propose(command).await.unwrap().reply,
        CommandReply::Done | CommandReply::Refused(_)
    ));
    world.stop(1).await;
    let mut settings = world.settings(1);
    settings.node_id = NodeId(7);
    let (metrics, tasks) = (MetricsRegistry::default(), TaskSupervisor::new(Shutdown::default()));
    let opened = RaftReplica::open(
        settings,
        world.identity(SystemRole::Registry),
        Arc::new(NoopPublisher),
        &metrics,
        &tasks,
    )
    .await;
    assert!(matches!(
        opened.err(),
        Some(ReplicaOpenError::OtherNode {
            found: 1,
            wanted: 7,
            ..
        })
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_writes_serves_reads_and_recovers() {
    let world = RaftTestCluster::start_single_node().await;
    let replica = world.replica(1);
    let last = allocate_node_id(&replica).await;
    replica.override_free_space(Some(3));
    let refused = replica.propose(CatalogCommand::AllocateNode).await.unwrap_err();
    assert!(
        matches!(
            refused,
            propose::ProposeError::DiskFull {
                node: 1,
                free_mib: 3,
                reserve_mib: 64
            }
        ),
        "{refused}"
    );
    assert!(replica.linearize().await.unwrap() > Revision(0));
    replica.override_free_space(None);
    assert_eq!(allocate_node_id(&replica).await, last + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diversion_reaches_the_other_nodes_while_one_is_down() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    world.stop(2).await;
    let ids = ["ep-1", "ep-2"].map(String::from);
    world.replica(1).broadcast_diversions(&ids[..1]).await;
    let shared = || world.replica(3).diversions().filter_diverted(&ids);
    eventually("node 3 knows", || (shared() == ["ep-1"]).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outcomes_reach_the_other_nodes_while_one_is_down() {
    use crate::store::transient::outcomes::tests::report;
    let mut world = RaftTestCluster::start_three_nodes().await;
    world.stop(2).await;
    let (first, third) = (world.replica(1), world.replica(3));
    report(first.outcomes(), "web-1", 4.0, true);
    let is_pooled = || (report(third.outcomes(), "web-2", 4.0, true) == Some(8.0)).then_some(());
    tokio::select! {
        () = first.broadcast_outcomes() => panic!("the broadcast has ended"),
        () = eventually("node 3 has both reports", is_pooled) => {}
    }
}
