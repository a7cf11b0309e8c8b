use mesh::model::{CatalogResource, ExportAudience, ImportPolicy, Protocol, ResourceKey, Timestamp};

use super::super::testing::{
    TestCatalog, build_bundle, build_drill, build_endpoint, build_gateway, build_import_set, build_peer_record,
    build_port, build_service, build_tenant, build_workload_lease, export_command, import_command, parse_id,
    parse_region, region_trust_domain,
};
use crate::store::catalog::{CatalogCommand, CommandReply, ImportSet};

fn build_peered_catalog() -> TestCatalog {
    let mut world = TestCatalog::new("eu");
    for name in ["us", "ap"] {
        assert_eq!(
            world.apply_command(CatalogCommand::PutPeer(build_peer_record(name))),
            CommandReply::Done
        );
    }
    world
}

fn build_peer_snapshot(revision: u64) -> ImportSet {
    ImportSet {
        services: vec![build_service("pay.shop", "us")],
        endpoints: vec![build_endpoint("ep-us", "pay.shop", "us")],
        gateways: vec![build_gateway("gw-us", "us")],
        ..build_import_set(revision, true)
    }
}

#[test]
fn an_import_is_visible_here_and_never_exported_again() {
    let mut world = build_peered_catalog();
    world.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    let applied = world.apply(vec![import_command("us", build_peer_snapshot(5))]);
    let state = &world.state;
    assert_eq!(
        state.peer(&parse_region("us")).unwrap().held,
        Some(build_import_set(5, true).held)
    );
    assert_eq!(state.imported_endpoint_count(&parse_region("us")), 1);
    assert_eq!(
        state.service(&parse_id("pay.shop")).unwrap().origins,
        [parse_region("us")]
    );
    for key in state.keys() {
        if let Some((resource, _)) = state.exported_resource(&key) {
            assert!(
                !matches!(
                    resource,
                    CatalogResource::Service(_) | CatalogResource::Endpoint(_) | CatalogResource::Gateway(_)
                ),
                "{resource:?} is transit"
            );
        }
    }
    assert!(
        applied
            .changes
            .iter()
            .all(|change| change.audience_before == ExportAudience::Nobody)
    );
}

#[test]
fn records_not_owned_by_peer_are_dropped_and_counted() {
    let mut world = build_peered_catalog();
    world.attach(build_workload_lease("w1", &["pay.shop"]));
    world.apply_command(import_command(
        "ap",
        ImportSet {
            endpoints: vec![build_endpoint("ep-ap", "pay.shop", "ap")],
            tenants: vec![build_tenant("acme", &["shop"], "ap", 10.0)],
            ..build_import_set(1, true)
        },
    ));
    let before = world.state.clone();
    let mut impostor = build_endpoint("ep-x", "pay.shop", "us");
    impostor.identity = parse_id("spiffe://eu.test/ns/shop/sa/pay");
    let mut taken = build_endpoint("ep-ap", "pay.shop", "us");
    taken.weight = 1;
    let mut order = build_drill("d1", "us", "eu").order;
    order.origin = parse_id("ap");
    let set = ImportSet {
        services: vec![build_service("pay.shop", "eu"), build_service("pay.shop", "ap")],
        endpoints: vec![build_endpoint("ep-eu", "pay.shop", "eu"), impostor, taken],
        gateways: vec![build_gateway("gw-eu", "eu")],
        bundles: vec![build_bundle("eu", 99), build_bundle("ap", 99)],
        tenants: vec![
            build_tenant("acme", &["shop"], "us", 1.0),
            build_tenant("evil", &["shop"], "us", 1.0),
        ],
        overrides: vec![order],
        removed: vec![
            "service/pay.shop".into(),
            "endpoint/pay.shop/ep-w1-pay-shop".into(),
            "endpoint/pay.shop/ep-ap".into(),
            "tenant/acme".into(),
            "bundle/eu.test".into(),
            "nonsense".into(),
        ],
        ..build_import_set(2, false)
    };
    world.apply_command(import_command("us", set));
    let after = &world.state;
    assert_eq!(after.peer(&parse_region("us")).unwrap().dropped, 12);
    assert_eq!(before.endpoints, after.endpoints);
    assert_eq!(before.definitions, after.definitions);
    assert_eq!(before.bundles, after.bundles);
    assert_eq!(before.tenants, after.tenants);
    assert_eq!(before.gateways, after.gateways);
    assert_eq!(before.overrides, after.overrides);
}

