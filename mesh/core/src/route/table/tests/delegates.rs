//! Tests of VirtualService `delegate`.

use std::time::Duration;

use super::*;
use crate::{
    model::ResourceKey,
    route::{explain_ineffective, find_delegation_partners, find_required_exports},
};

/// A VirtualService that delegates what `test` matches to `namespace/api`, and sends the rest to its host.
fn build_root(host: &str, test: &Value, namespace: &str) -> Value {
    let delegate = json!({"name": "api", "namespace": namespace});
    let first = json!({"match": [test], "delegate": delegate, "timeout": "3s", "retries": {"attempts": 4}});
    json!({"hosts": [host], "http": [first, {"route": build_destination(host)}]})
}

fn build_delegate(test: &Value) -> Value {
    json!({"http": [{"match": [test], "route": build_destination("new.shop"), "timeout": "1s"}]})
}

fn build_world(outer: &Value, inner: &Value) -> RoutingFixture {
    RoutingFixture::default()
        .with_object("VirtualService", "pay", build_root("pay", outer, "shop"))
        .with_object("VirtualService", "api", build_delegate(inner))
}

fn prefix(path: &str) -> Value {
    json!({"uri": {"prefix": path}})
}

const DELEGATED: &str = "VirtualService shop/pay, rule 1 via VirtualService shop/api, rule 1 -> new.shop:80";
const FALLBACK: &str = "VirtualService shop/pay, rule 2 -> pay.shop:80";

#[test]
fn delegate_narrows_the_match_and_inherits_what_it_does_not_set() {
    let outer = json!({"uri": {"prefix": "/api"}, "headers": {"x-a": {"exact": "1"}}});
    let world = build_world(
        &outer,
        &json!({"uri": {"prefix": "/api/v2"}, "method": {"exact": "GET"}}),
    );
    assert_eq!(world.route_request("GET /api/v2 x-a=1"), DELEGATED);
    for request in ["GET /api/v2", "PUT /api/v2 x-a=1", "GET /api/v1 x-a=1"] {
        assert_eq!(world.route_request(request), FALLBACK, "{request}");
    }
    let table = world.table("pay.shop:80", "shop");
    let rule = &table.entries()[0].rule;
    assert_eq!(rule.timeout, Some(Duration::from_secs(1)));
    assert_eq!(rule.retry.as_ref().unwrap().attempts, 4);
    assert_eq!(world.review(), [""; 0]);
}

/// Returns the rule that results from a delegating rule and a delegate's rule with these fields.
fn merge_fields(mut outer: Value, mut inner: Value) -> Arc<RouteRule> {
    (outer["delegate"], inner["route"]) = (json!({"name": "api"}), build_destination("new.shop"));
    let world = RoutingFixture::default()
        .with_object("VirtualService", "pay", json!({"hosts": ["pay"], "http": [outer]}))
        .with_object("VirtualService", "api", json!({"http": [inner]}));
    Arc::clone(&world.table("pay.shop:80", "shop").entries()[0].rule)
}

#[test]
fn empty_headers_of_a_delegate_replace_the_inherited_ones() {
    let outer = || json!({"headers": {"request": {"remove": ["x-user"]}}});
    assert_eq!(merge_fields(outer(), json!({})).headers.request.remove, ["x-user"]);
    let only_host = json!({"request": {"set": {"host": "a.example.com"}}});
    for headers in [json!({}), json!({"response": {}}), only_host] {
        let rule = merge_fields(outer(), json!({"headers": headers}));
        assert!(rule.headers.request.is_empty(), "{headers}");
    }
}

