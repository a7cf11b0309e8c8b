use serde_json::json;

use crate::rules::testing::{assert_finding, build_test_object};

const ISTIO: &str = "networking.istio.io/v1alpha3";

#[test]
fn unsupported_envoy_filter_suggests_alternative() {
    let filter = |name: &str| {
        let patch = json!({"operation": "INSERT_BEFORE", "value": {"name": name, "typed_config": {"domain": "shop"}}});
        build_test_object(
            ISTIO,
            "EnvoyFilter",
            &json!({"configPatches": [{"applyTo": "HTTP_FILTER", "patch": patch}]}),
        )
    };
    for (name, instead) in [
        ("envoy.filters.network.local_ratelimit", "RequestLimit"),
        ("envoy.filters.http.ext_authz", "action CUSTOM"),
        ("envoy.filters.http.lua", "there is no equivalent"),
    ] {
        assert_finding(&filter(name), "warned", "spec.configPatches[0]", instead);
    }
}

#[test]
fn istio_operator_warns_with_isthmus_equivalents() {
    let global = json!({"meshID": "mesh1", "multiCluster": {"clusterName": "eu"}, "network": "network1"});
    let operator = json!({"apiVersion": "install.istio.io/v1alpha1", "kind": "IstioOperator", "spec": {"meshConfig": {"outboundTrafficPolicy": {"mode": "REGISTRY_ONLY"}}, "values": {"global": global}}});
    let (read, findings) = crate::rules::parse_object(&operator);
    assert_eq!(
        read.map(|(_, rule)| rule),
        Some(crate::rules::Spec::Elsewhere),
        "{findings:?}"
    );
    assert!(
        findings.len() == 4
            && findings[1].text.contains("EgressPolicy")
            && findings[0].text.contains("isthmus install --region eu"),
        "{findings:?}"
    );
}
