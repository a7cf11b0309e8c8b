//! Objects from Istio's common tutorials must be accepted unchanged, with warnings for unsupported fields.

use serde_json::{Value, json};

use crate::rules::{
    Spec,
    testing::{build_test_object, collect_findings, parse_valid},
};

const NETWORKING: &str = "networking.istio.io/v1beta1";
const SECURITY: &str = "security.istio.io/v1beta1";

/// Asserts that an object is accepted with warnings for exactly these fields.
fn assert_accepted(api: &str, kind: &str, spec: &Value, warned: &[&str]) {
    let object = build_test_object(api, kind, spec);
    parse_valid(&object);
    let fields = collect_findings(&object);
    let fields: Vec<_> = fields
        .iter()
        .filter_map(|line| line.strip_prefix("warned ")?.split(": ").next())
        .collect();
    assert_eq!(fields, warned, "{object}: {:#?}", collect_findings(&object));
}

#[test]
fn canary_by_header_and_weight_is_accepted() {
    let to = |subset: &str| json!({"host": "payment-service", "subset": subset});
    let tester =
        json!({"match": [{"headers": {"x-test-user": {"exact": "true"}}}], "route": [{"destination": to("v2")}]});
    let others = json!({"route": [{"destination": to("v1"), "weight": 90}, {"destination": to("v2"), "weight": 10}]});
    assert_accepted(
        NETWORKING,
        "VirtualService",
        &json!({"hosts": ["payment-service"], "http": [tester, others]}),
        &[],
    );
    let subset = |name: &str| json!({"name": name, "labels": {"version": name}});
    assert_accepted(
        NETWORKING,
        "DestinationRule",
        &json!({"host": "payment-service", "subsets": [subset("v1"), subset("v2")]}),
        &[],
    );
}

#[test]
fn canary_without_hosts_is_accepted() {
    let route = json!([{"destination": {"host": "my-service", "subset": "stable"}, "weight": 95},
        {"destination": {"host": "my-service", "subset": "canary"}, "weight": 5}]);
    assert_accepted(NETWORKING, "VirtualService", &json!({"http": [{"route": route}]}), &[]);
}

#[test]
fn tcp_traffic_shifting_is_accepted() {
    let to = |subset: &str, weight: u32| json!({"destination": {"host": "tcp-echo", "port": {"number": 9000}, "subset": subset}, "weight": weight});
    let shift = |port: u16| json!([{"match": [{"port": port}], "route": [to("v1", 80), to("v2", 20)]}]);
    let object = json!({"hosts": ["tcp-echo"], "tcp": shift(9000)});
    assert_accepted(NETWORKING, "VirtualService", &object, &[]);
    // The tutorial's original version applies to an ingress gateway.
    let object = json!({"hosts": ["*"], "gateways": ["tcp-echo-gateway"], "tcp": shift(31400)});
    assert_accepted(NETWORKING, "VirtualService", &object, &[]);
    let server = json!({"port": {"number": 31400, "name": "tcp", "protocol": "TCP"}, "hosts": ["*"]});
    let gateway = json!({"selector": {"istio": "ingressgateway"}, "servers": [server]});
    parse_valid(&crate::rules::testing::build_test_object(
        NETWORKING, "Gateway", &gateway,
    ));
}

#[test]
fn sni_routing_is_accepted() {
    let names = ["login.shop.svc.cluster.local", "reports.shop.svc.cluster.local"];
    let rule =
        |name: &str| json!({"match": [{"port": 443, "sniHosts": [name]}], "route": [{"destination": {"host": name}}]});
    let object = json!({"hosts": names, "tls": names.map(rule)});
    assert_accepted(NETWORKING, "VirtualService", &object, &[]);
}

#[test]
fn per_method_timeouts_and_retries_are_accepted() {
    let to = |host: &str| json!([{"destination": {"host": host}}]);
    let retries = json!({"attempts": 3, "perTryTimeout": "1s", "retryOn": "5xx,reset,connect-failure"});
    let user = json!({"route": to("user-service"), "timeout": "3s", "retries": retries});
    let warned = ["spec.http[0].retries.perTryTimeout"];
    assert_accepted(
        NETWORKING,
        "VirtualService",
        &json!({"hosts": ["user-service"], "http": [user]}),
        &warned,
    );
    let method = |name: &str| json!([{"method": {"exact": name}}]);
    let get = json!({"match": method("GET"), "route": to("order-service"), "retries": {"attempts": 3, "retryOn": "gateway-error"}});
    let post = json!({"match": method("POST"), "route": to("order-service"), "timeout": "10s"});
    assert_accepted(
        NETWORKING,
        "VirtualService",
        &json!({"hosts": ["order-service"], "http": [get, post]}),
        &[],
    );
}

