use std::sync::Arc;

use mesh::model::{EndpointState, ExportAudience, Protocol, ResourceKey};

use super::super::testing::{
    TestCatalog, build_gateway_lease, build_port, build_workload_lease, expire_lease_command, export_command, parse_id,
};
use crate::store::catalog::{CatalogCommand, CommandReply, LeaseHolderId, ObjectChange};

#[test]
fn attaching_defines_the_service_and_registers_the_endpoint() {
    let mut world = TestCatalog::new("eu");
    let (_, ids) = world.attach(build_workload_lease("w1", &["pay.shop"]));
    assert_eq!(world.endpoint_ids("pay.shop"), ids);
    let service = world.state.service(&parse_id("pay.shop")).unwrap();
    assert_eq!(service.virtual_ips, mesh::model::compute_virtual_ips(&service.name, 0));
    assert_eq!(service.origins, [parse_id("eu")]);
}

#[test]
fn attaching_again_keeps_the_endpoint_ids_and_moves_the_lease() {
    let mut world = TestCatalog::new("eu");
    let (first, ids) = world.attach(build_workload_lease("w1", &["pay.shop", "cart.shop"]));
    let mut again = build_workload_lease("w1", &["pay.shop"]);
    again.services[0].endpoint = parse_id("ep-other");
    let (second, kept) = world.attach(again);
    assert!(second > first);
    assert_eq!(kept, ids[..1], "the id that callers know");
    assert_eq!(
        world.endpoint_ids("cart.shop"),
        Vec::<String>::new(),
        "no longer served"
    );
    let state = |epoch| CatalogCommand::SetWorkloadState {
        workload: parse_id("w1"),
        epoch,
        state: EndpointState::Draining,
    };
    assert_eq!(
        world.expect_rejection(state(first)),
        "lease of workload w1 was taken over; attach again"
    );
    assert_eq!(world.apply_command(state(second)), CommandReply::Done);
    let endpoint = world.state.endpoints(&parse_id("pay.shop")).next().unwrap();
    assert_eq!(endpoint.state, EndpointState::Draining);
    // Expiry of the old epoch is ignored.
    world.apply_command(expire_lease_command("w1", first));
    assert_eq!(world.endpoint_ids("pay.shop").len(), 1);
    world.apply_command(expire_lease_command("w1", second));
    assert_eq!(world.endpoint_ids("pay.shop").len(), 0);
    assert!(
        world.state.service(&parse_id("pay.shop")).is_some(),
        "the name outlives a restart"
    );
}

#[test]
fn attach_errors_name_the_conflict() {
    let mut world = TestCatalog::new("eu");
    world.attach(build_workload_lease("w1", &["pay.shop"]));
    let mut other = build_workload_lease("w2", &["pay.shop"]);
    other.services[0].ports = vec![build_port("", 80, Protocol::Grpc)];
    let mut headless = build_workload_lease("w2", &["pay.shop"]);
    headless.services[0].headless = true;
    let mut thief = build_workload_lease("w1", &[]);
    thief.identity = parse_id("spiffe://eu.test/ns/shop/sa/other");
    let outside = build_workload_lease("w2", &["pay.bank"]);
    let twice = build_workload_lease("w2", &["cart.shop", "cart.shop"]);
    let mut taken = build_workload_lease("w2", &["pay.shop"]);
    taken.services[0].endpoint = parse_id("ep-w1-pay-shop");
    for (lease, reason) in [
        (
            other,
            "workload w2 serves pay.shop on port 80/grpc, region eu defines 80/http",
        ),
        (headless, "workload w2 declares pay.shop headless"),
        (thief, "workload id w1 is in use by spiffe://eu.test/ns/shop/sa/pay"),
        (outside, "service pay.bank is outside namespace shop"),
        (twice, "workload w2 names service cart.shop twice"),
        (taken, "endpoint id ep-w1-pay-shop of service pay.shop is taken"),
    ] {
        let text = world.expect_rejection(CatalogCommand::AttachWorkload(Arc::new(lease)));
        assert!(text.starts_with(reason), "{text}");
    }
}

