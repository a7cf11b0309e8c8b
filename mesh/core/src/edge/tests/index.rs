//! Compares the rule index with a search through all rules.

use proptest::prelude::*;

use super::{
    istio::{server, start_ingress},
    *,
};
use crate::edge::{frontend::Frontend, rule::compile_route};

const PATH: &str = "(/[ab]{1,2}){1,3}/?|/|(/a){5,8}";

/// Asserts that the table picks the first matching rule of the route `shop/all`, in the order of precedence.
fn assert_same_as_linear_search(region: &Region, kind: &str, paths: &[String]) {
    let (view, selector) = (&region.view, region.compiled.selector());
    let parsed = view.object(&build_id(kind, "shop/all", "eu")).unwrap();
    let route = compile_route(view, selector, &Frontend::resolve(view, selector), parsed).unwrap();
    let mut rules = route.placements[0].rules.to_vec();
    rules.sort_by(|one, other| one.precedence().cmp(&other.precedence()));
    for path in paths {
        let request = RequestAttributes {
            method: "GET",
            path,
            query: None,
            host: "a.example.com",
            headers: &HeaderMap::new(),
        };
        let expected = rules.iter().find(|rule| {
            let mut tests = rule.entry.matches().peekable();
            tests.peek().is_none() || tests.any(|test| test.matches(&request))
        });
        let found = match region.compiled.route_request(80, None, false, &request) {
            EdgeDecision::Rule(rule, _) => Some(&rule.entry.name),
            _ => None,
        };
        assert_eq!(found, expected.map(|rule| &rule.entry.name), "{path}");
    }
}

fn any_rules(kinds: &'static str) -> impl Strategy<Value = Vec<Vec<(String, String)>>> {
    prop::collection::vec(prop::collection::vec((kinds, PATH), 1..3), 1..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn http_route_is_matched_as_without_the_index(
        rules in any_rules("Exact|PathPrefix|RegularExpression"),
        paths in prop::collection::vec(PATH, 40),
    ) {
        let mut region = Region::with_gateway(json!({"listeners": [http_listener("http", None)]}));
        let mut route = route_to("pay.shop");
        route["rules"] = Value::from_iter(rules.iter().map(|tests| {
            let tests = tests.iter().map(|(kind, path)| json!({"path": {"type": kind, "value": path}}));
            json!({"matches": Value::from_iter(tests), "backendRefs": [{"name": "pay", "port": 80}]})
        }));
        region.apply("HTTPRoute", "shop/all", route);
        assert_same_as_linear_search(&region, "HTTPRoute", &paths);
    }

    #[test]
    fn virtual_service_is_matched_as_without_the_index(
        rules in any_rules("exact|prefix|regex"),
        paths in prop::collection::vec(PATH, 40),
    ) {
        let mut region = start_ingress(&json!([server(80, "HTTP", "*", &json!({}))]));
        let rules = Value::from_iter(rules.iter().map(|tests| {
            let tests = tests.iter().map(|(kind, path)| json!({"uri": {kind: path}}));
            json!({"match": Value::from_iter(tests), "route": [{"destination": {"host": "pay"}}]})
        }));
        region.apply("VirtualService", "shop/all", json!({"hosts": ["a.example.com"], "gateways": ["public"], "http": rules}));
        assert_same_as_linear_search(&region, "VirtualService", &paths);
    }
}