#[test]
fn snapshot_removes_missing_records_but_keeps_bundle() {
    let mut world = build_peered_catalog();
    world.apply_command(import_command("us", build_peer_snapshot(5)));
    world.apply_command(import_command(
        "ap",
        ImportSet {
            services: vec![build_service("cart.shop", "ap")],
            ..build_import_set(3, true)
        },
    ));
    world.apply_command(import_command("us", build_import_set(9, true)));
    let names: Vec<String> = world.state.services().map(|service| service.name.to_string()).collect();
    assert_eq!(names, ["cart.shop"], "another peer's stays");
    assert_eq!(world.state.all_endpoints().count() + world.state.gateways().count(), 0);
    assert!(world.state.bundles.contains_key(&region_trust_domain("us")));
}

#[test]
fn an_unknown_peer_cannot_send_anything() {
    let mut world = TestCatalog::new("eu");
    assert_eq!(
        world.expect_rejection(import_command("us", build_peer_snapshot(1))),
        "peer \"us\" not found; list them to see the names"
    );
}

#[test]
fn import_policy_filters_services() {
    let mut world = build_peered_catalog();
    let policy = |names: &[&str]| CatalogCommand::PutImportPolicy {
        peer: parse_region("us"),
        policy: ImportPolicy::Services(names.iter().map(|name| parse_id(name)).collect()),
    };
    world.apply_command(import_command("us", build_peer_snapshot(5)));
    world.apply_command(policy(&["cart.shop"]));
    assert_eq!(world.state.service_count() + world.state.all_endpoints().count(), 0);
    assert_eq!(world.state.gateways().count(), 1, "gateways always come along");
    let held = |world: &TestCatalog| world.state.peer(&parse_region("us")).unwrap().held;
    assert_eq!(held(&world), None, "a policy change forces a snapshot");
    world.apply_command(import_command("us", build_peer_snapshot(6)));
    assert_eq!(world.state.service_count(), 0);
    assert_eq!(
        world.state.peer(&parse_region("us")).unwrap().dropped,
        0,
        "filtered records do not count as dropped"
    );
    world.apply_command(policy(&["cart.shop", "pay.shop"]));
    world.apply_command(import_command("us", build_peer_snapshot(7)));
    assert_eq!(world.state.all_endpoints().count(), 1);
}

#[test]
fn removing_a_peer_removes_its_imports() {
    let mut world = build_peered_catalog();
    let clean = world.state.clone();
    world.apply_command(import_command(
        "ap",
        ImportSet {
            tenants: vec![build_tenant("acme", &["shop"], "ap", 10.0)],
            overrides: vec![build_drill("d1", "us", "ap").order],
            ..build_peer_snapshot(1)
        },
    ));
    // The records of `us` were dropped, because the sender does not own them.
    assert_eq!(world.state.service_count(), 0);
    world.apply_command(CatalogCommand::RemovePeer(parse_region("ap")));
    assert!(!world.state.bundles.contains_key(&region_trust_domain("ap")));
    assert_eq!((world.state.tenants().count(), world.state.overrides.len()), (1, 0));
    assert_eq!(world.state.region_statuses().count(), 1);
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("ap")));
    world.apply_command(import_command("ap", build_import_set(1, true)));
    assert_eq!(world.state.tenants, clean.tenants);
    assert!(
        world
            .expect_rejection(CatalogCommand::RemovePeer(parse_region("sa")))
            .contains("\"sa\"")
    );
}

#[test]
fn peer_needs_unique_name_and_trust_domain() {
    let mut world = build_peered_catalog();
    let mut stranger = build_peer_record("sa");
    stranger.bundle = mesh::identity::TrustBundle::new(region_trust_domain("eu"), parse_id("sa"), 1, vec![]).unwrap();
    let mut liar = build_peer_record("sa");
    liar.bundle = build_bundle("us", 2);
    for (record, reason) in [
        (build_peer_record("eu"), "region eu cannot be its own peer"),
        (
            stranger,
            "trust domain eu.test of region sa is already used by region eu",
        ),
        (liar, "region sa sent the bundle of region us"),
    ] {
        let text = world.expect_rejection(CatalogCommand::PutPeer(record));
        assert!(text.starts_with(reason), "{text}");
    }
}

