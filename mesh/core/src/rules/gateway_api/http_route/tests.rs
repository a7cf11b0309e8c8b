use serde_json::{Value, json};

use super::*;
use crate::rules::{
    BasisPoints, Spec,
    testing::{assert_finding, build_test_object, collect_findings, parse_valid},
};

fn build_http_route(spec: &Value) -> Value {
    build_test_object("gateway.networking.k8s.io/v1", "HTTPRoute", spec)
}

fn build_parent_refs() -> Value {
    json!([{"group": "", "kind": "Service", "name": "pay"}])
}

fn build_with_rules(rules: &Value) -> Value {
    build_http_route(&json!({"parentRefs": build_parent_refs(), "rules": rules}))
}

/// Builds a route with one rule that forwards to `pay` and has these additional fields.
fn build_single_rule(fields: Value) -> Value {
    let mut rule = json!({"backendRefs": [{"name": "pay", "port": 80}]});
    let Value::Object(fields) = fields else {
        panic!("{fields} has no fields")
    };
    rule.as_object_mut().unwrap().extend(fields);
    build_with_rules(&json!([rule]))
}

fn parse_first_rule(object: &Value) -> RouteRule {
    match parse_valid(object) {
        Spec::Routes(routes) => RouteRule::clone(&routes.rules[0]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn unnormalized_paths_are_rejected() {
    for path in [
        "a", "/a//b", "/a/./b", "/a/../b", "/a/..", "/a%2fb", "/a%2Fb", "/a#b", "/a b", "/%zz",
    ] {
        let test = json!({"matches": [{"path": {"type": "Exact", "value": path}}]});
        assert_finding(
            &build_single_rule(test),
            "refused",
            "spec.rules[0].matches[0].path.value",
            "",
        );
    }
    let test = json!({"matches": [{"path": {"type": "RegularExpression", "value": "/a(?=b)"}}]});
    assert_finding(
        &build_single_rule(test),
        "refused",
        "spec.rules[0].matches[0].path.value",
        "no look-around",
    );
}

#[test]
fn incompatible_filters_are_rejected() {
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "a.com"}});
    let prefix = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/b"});
    let rewrite = json!({"type": "URLRewrite", "urlRewrite": {"path": prefix}});
    let headers = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["a"]}});
    let mirror = |fields: Value| json!({"type": "RequestMirror", "requestMirror": fields});
    let two = json!([{"path": {"value": "/a"}}, {"path": {"value": "/b"}}]);
    for (fields, path, fix) in [
        (
            json!({"filters": [redirect]}),
            "backendRefs",
            "cannot be combined with RequestRedirect",
        ),
        (
            json!({"backendRefs": [], "filters": [redirect, rewrite]}),
            "filters",
            "nothing to rewrite",
        ),
        (
            json!({"filters": [headers, headers]}),
            "filters[1]",
            "merge them into one",
        ),
        (
            json!({"filters": [rewrite], "matches": two}),
            "filters",
            "needs exactly one match",
        ),
        (
            json!({"filters": [rewrite], "matches": [{"path": {"type": "Exact", "value": "/a"}}]}),
            "filters",
            "type PathPrefix",
        ),
        (json!({"filters": [{"type": "CORS"}]}), "filters[0].cors", "is missing"),
        (
            json!({"filters": [{"type": "CORS", "cors": {}, "urlRewrite": {}}]}),
            "filters[0].urlRewrite",
            "belongs to the type URLRewrite",
        ),
        (
            json!({"filters": [{"type": "Cors"}]}),
            "filters[0].type",
            "is not one of",
        ),
        (
            json!({"filters": [mirror(json!({"backendRef": {"name": "a", "port": 80}, "percent": 1, "fraction": {"numerator": 1}}))]}),
            "filters[0].requestMirror.fraction",
            "choose one",
        ),
        (
            json!({"filters": [{"type": "ExtensionRef", "extensionRef": {"group": "a", "kind": "B", "name": "c"}}]}),
            "filters[0].extensionRef",
            "not supported",
        ),
    ] {
        assert_finding(
            &build_single_rule(fields),
            "refused",
            &format!("spec.rules[0].{path}"),
            fix,
        );
    }
}

