use std::time::Duration;

use serde_json::{Value, json};

use crate::{
    access::{
        AccessPolicies, PolicyWorkload,
        tests::{build_headers, build_view, build_workload},
    },
    quota::RequestLimitCounters,
    rules::{
        access::{AccessRequest, HttpAttributes, NormalizedPath},
        testing::{assert_finding, build_test_object, collect_findings, parse_valid},
    },
    spiffe::SpiffeId,
};

const LOCAL: &str = "type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit";
const SHARED: &str = "type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit";

fn build_envoy_filter(name: &str, patches: Value) -> Value {
    json!({
        "apiVersion": "networking.istio.io/v1alpha3", "kind": "EnvoyFilter",
        "metadata": {"name": name, "namespace": "istio-system"},
        "spec": {"workloadSelector": {"labels": {"app": "pay"}}, "configPatches": patches},
    })
}

fn build_insert_patch(config: Value) -> Value {
    json!({"applyTo": "HTTP_FILTER", "match": {"context": "SIDECAR_INBOUND"},
        "patch": {"operation": "INSERT_BEFORE", "value": {"name": "limits", "typed_config": config}}})
}

fn build_merge_patch(level: &str, host: &str, value: Value) -> Value {
    json!({"applyTo": level, "match": {"context": "SIDECAR_INBOUND", "routeConfiguration": {"vhost": {"name": host}}},
        "patch": {"operation": "MERGE", "value": value}})
}

fn build_token_bucket(tokens: u32) -> Value {
    json!({"max_tokens": tokens, "tokens_per_fill": tokens, "fill_interval": "60s"})
}

/// Builds a local rate limit that is enabled and enforced for all requests.
fn build_local_config(mut config: Value) -> Value {
    let all = json!({"runtime_key": "x", "default_value": {"numerator": 100, "denominator": "HUNDRED"}});
    config["@type"] = LOCAL.into();
    config["filter_enabled"] = all.clone();
    config["filter_enforced"] = all;
    config
}

fn build_rate_limits(actions: Value) -> Value {
    json!({"rate_limits": [{"actions": actions}]})
}

fn build_global_filter(actions: Value) -> Value {
    let patches = json!([
        build_insert_patch(json!({"@type": SHARED, "domain": "shop"})),
        build_merge_patch("VIRTUAL_HOST", "", build_rate_limits(actions))
    ]);
    build_envoy_filter("shared", patches)
}

fn build_config_map(descriptors: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "limits", "namespace": "default"},
        "data": {"config.yaml": format!("domain: shop\ndescriptors:\n{descriptors}")}})
}

/// Sends five requests for each (method, path, `x-user`) in turn and returns how many of each were admitted.
fn count_admitted<const N: usize>(objects: &[Value], requests: [(&str, &str, &str); N]) -> [usize; N] {
    let access = AccessPolicies::compile(&build_view(objects), &build_workload()).unwrap_or_default();
    let counts = RequestLimitCounters::default();
    requests.map(|(method, path, user)| {
        let user = [("x-user", user)];
        let headers = build_headers(if user[0].1.is_empty() { &[] } else { &user });
        let path = NormalizedPath::new(path);
        let request = HttpAttributes {
            method,
            host: "pay.shop",
            path: &path,
            headers: &headers,
            token: None,
        };
        let call = AccessRequest {
            from: "10.0.0.1".parse().ok(),
            to: "127.0.0.1:8080".parse().ok(),
            service_port: Some(80),
            request: Some(request),
            ..AccessRequest::default()
        };
        let is_admitted = |_: &i32| {
            let mut is_admitted = true;
            access.for_each_limit(&call, |(object, _), name, limit| {
                is_admitted = is_admitted && counts.try_admit((object, "web"), name, limit, Duration::ZERO).0.is_ok();
            });
            is_admitted
        };
        (0..5).filter(is_admitted).count()
    })
}

