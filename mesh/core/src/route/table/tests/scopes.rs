//! Tests of VirtualServices whose rules are all for certain clients or ports.

use super::*;

fn build_scoped(test: &Value) -> Value {
    json!({"hosts": ["pay"], "http": [{"match": [test], "route": build_destination("new")}]})
}

#[test]
fn object_for_other_clients_leaves_the_service_to_the_next_one() {
    for scope in [
        json!({"port": 8080}),
        json!({"sourceNamespace": "site"}),
        json!({"sourceLabels": {"app": "cron"}}),
        json!({"gateways": ["shop/public"]}),
    ] {
        let world = RoutingFixture::default().with_object("VirtualService", "a", build_scoped(&scope));
        assert_eq!(world.route_request("GET /"), "free", "{scope}");
        let world = world.with_object("VirtualService", "b", build_catch_all("pay"));
        let expected = "VirtualService shop/b, rule 1 -> pay.shop:80";
        assert_eq!(world.route_request("GET /"), expected, "{scope}");
    }
}

#[test]
fn object_for_this_client_still_rejects_unmatched_requests() {
    let test = json!({"sourceLabels": {"app": "web"}, "uri": {"prefix": "/api"}});
    let world = RoutingFixture::default()
        .with_object("VirtualService", "a", build_scoped(&test))
        .with_object("VirtualService", "b", build_catch_all("pay"));
    assert_eq!(world.route_request("GET /"), "nobody");
}

#[test]
fn object_is_shadowed_only_where_an_older_one_has_its_clients() {
    let (all, port) = (json!({"uri": {"prefix": "/"}}), |port: u16| json!({"port": port}));
    let app = |name: &str| json!({"sourceLabels": {"app": name}});
    for (older, newer, shadowed) in [
        (app("web"), all.clone(), None),
        (app("web"), app("cron"), None),
        (port(80), port(8080), None),
        (json!({"gateways": ["shop/public"]}), all.clone(), None),
        (app("web"), app("web"), Some("pay.shop")),
        (all.clone(), app("web"), Some("pay.shop")),
        (port(8080), all.clone(), Some("pay.shop port 8080")),
        (all.clone(), port(8080), Some("pay.shop port 8080")),
    ] {
        let world = RoutingFixture::default()
            .with_object("VirtualService", "a", build_scoped(&older))
            .with_object("VirtualService", "b", build_scoped(&newer));
        let expected = shadowed.map(|place| {
            format!(
                "VirtualService shop/b: spec.hosts: has no effect on {place}: its clients use VirtualService shop/a; \
                 put the rules there, or delete it"
            )
        });
        assert_eq!(world.conflicts(), Vec::from_iter(expected), "{older} {newer}");
    }
}

#[test]
fn object_that_names_the_clients_namespace_comes_before_an_older_one_for_all() {
    for host in ["pay", "*.shop"] {
        let for_all = json!({"hosts": [host], "http": [{"route": build_destination("pay")}]});
        let mut for_some = for_all.clone();
        for_some["exportTo"] = json!([".", "site"]);
        let world = RoutingFixture::default()
            .with_object("VirtualService", "a", for_all)
            .with_object("VirtualService", "b", for_some);
        for (client, winner) in [("shop", "b"), ("site", "b"), ("third", "a")] {
            let expected = format!("VirtualService shop/{winner}, rule 1 -> pay.shop:80");
            assert_eq!(decide_request(&world.table("pay.shop:80", client), "GET /"), expected);
        }
        assert_eq!(world.review(), [""; 0], "{host}");
    }
}

#[test]
fn object_whose_only_delegate_is_missing_is_passed_over_and_reported() {
    let spec = json!({"hosts": ["pay"], "http": [{"delegate": {"name": "api"}}]});
    let world = RoutingFixture::default().with_object("VirtualService", "pay", spec);
    let table = world.table("pay.shop:80", "shop");
    assert_eq!(decide_request(&table, "GET /"), "free");
    assert!(table.skipped_delegations()[0].contains("shop/api is not found"));
}
