//! Tests of rule precedence across namespaces and regions.

use serde_json::json;

use super::{
    RoutingFixture, build_backend_refs, build_catch_all, build_destination, build_gateway_route, decide_request,
};
use crate::route::{has_local_override, matcher::may_be_external};

#[test]
fn oldest_virtual_service_wins() {
    let world = RoutingFixture::default()
        .with_object("VirtualService", "z", build_catch_all("new"))
        .with_object("VirtualService", "a", build_catch_all("pay"));
    assert_eq!(
        world.route_request("GET /"),
        "VirtualService shop/z, rule 1 -> new.shop:80"
    );
    assert_eq!(
        world.conflicts(),
        [
            "VirtualService shop/a: spec.hosts: has no effect on pay.shop: its clients use VirtualService shop/z; \
             put the rules there, or delete it"
        ]
    );
}

#[test]
fn client_namespace_rules_take_precedence() {
    let world = RoutingFixture::default()
        .with_object("VirtualService", "pay", build_catch_all("pay"))
        .with_object(
            "HTTPRoute",
            "site/pay",
            build_gateway_route(json!([{"backendRefs": build_backend_refs("new")}])),
        )
        .with_object(
            "VirtualService",
            "else/pay",
            json!({"hosts": ["pay.shop"], "exportTo": ["."], "http": [{"route": build_destination("web.site")}]}),
        );
    for (namespace, expected) in [
        ("shop", "VirtualService shop/pay, rule 1 -> pay.shop:80"),
        ("site", "HTTPRoute site/pay, rule 1 -> new.shop:80"),
        ("else", "VirtualService else/pay, rule 1 -> web.site:80"),
        ("third", "VirtualService shop/pay, rule 1 -> pay.shop:80"),
    ] {
        assert_eq!(
            decide_request(&world.table("pay.shop:80", namespace), "GET /"),
            expected,
            "{namespace}"
        );
    }
    assert_eq!(world.conflicts(), Vec::<String>::new());
}

#[test]
fn client_without_local_rules_uses_owner_region_rules() {
    let world = RoutingFixture::default()
        .with_peer_object(
            "us",
            "VirtualService",
            "abroad",
            json!({"hosts": ["abroad"], "http": [{"route": build_destination("abroad")}]}),
        )
        .with_object(
            "VirtualService",
            "site/abroad",
            json!({"hosts": ["abroad.shop"], "http": [{"route": build_destination("new.shop")}]}),
        );
    let rule = |namespace| decide_request(&world.table("abroad.shop:80", namespace), "GET /");
    assert_eq!(rule("site"), "VirtualService site/abroad, rule 1 -> new.shop:80");
    assert_eq!(rule("shop"), "VirtualService shop/abroad, rule 1 -> abroad.shop:80");
}

#[test]
fn peer_rules_apply_only_to_its_services_and_endpoints() {
    let lead = |host| json!({"hosts": ["abroad"], "http": [{"route": build_destination(host)}]});
    let peers = |region, host| {
        RoutingFixture::default()
            .with_peer_object(region, "VirtualService", "abroad", lead(host))
            .table("abroad.shop:80", "shop")
    };
    let to_pay = peers("us", "pay");
    assert_eq!(
        decide_request(&to_pay, "GET /"),
        "VirtualService shop/abroad, rule 1 -> pay.shop:80"
    );
    let target = to_pay.entries()[0].targets[0].as_ref().unwrap();
    assert_eq!(
        target.region,
        "us".parse().ok(),
        "not to those of `eu`, which it may not see"
    );
    assert_eq!(
        decide_request(&peers("us", "new"), "GET /"),
        "VirtualService shop/abroad, rule 1 -> nowhere"
    );
    assert_eq!(decide_request(&peers("ap", "pay"), "GET /"), "free");
    // `us` defined `pay` first, but this region defines it too, so the peer's rules are ignored.
    assert_eq!(
        RoutingFixture::default()
            .with_peer_object("us", "VirtualService", "pay", build_catch_all("pay"))
            .route_request("GET /"),
        "free"
    );
    // Local rules override those of the region that defined the service first.
    let both = RoutingFixture::default()
        .with_peer_object("us", "VirtualService", "a", lead("abroad"))
        .with_object("VirtualService", "b", lead("new"));
    assert_eq!(
        decide_request(&both.table("abroad.shop:80", "shop"), "GET /"),
        "VirtualService shop/b, rule 1 -> new.shop:80"
    );
}

#[test]
fn rules_for_external_host_do_not_create_a_namespace() {
    let world = RoutingFixture::default().with_object("VirtualService", "org", build_catch_all("httpbin.org"));
    let own = "shop".parse().unwrap();
    for host in ["httpbin.org", "example.org:443"] {
        assert!(may_be_external(host, &world.view(), &own), "{host}");
    }
}

#[test]
fn rules_that_differ_from_a_peers_are_an_override() {
    let routes = |host: &str, timeout: &str| json!({"hosts": [host], "http": [{"timeout": timeout, "route": build_destination(host)}]});
    for (host, theirs, expected) in [
        ("abroad", Some("2s"), true),
        ("abroad", Some("1s"), false),
        ("abroad", None, false),
        ("pay", Some("2s"), true),
        ("pay", Some("1s"), false),
        ("pay", None, false),
    ] {
        let mut world = RoutingFixture::default().with_object("VirtualService", host, routes(host, "1s"));
        if let Some(timeout) = theirs {
            world = world.with_peer_object("us", "VirtualService", host, routes(host, timeout));
        }
        let view = world.view();
        let entry = view.entry_of(&format!("{host}.shop").parse().unwrap()).unwrap();
        assert_eq!(has_local_override(&view, entry), expected, "{host} {theirs:?}");
    }
}

#[test]
fn peer_rule_is_ineffective_only_where_it_would_apply() {
    for (host, is_reported) in [("abroad", true), ("pay", false)] {
        let rule = json!({"route": [{"destination": {"host": host, "subset": "v9"}}]});
        let routes = json!({"hosts": [host], "http": [rule]});
        let world = RoutingFixture::default().with_peer_object("us", "VirtualService", host, routes);
        let view = world.view();
        let reason = crate::route::explain_ineffective(&view, view.object(&world.objects[0].id).unwrap());
        assert_eq!(reason.is_some(), is_reported, "{host}: {reason:?}");
    }
}
