//! Upgrading a catalog written by release 0.1.0 to the current feature level.

use std::sync::Arc;

use mesh::model::Timestamp;

use crate::store::catalog::{
    CatalogCommand, CatalogState, CommandReply, LEVEL,
    testing::{TestCatalog, build_workload_lease, init_command},
};

/// The key of a quota lease's record.
const LEASE: &[u8] = b"\x10acme\0us";

pub(crate) fn catalog_from_release_0_1() -> TestCatalog {
    let mut world = TestCatalog {
        state: CatalogState::default(),
        revision: 0,
        at: 1_000,
    };
    world.apply(vec![init_command("eu", 7), CatalogCommand::RaiseLevel(2)]);
    let lease = (LEASE.to_vec(), vec![1, 2, 3]);
    world.state = CatalogState::from_records(world.state.records().chain([lease])).unwrap();
    world
}

#[test]
fn quota_lease_records_are_kept_until_upgrade_and_excluded_from_digest() {
    let mut world = catalog_from_release_0_1();
    assert!(world.state.records().any(|(key, _)| key == LEASE));
    let without = CatalogState::from_records(world.state.records().filter(|(key, _)| key != LEASE)).unwrap();
    assert_eq!(world.state.digest(), without.digest());

    let applied = world.apply(vec![CatalogCommand::RaiseLevel(LEVEL)]);
    assert!(applied.dirty.iter().any(|key| key == LEASE), "it is deleted on disk");
    assert_eq!(world.state.record(LEASE), None);
    assert_eq!(
        world.state.digest(),
        CatalogState::from_records(world.state.records()).unwrap().digest()
    );
}

#[test]
fn workload_stopped_during_upgrade_is_granted_its_services_later() {
    let mut world = catalog_from_release_0_1();
    world.apply_command(CatalogCommand::RaiseLevel(LEVEL));
    assert_eq!(world.state.upgraded_at(), Some(Timestamp(1_000)));
    assert_eq!(TestCatalog::new("eu").state.upgraded_at(), None);

    let lease = Arc::new(build_workload_lease("pay-1", &["billing.shop"]));
    let attach = || CatalogCommand::AttachWorkload(Arc::clone(&lease));
    assert!(world.expect_rejection(attach()).contains("may not serve billing.shop"));
    world.apply_command(CatalogCommand::AdoptWorkload(Arc::clone(&lease)));
    assert!(world.state.is_legacy_workload(&lease.id, &lease.identity));
    assert!(matches!(world.apply_command(attach()), CommandReply::Attached { .. }));
}