#[test]
fn host_header_is_inherited_with_headers_and_yields_to_a_rewrite() {
    let header = || json!({"headers": {"request": {"set": {"host": "set.example.com"}}}});
    let authority = || json!({"rewrite": {"authority": "new.example.com"}});
    let path = || json!({"rewrite": {"uri": "/new"}});
    for (outer, inner, expected) in [
        (authority(), header(), (Some("new.example.com"), false)),
        (header(), authority(), (Some("new.example.com"), false)),
        (path(), header(), (Some("set.example.com"), true)),
        (header(), path(), (Some("set.example.com"), true)),
        (header(), json!({"headers": {}}), (None, false)),
    ] {
        let case = format!("{outer} {inner}");
        let rule = merge_fields(outer, inner);
        let changes_path = rule.rewrite.as_ref().is_some_and(|rewrite| rewrite.path.is_some());
        let authority = rule.action.backends()[0].rewritten_authority(&rule);
        assert_eq!((authority, changes_path), expected, "{case}");
    }
}

#[test]
fn mirror_its_percentage_and_mirrors_are_inherited_separately() {
    let outer = || json!({"mirror": {"host": "a"}, "mirrorPercentage": {"value": 10}});
    for (inner, expected) in [
        (json!({}), "a.shop 1000"),
        (json!({"mirror": {"host": "b"}}), "b.shop 1000"),
        (
            json!({"mirror": {"host": "b"}, "mirrorPercentage": {"value": 5}}),
            "b.shop 500",
        ),
        (
            json!({"mirrors": [{"destination": {"host": "b"}}]}),
            "a.shop 1000, b.shop 10000",
        ),
    ] {
        let rule = merge_fields(outer(), inner);
        let mirrors = Vec::from_iter(rule.mirrors.iter().map(|it| format!("{} {}", it.to.host, it.percent.0)));
        assert_eq!(mirrors.join(", "), expected);
    }
}

#[test]
fn conflicting_rule_of_a_delegate_is_skipped_and_reported() {
    for (outer, inner, field) in [
        (prefix("/api"), prefix("/"), "uri"),
        (json!({"uri": {"exact": "/api"}}), prefix("/api"), "uri"),
        (prefix("/api"), json!({"uri": {"regex": "/api.*"}}), "uri"),
        (
            json!({"headers": {"x": {"exact": "1"}}}),
            json!({"headers": {"x": {"exact": "2"}}}),
            "headers",
        ),
        (
            json!({"queryParams": {"q": {"exact": ""}}}),
            json!({"queryParams": {"q": {"exact": ""}}}),
            "queryParams",
        ),
        (json!({"port": 80}), json!({"port": 8080}), "port"),
        (json!({"sourceNamespace": "shop"}), prefix("/api"), "sourceNamespace"),
        (
            json!({"sourceLabels": {"app": "web"}}),
            json!({"sourceLabels": {"app": "cart"}}),
            "sourceLabels",
        ),
    ] {
        let world = build_world(&outer, &inner);
        assert_eq!(world.route_request("GET /api x=2"), FALLBACK, "{outer} {inner}");
        let (text, found) = (format!("its {field} conflicts"), world.review());
        assert!(
            found.len() == 2 && found.iter().all(|it| it.contains(&text)),
            "{found:?}"
        );
        assert!(world.table("pay.shop:80", "shop").skipped_delegations()[0].contains(&text));
    }
}

#[test]
fn unusable_delegate_is_skipped_and_reported_alike_everywhere() {
    let root =
        || RoutingFixture::default().with_object("VirtualService", "pay", build_root("pay", &prefix("/"), "site"));
    let with = |key: &str, value: Value| {
        let mut spec = build_delegate(&prefix("/"));
        spec[key] = value;
        root().with_object("VirtualService", "site/api", spec)
    };
    let of_peer = root().with_peer_object("us", "VirtualService", "site/api", build_delegate(&prefix("/")));
    for (world, cause) in [
        (root(), "is not found"),
        (of_peer, "is not found"),
        (with("hosts", json!(["web"])), "has hosts"),
        (with("exportTo", json!(["."])), "is not exported to shop"),
    ] {
        assert_eq!(world.route_request("GET /"), FALLBACK);
        let view = world.view();
        let reason = explain_ineffective(&view, view.object(&world.objects[0].id).unwrap()).unwrap();
        assert!(
            reason.starts_with(&format!("VirtualService site/api {cause}")),
            "{reason}"
        );
        let finding = format!("VirtualService shop/pay: spec.http[0].delegate: {reason}");
        assert!(world.review().contains(&finding), "{:?}", world.review());
        let note = format!("VirtualService shop/pay, rule 1: {reason}");
        assert_eq!(world.table("pay.shop:80", "shop").skipped_delegations(), [note]);
    }
}

