use std::{sync::Arc, time::Duration};

use mesh::model::{Incarnation, NodeId, TenantQuota, Timestamp};

use super::super::testing::{
    TestCatalog, build_bundle, build_drill, build_peer_record, build_tenant, build_workload_lease, grant_services,
    init_command, parse_id, parse_region, region_trust_domain,
};
use crate::store::catalog::{CatalogCommand, CommandReply, TokenGrant, TokenRecord};

#[test]
fn region_is_reinitialized_only_with_new_incarnation() {
    let mut world = TestCatalog::new("eu");
    for other in [init_command("eu", 7), init_command("us", 8)] {
        assert_eq!(world.expect_rejection(other), "region is already initialised");
    }
    assert_eq!(world.apply_command(init_command("eu", 8)), CommandReply::Done);
    assert_eq!(world.state.incarnation(), Incarnation(8));
    let mut empty = TestCatalog::new("eu");
    empty.state = super::super::CatalogState::default();
    let text = empty.expect_rejection(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
        "w1",
        &[],
    ))));
    assert!(text.starts_with("region is not initialised"), "{text}");
}

#[test]
fn node_ids_start_at_two_and_are_never_reused() {
    let mut world = TestCatalog::new("eu");
    for node in 2..5 {
        assert_eq!(
            world.apply_command(CatalogCommand::AllocateNode),
            CommandReply::Node(NodeId(node))
        );
    }
}

#[test]
fn a_namespace_has_one_tenant() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutTenant(build_tenant(
        "acme",
        &["shop", "bank"],
        "eu",
        10.0,
    )));
    let other = CatalogCommand::PutTenant(build_tenant("other", &["bank"], "eu", 10.0));
    assert_eq!(
        world.expect_rejection(other.clone()),
        "namespace bank belongs to tenant acme and cannot belong to other too"
    );
    world.apply_command(CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 10.0)));
    assert_eq!(
        world.apply_command(other),
        CommandReply::Done,
        "the namespace was given up"
    );
    let foreign = CatalogCommand::PutTenant(build_tenant("mine", &[], "us", 10.0));
    assert_eq!(
        world.expect_rejection(foreign),
        "tenant mine belongs to region us; change it there"
    );
    world.apply_command(CatalogCommand::RemoveTenant(parse_id("acme")));
    assert!(world.state.namespace_tenant(&parse_id("shop")).is_none());
}

#[test]
fn quota_applies_only_to_additions() {
    let mut world = TestCatalog::new("eu");
    let mut limited = build_tenant("acme", &["shop"], "eu", 0.0);
    limited.quota = TenantQuota {
        services: 2,
        endpoints: 3,
        ..TenantQuota::default()
    };
    world.apply_command(CatalogCommand::PutTenant(limited));
    world.attach(build_workload_lease("w1", &["pay.shop", "cart.shop"]));
    let text = world.expect_rejection(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
        "w2",
        &["new.shop"],
    ))));
    assert_eq!(text, "tenant acme has reached its quota of 2 services");
    world.attach(build_workload_lease("w2", &["pay.shop"]));
    let text = world.expect_rejection(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
        "w3",
        &["pay.shop"],
    ))));
    assert_eq!(text, "tenant acme has reached its quota of 3 endpoints");
    world.attach(build_workload_lease("w3", &[]));
    world.attach(build_workload_lease("w1", &["pay.shop", "cart.shop"]));
}

#[test]
fn tokens_enforce_uses_expiry_and_region() {
    let mut world = TestCatalog::new("eu");
    let token = |digest: u8, grant: TokenGrant, uses| {
        CatalogCommand::PutToken(TokenRecord {
            digest: [digest; 32],
            grant,
            expires_at: Timestamp(5_000),
            uses,
        })
    };
    let redeem = |digest: u8, by: Option<&str>| CatalogCommand::RedeemToken {
        digest: [digest; 32],
        region: by.map(parse_region),
    };
    world.apply_command(token(1, TokenGrant::Node, 2));
    let for_us = TokenGrant::Peer {
        for_region: Some(parse_region("us")),
    };
    world.apply_command(token(2, for_us.clone(), 1));
    world.apply_command(token(3, TokenGrant::Node, 1));
    assert!(
        world
            .expect_rejection(token(1, TokenGrant::Node, 2))
            .starts_with("token already exists")
    );
    for _ in 0..2 {
        assert_eq!(
            world.apply_command(redeem(1, None)),
            CommandReply::Granted(TokenGrant::Node)
        );
    }
    let unknown = "token is unknown or already used; ask for a new one";
    assert_eq!(world.expect_rejection(redeem(1, None)), unknown);
    assert_eq!(world.expect_rejection(redeem(9, None)), unknown);
    for by in [None, Some("ap")] {
        assert_eq!(
            world.expect_rejection(redeem(2, by)),
            "token is for region us only; ask for a new one"
        );
    }
    assert_eq!(
        world.apply_command(redeem(2, Some("us"))),
        CommandReply::Granted(for_us)
    );
    world.at = 5_000;
    assert_eq!(
        world.expect_rejection(redeem(3, None)),
        "token is expired; ask for a new one"
    );
    world.apply_command(CatalogCommand::Sweep);
    assert_eq!(world.state.tokens().count(), 0);
}

