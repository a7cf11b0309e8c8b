use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::rules::{
    RouteMatch, Spec,
    testing::{assert_finding, build_test_object, collect_findings, parse_valid},
};

fn build_virtual_service(spec: &Value) -> Value {
    build_test_object("networking.istio.io/v1", "VirtualService", spec)
}

/// Builds a VirtualService for `pay` with these HTTP rules.
fn build_with_rules(rules: &Value) -> Value {
    build_virtual_service(&json!({"hosts": ["pay"], "http": rules}))
}

/// Builds a VirtualService with one rule that forwards to `pay` and has these additional fields.
fn build_single_rule(fields: Value) -> Value {
    let mut rule = json!({"route": [{"destination": {"host": "pay"}}]});
    let Value::Object(fields) = fields else {
        panic!("{fields} has no fields")
    };
    rule.as_object_mut().unwrap().extend(fields);
    build_with_rules(&json!([rule]))
}

fn parse_routes(object: &Value) -> RouteSet {
    match parse_valid(object) {
        Spec::Routes(routes) => routes,
        other => panic!("{other:?}"),
    }
}

fn parse_first_rule(object: &Value) -> Arc<RouteRule> {
    Arc::clone(&parse_routes(object).rules[0])
}

#[test]
fn invalid_top_level_fields_are_rejected() {
    let http = json!([{"route": [{"destination": {"host": "pay"}}]}]);
    let tls = |names: Value| json!([{"match": [{"sniHosts": names}], "route": []}]);
    for (spec, path, fix) in [
        (json!({"hosts": ["pay"]}), "spec", "give it http"),
        (
            json!({"gateways": ["mesh"], "http": http}),
            "spec.hosts",
            "name the hosts",
        ),
        (json!({"tcp": [{}], "http": http}), "spec.hosts", "name the hosts"),
        (
            json!({"hosts": ["*"], "http": http}),
            "spec.hosts[0]",
            "list each service",
        ),
        (
            json!({"hosts": ["*.foo.com", "a.foo.com"], "http": http}),
            "spec.hosts[1]",
            "are for the same calls",
        ),
        (
            json!({"hosts": ["pay", "pay"], "http": http}),
            "spec.hosts[1]",
            "are for the same calls",
        ),
        (
            json!({"hosts": ["pay"], "tls": [{"match": [{}]}]}),
            "spec.tls[0].match[0].sniHosts",
            "is missing",
        ),
        (
            json!({"hosts": ["pay"], "tls": tls(json!(["b.com"]))}),
            "spec.tls[0].match[0].sniHosts[0]",
            "add it there",
        ),
        (
            json!({"hosts": ["pay"], "tls": tls(json!([]))}),
            "spec.tls[0].match",
            "give it sniHosts",
        ),
        (
            json!({"hosts": ["pay"], "tcp": [{"match": [{"sniHosts": ["pay"]}], "route": [{"destination": {"host": "pay"}}]}]}),
            "spec.tcp[0].match[0].sniHosts",
            "unknown field",
        ),
        (
            json!({"hosts": ["pay"], "tcp": [{"match": [{"destinationSubnets": ["10"]}], "route": [{"destination": {"host": "pay"}}]}]}),
            "spec.tcp[0].match[0].destinationSubnets[0]",
            "10.0.0.0/8",
        ),
        (
            json!({"hosts": ["pay"], "tcp": [{"route": [{"destination": {"host": "pay"}, "headers": {}}]}]}),
            "spec.tcp[0].route[0].headers",
            "connections have no headers",
        ),
        (
            json!({"hosts": ["pay"], "tcp": [{"route": [{"destination": {"host": "a"}}, {"destination": {"host": "b"}}]}]}),
            "spec.tcp[0].route",
            "has no weights",
        ),
        (
            json!({"hosts": ["pay"], "http": http, "exportTo": ["*", "web"]}),
            "spec.exportTo[0]",
            "alone",
        ),
    ] {
        assert_finding(&build_virtual_service(&spec), "refused", path, fix);
    }
}

