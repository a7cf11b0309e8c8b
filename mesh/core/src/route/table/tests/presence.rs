//! Tests of matchers that name no value, and of parents as other meshes write them.

use super::*;

fn route_with_match(test: &Value, request: &str) -> bool {
    let spec = json!({"hosts": ["pay"], "http": [{"match": [test], "route": build_destination("new")}]});
    let world = RoutingFixture::default().with_object("VirtualService", "pay", spec);
    world.route_request(request) != "nobody"
}

#[test]
fn empty_matchers_test_presence_as_in_istio() {
    // Whether a request matches if `x` is missing, empty, `a`, and not ASCII.
    for (field, matcher, expected) in [
        ("withoutHeaders", json!({}), [true, false, false, false]),
        ("withoutHeaders", json!({"regex": "*"}), [true, false, false, false]),
        ("withoutHeaders", json!({"exact": "a"}), [true, true, false, true]),
        ("withoutHeaders", json!({"exact": ""}), [false, false, true, true]),
        ("withoutHeaders", json!({"regex": ".*"}), [false; 4]),
        ("headers", json!({}), [false, true, true, true]),
        ("headers", json!({"exact": ""}), [false, true, false, false]),
        ("queryParams", json!({}), [false, true, true, true]),
        ("queryParams", json!({"regex": "*"}), [false, true, true, true]),
    ] {
        let requests = ["GET /", "GET /?x x=", "GET /?x=a x=a", "GET /?x=%C3%A9 x=\u{e9}"];
        let found = requests.map(|request| route_with_match(&json!({field: {"x": matcher}}), request));
        assert_eq!(found, expected, "{field}: {matcher}");
    }
    assert!(route_with_match(&json!({"uri": {}, "method": {}}), "PUT /a"));
}

#[test]
fn scheme_other_than_http_never_matches() {
    for (scheme, expected) in [("http", true), ("https", false)] {
        assert_eq!(
            route_with_match(&json!({"scheme": {"exact": scheme}}), "GET /"),
            expected
        );
    }
}

#[test]
fn core_names_the_group_of_a_service() {
    let service = |name: &str| json!({"group": "core", "kind": "Service", "name": name, "port": 80});
    let spec = json!({"parentRefs": [service("pay")], "rules": [{"backendRefs": [service("new")]}]});
    let world = RoutingFixture::default().with_object("HTTPRoute", "pay", spec);
    assert_eq!(
        world.route_request("GET /"),
        "HTTPRoute shop/pay, rule 1 -> new.shop:80"
    );
}