#[test]
fn stale_peer_record_keeps_newer_policy_and_bundle() {
    let mut world = build_peered_catalog();
    // Commit a stale peer record, read before the policy change and the import.
    let mut old = build_peer_record("us");
    old.addresses = vec!["moved.test:15016".into()];
    let policy = ImportPolicy::Services([parse_id("pay.shop")].into());
    world.apply_command(CatalogCommand::PutImportPolicy {
        peer: parse_region("us"),
        policy: policy.clone(),
    });
    world.apply_command(import_command(
        "us",
        ImportSet {
            bundles: vec![build_bundle("us", 7)],
            ..build_peer_snapshot(1)
        },
    ));
    let kept = |world: &TestCatalog| {
        let peer = world.state.peer(&parse_region("us")).unwrap();
        let sequence = world.state.bundles[&region_trust_domain("us")].sequence();
        (peer.record.import.clone(), peer.record.bundle.sequence(), sequence)
    };
    assert_eq!(
        world.apply_command(CatalogCommand::PutPeer(old.clone())),
        CommandReply::Done
    );
    assert_eq!(kept(&world), (policy.clone(), 7, 7));
    let peer = world.state.peer(&parse_region("us")).unwrap();
    assert_eq!((&peer.record.addresses, peer.held.is_some()), (&old.addresses, true));
    // A new incarnation's bundle is accepted even with a lower sequence number.
    old.incarnation = mesh::model::Incarnation(old.incarnation.0 + 1);
    world.apply_command(CatalogCommand::PutPeer(old.clone()));
    let sequence = old.bundle.sequence();
    assert_eq!(kept(&world), (policy, sequence, sequence));
}

#[test]
fn older_peer_bundle_is_ignored() {
    let mut world = build_peered_catalog();
    for (sequence, kept) in [(3, 3), (2, 3), (4, 4)] {
        world.apply_command(import_command(
            "us",
            ImportSet {
                bundles: vec![build_bundle("us", sequence)],
                ..build_import_set(sequence, false)
            },
        ));
        assert_eq!(world.state.bundles[&region_trust_domain("us")].sequence(), kept);
        assert_eq!(
            world.state.peer(&parse_region("us")).unwrap().record.bundle.sequence(),
            kept
        );
    }
}

#[test]
fn local_definition_wins_a_conflict_and_origins_are_ordered_by_export_time() {
    let mut world = build_peered_catalog();
    let mut lease = build_workload_lease("w1", &["pay.shop"]);
    lease.services[0].ports = vec![build_port("", 80, Protocol::Grpc)];
    world.attach(lease);
    let mut theirs = build_peer_snapshot(1);
    theirs.services[0].created_at = Timestamp(700);
    world.apply_command(import_command("us", theirs));
    let merged = |world: &TestCatalog| {
        let service = world.state.service(&parse_id("pay.shop")).unwrap();
        (service.ports[0].protocol, service.created_at)
    };
    assert_eq!(
        merged(&world),
        (Protocol::Grpc, Timestamp(700)),
        "defined at 1000 here, exported at 700 there"
    );
    world.apply_command(export_command("pay.shop", ExportAudience::Everybody));
    assert_eq!(merged(&world), (Protocol::Grpc, Timestamp(500)), "exported at 500 here");
    assert_eq!(world.state.conflicts().count(), 1);
    // Replacing the export keeps its creation time.
    world.apply_command(CatalogCommand::PutExport(mesh::model::Export {
        service: parse_id("pay.shop"),
        to: ExportAudience::Nobody,
        created_at: Timestamp(9_000),
    }));
    assert_eq!(
        world.state.export(&parse_id("pay.shop")).unwrap().created_at,
        Timestamp(500)
    );
}

#[test]
fn unexport_notifies_only_previous_audience() {
    let mut world = build_peered_catalog();
    world.attach(build_workload_lease("w1", &["pay.shop"]));
    let only_us = super::super::testing::build_export_audience(&["us"]);
    world.apply_command(export_command("pay.shop", only_us.clone()));
    let applied = world.apply(vec![CatalogCommand::RemoveExport(parse_id("pay.shop"))]);
    assert_eq!(applied.changes.len(), 2);
    assert!(applied.changes.iter().all(|change| change.audience_before == only_us));
    assert_eq!(
        world.state.audience(&ResourceKey::Service(parse_id("pay.shop"))),
        ExportAudience::Nobody
    );
    assert!(
        world
            .expect_rejection(CatalogCommand::RemoveExport(parse_id("pay.shop")))
            .contains("pay.shop")
    );
}

#[test]
fn delta_with_wrong_base_is_rejected() {
    let mut world = build_peered_catalog();
    world.apply_command(import_command("us", build_peer_snapshot(5)));
    let delta = |base: u64| {
        let set = ImportSet {
            base: Some(build_import_set(base, false).held),
            ..build_import_set(9, false)
        };
        import_command("us", set)
    };
    assert!(
        world
            .expect_rejection(delta(4))
            .starts_with("imports from region us are at a different position")
    );
    assert_eq!(world.apply_command(delta(5)), CommandReply::Done);
    world.apply_command(CatalogCommand::PutImportPolicy {
        peer: parse_region("us"),
        policy: ImportPolicy::Services([parse_id("cart.shop")].into()),
    });
    assert!(world.expect_rejection(delta(9)).contains("request a snapshot"));
}
