use std::sync::Arc;

use mesh::model::{Endpoint, Labels};

use super::super::testing::{
    TestCatalog, build_endpoint, build_import_set, build_peer_record, build_workload_lease, import_command, parse_id,
};
use crate::store::catalog::{CatalogCommand, CatalogState, WorkloadLeaseRecord};

fn build_labels(value: &str) -> Labels {
    [("value", value)].into_iter().collect()
}

fn find_only_endpoint(state: &CatalogState, service: &str) -> Arc<Endpoint> {
    let mut endpoints = state.endpoints(&parse_id(service));
    let endpoint = endpoints.next().expect("there is one");
    assert!(endpoints.next().is_none());
    Arc::clone(endpoint)
}

fn find_lease_record(state: &CatalogState, workload: &str) -> Arc<WorkloadLeaseRecord> {
    Arc::clone(state.workload(&parse_id(workload)).expect("it is attached"))
}

/// Whether two equal strings share one allocation.
fn is_same_allocation(one: &str, other: &str) -> bool {
    assert_eq!(one, other);
    std::ptr::eq(one, other)
}

/// Asserts that repeated strings are interned, both after applying commands and after loading.
fn check_interned(state: &CatalogState) {
    let (pay, cart) = (
        find_only_endpoint(state, "pay.shop"),
        find_only_endpoint(state, "cart.shop"),
    );
    let (first, second) = (find_lease_record(state, "w1"), find_lease_record(state, "w2"));
    for (hold, endpoint) in [(&first, &pay), (&second, &cart)] {
        assert!(hold.lease.labels.ptr_eq(&endpoint.labels) && !endpoint.labels.is_empty());
        let service = &hold.lease.services[0];
        assert!(is_same_allocation(service.endpoint.as_str(), endpoint.id.as_str()));
        assert!(is_same_allocation(service.name.name(), endpoint.service.name()));
        assert!(is_same_allocation(
            hold.lease.identity.as_str(),
            endpoint.identity.as_str()
        ));
    }
    assert!(is_same_allocation(
        pay.locality.zone.as_str(),
        cart.locality.zone.as_str()
    ));
    assert!(is_same_allocation(
        pay.locality.region.as_str(),
        cart.locality.region.as_str()
    ));
    assert!(is_same_allocation(pay.cluster.as_str(), second.lease.cluster.as_str()));
    assert!(is_same_allocation(pay.identity.as_str(), cart.identity.as_str()));
    let namespaces = [&pay.service, &cart.service].map(|name| name.namespace().as_str());
    assert!(is_same_allocation(namespaces[0], namespaces[1]));
    assert!(is_same_allocation(first.lease.namespace.as_str(), namespaces[0]));
}

#[test]
fn repeated_strings_are_interned() {
    let mut world = TestCatalog::new("eu");
    for (name, service) in [("w1", "pay.shop"), ("w2", "cart.shop")] {
        let mut lease = build_workload_lease(name, &[service]);
        lease.labels = build_labels(name);
        // Round-trip the lease so that it has its own allocations, as it would from the Raft log.
        let read = postcard::from_bytes(&postcard::to_vec(&lease).unwrap()).unwrap();
        world.attach(read);
    }
    check_interned(&world.state);
    let again = CatalogState::from_records(world.state.records()).unwrap();
    assert!(again == world.state);
    check_interned(&again);
}

#[test]
fn label_change_does_not_affect_earlier_readers() {
    let mut world = TestCatalog::new("eu");
    let mut lease = build_workload_lease("w1", &["pay.shop"]);
    lease.labels = build_labels("1");
    world.attach(lease.clone());
    let before = find_only_endpoint(&world.state, "pay.shop");
    lease.labels = build_labels("2");
    world.attach(lease);
    let after = find_only_endpoint(&world.state, "pay.shop");
    assert!(after.labels.ptr_eq(&find_lease_record(&world.state, "w1").lease.labels));
    assert_eq!(
        (&before.labels, &after.labels),
        (&build_labels("1"), &build_labels("2"))
    );
}

#[test]
fn imported_strings_are_interned() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    let mut set = build_import_set(1, true);
    set.endpoints = vec![
        build_endpoint("ep-1", "pay.shop", "us"),
        build_endpoint("ep-2", "cart.shop", "us"),
    ];
    world.apply_command(import_command("us", set));
    for state in [
        &world.state,
        &CatalogState::from_records(world.state.records()).unwrap(),
    ] {
        let (pay, cart) = (
            find_only_endpoint(state, "pay.shop"),
            find_only_endpoint(state, "cart.shop"),
        );
        assert!(is_same_allocation(
            pay.locality.region.as_str(),
            cart.locality.region.as_str()
        ));
        assert!(is_same_allocation(
            pay.locality.zone.as_str(),
            cart.locality.zone.as_str()
        ));
        assert!(is_same_allocation(pay.identity.as_str(), cart.identity.as_str()));
    }
}
