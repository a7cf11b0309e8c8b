//! Tests of rollouts beside route objects.

use super::*;
use crate::route::explain_blocked_rollout;

fn build_state(service: &str, phase: &str, weight: u32, headers: &Value) -> Value {
    json!({"service": service, "from": "v1", "to": "v2", "generation": 1, "phase": phase, "step": 2, "since": 0,
        "weight": weight, "headers": headers, "obeyed": 0, "reason": ""})
}

fn start_rollout() -> RoutingFixture {
    let state = build_state("pay", "progressing", 10, &json!({"x-canary": {"exact": "1"}}));
    RoutingFixture::default().with_object("RolloutState", "pay", state)
}

#[test]
fn rollout_splits_what_a_virtual_service_sends_without_a_subset() {
    let pinned = json!([{"destination": {"host": "pay", "subset": "v1"}}]);
    let both = json!([{"destination": {"host": "pay"}, "weight": 3}, {"destination": {"host": "new"}, "weight": 1}]);
    let spec = json!({"hosts": ["pay"], "http": [
        {"match": [{"uri": {"prefix": "/old"}}], "route": pinned},
        {"match": [{"uri": {"prefix": "/api"}}], "route": both, "timeout": "2s", "retries": {"attempts": 3},
         "headers": {"request": {"set": {"a": "b"}}}},
    ]});
    let world = start_rollout().with_object("VirtualService", "pay", spec);
    let policies = "headers changed; timeout 2 s; 3 retries";
    let rule = "VirtualService shop/pay, rule 2 with Rollout shop/pay";
    assert_eq!(
        world.table("pay.shop:80", "shop").describe_rules(Protocol::Http),
        [
            "VirtualService shop/pay, rule 1: path /old* → pay.shop v1".to_owned(),
            format!("{rule}, testers: path /api*, header x-canary = 1 → 75 % pay.shop v2, 25 % new.shop; {policies}"),
            format!("{rule}, step 2: path /api* → 67.5 % pay.shop v1, 7.5 % pay.shop v2, 25 % new.shop; {policies}"),
            "all others → 404 response".to_owned(),
        ]
    );
    assert_eq!(world.review(), [""; 0]);
}

#[test]
fn testers_do_not_change_the_order_of_http_routes() {
    let rule = |test: Value, name| json!({"matches": [test], "backendRefs": build_backend_refs(name)});
    let rules = json!([
        rule(json!({}), "pay"),
        rule(json!({"headers": [{"name": "a", "value": "1"}]}), "new")
    ]);
    let world = start_rollout().with_object("HTTPRoute", "pay", build_gateway_route(rules));
    let route = |request| world.route_request(request);
    assert_eq!(
        route("GET / a=1 x-canary=1"),
        "HTTPRoute shop/pay, rule 2 -> new.shop:80"
    );
    assert!(route("GET / x-canary=1").contains("rule 1 with Rollout shop/pay, testers"));
    assert!(route("GET /").contains("rule 1 with Rollout shop/pay, step 2"));
}

#[test]
fn rollback_also_covers_the_routes_of_clients_other_services_and_peers() {
    let back = |service| build_state(service, "rolled-back", 0, &Value::Null);
    let to = |host: &str, to: &str| json!({"hosts": [host], "http": [{"route": build_destination(to)}]});
    let world = RoutingFixture::default()
        .with_object("RolloutState", "pay", back("pay"))
        .with_peer_object("us", "RolloutState", "abroad", back("abroad"))
        .with_object("VirtualService", "site/pay", to("pay.shop", "pay.shop"))
        .with_object("VirtualService", "site/web", to("web", "pay.shop"))
        .with_object("VirtualService", "site/abroad", to("abroad.shop", "abroad.shop"));
    for (target, expected) in [
        ("pay.shop:80", "pay.shop v1"),
        ("web.site:80", "pay.shop v1"),
        ("abroad.shop:80", "abroad.shop v1"),
    ] {
        let table = world.table(target, "site");
        assert_eq!(table.entries()[0].describe_action(), expected, "{target}");
    }
    assert!(!world.table("pay.shop:5432", "site").has_rules());
}

#[test]
fn routes_that_name_a_subset_everywhere_block_the_rollout() {
    let rollout = json!({"from": "v1", "to": "v2", "steps": [{"weight": 10, "hold": "1m"}]});
    for (subset, is_blocked) in [(json!("v1"), true), (Value::Null, false)] {
        let route = json!([{"destination": {"host": "pay", "subset": subset}}]);
        let world = start_rollout()
            .with_object("Rollout", "pay", rollout.clone())
            .with_object(
                "VirtualService",
                "pay",
                json!({"hosts": ["pay"], "http": [{"route": route}]}),
            );
        let reason = explain_blocked_rollout(&world.view(), &"pay.shop".parse().unwrap(), &world.objects[1].id);
        assert_eq!(reason.is_some(), is_blocked);
        let expected = reason.iter().flat_map(|reason| {
            ["Rollout shop/pay: spec.service", "VirtualService shop/pay: spec.hosts"]
                .map(|at| format!("{at}: {reason}"))
        });
        assert_eq!(world.review(), Vec::from_iter(expected));
    }
}