#[test]
fn local_limit_applies_to_all_or_one_port() {
    let all = build_envoy_filter(
        "all",
        json!([build_insert_patch(build_local_config(
            json!({"token_bucket": build_token_bucket(3)})
        ))]),
    );
    let two = [("GET", "/a", ""), ("GET", "/b", "")];
    assert_eq!(count_admitted(&[all], two), [3, 0]);
    for (host, expected) in [
        ("inbound|http|80", [2, 0]),
        ("inbound|http|8080", [2, 0]),
        ("inbound|http|9090", [5, 5]),
    ] {
        let config = json!({"envoy.filters.http.local_ratelimit": build_local_config(json!({"token_bucket": build_token_bucket(2)}))});
        let patches = json!([
            build_insert_patch(json!({"@type": LOCAL, "stat_prefix": "x"})),
            build_merge_patch("HTTP_ROUTE", host, json!({"typed_per_filter_config": config})),
        ]);
        assert_eq!(
            count_admitted(&[build_envoy_filter("port", patches)], two),
            expected,
            "{host}"
        );
    }
}

#[test]
fn descriptor_buckets_are_checked_before_default_bucket() {
    let entry = |value: &str| json!([{"key": "path", "value": value}]);
    let config = json!({"token_bucket": build_token_bucket(4), "descriptors": [
        {"entries": entry("/a"), "token_bucket": build_token_bucket(1)}, {"entries": [{"key": "path"}], "token_bucket": build_token_bucket(2)}]});
    let header = json!([{"request_headers": {"header_name": ":path", "descriptor_key": "path"}}]);
    let patches = json!([
        build_insert_patch(build_local_config(config)),
        build_merge_patch("HTTP_ROUTE", "", json!({"route": build_rate_limits(header)}))
    ]);
    let requests = [("GET", "/a", ""), ("GET", "/b", ""), ("GET", "/c", "")];
    assert_eq!(
        count_admitted(&[build_envoy_filter("paths", patches)], requests),
        [1, 2, 1]
    );
}

#[test]
fn actions_select_limit_by_full_descriptor() {
    let header = |name: &str, key: &str| json!({"request_headers": {"header_name": name, "descriptor_key": key}});
    let matches = |value: &str, expected: bool| {
        json!({"header_value_match": {"descriptor_value": "writes", "expect_match": expected,
            "headers": [{"name": ":method", "string_match": {"exact": value}}]}})
    };
    let limit = |requests: u32| format!("rate_limit: {{unit: minute, requests_per_unit: {requests}}}");
    let asked = [
        ("GET", "/a", "ann"),
        ("GET", "/b", "ann"),
        ("POST", "/b/c", "bob"),
        ("POST", "/b/c", ""),
    ];
    for (descriptors, actions, expected) in [
        (
            format!("- {{key: PATH, value: /a, {}}}\n- {{key: PATH, {}}}", limit(1), limit(3)),
            json!([header(":path", "PATH")]),
            [1, 3, 3, 0],
        ),
        (
            format!("- {{key: PATH, value: '/b*', {}}}", limit(2)),
            json!([header(":path", "PATH")]),
            [5, 2, 2, 0],
        ),
        (
            format!("- {{key: user, {}, descriptors: [{{key: generic_key, value: x, {}}}]}}", limit(1), limit(4)),
            json!([header("x-user", "user"), {"generic_key": {"descriptor_value": "x"}}]),
            [4, 0, 4, 5],
        ),
        (
            format!("- {{key: generic_key, value: y, {}}}", limit(1)),
            json!([{"generic_key": {"descriptor_value": "x"}}]),
            [5, 5, 5, 5],
        ),
        (
            format!("- {{key: header_match, value: writes, {}}}", limit(2)),
            json!([matches("POST", true)]),
            [5, 5, 2, 0],
        ),
        (
            format!("- {{key: header_match, value: writes, {}}}", limit(2)),
            json!([matches("GET", false)]),
            [5, 5, 2, 0],
        ),
        (
            format!("- {{key: remote_address, {}}}\n- {{key: remote_address, value: 10.0.0.9, {}}}", limit(3), limit(1)),
            json!([{"remote_address": {}}]),
            [3, 0, 0, 0],
        ),
        (
            "- {key: PATH, value: /a, rate_limit: {unlimited: true}}\n- {key: PATH, shadow_mode: true, rate_limit: {unit: day, requests_per_unit: 1}}".to_owned(),
            json!([header(":path", "PATH")]),
            [5, 5, 5, 5],
        ),
    ] {
        let objects = [build_config_map(&descriptors), build_global_filter(actions.clone())];
        assert_eq!(count_admitted(&objects, asked), expected, "{descriptors} with {actions}");
    }
}

