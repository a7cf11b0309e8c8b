//! Large entries and records on real nodes.

use std::sync::Arc;

use mesh::model::Timestamp;

use super::world::{RaftTestCluster, eventually};
use crate::store::{
    catalog::{
        CatalogCommand, CatalogState, CommandBatch, CommandReply, LARGE_RECORDS_LEVEL,
        testing::{build_tenant, change_object_command, init_command},
    },
    raft::{snapshot, state_machine::build_snapshot_header, type_config::Membership},
};

fn large_tenant_command(namespaces: usize) -> CatalogCommand {
    let names: Vec<_> = (0..namespaces).map(|at| format!("n{at:062}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    CatalogCommand::PutTenant(build_tenant("acme", &names, "eu", 1.0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_apply_reaches_every_node() {
    let mut world = RaftTestCluster::start_three_nodes().await;
    let objects = (0..8).map(|at| change_object_command(&format!("o{at}"), Some(&"x".repeat(1 << 20))));
    let (apply, follower) = (
        CatalogCommand::Together(objects.collect()),
        world.leader().await % 3 + 1,
    );
    let replica = world.replica(follower);
    for command in [init_command("eu", 7), CatalogCommand::RaiseLevel(LARGE_RECORDS_LEVEL)] {
        replica.propose(command).await.unwrap();
    }
    replica.linearize().await.unwrap();
    // On a busy machine the proposal may time out with an unknown outcome, so check the nodes' states instead.
    if let Ok(committed) = replica.propose(apply).await {
        assert_eq!(committed.reply, CommandReply::Done);
    }
    for id in 1..=3 {
        let replica = world.replica(id);
        eventually("all objects", || (replica.state().objects().count() == 8).then_some(())).await;
    }
    world.restart(follower).await;
    assert_eq!(world.replica(follower).state().objects().count(), 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_command_is_rejected_at_proposal_but_accepted_in_a_log_entry() {
    let mut world = RaftTestCluster::start_single_node().await;
    let replica = world.replica(1);
    replica.propose(init_command("eu", 7)).await.unwrap();
    let refused = replica.propose(large_tenant_command(5_000)).await.unwrap().reply;
    assert!(matches!(refused, CommandReply::Refused(_)), "{refused:?}");
    assert_eq!(replica.state().tenants().count(), 0);

    // Bypass admission checks, as an older version would.
    let entry = Arc::new(CommandBatch::new(Timestamp(1), vec![large_tenant_command(5_000)]));
    replica.core().raft.client_write(entry).await.unwrap();
    drop(replica);
    world.restart(1).await;
    let state = world.replica(1).state();
    assert_eq!(state.tenants().next().unwrap().namespaces.len(), 5_000);
}

#[test]
fn snapshot_holds_a_record_of_any_size() {
    let mut world = crate::store::catalog::testing::TestCatalog::new("eu");
    world.apply_command(large_tenant_command(70_000));
    let mut bytes = Vec::new();
    let header = build_snapshot_header(&world.state, None, Timestamp(1), &Membership::default());
    snapshot::write_snapshot(&mut bytes, &header, &world.state).unwrap();
    assert!(bytes.len() > 4 << 20);
    let (_, read): (_, CatalogState) = snapshot::read_snapshot(&mut bytes.as_slice()).unwrap();
    assert!(read.tenants().eq(world.state.tenants()));
}