#[test]
fn sole_workload_redefines_service_and_others_add_ports() {
    let mut world = TestCatalog::new("eu");
    world.attach(build_workload_lease("w1", &["pay.shop"]));
    let mut changed = build_workload_lease("w1", &["pay.shop"]);
    changed.services[0].ports = vec![build_port("web", 80, Protocol::Grpc)];
    world.attach(changed);
    let mut more = build_workload_lease("w2", &["pay.shop"]);
    more.services[0].ports = vec![build_port("admin", 90, Protocol::Http)];
    world.attach(more);
    let ports = world.state.service(&parse_id("pay.shop")).unwrap().ports;
    assert_eq!(
        ports,
        [
            build_port("web", 80, Protocol::Grpc),
            build_port("admin", 90, Protocol::Http)
        ]
    );
}

#[test]
fn mass_expiry_keeps_endpoints_unverified() {
    // Each case: number of leases, expirations in one batch, and endpoints that remain.
    for (leases, lapses, left) in [(4, 4, 0), (100, 15, 85), (100, 16, 100), (5, 5, 5), (40, 6, 34)] {
        let mut world = TestCatalog::new("eu");
        let mut epochs = Vec::new();
        for n in 0..leases {
            epochs.push(world.attach(build_workload_lease(&format!("w{n}"), &["pay.shop"])).0);
        }
        let batch = (0..lapses)
            .map(|n| expire_lease_command(&format!("w{n}"), epochs[n]))
            .collect();
        world.apply(batch);
        assert_eq!(world.endpoint_ids("pay.shop").len(), left, "{lapses} of {leases}");
        let held_back = if left == leases { lapses } else { 0 };
        assert_eq!(world.state.unverified_count(), held_back, "{lapses} of {leases}");
    }
}

#[test]
fn expirations_under_a_clock_that_was_ahead_do_not_count_later() {
    let mut world = TestCatalog::new("eu");
    for n in 0..6 {
        let (epoch, _) = world.attach(build_workload_lease(&format!("w{n}"), &["pay.shop"]));
        world.at = if n < 4 { 1_000_000_000 } else { 1_000 };
        world.apply_command(expire_lease_command(&format!("w{n}"), epoch));
    }
    assert_eq!(world.state.unverified_count(), 0);
}

#[test]
fn expirations_accumulate_within_one_window() {
    let mut world = TestCatalog::new("eu");
    let mut epochs = Vec::new();
    for n in 0..40 {
        epochs.push(world.attach(build_workload_lease(&format!("w{n}"), &["pay.shop"])).0);
    }
    let left = |world: &TestCatalog| (world.endpoint_ids("pay.shop").len(), world.state.unverified_count());
    for (n, epoch) in epochs[..6].iter().enumerate() {
        world.at += 1_000;
        world.apply_command(expire_lease_command(&format!("w{n}"), *epoch));
    }
    assert_eq!(left(&world), (34, 0));
    world.at += 1_000;
    world.apply_command(expire_lease_command("w6", epochs[6]));
    assert_eq!(left(&world), (34, 1), "the seventh of forty in one window");
    world.at += 31_000;
    world.apply_command(expire_lease_command("w7", epochs[7]));
    assert_eq!(left(&world), (33, 1), "alone in its window");
}

#[test]
fn unverified_endpoints_recover_on_report_or_are_released() {
    let mut world = TestCatalog::new("eu");
    let epochs: Vec<u64> = (0..5)
        .map(|n| world.attach(build_workload_lease(&format!("w{n}"), &["pay.shop"])).0)
        .collect();
    world.apply(
        (0..5)
            .map(|n| expire_lease_command(&format!("w{n}"), epochs[n]))
            .collect(),
    );
    assert_eq!(world.state.unverified_count(), 5);
    world.attach(build_workload_lease("w0", &["pay.shop"]));
    world.apply_command(CatalogCommand::SetWorkloadState {
        workload: parse_id("w1"),
        epoch: epochs[1],
        state: EndpointState::Ready,
    });
    assert_eq!(world.state.unverified_count(), 3);
    world.apply_command(CatalogCommand::ReleaseUnverified);
    assert_eq!(world.endpoint_ids("pay.shop").len(), 2);
    assert_eq!(world.state.lease_count(), 2);
}