#[test]
fn remote_address_action_counts_by_forwarded_address() {
    let rate = json!({"unit": "day", "requests_per_unit": 1});
    let map = build_config_map("- {key: remote_address, rate_limit: {unit: day, requests_per_unit: 1}}");
    let envoy = [map, build_global_filter(json!([{"remote_address": {}}]))];
    let spec = json!({"descriptors": [{"key": "remote_address", "rate_limit": rate}]});
    let own = [build_test_object("isthmus.dev/v1", "RequestLimit", &spec)];
    let web = SpiffeId::parse("spiffe://eu/ns/shop/sa/web").expect("valid");
    for (objects, caller, forwarded, expected) in [
        (&envoy[..], Some(&web), "192.0.2.1, 192.0.2.2", ":192.0.2.2"),
        (&envoy[..], Some(&web), "unknown", ":10.0.0.1"),
        (&envoy[..], None, "192.0.2.2", ":10.0.0.1"),
        (&own[..], Some(&web), "192.0.2.2", ":10.0.0.1"),
    ] {
        let access = AccessPolicies::compile(&build_view(objects), &build_workload()).expect("a limit");
        let (headers, path) = (
            build_headers(&[("x-forwarded-for", forwarded)]),
            NormalizedPath::new("/"),
        );
        let request = HttpAttributes {
            method: "GET",
            host: "pay.shop",
            path: &path,
            headers: &headers,
            token: None,
        };
        let call = AccessRequest {
            caller,
            from: "10.0.0.1".parse().ok(),
            request: Some(request),
            ..AccessRequest::default()
        };
        let mut names = Vec::new();
        access.for_each_limit(&call, |_, name, _| names.push(name.to_owned()));
        assert!(matches!(&names[..], [name] if name.ends_with(expected)), "{names:?}");
    }
}

#[test]
fn actions_are_inferred_from_descriptor_keys() {
    let limit = "rate_limit: {unit: second, requests_per_unit";
    let map = build_config_map(&format!(
        "- {{key: generic_key, value: global, {limit}: 4}}}}\n- {{key: x-user, {limit}: 1}}}}"
    ));
    let filter = build_envoy_filter(
        "shared",
        json!([build_insert_patch(json!({"@type": SHARED, "domain": "shop"}))]),
    );
    let requests = [("GET", "/", "ann"), ("GET", "/", "")];
    assert_eq!(count_admitted(&[filter.clone(), map.clone()], requests), [1, 0]);
    assert_eq!(
        count_admitted(&[filter], requests),
        [5, 5],
        "there is no ConfigMap of the domain"
    );
    let other = PolicyWorkload {
        labels: [("app", "cart")].into_iter().collect(),
        ..build_workload()
    };
    assert!(AccessPolicies::compile(&build_view(&[map]), &other).is_none());
}