#[test]
fn timeouts_and_counts_are_validated() {
    let many = |count, value: Value| Value::Array(vec![value; count]);
    let tests =
        |count| json!({"matches": many(count, json!({"method": "GET"})), "backendRefs": [{"name": "pay", "port": 80}]});
    for (object, path, fix) in [
        (
            build_single_rule(json!({"timeouts": {"request": "1s", "backendRequest": "2s"}})),
            "spec.rules[0].timeouts.backendRequest",
            "longer than request",
        ),
        (
            build_single_rule(json!({"timeouts": {"request": "1.5s"}})),
            "spec.rules[0].timeouts.request",
            "1500ms",
        ),
        (
            build_single_rule(json!({"retry": {"codes": [200]}})),
            "spec.rules[0].retry.codes[0]",
            "between 400 and 599",
        ),
        (build_with_rules(&many(17, tests(1))), "spec.rules", "at most 16"),
        (
            build_with_rules(&json!([tests(65)])),
            "spec.rules[0].matches",
            "at most 64",
        ),
        (
            build_with_rules(&json!([tests(64), tests(64), tests(1)])),
            "spec.rules",
            "at most 128",
        ),
    ] {
        assert_finding(&object, "refused", path, fix);
    }
}

#[test]
fn service_parent_needs_core_group() {
    let to = |parent: Value| {
        build_http_route(&json!({"parentRefs": [parent], "rules": [{"backendRefs": [{"name": "pay", "port": 80}]}]}))
    };
    assert_finding(
        &to(json!({"kind": "Service", "name": "pay"})),
        "refused",
        "spec.parentRefs[0].group",
        "write group: \"\"",
    );
    assert_finding(
        &to(json!({"kind": "Mesh", "name": "public"})),
        "warned",
        "spec.parentRefs[0]",
        "no proxy uses it",
    );
    assert_finding(
        &to(json!({"group": "v1", "kind": "Service", "name": "pay"})),
        "warned",
        "spec.parentRefs[0]",
        "is a Service of the group \"v1\"",
    );
    let sections = json!({"group": "", "kind": "Service", "name": "pay", "sectionName": "http"});
    assert_finding(
        &to(sections),
        "refused",
        "spec.parentRefs[0].sectionName",
        "write the number",
    );
    let import = json!({"group": "multicluster.x-k8s.io", "kind": "ServiceImport", "name": "pay", "namespace": "site", "port": 80});
    let Spec::Routes(routes) = parse_valid(&to(import)) else {
        panic!("no routes")
    };
    assert_eq!(
        (routes.parents[0].host.to_string().as_str(), routes.parents[0].port),
        ("pay.site", Some(80))
    );
}

#[test]
fn duplicate_parent_needs_distinct_port() {
    let parent = |port: Value| json!({"group": "", "kind": "Service", "name": "pay", "port": port});
    let with = |parents: Value| {
        build_http_route(&json!({"parentRefs": parents, "rules": [{"backendRefs": [{"name": "pay", "port": 80}]}]}))
    };
    for port in [json!(80), json!(null)] {
        let twins = with(json!([parent(json!(80)), parent(port)]));
        assert_finding(&twins, "refused", "spec.parentRefs[1]", "give each its port");
    }
    parse_valid(&with(json!([parent(json!(80)), parent(json!(8080))])));
}

#[test]
fn invalid_cors_origins_are_rejected() {
    for origin in [
        "example.com",
        "https://a.com:port",
        "https://a.com:111111",
        "https://a.com:",
        "https://*a.com",
        "https://a.*.com",
    ] {
        let cors = json!({"filters": [{"type": "CORS", "cors": {"allowOrigins": [origin]}}]});
        assert_finding(
            &build_single_rule(cors),
            "refused",
            "spec.rules[0].filters[0].cors.allowOrigins[0]",
            "is not an origin",
        );
    }
}