#[test]
fn gateways_hold_leases() {
    let mut world = TestCatalog::new("eu");
    let CommandReply::Attached { epoch, .. } = world.apply_command(CatalogCommand::AttachGateway(Box::new(
        build_gateway_lease("gw-1", "eu"),
    ))) else {
        panic!("attached")
    };
    let state = |epoch| CatalogCommand::SetGatewayState {
        gateway: parse_id("gw-1"),
        epoch,
        state: EndpointState::Draining,
    };
    assert!(
        world
            .expect_rejection(state(epoch + 1))
            .starts_with("lease of gateway gw-1")
    );
    assert_eq!(world.apply_command(state(epoch)), CommandReply::Done);
    assert_eq!(world.state.gateways().next().unwrap().state, EndpointState::Draining);
    let foreign = CatalogCommand::AttachGateway(Box::new(build_gateway_lease("gw-2", "us")));
    assert_eq!(
        world.expect_rejection(foreign),
        "gateway gw-2 belongs to region us; change it there"
    );
    let lessee = LeaseHolderId::Gateway(parse_id("gw-1"));
    world.apply_command(CatalogCommand::Detach { lessee, epoch });
    assert_eq!(world.state.gateways().count(), 0);
}

#[test]
fn changes_record_which_peers_could_see_the_resource() {
    let mut world = TestCatalog::new("eu");
    let (epoch, ids) = world.attach(build_workload_lease("w1", &["pay.shop"]));
    let keys = [
        ResourceKey::Service(parse_id("pay.shop")),
        ResourceKey::Endpoint(parse_id("pay.shop"), parse_id(&ids[0])),
    ];
    let exported = world.apply(vec![export_command("pay.shop", ExportAudience::Everybody)]);
    let seen: Vec<_> = exported.changes.iter().map(|c| (&c.key, &c.audience_before)).collect();
    assert_eq!(
        seen,
        [(&keys[0], &ExportAudience::Nobody), (&keys[1], &ExportAudience::Nobody)]
    );
    let lessee = LeaseHolderId::Workload(parse_id("w1"));
    let gone = world.apply(vec![CatalogCommand::Detach { lessee, epoch }]);
    let seen: Vec<_> = gone.changes.iter().map(|c| (&c.key, &c.audience_before)).collect();
    assert_eq!(
        seen,
        [(&keys[1], &ExportAudience::Everybody)],
        "the definition itself stays"
    );
}