#[test]
fn drill_expires_unless_renewed() {
    let mut world = TestCatalog::new("eu");
    let CommandReply::Drill(begun) = world.apply_command(CatalogCommand::StartDrill(build_drill("d1", "us", "eu")))
    else {
        panic!("begun")
    };
    assert_eq!(begun.order.expires_at, Timestamp(16_000), "one lease");
    let again = CatalogCommand::StartDrill(build_drill("d2", "us", "eu"));
    assert!(
        world
            .expect_rejection(again.clone())
            .starts_with("region us is already evacuated by drill d1 of region eu")
    );
    assert!(
        world
            .expect_rejection(CatalogCommand::StartDrill(build_drill("d3", "us", "ap")))
            .contains("belongs to region ap")
    );
    world.at = 10_000;
    let CommandReply::Drill(renewed) = world.apply_command(CatalogCommand::RenewDrill(parse_id("d1"))) else {
        panic!("renewed")
    };
    assert_eq!(renewed.order.expires_at, Timestamp(21_000), "never beyond its end");
    world.at = 21_000;
    assert!(
        world
            .expect_rejection(CatalogCommand::RenewDrill(parse_id("d1")))
            .starts_with("active drill")
    );
    let mut later = build_drill("d2", "us", "eu");
    later.ends_at = Timestamp(60_000);
    assert!(
        matches!(
            world.apply_command(CatalogCommand::StartDrill(later)),
            CommandReply::Drill(_)
        ),
        "the first has ended"
    );
    world.apply_command(CatalogCommand::Sweep);
    assert_eq!(world.state.drills().count(), 1);
    assert_eq!(
        world.apply_command(CatalogCommand::EndDrill(parse_id("d2"))),
        CommandReply::Done
    );
    assert!(
        world
            .expect_rejection(CatalogCommand::EndDrill(parse_id("d2")))
            .starts_with("drill")
    );
    assert_eq!(world.state.overrides(Timestamp(0)).count(), 0);
}

#[test]
fn bundle_sequence_must_increase() {
    let mut world = TestCatalog::new("eu");
    assert_eq!(
        world.apply_command(CatalogCommand::PutBundle(build_bundle("eu", 2))),
        CommandReply::Done
    );
    assert_eq!(
        world.expect_rejection(CatalogCommand::PutBundle(build_bundle("eu", 2))),
        "bundle sequence 2 must be above 2"
    );
    assert!(
        world
            .expect_rejection(CatalogCommand::PutBundle(build_bundle("us", 9)))
            .contains("belongs to region us")
    );
}

#[test]
fn peer_status_is_recorded() {
    let mut world = TestCatalog::new("eu");
    world.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    world.apply_command(CatalogCommand::PutPeerStatus {
        peer: parse_region("us"),
        connected: true,
        round_trip: Some(Duration::from_millis(80)),
        heard_at: Timestamp(2_000),
    });
    let status = world.state.region_statuses().next().unwrap();
    assert!(status.connected && status.trust_domain == region_trust_domain("us"));
    assert_eq!(status.round_trip, Some(Duration::from_millis(80)));
}

#[test]
fn colliding_names_get_different_addresses() {
    // Search for two names that hash to the same virtual IP.
    let mut by_slot = std::collections::HashMap::new();
    let (first, second) = (0..100_000)
        .find_map(|n| {
            let name: mesh::model::ServiceName = parse_id(&format!("s{n}.shop"));
            let slot = mesh::model::compute_virtual_ips(&name, 0)[0];
            by_slot.insert(slot, name.clone()).map(|other| (other, name))
        })
        .expect("65,024 slots");
    let mut world = TestCatalog::new("eu");
    world.apply_command(grant_services("shop/pay", &[&first.to_string(), &second.to_string()]));
    world.attach(build_workload_lease("w1", &[&first.to_string()]));
    world.attach(build_workload_lease("w2", &[&second.to_string()]));
    let address = |name| world.state.service(name).unwrap().virtual_ips[0];
    assert_eq!(address(&first), mesh::model::compute_virtual_ips(&first, 0)[0]);
    assert_eq!(address(&second), mesh::model::compute_virtual_ips(&second, 1)[0]);
}
