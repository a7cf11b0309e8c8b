//! Tests of restores: which incarnations are replaced, and what becomes of the snapshot's leases.

use std::sync::Arc;

use mesh::model::{Incarnation, Protocol, Revision, Timestamp};

use crate::store::catalog::{CatalogCommand, CommandReply, HistoryChange, RestoreStage, testing::*};

pub(crate) const SNAPSHOT_REVISION: Revision = Revision(40);

pub(crate) fn attach(world: &mut TestCatalog, id: &str, service: &str) {
    world.attach(build_workload_lease(id, &[service]));
}

fn restore(world: &mut TestCatalog, address: &str, incarnation: u64) {
    let (nodes, now) = (["old:1".to_owned()], Timestamp(world.at));
    world
        .state
        .begin_restore(RestoreStage::Gathering, SNAPSHOT_REVISION, &nodes, address, now);
    world.state = world.state.with_incarnation(Incarnation(incarnation));
}

/// The snapshot has the workload `pay-1`, and a node at `old:1`.
pub(crate) fn build_restored_catalog(address: &str) -> TestCatalog {
    let mut world = TestCatalog::new("eu");
    attach(&mut world, "pay-1", "pay.shop");
    restore(&mut world, address, 100);
    world
}

fn take_over(world: &mut TestCatalog) {
    let (from, to) = (RestoreStage::Gathering, RestoreStage::Importing);
    world.apply_command(CatalogCommand::ChangeHistory(HistoryChange::SetStage { from, to }));
}

#[test]
fn restore_replaces_all_earlier_incarnations_once_it_takes_over() {
    let mut world = build_restored_catalog("old:1");
    take_over(&mut world);
    world.apply_command(CatalogCommand::ChangeHistory(HistoryChange::Readmit));
    restore(&mut world, "old:1", 101);
    restore(&mut world, "old:1", 102);
    assert_eq!(world.state.own_history().replaced().count(), 0);

    take_over(&mut world);
    let (history, first) = (world.state.own_history(), TestCatalog::new("eu").state.incarnation());
    assert_eq!(
        history.replaced().collect::<Vec<_>>(),
        [first, Incarnation(100), Incarnation(101)]
    );
    assert!(!history.readmits, "each restore needs its own decision");
}

#[test]
fn takeover_removes_a_missing_workload_only_if_another_serves_its_service() {
    for has_successor in [false, true] {
        let mut world = build_restored_catalog("old:1");
        if has_successor {
            attach(&mut world, "pay-2", "pay.shop");
        }
        take_over(&mut world);
        assert_eq!(world.state.workload(&parse_id("pay-1")).is_none(), has_successor);
    }
}

#[test]
fn ports_of_a_workload_count_only_once_it_has_returned() {
    for has_returned in [false, true] {
        let mut world = build_restored_catalog("old:1");
        if has_returned {
            attach(&mut world, "pay-1", "pay.shop");
        }
        let mut lease = build_workload_lease("pay-2", &["pay.shop"]);
        lease.services[0].ports[0].protocol = Protocol::Tcp;
        let reply = world.apply_command(CatalogCommand::AttachWorkload(Arc::new(lease)));
        assert_eq!(reply.into_result().is_err(), has_returned);
    }
}

#[test]
fn replaced_incarnation_of_a_peer_is_refused_until_the_peer_is_removed() {
    let (mut world, old) = (build_restored_catalog("old:1"), build_peer_record("us"));
    world.apply_command(CatalogCommand::PutPeer(old.clone()));
    let (region, incarnations) = (old.region.clone(), vec![old.incarnation]);
    world.apply_command(CatalogCommand::ChangeHistory(HistoryChange::AddPredecessors {
        region,
        incarnations,
    }));
    assert!(
        world
            .apply_command(CatalogCommand::PutPeer(old.clone()))
            .into_result()
            .is_err()
    );

    world.apply_command(CatalogCommand::RemovePeer(old.region.clone()));
    assert_eq!(world.apply_command(CatalogCommand::PutPeer(old)), CommandReply::Done);
}