#[test]
fn definition_with_a_fallback_is_kept() {
    let mut world = TestCatalog::new("eu");
    let (epoch, _) = world.attach(build_workload_lease("w1", &["pay.shop"]));
    let lessee = LeaseHolderId::Workload(parse_id("w1"));
    world.apply_command(CatalogCommand::Detach { lessee, epoch });
    world.at += 3_600_000;
    for (body, count) in [
        (
            Some(r#"{"spec": {"service": "pay.shop", "fallback": [{"service": "sorry"}]}}"#),
            1,
        ),
        (None, 0),
    ] {
        world.apply_command(CatalogCommand::ChangeObject(Box::new(ObjectChange {
            id: mesh::model::ObjectId::new("FailoverPolicy", parse_id("shop"), "pay", parse_id("eu")).unwrap(),
            body: body.map(Into::into),
            about: Vec::new(),
            by: "ada".into(),
            expected: None,
        })));
        world.apply_command(CatalogCommand::Sweep);
        assert_eq!(world.state.service_count(), count);
    }
}

#[test]
fn definitions_that_share_their_pods_and_a_route_are_kept() {
    let put = |kind: &str, name: &str, body: Option<&str>| {
        CatalogCommand::ChangeObject(Box::new(ObjectChange {
            id: mesh::model::ObjectId::new(kind, parse_id("shop"), name, parse_id("eu")).unwrap(),
            body: body.map(Into::into),
            about: Vec::new(),
            by: "ada".into(),
            expected: None,
        }))
    };
    let mut world = TestCatalog::new("eu");
    for (name, app) in [("pay", "primary"), ("pay-primary", "primary"), ("pay-canary", "pay")] {
        let body = serde_json::json!({"spec": {"selector": {"app": app}, "accounts": ["pay"]}}).to_string();
        world.apply_command(put("ServiceSelector", name, Some(body.as_str())));
    }
    for name in ["old", "new"] {
        let body = r#"{"spec": {"selector": {"isthmus.dev/selector": "(none)"}, "accounts": ["pay"]}}"#;
        world.apply_command(put("ServiceSelector", name, Some(body)));
    }
    let services = ["pay.shop", "pay-primary.shop", "pay-canary.shop", "old.shop"];
    let (epoch, _) = world.attach(build_workload_lease("w1", &services));
    let lessee = LeaseHolderId::Workload(parse_id("w1"));
    world.apply_command(CatalogCommand::Detach { lessee, epoch });
    world.at += 3_600_000;
    let route = r#"{"spec": {"hosts": ["pay.shop"], "http": [{"route": [
        {"destination": {"host": "old"}}, {"destination": {"host": "new"}},
        {"destination": {"host": "pay-primary"}}, {"destination": {"host": "pay-canary"}}]}]}}"#;
    for (body, expected) in [(Some(route), [true, true, false, false]), (None, [false; 4])] {
        world.apply_command(put("VirtualService", "pay", body));
        world.apply_command(CatalogCommand::Sweep);
        assert_eq!(services.map(|it| world.state.is_defined(&parse_id(it))), expected);
    }
}

#[test]
fn unserved_definition_is_swept_after_retention() {
    let mut world = TestCatalog::new("eu");
    let (epoch, _) = world.attach(build_workload_lease("w1", &["pay.shop"]));
    let lessee = LeaseHolderId::Workload(parse_id("w1"));
    world.apply_command(CatalogCommand::Detach { lessee, epoch });
    world.at += 599_000;
    world.apply_command(CatalogCommand::Sweep);
    assert_eq!(world.state.service_count(), 1);
    world.at += 1_000;
    world.apply_command(CatalogCommand::Sweep);
    assert_eq!(world.state.service_count(), 0);
    assert!(
        world.state.probes.is_empty() && world.state.virtual_v4.is_empty(),
        "its address is free"
    );
}

#[test]
fn partly_applied_command_rolls_back_without_affecting_batch() {
    let mut world = TestCatalog::new("eu");
    world.attach(build_workload_lease("w1", &["pay.shop"]));
    // The workload's first service is new; its second conflicts with an existing port's protocol.
    let halfway = || {
        let mut lease = build_workload_lease("w3", &["cart.shop", "pay.shop"]);
        lease.services[1].ports = vec![build_port("", 80, Protocol::Grpc)];
        CatalogCommand::AttachWorkload(Arc::new(lease))
    };
    let attach =
        |name: &str, service: &str| CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(name, &[service])));
    let mut without = world.clone();
    let good = [
        attach("w2", "pay.shop"),
        attach("w4", "stock.shop"),
        attach("w5", "pay.shop"),
    ];
    let replies = without.apply(good.to_vec()).replies;
    let [first, second, third] = good;
    let mixed = world.apply(vec![first, halfway(), second, halfway(), third]).replies;
    assert!(matches!(&mixed[1], CommandReply::Refused(_)) && mixed[1] == mixed[3]);
    assert_eq!(
        [&mixed[0], &mixed[2], &mixed[4]],
        [&replies[0], &replies[1], &replies[2]]
    );
    assert!(world.state == without.state, "rejected commands leave no trace");
}