#[test]
fn unsupported_fields_are_reported() {
    let patch = |config: Value| build_envoy_filter("bad", json!([build_insert_patch(config)]));
    let at = |path: &str| format!("spec.configPatches[0].patch.value.typed_config{path}");
    let bare = json!({"@type": LOCAL, "token_bucket": build_token_bucket(1)});
    assert_finding(&patch(bare), "warned", &at(".filter_enabled"), "100 percent");
    let short = build_local_config(json!({"token_bucket": {"max_tokens": 1, "fill_interval": "10ms"}}));
    assert_finding(&patch(short), "refused", &at(".token_bucket.fill_interval"), "50ms");
    let mistyped = patch(build_local_config(
        json!({"token_bucket": {"max_tokens": 1, "fill_interval": "60"}}),
    ));
    assert_eq!(
        collect_findings(&mistyped).len(),
        1,
        "one mistake: {:?}",
        collect_findings(&mistyped)
    );
    let odd = build_local_config(json!({"token_bucket": build_token_bucket(1), "local_cluster_rate_limit": {}}));
    assert_finding(
        &patch(odd),
        "warned",
        &at(".local_cluster_rate_limit"),
        "isthmus does not use Envoy",
    );
    assert_finding(&patch(json!({"@type": SHARED})), "refused", &at(".domain"), "missing");
    let claims = build_global_filter(json!([{"dynamic_metadata": {"descriptor_key": "sub"}}]));
    let action = "spec.configPatches[1].patch.value.rate_limits[0].actions[0]";
    assert_finding(&claims, "warned", action, "RequestLimit");

    let limit = "- {key: PATH, rate_limit: {unit: week, requests_per_unit: 1}}";
    assert_finding(
        &build_config_map(limit),
        "refused",
        "data.config.yaml.descriptors[0].rate_limit.unit",
        "second, minute",
    );
    assert_finding(
        &build_config_map("- {key: PATH, vlaue: x}"),
        "refused",
        "data.config.yaml.descriptors[0].vlaue",
        "did you mean value?",
    );
    assert_finding(
        &build_config_map("- ["),
        "refused",
        "data.config.yaml",
        "is not valid YAML",
    );
    let mut other = build_config_map("");
    other["data"] = json!({"color": "blue"});
    assert!(
        collect_findings(&other)[0].contains("has no Envoy rate limit descriptors"),
        "{:?}",
        collect_findings(&other)
    );
    parse_valid(&other);
}

#[test]
fn each_patch_applies_only_in_its_context() {
    let patch = |context: &str, tokens| {
        let mut patch = build_insert_patch(build_local_config(json!({"token_bucket": build_token_bucket(tokens)})));
        patch["match"]["context"] = context.into();
        patch
    };
    for (patches, at_sidecar, limits_ingress) in [
        (json!([patch("GATEWAY", 1)]), 5, true),
        (json!([patch("SIDECAR_INBOUND", 3)]), 3, false),
        (json!([patch("GATEWAY", 1), patch("SIDECAR_INBOUND", 3)]), 3, true),
        (json!([patch("ANY", 2)]), 2, true),
    ] {
        let mut objects = [build_envoy_filter("all", patches)];
        objects[0]["spec"].as_object_mut().unwrap().remove("workloadSelector");
        assert_eq!(count_admitted(&objects, [("GET", "/", "")]), [at_sidecar]);
        let ingress = AccessPolicies::compile_for_ingress(&build_view(&objects), &build_workload(), None);
        assert_eq!(ingress.is_some(), limits_ingress, "{objects:?}");
    }
    let selecting = build_envoy_filter("nginx", json!([patch("GATEWAY", 1)]));
    assert_eq!(count_admitted(&[selecting], [("GET", "/", "")]), [1]);
}

#[test]
fn limit_for_an_escaped_path_counts_all_its_spellings() {
    let by_value = json!({"request_headers": {"header_name": ":path", "descriptor_key": "path"}});
    let test = json!({"name": ":path", "string_match": {"prefix": "/caf%C3%A9"}});
    let by_match = json!({"header_value_match": {"descriptor_value": "cafe", "headers": [test]}});
    for (action, key, value) in [(by_value, "path", "/caf%C3%A9"), (by_match, "header_match", "cafe")] {
        let limit = format!("- {{key: {key}, value: '{value}', rate_limit: {{unit: minute, requests_per_unit: 2}}}}");
        let objects = [build_global_filter(json!([action])), build_config_map(&limit)];
        let requests = ["/caf%C3%A9", "/caf%c3%a9", "/caf\u{e9}", "/cafe"].map(|path| ("GET", path, ""));
        assert_eq!(count_admitted(&objects, requests), [2, 0, 0, 5], "{key}");
    }
}

#[test]
fn response_header_need_not_be_ascii() {
    let header = json!({"header": {"key": "x-limited-in", "value": "Zürich"}});
    let config = json!({"token_bucket": build_token_bucket(3), "response_headers_to_add": [header]});
    let filter = build_envoy_filter("local", json!([build_insert_patch(build_local_config(config))]));
    assert_eq!(collect_findings(&filter), [""; 0]);
    assert_eq!(count_admitted(&[filter], [("GET", "/", "")]), [3]);
}
