//! Policies at an ingress: `targetRefs` and the client's address.

use super::*;
use crate::rules::access::IngressClient;

fn build_target(kind: &str, name: &str) -> Value {
    json!([{"group": "gateway.networking.k8s.io", "kind": kind, "name": name}])
}

/// Calls `inspect` with `GET /` from `client`, which a load balancer at 10.0.0.1 forwarded.
fn with_request<T>(client: &str, inspect: impl FnOnce(&AccessRequest<'_>) -> T) -> T {
    let (headers, path) = (
        build_headers(&[("x-forwarded-for", "192.0.2.1")]),
        NormalizedPath::new("/"),
    );
    inspect(&AccessRequest {
        from: "10.0.0.1".parse().ok(),
        ingress: Some(IngressClient {
            address: client.parse().unwrap(),
            is_https: true,
        }),
        request: Some(HttpAttributes {
            method: "GET",
            host: "shop.example",
            path: &path,
            headers: &headers,
            token: None,
        }),
        ..AccessRequest::default()
    })
}

fn is_denied_at(policy: &Value, gateway: Option<&str>, client: &str) -> bool {
    let view = build_view(std::slice::from_ref(policy));
    let access = AccessPolicies::compile_for_ingress(&view, &build_workload(), gateway).unwrap_or_default();
    with_request(client, |call| access.evaluate(call).denial_reason().is_some())
}

#[test]
fn targeted_policy_applies_only_to_its_gateway() {
    for (namespace, kind, name, is_applied) in [
        ("shop", "Gateway", "public", true),
        ("shop", "Gateway", "other", false),
        ("istio-system", "Gateway", "public", false),
        ("istio-system", "GatewayClass", "isthmus", true),
        ("istio-system", "GatewayClass", "istio-waypoint", false),
        ("ops", "GatewayClass", "isthmus", false),
    ] {
        let spec = json!({"targetRefs": build_target(kind, name), "action": "DENY", "rules": [{}]});
        let policy = build_policy(namespace, "deny", spec);
        assert!(parse_object(&policy).0.is_some(), "{policy}");
        assert_eq!(
            is_denied_at(&policy, Some("public"), "192.0.2.7"),
            is_applied,
            "{policy}"
        );
        assert!(!is_denied_at(&policy, None, "192.0.2.7"), "{policy}");
        assert!(is_allowed_by(&[policy], WEB, "GET", "/", &[]));
    }
}

#[test]
fn unreadable_targeted_policy_denies_at_its_gateway_only() {
    let mut with_section = build_target("Gateway", "public");
    with_section[0]["sectionName"] = "https".into();
    for spec in [
        json!({"targetRefs": build_target("Gateway", "public"), "rules": [{"future": true}]}),
        json!({"targetRefs": with_section, "rules": [{}]}),
    ] {
        let policy = build_policy("shop", "allow", spec);
        assert!(is_denied_at(&policy, Some("public"), "192.0.2.7"), "{policy}");
        assert!(!is_denied_at(&policy, Some("other"), "192.0.2.7"), "{policy}");
        assert!(is_allowed_by(&[policy], WEB, "GET", "/", &[]));
    }
}

#[test]
fn conditions_see_the_client_the_peer_and_the_scheme() {
    let deny = |rule: Value| build_policy("shop", "deny", json!({"action": "DENY", "rules": [rule]}));
    let source = |key: &str, range: &str| deny(json!({"from": [{"source": {key: [range]}}]}));
    assert!(is_denied_at(&source("remoteIpBlocks", "192.0.2.7"), None, "192.0.2.7"));
    assert!(!is_denied_at(&source("remoteIpBlocks", "192.0.2.1"), None, "192.0.2.7"));
    assert!(is_denied_at(&source("ipBlocks", "10.0.0.0/8"), None, "192.0.2.7"));
    let https = deny(json!({"when": [{"key": "request.headers[:scheme]", "values": ["https"]}]}));
    assert!(is_denied_at(&https, None, "192.0.2.7"));
}

#[test]
fn limit_by_address_counts_an_ipv6_network_as_one_client() {
    let descriptor = json!({"key": "remote_address", "rate_limit": {"unit": "second", "requests_per_unit": 1}});
    let view = build_view(&[json!({
        "apiVersion": "isthmus.dev/v1", "kind": "RequestLimit", "metadata": {"name": "clients", "namespace": "shop"},
        "spec": {"targetRefs": build_target("Gateway", "public"), "descriptors": [descriptor]},
    })]);
    let access = AccessPolicies::compile_for_ingress(&view, &build_workload(), Some("public")).unwrap();
    let counters = |client: &str| {
        let mut names = Vec::new();
        with_request(client, |call| {
            access.for_each_limit(call, |_, name, _| names.push(name.to_owned()))
        });
        names
    };
    assert_eq!(counters("2001:db8::1"), counters("2001:db8::2"));
    assert_ne!(counters("2001:db8::1"), counters("2001:db8:0:1::1"));
    assert_ne!(counters("192.0.2.7"), counters("192.0.2.8"));
}

#[test]
fn limit_by_host_counts_every_spelling_of_a_host() {
    let rate = json!({"unit": "second", "requests_per_unit": 1});
    let view = build_view(&[json!({
        "apiVersion": "isthmus.dev/v1", "kind": "RequestLimit", "metadata": {"name": "site", "namespace": "shop"},
        "spec": {"descriptors": [{"key": "host", "value": "shop.example", "rate_limit": rate}]},
    })]);
    let access = AccessPolicies::compile_for_ingress(&view, &build_workload(), None).unwrap();
    let counters = |host: &'static str| {
        let mut names = Vec::new();
        with_request("192.0.2.7", |call| {
            let request = call.request.map(|request| HttpAttributes { host, ..request });
            let call = AccessRequest { request, ..*call };
            access.for_each_limit(&call, |_, name, _| names.push(name.to_owned()));
        });
        names
    };
    assert_eq!(counters("shop.example").len(), 1);
    assert_eq!(counters("Shop.example.:1"), counters("shop.example"));
}
