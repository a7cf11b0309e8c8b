//! Tests that what is valid in Istio is accepted.

use serde_json::{Value, json};

use crate::rules::{
    Spec,
    testing::{assert_finding, build_test_object, collect_findings, parse_valid},
};

fn build(kind: &str, spec: &Value) -> Value {
    let group = match kind {
        "Telemetry" => "telemetry",
        "RequestAuthentication" => "security",
        "WasmPlugin" | "TrafficExtension" => "extensions",
        _ => "networking",
    };
    build_test_object(&format!("{group}.istio.io/v1"), kind, spec)
}

fn build_policy(policy: &Value) -> Value {
    build("DestinationRule", &json!({"host": "pay", "trafficPolicy": policy}))
}

fn build_route(hosts: &[&str], mut rule: Value) -> Value {
    if rule["directResponse"].is_null() {
        rule["route"] = json!([{"destination": {"host": "pay"}}]);
    }
    build("VirtualService", &json!({"hosts": hosts, "http": [rule]}))
}

#[test]
fn unsupported_kinds_are_skipped_unless_they_protect() {
    for kind in ["WorkloadGroup", "ProxyConfig", "WasmPlugin", "TrafficExtension"] {
        assert_finding(&build(kind, &json!({})), "warned", "kind", "is left out");
    }
    for (kind, phase) in [("WasmPlugin", "AUTHN"), ("TrafficExtension", "AUTHZ")] {
        assert_finding(&build(kind, &json!({"phase": phase})), "refused", "kind", "may protect");
    }
}

#[test]
fn unsupported_fields_are_accepted_with_a_warning() {
    let tcp = json!([{"match": [{"sourceSubnet": "10.0.0.0/8"}], "route": [{"destination": {"host": "pay"}}]}]);
    let targeted = build("Telemetry", &json!({"targetRefs": [{"kind": "Gateway", "name": "a"}]}));
    assert_eq!(parse_valid(&targeted), Spec::Nothing);
    for object in [
        targeted,
        build_policy(&json!({"outlierDetection": {"outlierDetectionHttpErrorCodes": [503]}})),
        build_policy(&json!({"retryBudget": {"budgetInterval": "5s"}})),
        build_policy(&json!({"loadBalancer": {"consistentHash": {"useSourceIp": false}}})),
        build_route(&["pay"], json!({"mirrorPercentage": {"value": 5}})),
        build_route(&["users.svc"], json!({})),
        build_route(&["pay"], json!({"mirror": {"host": "data.svc.cluster.local"}})),
        build("VirtualService", &json!({"hosts": ["pay"], "tcp": tcp})),
        build("WorkloadEntry", &json!({"address": "10.0.0.1", "weight": 100})),
        build("WorkloadEntry", &json!({"address": "db.example.com"})),
    ] {
        let findings = collect_findings(&object);
        assert!(
            matches!(&findings[..], [only] if only.starts_with("warned")),
            "{object}: {findings:?}"
        );
    }
}

#[test]
fn other_spellings_mean_the_same() {
    let locality =
        |key: &str| build_policy(&json!({"loadBalancer": {key: {"failover": [{"from": "eu", "to": "us"}]}}}));
    let mirror = |key: &str| build_route(&["pay"], json!({"mirror": {"host": "copy"}, key: 5}));
    let keys = |key: &str| {
        build(
            "RequestAuthentication",
            &json!({"jwtRules": [{key: "https://a.example"}]}),
        )
    };
    let body = |body: Value| build_route(&["pay"], json!({"directResponse": {"status": 200, "body": body}}));
    for (one, other) in [
        (locality("zoneAwareLbSetting"), locality("localityLbSetting")),
        (mirror("mirror_percent"), mirror("mirrorPercent")),
        (keys("jwks_uri"), keys("jwksUri")),
        (body(json!({"bytes": "aGk="})), body(json!({"string": "hi"}))),
        (
            build_route(&["pay", "pay.shop.svc"], json!({})),
            build_route(&["pay"], json!({})),
        ),
    ] {
        assert_eq!(parse_valid(&one), parse_valid(&other));
    }
}

#[test]
fn settings_for_services_warn_on_an_external_host() {
    let spec = json!({"host": "api.example.com", "trafficPolicy": {"loadBalancer": {"simple": "RANDOM"}}});
    assert_finding(
        &build("DestinationRule", &spec),
        "warned",
        "spec.host",
        "loadBalancer has no effect",
    );
}
