//! AuthorizationPolicy validation cases.

use super::*;
use crate::rules::testing::assert_finding;

#[test]
fn policies_invalid_in_istio_are_rejected() {
    let source = |source: Value| json!({"rules": [{"from": [{"source": source}]}]});
    let operation = |operation: Value| json!({"rules": [{"to": [{"operation": operation}]}]});
    let when = |when: Value| json!({"rules": [{"when": [when]}]});
    for spec in [
        json!({"action": "DENY"}),
        json!({"action": "CUSTOM", "provider": {"name": "opa"}}),
        json!({"action": "CUSTOM", "rules": [{}]}),
        json!({"action": "CUSTOM", "provider": {"name": "opa"}, "rules": [{"from": [{"source": {"principals": ["*"]}}]}]}),
        json!({"action": "PERHAPS"}),
        json!({"rules": [{"from": []}]}),
        json!({"rules": [{"to": []}]}),
        json!({"rules": [{"form": [{"source": {"principals": ["*"]}}]}]}),
        json!({"selector": {"matchLabels": {"app": "*"}}}),
        source(json!({})),
        source(json!({"principals": [""]})),
        source(json!({"principals": []})),
        source(json!({"ipBlocks": ["10.0.0.0/40"]})),
        source(json!({"serviceAccounts": ["web"], "namespaces": ["shop"]})),
        source(json!({"serviceAccounts": ["w*"]})),
        operation(json!({})),
        operation(json!({"ports": ["0"]})),
        operation(json!({"ports": [8080]})),
        operation(json!({"paths": ["/{**}/{*}"]})),
        when(json!({"key": "source.ip"})),
        when(json!({"key": "source.user", "values": ["a"]})),
        when(json!({"key": "request.headers", "values": ["a"]})),
        when(json!({"key": "request.headers[]", "values": ["a"]})),
        when(json!({"key": "request.auth.claims[]", "values": ["a"]})),
    ] {
        let (taken, findings) = parse_object(&build_policy("shop", "p", spec.clone()));
        assert!(
            taken.is_none() && findings.iter().any(|finding| finding.verdict == Finding::Refused),
            "{spec}: {findings:?}"
        );
    }
}

fn build_annotated_policy(spec: Value, dry_run: &str) -> Value {
    let mut policy = build_policy("shop", "p", spec);
    policy["metadata"]["annotations"] = json!({ "istio.io/dry-run": dry_run });
    policy
}

#[test]
fn dry_run_annotation_is_a_go_boolean() {
    let deny = |value: &str| build_annotated_policy(json!({"action": "DENY", "rules": [{}]}), value);
    for value in ["1", "t", "T", "true", "True", "TRUE"] {
        assert!(is_allowed_by(&[deny(value)], WEB, "GET", "/", &[]), "{value}");
    }
    for value in ["0", "f", "F", "false", "False", "FALSE", "tRUE", "yes"] {
        assert!(!is_allowed_by(&[deny(value)], WEB, "GET", "/", &[]), "{value}");
    }
    let (_, findings) = parse_object(&deny("yes"));
    assert!(
        findings.iter().any(|finding| finding.text.contains("is enforced")),
        "{findings:?}"
    );
}

#[test]
fn stored_custom_policy_with_a_dry_run_stays_enforced() {
    let spec = json!({"action": "CUSTOM", "provider": {"name": "opa"}, "rules": [{}]});
    let policy = build_annotated_policy(spec, "True");
    assert_finding(&policy, "refused", "spec.action", "only ALLOW and DENY");
    let access = AccessPolicies::compile(&build_view(&[policy]), &build_workload()).expect("policies");
    assert!(access.has_providers());
}

#[test]
fn malformed_forwarded_address_does_not_evade_a_deny() {
    let rules = json!([{"from": [{"source": {"remoteIpBlocks": ["10.0.0.0/8"]}}]}]);
    let deny = [build_policy("shop", "p", json!({"action": "DENY", "rules": rules}))];
    // The connection comes from 10.0.0.1.
    for (forwarded, is_allowed) in [
        ("unknown", false),
        ("", false),
        ("192.0.2.1,", false),
        ("192.0.2.1:80", false),
        ("unknown, 192.0.2.1", true),
        ("caf\u{e9}, 192.0.2.1", true),
    ] {
        let headers = [("x-forwarded-for", forwarded)];
        assert_eq!(
            is_allowed_by(&deny, WEB, "GET", "/", &headers),
            is_allowed,
            "{forwarded}"
        );
    }
}