#[test]
fn only_trusted_namespaces_turn_rules_without_hosts_into_a_delegate() {
    let applies_alone = |root: &str, export_to: Value| {
        let mut delegate = build_delegate(&prefix("/api"));
        delegate["exportTo"] = export_to;
        let world = RoutingFixture::default()
            .with_object("VirtualService", root, build_root("web.site", &prefix("/"), "shop"))
            .with_object("VirtualService", "api", delegate);
        let is_reported = world.review().iter().any(|it| it.contains("apply to new.shop"));
        assert_eq!(world.table("new.shop:80", "site").has_rules(), is_reported, "{root}");
        is_reported
    };
    assert!(!applies_alone("shop/web", json!(["*"])));
    assert!(!applies_alone("shop/web", json!(["site"])));
    assert!(!applies_alone("istio-system/web", json!(["*"])));
    assert!(!applies_alone("site/web", json!(["site"])));
    assert!(applies_alone("site/web", json!(["*"])));
}

#[test]
fn imported_rules_use_the_delegate_of_their_region() {
    let answer = |status: u16| json!({"http": [{"directResponse": {"status": status}}]});
    let world = RoutingFixture::default()
        .with_object("VirtualService", "api", answer(418))
        .with_peer_object(
            "us",
            "VirtualService",
            "abroad",
            build_root("abroad", &prefix("/"), "shop"),
        )
        .with_peer_object("us", "VirtualService", "api", answer(204));
    let table = world.table("abroad.shop:80", "shop");
    assert!(table.entries()[0].describe_action().starts_with("answered with 204"));
}

#[test]
fn object_and_its_delegate_require_the_same_exports() {
    let answer = json!({"http": [{"directResponse": {"status": 204}}]});
    for (delegate, expected) in [
        (build_delegate(&prefix("/")), &["new.shop", "pay.shop"][..]),
        (answer, &["pay.shop"]),
    ] {
        let world = RoutingFixture::default()
            .with_object("VirtualService", "pay", build_root("pay", &prefix("/"), "shop"))
            .with_object("VirtualService", "api", delegate);
        let view = world.view();
        for (at, object) in world.objects.iter().enumerate() {
            let parsed = view.object(&object.id).unwrap();
            let required = find_required_exports(&view, parsed);
            assert_eq!(Vec::from_iter(required.iter().map(ToString::to_string)), expected);
            assert!(find_delegation_partners(&view, parsed).contains(&world.objects[1 - at].id));
        }
    }
}

#[test]
fn removing_a_delegate_makes_proxies_rebuild_their_routes() {
    let world = build_world(&prefix("/"), &prefix("/"));
    let before = world.view();
    let after = before.with_update(CatalogUpdate {
        region: "eu".parse().unwrap(),
        held: Cursor::default(),
        full: false,
        upserts: Vec::new(),
        removed: vec![ResourceKey::Object(world.objects[1].id.clone())],
        committed_at: None,
    });
    assert!(!after.has_same_routing_context(&before));
    assert_eq!(after.indirect_routes.iter().count(), 1);
}

#[test]
fn number_of_merged_matches_is_limited() {
    let tests = Vec::from_iter((0..101).map(|at| json!({"headers": {format!("x-{at}"): {}}})));
    let mut world = RoutingFixture::default();
    let (mut root, mut delegate) = (build_root("pay", &prefix("/"), "shop"), build_delegate(&prefix("/")));
    (root["http"][0]["match"], delegate["http"][0]["match"]) = (json!(tests), json!(tests));
    world = world.with_object("VirtualService", "pay", root);
    let table = world
        .with_object("VirtualService", "api", delegate)
        .table("pay.shop:80", "shop");
    assert_eq!(table.entries().len(), 1);
    assert!(table.skipped_delegations()[0].contains("more than 10000 matches"));
}
