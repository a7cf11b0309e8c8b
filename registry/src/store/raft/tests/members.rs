//! Tests of quorum, membership changes and upgrades.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::SystemRole,
    model::NodeId,
    ops::MetricsRegistry,
    runtime::{Shutdown, TaskSupervisor, clock},
};

use super::world::{RaftTestCluster, allocate_node_id, eventually, next_node_id};
use crate::store::{
    catalog::{CatalogCommand, LEVEL},
    raft::{NodeAddresses, RaftReplica, ReplicaOpenError, membership, monitor::REMOVAL_GRACE, propose},
    watch::NoopPublisher,
};

fn unreachable_node() -> NodeAddresses {
    NodeAddresses {
        raft_address: "127.0.0.1:1".into(),
        ..NodeAddresses::default()
    }
}

fn list_voters(replica: &RaftReplica) -> Vec<u64> {
    let nodes = replica.nodes();
    nodes.iter().filter(|node| node.voter).map(|node| node.id.0).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_does_not_count_for_the_quorum() {
    let mut world = RaftTestCluster::start_single_node().await;
    world.start(2).await;
    world.add_node(1, 2).await;
    world.start(3).await;
    let leader = world.leader().await;
    let replica = world.replica(leader);
    replica.core().raft.add_learner(3, world.node(3), true).await.unwrap();
    let learner = world.replica(3);
    learner.linearize().await.expect("it reads");
    assert!(!learner.is_voter(), "but has no vote, and is not ready");
    assert!(replica.is_voter());
    world.stop(3 - leader).await;
    let refused = replica
        .propose(CatalogCommand::Sweep)
        .await
        .expect_err("one of two voters");
    assert!(
        matches!(
            refused,
            propose::ProposeError::NoLeader { .. } | propose::ProposeError::Unknown { .. }
        ),
        "{refused}"
    );
    world.start(3 - leader).await;
    allocate_node_id(&world.replica(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_joining_node_does_not_block_other_changes() {
    let world = RaftTestCluster::start_single_node().await;
    let replica = world.replica(1);
    let never = replica.add_node(NodeId(9), unreachable_node());
    // This change needs no second node, which could lose its lease or take long to start on a busy machine.
    let others = async {
        let is_joining = || replica.nodes().iter().any(|node| node.id.0 == 9);
        eventually("the dead node is a learner", || is_joining().then_some(())).await;
        let refused = replica.remove_node(NodeId(2)).await;
        assert!(
            matches!(refused, Err(membership::MembershipError::NotFound { node: 2 })),
            "{refused:?}"
        );
        assert!(is_joining(), "the change had to wait until the dead node was removed");
    };
    let (refused, ()) = tokio::join!(never, others);
    assert!(
        matches!(refused, Err(membership::MembershipError::NotCaughtUp { node: 9, .. })),
        "{refused:?}"
    );
    let left: Vec<u64> = world.replica(1).nodes().iter().map(|node| node.id.0).collect();
    assert_eq!(left, [1], "the dead node was removed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_node_is_removed_once_its_replacement_votes() {
    let after = Duration::from_secs(3);
    let mut world = RaftTestCluster::start_with_replace_after(after).await;
    let dead = world.leader().await;
    world.stop(dead).await;
    let stopped = clock::now();
    let one = *world.running.keys().next().unwrap();
    eventually("the dead node stays a member past replace_after", || {
        assert_eq!(
            list_voters(&world.replica(one)).len(),
            3,
            "without a replacement nothing is removed"
        );
        (stopped.elapsed() > after * 2).then_some(())
    })
    .await;
    world.start(4).await;
    world.add_node(one, 4).await;
    let wanted: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != dead).collect();
    eventually("the dead node is removed", || {
        (list_voters(&world.replica(4)) == wanted).then_some(())
    })
    .await;
    allocate_node_id(&world.replica(4)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_rejoins_at_new_address() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let leader = world.leader().await;
    for moved in [leader % 3 + 1, leader] {
        let before = world.node(moved);
        world.stop(moved).await;
        world.forget_address(moved);
        world.start(moved).await;
        let (node, replica) = (world.node(moved), world.replica(moved));
        assert_ne!(node.raft_address, before.raft_address);
        let until = clock::now() + test_support::TEST_TIMEOUT;
        while let Err(error) = replica.announce_address(node.clone()).await {
            assert!(clock::now() < until, "{error}");
        }
        // The node takes part in the Raft group again.
        let id = allocate_node_id(&replica).await;
        replica.linearize().await.unwrap();
        assert!(world.running.values().count() == 3 && next_node_id(&replica) > id);
        for running in world.running.values() {
            eventually("all nodes know the new address", || {
                let nodes = running.replica.nodes();
                nodes.iter().any(|status| status.node == node).then_some(())
            })
            .await;
        }
    }
    // An address in use by another node is rejected.
    let (one, other) = (world.replica(1), world.node(2));
    assert!(matches!(
        one.announce_address(other).await,
        Err(membership::MembershipError::InUse { node: 2, .. })
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_unreachable_members() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let dead = world.leader().await % 3 + 1;
    world.stop(dead).await;
    for (id, running) in &world.running {
        // The leader considers a node reachable until an election timeout has passed.
        let until = clock::now() + test_support::TEST_TIMEOUT;
        loop {
            let nodes = running.replica.probe_nodes().await;
            if nodes.iter().all(|status| status.reachable == Some(status.id.0 != dead)) {
                break;
            }
            assert!(clock::now() < until, "by node {id}: {nodes:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_readded_before_shutdown_keeps_running() {
    let world = RaftTestCluster::start_three_nodes().await;
    let leader = world.leader().await;
    let gone = leader % 3 + 1;
    let (here, there) = (world.replica(leader), world.replica(gone));
    here.remove_node(NodeId(gone)).await.unwrap();
    let noticed = tokio::time::timeout(Duration::from_secs(30), there.removed()).await;
    noticed.expect("the node learns of its removal");
    world.add_node(leader, gone).await;
    // A removed node would have shut down by now.
    tokio::time::sleep(REMOVAL_GRACE * 2).await;
    there.linearize().await.expect("the node keeps serving");
    assert!(there.is_voter());
    allocate_node_id(&there).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_learner_waits_to_be_added_again() {
    let mut world = RaftTestCluster::start_single_node().await;
    world.start(2).await;
    let (here, there) = (world.replica(1), world.replica(2));
    here.core().raft.add_learner(2, world.node(2), true).await.unwrap();
    there.linearize().await.expect("it reads");
    here.remove_node(NodeId(2)).await.unwrap();
    assert_eq!(
        there.linearize().await,
        Err(propose::ProposeError::Removed),
        "the learner learns of its removal"
    );
    // A removed voter would have shut down by now.
    tokio::time::sleep(REMOVAL_GRACE * 2).await;
    assert_eq!(there.linearize().await, Err(propose::ProposeError::Removed));
    world.add_node(1, 2).await;
    let goes_on = async {
        while there.linearize().await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(test_support::TEST_TIMEOUT, goes_on)
        .await
        .expect("it serves again");
    assert!(there.is_voter());
}

#[tokio::test]
async fn add_node_fails_promptly_on_shutdown() {
    let mut world = RaftTestCluster::start_single_node().await;
    let replica = world.replica(1);
    let adding = async {
        let refused = replica.add_node(NodeId(9), unreachable_node()).await;
        (refused, clock::now())
    };
    let ending = async {
        eventually("the silent node is a learner", || {
            replica.nodes().iter().any(|node| node.id.0 == 9).then_some(())
        })
        .await;
        world.stop(1).await;
        tokio::time::pause();
        clock::now()
    };
    let ((refused, answered), ended) = tokio::join!(adding, ending);
    assert!(
        matches!(refused, Err(membership::MembershipError::Unavailable(_))),
        "{refused:?}"
    );
    // The call must fail well before the timeout for an unresponsive node.
    let waited = answered.saturating_duration_since(ended);
    assert!(waited < Duration::from_secs(3), "{waited:?} after the end");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_transfers_leadership_before_stopping() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    for round in 0..3 {
        let until = clock::now() + test_support::TEST_TIMEOUT;
        let leader = loop {
            let leader = world.leader().await;
            allocate_node_id(&world.replica(leader)).await;
            if world.replica(leader).transfer_leadership().await {
                break leader;
            }
            // On a busy machine the next leader may take a while to be elected.
            assert!(clock::now() < until, "round {round}: somebody takes over");
        };
        // Write through the old leader, now a follower.
        allocate_node_id(&world.replica(leader)).await;
        let next = world.leader().await;
        assert_ne!(next, leader, "round {round}");
        world.restart(leader).await;
        world.replica(leader).linearize().await.unwrap();
    }
    let follower = world
        .running
        .keys()
        .copied()
        .find(|id| !world.replica(*id).position().is_leader)
        .unwrap();
    let handed_over = world.replica(follower).transfer_leadership().await;
    // On a slow machine the node may have been elected in the meantime.
    assert!(
        !handed_over || world.leader().await != follower,
        "a follower has nothing to hand over"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feature_level_rises_once_all_nodes_support_it() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let away = if world.leader().await == 3 { 2 } else { 3 };
    world.stop(away).await;
    let here = world.replica(1);
    assert_eq!(here.state().level(), 1);
    here.propose(world.init_command()).await.unwrap();
    let begun = clock::now();
    eventually("the leader has asked", || {
        (begun.elapsed() > Duration::from_secs(4)).then_some(())
    })
    .await;
    assert_eq!(here.state().level(), 1, "an unreachable node may run an older version");
    world.start(away).await;
    for id in [1, 2, 3] {
        let replica = world.replica(id);
        eventually("the level is raised", || {
            (replica.state().level() == LEVEL).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn binary_below_region_feature_level_stops_and_cannot_restart() {
    let mut world = RaftTestCluster::start_single_node().await;
    // Simulate a leader running a newer version.
    let newer = LEVEL + 1;
    let raised = world.replica(1).propose(CatalogCommand::RaiseLevel(newer)).await;
    assert!(
        matches!(raised, Ok(_) | Err(propose::ProposeError::Unknown { .. })),
        "{raised:?}"
    );
    let running = world.running.remove(&1).unwrap();
    drop(running.replica);
    let ended = running.tasks.join(Duration::from_secs(20)).await;
    assert!(ended.is_err(), "it stops instead of serving what it cannot read");
    drop(running.tasks);
    let (metrics, tasks) = (MetricsRegistry::default(), TaskSupervisor::new(Shutdown::default()));
    let opened = RaftReplica::open(
        world.settings(1),
        world.identity(SystemRole::Registry),
        Arc::new(NoopPublisher),
        &metrics,
        &tasks,
    )
    .await;
    let Some(ReplicaOpenError::Storage { reason, .. }) = opened.err() else {
        panic!("it opened");
    };
    assert!(reason.contains(&format!("feature level {newer}")), "{reason}");
}
