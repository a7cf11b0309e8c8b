//! Tests of VirtualServices with wildcard hosts.

use super::*;
use crate::route::find_indirectly_routed_services;

fn build_for_host(host: &str) -> Value {
    json!({"hosts": [host], "http": [{"route": build_destination("abroad.shop")}]})
}

/// Returns the name of the VirtualService that routes a client's requests to a service.
fn find_winner(world: &RoutingFixture, service: &str, client: &str) -> String {
    let decision = decide_request(&world.table(&format!("{service}:80"), client), "GET /");
    let name = decision.trim_start_matches("VirtualService ").split(',').next();
    name.unwrap().to_owned()
}

#[test]
fn most_specific_host_wins() {
    let world = RoutingFixture::default()
        .with_object("VirtualService", "all", build_for_host("*.svc.cluster.local"))
        .with_object("VirtualService", "own", build_for_host("*.shop.svc.cluster.local"))
        .with_object("VirtualService", "pay", build_for_host("pay"))
        .with_object("VirtualService", "site/shop", build_for_host("*.shop"));
    for (service, client, expected) in [
        ("pay.shop", "shop", "shop/pay"),
        ("pay.shop", "site", "shop/pay"),
        ("new.shop", "shop", "shop/own"),
        ("new.shop", "third", "shop/own"),
        ("new.shop", "site", "site/shop"),
        ("web.site", "shop", "shop/all"),
    ] {
        assert_eq!(
            find_winner(&world, service, client),
            expected,
            "{service} from {client}"
        );
    }
}

#[test]
fn wildcard_captures_only_its_own_services_and_clients() {
    let world = RoutingFixture::default()
        .with_object("VirtualService", "else/all", build_for_host("*.local"))
        .with_object("VirtualService", "istio-system/all", build_for_host("*.svc"))
        .with_peer_object("us", "VirtualService", "all", build_for_host("*.shop"))
        .with_peer_object("ap", "VirtualService", "site/all", build_for_host("*.local"));
    for (service, client, expected) in [
        ("pay.shop", "else", "else/all"),
        ("pay.shop", "shop", "free"),
        ("web.site", "site", "free"),
        ("abroad.shop", "site", "shop/all"),
    ] {
        assert_eq!(
            find_winner(&world, service, client),
            expected,
            "{service} from {client}"
        );
    }
}

#[test]
fn repeated_wildcard_is_reported_and_previewed() {
    let world = RoutingFixture::default()
        .with_object("VirtualService", "b", build_for_host("*.shop"))
        .with_object("VirtualService", "a", build_for_host("*.shop"));
    assert_eq!(find_winner(&world, "pay.shop", "shop"), "shop/b");
    assert_eq!(
        world.review(),
        [
            "VirtualService shop/a: spec.hosts: has no effect on *.shop: its clients use VirtualService shop/b; put the rules there, or delete it"
        ]
    );
    let view = world.view();
    let services = find_indirectly_routed_services(&view, view.objects().next().unwrap());
    let names = Vec::from_iter(services.iter().map(ToString::to_string));
    assert_eq!(names, ["abroad.shop", "new.shop", "pay.shop"]);
}