#[test]
fn invalid_backend_keeps_its_weight_and_returns_500() {
    let refs =
        json!([{"name": "pay", "port": 80}, {"group": "example.com", "kind": "Bucket", "name": "files", "weight": 3}]);
    let object = build_single_rule(json!({"backendRefs": refs}));
    assert_finding(
        &object,
        "warned",
        "spec.rules[0].backendRefs[1]",
        "answered with an error",
    );
    let RouteAction::Send(backends) = parse_first_rule(&object).action else {
        panic!("leads nowhere")
    };
    let shares: Vec<_> = backends
        .iter()
        .map(|backend| (backend.weight, backend.missing.as_u16()))
        .collect();
    assert_eq!(shares, [(1, 500), (3, 500)]);
    assert_eq!(backends[1].to.host.service(), None);
    let object = build_single_rule(json!({"backendRefs": [{"name": "pay", "port": 80, "weight": 0}]}));
    assert_finding(&object, "warned", "spec.rules[0].backendRefs", "answered with 500");
    assert!(matches!(parse_first_rule(&object).action, RouteAction::Answer(direct) if direct.status == 500));
    assert_finding(
        &build_single_rule(json!({"backendRefs": [{"name": "pay"}]})),
        "refused",
        "spec.rules[0].backendRefs[0].port",
        "is missing",
    );
}

#[test]
fn all_rule_fields_are_parsed() {
    let object = build_single_rule(json!({
        "name": "canary",
        "matches": [{"path": {"value": "/a"}, "method": "GET"}],
        "timeouts": {"request": "10s", "backendRequest": "2s"},
        "retry": {"codes": [500, 503], "attempts": 3, "backoff": "100ms"},
        "filters": [
            {"type": "URLRewrite", "urlRewrite": {"hostname": "inner.shop", "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": {"add": [{"name": "X-By", "value": "pay"}]}},
            {"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "new", "port": 80}, "fraction": {"numerator": 1, "denominator": 8}}},
            {"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "new", "port": 80}}},
            {"type": "CORS", "cors": {"allowOrigins": ["https://*.example.com", "http://a.com"], "allowMethods": ["GET"], "maxAge": 60}},
        ],
    }));
    assert_eq!(collect_findings(&object), Vec::<String>::new());
    let rule = parse_first_rule(&object);
    assert_eq!(
        (rule.name.as_str(), rule.timeout),
        ("rule 1 (canary)", Some(Duration::from_secs(10)))
    );
    let retry = rule.retry.unwrap();
    assert_eq!(
        (retry.attempts, retry.per_try, retry.backoff),
        (3, Some(Duration::from_secs(2)), Duration::from_millis(100))
    );
    assert!(retry.on.contains(&RetryOn::Status(StatusCode::SERVICE_UNAVAILABLE)) && retry.on.contains(&RetryOn::Reset));
    let rewrite = rule.rewrite.unwrap();
    assert_eq!(rewrite.authority.as_deref(), Some("inner.shop"));
    assert_eq!(rewrite.path.unwrap().apply("/a/b", rule.matches[0].path.as_ref()), "/b");
    assert_eq!(rule.headers.response.add[0].0, "x-by");
    assert_eq!(
        rule.mirrors.iter().map(|mirror| mirror.percent).collect::<Vec<_>>(),
        [BasisPoints(1_250), BasisPoints::ALL]
    );
    let origins = rule.cors.unwrap().origins;
    for (origin, is_allowed) in [
        ("https://shop.example.com", true),
        ("https://a.shop.example.com", true),
        ("https://example.com", false),
        ("https://evil.com/.example.com", false),
        ("http://a.com", true),
        ("http://b.com", false),
    ] {
        assert_eq!(
            origins.iter().any(|pattern| pattern.matches(Some(origin))),
            is_allowed,
            "{origin}"
        );
    }
}

#[test]
fn redirect_defaults_to_302() {
    let object = build_with_rules(
        &json!([{"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "port": 8443}}]}]),
    );
    let RouteAction::Redirect(redirect) = parse_first_rule(&object).action else {
        panic!("no redirect")
    };
    assert_eq!(
        (redirect.status, redirect.scheme.as_deref(), redirect.port),
        (StatusCode::FOUND, Some("https"), Some(8443))
    );
}