#[test]
fn circuit_breaker_is_accepted() {
    let http = json!({"http1MaxPendingRequests": 10, "http2MaxRequests": 100, "maxRequestsPerConnection": 2});
    let outliers = json!({"consecutiveErrors": 5, "interval": "30s", "baseEjectionTime": "30s", "maxEjectionPercent": 50,
        "minHealthPercent": 50});
    let policy =
        json!({"connectionPool": {"tcp": {"maxConnections": 100}, "http": http}, "outlierDetection": outliers});
    let spec = json!({"host": "payment-service", "trafficPolicy": policy});
    parse_valid(&build_test_object(NETWORKING, "DestinationRule", &spec));
}

#[test]
fn remote_service_entry_is_accepted() {
    let endpoint = json!({"address": "payment-service.cluster-eu-west.global", "ports": {"http": 15443}});
    let spec = json!({"hosts": ["payment-service.production.svc.cluster.local"], "addresses": ["240.0.0.10"],
        "location": "MESH_INTERNAL", "ports": [{"number": 80, "name": "http", "protocol": "HTTP"}], "resolution": "DNS",
        "endpoints": [endpoint]});
    parse_valid(&build_test_object(NETWORKING, "ServiceEntry", &spec));
}

#[test]
fn fault_injection_is_accepted() {
    let fault = json!({"delay": {"percentage": {"value": 100.0}, "fixedDelay": "7s"}, "abort": {"percentage": {"value": 10}, "httpStatus": 500}});
    let tester = json!({"match": [{"headers": {"end-user": {"exact": "jason"}}}], "fault": fault,
        "route": [{"destination": {"host": "ratings", "subset": "v1"}}]});
    let others = json!({"route": [{"destination": {"host": "ratings", "subset": "v1"}}]});
    assert_accepted(
        NETWORKING,
        "VirtualService",
        &json!({"hosts": ["ratings"], "http": [tester, others]}),
        &[],
    );
}

#[test]
fn namespace_and_mesh_wide_strict_mtls_are_accepted() {
    parse_valid(&build_test_object(
        SECURITY,
        "PeerAuthentication",
        &json!({"mtls": {"mode": "STRICT"}}),
    ));
    let ports = json!({"selector": {"matchLabels": {"app": "payment-service"}}, "mtls": {"mode": "STRICT"},
        "portLevelMtls": {"8080": {"mode": "PERMISSIVE"}}});
    parse_valid(&build_test_object(SECURITY, "PeerAuthentication", &ports));
}

#[test]
fn allow_policy_by_principal_is_accepted() {
    let principals = json!([
        "cluster.local/ns/production/sa/order-service",
        "cluster.local/ns/production/sa/checkout-service"
    ]);
    let rule = json!({"from": [{"source": {"principals": principals}}],
        "to": [{"operation": {"methods": ["POST"], "paths": ["/process-payment"]}}]});
    let selector = json!({"matchLabels": {"app": "payment-service"}});
    let spec = json!({"selector": selector, "action": "ALLOW", "rules": [rule]});
    assert_accepted(SECURITY, "AuthorizationPolicy", &spec, &[]);
    assert_accepted(SECURITY, "AuthorizationPolicy", &json!({}), &["spec"]);
}

#[test]
fn trace_sampling_is_accepted() {
    let tags = json!({"cluster": {"environment": {"name": "CLUSTER_NAME", "defaultValue": "unknown"}},
        "team": {"literal": {"value": "payments"}}, "user": {"header": {"name": "x-user-id"}}});
    let tracing = json!([{"providers": [{"name": "jaeger"}], "randomSamplingPercentage": 1.0, "customTags": tags}]);
    let warned = ["spec.tracing[0].providers"];
    assert_accepted(
        "telemetry.istio.io/v1alpha1",
        "Telemetry",
        &json!({"tracing": tracing}),
        &warned,
    );
}

const FILTER: &str = "networking.istio.io/v1alpha3";

/// Builds an EnvoyFilter patch that inserts an HTTP filter.
fn build_insert_patch(context: &str, name: &str, config: &Value) -> Value {
    let chain = json!({"filterChain": {"filter": {"name": "envoy.filters.network.http_connection_manager"}}});
    json!({"applyTo": "HTTP_FILTER", "match": {"context": context, "listener": chain},
        "patch": {"operation": "INSERT_BEFORE", "value": {"name": name, "typed_config": config}}})
}

