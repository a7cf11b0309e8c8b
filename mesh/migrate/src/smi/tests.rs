use super::SPECS_GROUP;
use crate::testing::{CALL, Call, Converted, convert, deployment, object, pay_deployment, pay_service, yaml};

/// A TrafficTarget for the account `web` of the namespace `from`.
pub(super) fn target(name: &str, from: &str, to: &str, rules: &str) -> String {
    let sources = format!("[{{kind: ServiceAccount, name: web, namespace: {from}}}]");
    let spec = format!("destination: {{kind: ServiceAccount, name: {to}}}, sources: {sources}, rules: [{rules}]");
    object("access.smi-spec.io", "TrafficTarget", name, &spec)
}

fn convert_osm(kind: &str, spec: &str, more: &str) -> Converted {
    let policy = object("policy.openservicemesh.io", kind, "pay", spec);
    convert(&(policy + &pay_deployment() + &pay_service("") + more), None)
}

#[test]
fn permissive_mode_allows_all_meshed_callers() {
    let config = object(
        "config.openservicemesh.io",
        "MeshConfig",
        "osm",
        "traffic: {enablePermissiveTrafficPolicyMode: true}",
    );
    let rules =
        object(SPECS_GROUP, "TCPRoute", "all", "") + &target("pay", "ops", "pay", "{kind: TCPRoute, name: all}");
    let converted = convert(&(config + &rules + &pay_deployment()), None);
    converted.assert_finding("dry run");
    assert!(converted.allows(CALL) && !converted.allows(Call { from: "", ..CALL }));
    let closed = convert(&rules, None);
    closed.assert_finding("no workload in the input");
    assert!(!closed.allows(Call {
        from: "ops/web",
        ..CALL
    }));
}

#[test]
fn unmatched_requests_of_a_split_go_to_the_service() {
    let spec = "service: pay, backends: [{service: new, weight: 1}], matches: [{kind: HTTPRouteGroup, name: beta}]";
    let split = object("split.smi-spec.io", "TrafficSplit", "pay", spec);
    assert!(convert(&split, None).migration.objects.is_empty());
    let converted = convert(
        &(split
            + &object(
                SPECS_GROUP,
                "HTTPRouteGroup",
                "beta",
                "matches: [{headers: [{X-Beta: a.*}]}]",
            )),
        None,
    );
    let rules = &converted.spec("VirtualService", "pay")["http"];
    assert_eq!(rules[0]["match"][0]["headers"], yaml("x-beta: {regex: a.*}"));
    assert_eq!(
        rules[1],
        yaml("route: [{destination: {host: pay.shop.svc.cluster.local}}]")
    );
}

#[test]
fn egress_is_not_extended_to_other_accounts() {
    let spec =
        "sources: [{kind: ServiceAccount, name: pay}], hosts: [a.example], ports: [{number: 443, protocol: https}]";
    assert_eq!(
        convert_osm("Egress", spec, "").spec("EgressPolicy", "egress")["allow"][0],
        "a.example:443"
    );
    let shared = convert_osm("Egress", spec, &deployment("web", "web", ""));
    assert_eq!(*shared.spec("EgressPolicy", "egress"), yaml("default: deny"));
}

#[test]
fn an_ingress_backend_admits_only_its_sources() {
    let spec =
        "backends: [{name: pay, port: {number: 8080, protocol: http}}], sources: [{kind: IPRange, name: 10.0.0.0/8}]";
    let converted = convert_osm("IngressBackend", spec, "");
    assert!(
        converted.allows(Call { from: "", ..CALL })
            && !converted.allows(Call {
                address: "192.0.2.1",
                ..CALL
            })
    );
    assert!(!convert_osm("IngressBackend", &spec.replace("8080", "80"), "").allows(Call { port: 80, ..CALL }));
    assert!(!convert_osm("IngressBackend", &spec.replace("IPRange", "Service"), "").allows(CALL));
}

#[test]
fn retries_apply_to_the_source_only() {
    let spec = "source: {kind: ServiceAccount, name: pay}, destinations: [{name: db}], retryPolicy: {retryOn: 5xx, numRetries: 3}";
    let converted = convert_osm("Retry", spec, "");
    let rules = &converted.spec("VirtualService", "db")["http"];
    assert_eq!(
        rules[0]["match"][0],
        yaml("{sourceNamespace: shop, sourceLabels: {app: pay}}")
    );
    assert!(rules[0]["retries"]["attempts"] == 3 && rules[1]["retries"].is_null());
}

#[test]
fn upstream_settings_become_limits() {
    let spec = "host: pay.shop, connectionSettings: {http: {maxRequests: 4}}, rateLimit: {local: {http: {requests: 3, unit: minute, burst: 1}}}";
    let converted = convert_osm("UpstreamTrafficSetting", spec, "");
    assert_eq!(
        converted.spec("DestinationRule", "pay")["trafficPolicy"],
        yaml("connectionPool: {http: {http2MaxRequests: 4}}")
    );
    assert_eq!(converted.limits(CALL), [4]);
}

#[test]
fn route_and_global_limits_count_the_requests_that_they_name() {
    let spec = "host: pay.shop, rateLimit: {global: {http: {domain: shop, descriptors: [
        {entries: [{requestHeader: {name: x-plan, key: plan}}]},
        {entries: [{headerValueMatch: {value: guest, headers: [{name: x-plan, present: false}]}},
            {remoteAddress: {}}]}]}}},
        httpRoutes: [{path: '/a/[0-9]', rateLimit: {
            local: {requests: 1, unit: hour}, global: {descriptors: [{entries: [{genericKey: {value: a}}]}]}}}]";
    let config = object("", "ConfigMap", "limits, namespace: ops", "")
        + "data: {a: '{domain: shop, descriptors: [
            {key: plan, value: free, rate_limit: {unit: hour, requests_per_unit: 2}},
            {key: header_match, descriptors: [{key: remote_address, rate_limit: {unit: hour, requests_per_unit: 3}}]},
            {key: generic_key, value: a, rate_limit: {unit: hour, requests_per_unit: 4}}]}'}";
    let converted = convert_osm("UpstreamTrafficSetting", spec, &config);
    converted.assert_no_errors();
    let limits = |request, headers| {
        converted.limits(Call {
            request,
            headers,
            ..CALL
        })
    };
    assert_eq!(limits("GET /a/b", &[]), [3]);
    assert_eq!(limits("GET /", &[("x-plan", "free")]), [2]);
    assert_eq!(limits("GET /a/1", &[("x-plan", "paid")]), [1, 4]);
    convert_osm("UpstreamTrafficSetting", spec, "").assert_finding("exactly one ConfigMap");
}

#[test]
fn an_expression_without_an_equivalent_allows_only_the_given_values() {
    for (regex, finding, is_allowed) in [
        ("/a/[1b]", "allows only /a/1", true),
        ("/a/[0-9]", "must match it", false),
        ("/a/.?", "so the target allows nothing", false),
    ] {
        let group = object(
            SPECS_GROUP,
            "HTTPRouteGroup",
            "a",
            &format!("matches: [{{name: m, pathRegex: '{regex}'}}]"),
        );
        let target = target("pay", "shop", "pay", "{kind: HTTPRouteGroup, name: a, matches: [m]}");
        let converted = convert(&(group + &target + &pay_deployment()), None);
        converted.assert_finding(finding);
        assert_eq!(
            ["GET /a/1", "GET /a/b"].map(|request| converted.allows(Call { request, ..CALL })),
            [is_allowed, false]
        );
    }
}