#[test]
fn invalid_rule_actions_are_rejected() {
    let route = json!([{"destination": {"host": "pay"}}]);
    for (rule, path, fix) in [
        (json!({}), "", "give it a route, a redirect or a directResponse"),
        (json!({"route": route, "redirect": {"uri": "/"}}), "", "choose one"),
        (
            json!({"redirect": {"uri": "/"}, "fault": {"abort": {"httpStatus": 500}}}),
            ".fault",
            "needs a route",
        ),
        (
            json!({"directResponse": {"status": 200}, "rewrite": {"uri": "/"}}),
            ".rewrite",
            "needs a route",
        ),
        (
            json!({"redirect": {"uri": "/", "redirectCode": 200}}),
            ".redirect.redirectCode",
            "between 300 and 399",
        ),
        (json!({"redirect": {}}), ".redirect", "give it a uri"),
        (json!({"redirect": {"uri": "/x y"}}), ".redirect.uri", "a space as %20"),
        (
            json!({"route": route, "rewrite": {"uri": "/x y"}}),
            ".rewrite.uri",
            "a space as %20",
        ),
        (
            json!({"route": route, "rewrite": {"uri": "v2"}}),
            ".rewrite.uri",
            "begin it with /",
        ),
        (
            json!({"route": route, "rewrite": {"uriRegexRewrite": {"match": "a", "rewrite": "b c"}}}),
            ".rewrite.uriRegexRewrite.rewrite",
            "a space as %20",
        ),
        (
            json!({"route": route, "mirror": {"host": "a"}, "mirrors": [{"destination": {"host": "b"}}]}),
            ".mirrors",
            "choose one",
        ),
        (json!({"route": route, "delegate": {"name": "other"}}), "", "choose one"),
        (json!({"delegate": {}}), ".delegate.name", "is missing"),
        (json!({"delegate": {"name": "Other"}}), ".delegate.name", "lower-case"),
        (
            json!({"route": route, "rewrite": {"uri": "/", "uriRegexRewrite": {"match": "a", "rewrite": "b"}}}),
            ".rewrite.uriRegexRewrite",
            "choose one",
        ),
        (
            json!({"route": route, "rewrite": {"authority": "a"}, "headers": {"request": {"set": {"Host": "b"}}}}),
            "",
            "choose one",
        ),
    ] {
        assert_finding(
            &build_with_rules(&json!([rule])),
            "refused",
            &format!("spec.http[0]{path}"),
            fix,
        );
    }
}

#[test]
fn invalid_destinations_are_rejected() {
    let to = |fields: Value| {
        let mut to = json!({"destination": {"host": "pay"}});
        to.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        to
    };
    for (route, path, fix) in [
        (json!([to(json!({})), to(json!({}))]), "", "by their weight"),
        (json!([to(json!({"weight": -1}))]), "[0].weight", "between 0 and"),
        (
            json!([to(json!({"destination": {"host": "pay", "subset": "V_1"}}))]),
            "[0].destination.subset",
            "lower-case",
        ),
        (
            json!([to(json!({"destination": {"host": "*"}}))]),
            "[0].destination.host",
            "name one host",
        ),
        (
            json!([to(json!({"destination": {"subset": "v1"}}))]),
            "[0].destination.host",
            "is missing",
        ),
        (
            json!([to(json!({"destination": {"host": "pay", "port": {"number": 0}}}))]),
            "[0].destination.port.number",
            "between 1",
        ),
        (json!([]), "", "give it a destination"),
    ] {
        assert_finding(
            &build_with_rules(&json!([{"route": route}])),
            "refused",
            &format!("spec.http[0].route{path}"),
            fix,
        );
    }
}

#[test]
fn invalid_retries_timeouts_and_faults_are_rejected() {
    let retries = |fields: Value| json!({"retries": fields});
    let abort = |fields: Value| json!({"fault": {"abort": fields}});
    for (fields, path, fix) in [
        (
            retries(json!({"attempts": 2, "retryOn": "5xx, reset"})),
            "retries.retryOn",
            "without spaces",
        ),
        (
            retries(json!({"attempts": 2, "retryOn": "circuit-breaker"})),
            "retries.retryOn",
            "5xx,reset",
        ),
        (
            retries(json!({"retryOn": "5xx"})),
            "retries.attempts",
            "remove the other fields",
        ),
        (
            retries(json!({"attempts": 0, "perTryTimeout": "1s"})),
            "retries.attempts",
            "remove the other fields",
        ),
        (
            retries(json!({"attempts": 1, "perTryTimeout": "0s"})),
            "retries.perTryTimeout",
            "at least 1ms",
        ),
        (json!({"timeout": "100us"}), "timeout", "500ms"),
        (json!({"timeout": 3}), "timeout", "has no unit"),
        (json!({"fault": {}}), "fault", "neither delay nor abort"),
        (
            json!({"fault": {"delay": {"fixedDelay": "0s"}}}),
            "fault.delay.fixedDelay",
            "at least 1ms",
        ),
        (
            abort(json!({"httpStatus": 500, "percentage": {"value": 101}})),
            "fault.abort.percentage.value",
            "0.0001 to 100",
        ),
        (
            abort(json!({"httpStatus": 500, "percentage": {"value": 0.00001}})),
            "fault.abort.percentage.value",
            "0.0001 to 100",
        ),
        (
            abort(json!({"httpStatus": 100})),
            "fault.abort.httpStatus",
            "between 200 and 599",
        ),
        (
            abort(json!({"grpcStatus": "unavailable"})),
            "fault.abort.grpcStatus",
            "UNAVAILABLE",
        ),
        (
            abort(json!({"httpStatus": 500, "grpcStatus": "OK"})),
            "fault.abort",
            "one of",
        ),
    ] {
        assert_finding(
            &build_single_rule(fields),
            "refused",
            &format!("spec.http[0].{path}"),
            fix,
        );
    }
}