#[test]
fn global_rate_limit_is_accepted() {
    let service =
        json!({"grpc_service": {"envoy_grpc": {"cluster_name": "rate_limit_cluster"}}, "transport_api_version": "V3"});
    let config = json!({"@type": "type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit",
        "domain": "payment-ratelimit", "failure_mode_deny": true, "rate_limit_service": service});
    let cluster = json!({"applyTo": "CLUSTER", "match": {"cluster": {"service": "ratelimit.default.svc.cluster.local"}},
        "patch": {"operation": "ADD", "value": {"name": "rate_limit_cluster", "type": "STRICT_DNS"}}});
    let ingress = json!({"labels": {"istio": "ingressgateway"}});
    let patches = json!([
        build_insert_patch("GATEWAY", "envoy.filters.http.ratelimit", &config),
        cluster
    ]);
    let warned = ["spec.configPatches[1]"];
    assert_accepted(
        FILTER,
        "EnvoyFilter",
        &json!({"workloadSelector": ingress, "configPatches": patches}),
        &warned,
    );

    let path = json!({"request_headers": {"header_name": ":path", "descriptor_key": "PATH"}});
    let host = json!({"vhost": {"name": "*:80", "route": {"action": "ANY"}}});
    let patch = json!({"applyTo": "VIRTUAL_HOST", "match": {"context": "GATEWAY", "routeConfiguration": host},
        "patch": {"operation": "MERGE", "value": {"rate_limits": [{"actions": [path]}]}}});
    assert_accepted(
        FILTER,
        "EnvoyFilter",
        &json!({"workloadSelector": ingress, "configPatches": [patch]}),
        &[],
    );

    let descriptors = "domain: payment-ratelimit\ndescriptors:\n  - key: generic_key\n    value: global\n    rate_limit:\n      \
        unit: second\n      requests_per_unit: 1000\n  - key: user_id\n    rate_limit:\n      unit: minute\n      requests_per_unit: 100\n";
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ratelimit-config"}, "data": {"config.yaml": descriptors}});
    assert!(
        matches!(parse_valid(&map), Spec::Domains(_)) && collect_findings(&map).is_empty(),
        "{:?}",
        collect_findings(&map)
    );
}

#[test]
fn local_rate_limit_is_accepted() {
    let all = json!({"runtime_key": "enabled", "default_value": {"numerator": 100, "denominator": "HUNDRED"}});
    let typed = |settings: &Value| {
        json!({"@type": "type.googleapis.com/udpa.type.v1.TypedStruct", "value": settings,
            "type_url": "type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit"})
    };
    let limits = typed(&json!({
        "stat_prefix": "http_local_rate_limiter", "filter_enabled": all, "filter_enforced": all,
        "token_bucket": {"max_tokens": 10, "tokens_per_fill": 10, "fill_interval": "60s"},
        "response_headers_to_add": [{"append": false, "header": {"key": "x-local-rate-limit", "value": "true"}}],
    }));
    let name = "envoy.filters.http.local_ratelimit";
    let spec =
        |patches: Value| json!({"workloadSelector": {"labels": {"app": "productpage"}}, "configPatches": patches});
    assert_accepted(
        FILTER,
        "EnvoyFilter",
        &spec(json!([build_insert_patch("SIDECAR_INBOUND", name, &limits)])),
        &[],
    );
    let bare = typed(&json!({"stat_prefix": "http_local_rate_limiter"}));
    // The per-route patch is copied from Istio's documentation.
    let host = json!({"vhost": {"name": "inbound|http|9080", "route": {"action": "ANY"}}});
    let route = json!({"applyTo": "HTTP_ROUTE", "match": {"context": "SIDECAR_OUTBOUND", "routeConfiguration": host},
        "patch": {"operation": "MERGE", "value": {"typed_per_filter_config": {name: limits}}}});
    assert_accepted(
        FILTER,
        "EnvoyFilter",
        &spec(json!([build_insert_patch("SIDECAR_INBOUND", name, &bare), route])),
        &[],
    );
}

#[test]
fn gateway_api_traffic_split_is_accepted() {
    let parent = json!({"group": "", "kind": "Service", "name": "payment-service", "port": 80});
    let to = |name: &str, weight: u32| json!({"name": name, "port": 80, "weight": weight});
    let tester = json!({"matches": [{"headers": [{"name": "x-test-user", "value": "true"}]}], "backendRefs": [to("payment-v2", 1)]});
    let others = json!({"backendRefs": [to("payment-v1", 90), to("payment-v2", 10)]});
    let spec = json!({"parentRefs": [parent], "rules": [tester, others]});
    assert_accepted("gateway.networking.k8s.io/v1", "HTTPRoute", &spec, &[]);
}