#[test]
fn invalid_matches_are_rejected() {
    let long = "a".repeat(1025);
    for (test, path, fix) in [
        (json!({"uri": {"regex": ""}}), "uri.regex", "1 to 1024 characters"),
        (json!({"uri": {"regex": long}}), "uri.regex", "1 to 1024 characters"),
        (json!({"uri": {"regex": "a(?=b)"}}), "uri.regex", "no look-around"),
        (json!({"uri": {"exact": "/a", "prefix": "/b"}}), "uri", "choose one"),
        (
            json!({"method": {"prefix": ""}}),
            "method.prefix",
            "leave the match out",
        ),
        (
            json!({"headers": {"x-test": {"exact": true}}}),
            "headers.x-test.exact",
            "put it in quotes",
        ),
        (json!({"headers": {"x-test": null}}), "headers.x-test", "write {}"),
        (
            json!({"headers": {"x test": {}}}),
            "headers.x test",
            "not a valid header name",
        ),
        (
            json!({"headers": {"@request.auth.claims.sub": {"exact": "a"}}}),
            "headers.@request.auth.claims.sub",
            "AuthorizationPolicy",
        ),
        (json!({"port": 70_000}), "port", "between 1 and 65535"),
        (json!({"hedaers": {}}), "hedaers", "did you mean headers?"),
    ] {
        assert_finding(
            &build_single_rule(json!({"match": [test]})),
            "refused",
            &format!("spec.http[0].match[0].{path}"),
            fix,
        );
    }
    assert_eq!(
        parse_first_rule(&build_single_rule(json!({"match": [{"uri": {"prefix": ""}}]}))).matches,
        [RouteMatch::default()]
    );
}

#[test]
fn unreachable_rules_warn() {
    let uri = |kind: &str, text: &str| json!({"uri": {kind: text}});
    let to = |tests: Value| json!({"match": tests, "route": [{"destination": {"host": "pay"}}]});
    for (rules, path) in [
        (json!([to(json!([])), to(json!([uri("prefix", "/a")]))]), "spec.http[1]"),
        (
            json!([to(json!([uri("exact", "/a")])), to(json!([uri("exact", "/a")]))]),
            "spec.http[1]",
        ),
        (
            json!([
                to(json!([uri("prefix", "/a")])),
                to(json!([uri("prefix", "/ab"), uri("exact", "/b")]))
            ]),
            "spec.http[1].match[0]",
        ),
    ] {
        assert_finding(
            &build_with_rules(&rules),
            "warned",
            path,
            "is unreachable: rule 1 matches all of its requests",
        );
    }
    let narrow = json!({"uri": {"prefix": "/a"}, "method": {"exact": "GET"}});
    assert_eq!(
        collect_findings(&build_with_rules(&json!([
            to(json!([narrow])),
            to(json!([uri("prefix", "/a")])),
            to(json!([]))
        ]))),
        Vec::<String>::new()
    );
}

#[test]
fn deprecated_or_ineffective_settings_warn() {
    for (fields, path, instead) in [
        (
            json!({"mirror": {"host": "pay"}, "mirrorPercent": 5}),
            "mirrorPercent",
            "mirrorPercentage",
        ),
        (
            json!({"retries": {"attempts": 3, "perTryTimeout": "1s", "retryOn": "5xx"}, "timeout": "3s"}),
            "retries.perTryTimeout",
            "times 4 attempts is longer than the timeout",
        ),
        (
            json!({"retries": {"attempts": 1, "perTryTimeout": "1s"}}),
            "retries.perTryTimeout",
            "add reset",
        ),
        (
            json!({"fault": {"abort": {"httpStatus": 500}}}),
            "fault.abort.percentage",
            "no fault is injected",
        ),
    ] {
        assert_finding(
            &build_single_rule(fields),
            "warned",
            &format!("spec.http[0].{path}"),
            instead,
        );
    }
}

#[test]
fn gateway_only_rules_apply_to_no_service() {
    let object = build_virtual_service(&json!({"hosts": ["*"], "gateways": ["shop/public"], "http": [
        {"match": [{"headers": {"@request.auth.claims.sub": {"exact": 7}}}], "route": [{"destination": {"host": "pay"}}]}]}));
    let path = "spec.http[0].match[0].headers.@request.auth.claims.sub";
    assert_finding(&object, "warned", path, "never applies");
    assert_eq!(parse_routes(&object).parents, []);
}

#[test]
fn external_host_with_two_labels_is_not_taken_for_another_namespace() {
    let build = |host: &str| {
        build_virtual_service(&json!({"hosts": [host], "http": [{"route": [{"destination": {"host": "pay"}}]}]}))
    };
    assert!(collect_findings(&build("example.com")).is_empty());
    assert_finding(&build("example.dev"), "warned", "spec.hosts", "if that is a service");
    assert_finding(&build("a.com.svc"), "warned", "spec.hosts", "in another namespace");
}

#[test]
fn rules_for_other_namespace_apply_only_to_local_clients() {
    let http = json!([{"route": [{"destination": {"host": "pay.site"}}]}]);
    let object = build_virtual_service(&json!({"hosts": ["pay.site"], "http": http}));
    assert_finding(
        &object,
        "warned",
        "spec.hosts",
        "only clients in shop use these rules; to apply them to all clients, move them to site",
    );
    assert_eq!(
        collect_findings(&build_virtual_service(
            &json!({"hosts": ["pay.site"], "exportTo": ["."], "http": http})
        )),
        Vec::<String>::new()
    );
}

#[test]
fn missing_hosts_defaults_to_only_destination() {
    let object =
        build_virtual_service(&json!({"http": [{"route": [{"destination": {"host": "pay", "subset": "v1"}}]}]}));
    assert_eq!(parse_routes(&object).parents[0].host.to_string(), "pay.shop");
    let two = json!([{"route": [{"destination": {"host": "a"}}]}, {"route": [{"destination": {"host": "b"}}]}]);
    assert_eq!(parse_routes(&build_virtual_service(&json!({"http": two}))).parents, []);
    let nested = build_virtual_service(&json!({"http": [{"delegate": {"name": "other"}}]}));
    assert_finding(&nested, "refused", "spec.hosts", "a delegate cannot delegate");
}

#[test]
fn all_rule_fields_are_parsed() {
    let rule = parse_first_rule(&build_single_rule(json!({
        "timeout": "3s",
        "retries": {"attempts": 3, "perTryTimeout": "500ms", "retryOn": "gateway-error,503,unavailable"},
        "fault": {"delay": {"fixedDelay": "5s", "percentage": {"value": 0.5}}},
        "rewrite": {"uri": "/v2"},
        "headers": {"request": {"set": {"Host": "inner.shop"}}, "response": {"remove": ["x-secret"]}},
        "mirror": {"host": "new"},
        "mirrorPercentage": {"value": 10},
        "corsPolicy": {"allowOrigins": [{"exact": "https://a.com"}], "allowMethods": ["GET", "POST"], "maxAge": "24h"},
    })));
    assert_eq!(rule.timeout, Some(Duration::from_secs(3)));
    let retry = rule.retry.as_ref().unwrap();
    assert_eq!((retry.attempts, retry.per_try), (3, Some(Duration::from_millis(500))));
    assert_eq!(rule.fault.as_ref().unwrap().delay.unwrap().1.0, 50);
    let rewrite = rule.rewrite.as_ref().unwrap();
    assert_eq!(
        (rewrite.path.clone(), rule.authority()),
        (Some(PathChange::Text("/v2".into())), Some("inner.shop"))
    );
    assert!(rule.headers.request.is_empty());
    assert_eq!(rule.headers.response.remove, ["x-secret"]);
    assert_eq!(
        (rule.mirrors[0].to.host.to_string().as_str(), rule.mirrors[0].percent.0),
        ("new.shop", 1_000)
    );
    assert_eq!(rule.cors.as_ref().unwrap().max_age.as_ref().unwrap(), "86400");
}

#[test]
fn largest_number_of_attempts_does_not_overflow() {
    let retries = json!({"attempts": u32::MAX, "perTryTimeout": "1s"});
    let rules = json!([{"route": [{"destination": {"host": "pay"}}], "timeout": "2s", "retries": retries}]);
    let text = format!("times {} attempts", crate::rules::RouteRetryPolicy::ATTEMPTS_MAX + 1);
    assert_finding(
        &build_with_rules(&rules),
        "warned",
        "spec.http[0].retries.perTryTimeout",
        &text,
    );
}
