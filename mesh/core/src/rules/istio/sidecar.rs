//! Sidecar: whether workloads may call hosts that are neither services nor ServiceEntries, and their inbound
//! listeners. Deterministic, no I/O.

use super::sidecar_listener::{SidecarListener, read_listeners};
use crate::{
    model::Labels,
    rules::{ObjectMetadata, SpecField, access::is_root_namespace},
};

/// The fields without effect, and why.
const IGNORED_FIELDS: [(&str, &str); 2] = [
    (
        "egress",
        "proxies discover the services that their applications call automatically",
    ),
    (
        "inboundConnectionPool",
        "limit connections with the connectionPool of a DestinationRule",
    ),
];

/// A parsed Sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SidecarSpec {
    /// Selects workloads of the object's namespace by label. Empty makes the object the namespace's default.
    pub selector: Labels,
    /// `outboundTrafficPolicy.mode: REGISTRY_ONLY`.
    pub is_registry_only: bool,
    pub(crate) listeners: Vec<SidecarListener>,
}

/// Parses a Sidecar's `spec`.
pub(in crate::rules) fn read_sidecar(spec: &SpecField<'_>, metadata: &ObjectMetadata) -> SidecarSpec {
    for (key, reason) in IGNORED_FIELDS {
        spec.get(key).warn_if_present(&format!("has no effect: {reason}"));
    }
    let (workloads, own) = (spec.get("workloadSelector"), &metadata.namespace);
    let labels = workloads.get("labels");
    for (key, value) in labels.entries() {
        if key.is_empty() || key.contains('*') || value.text().is_some_and(|text| text.contains('*')) {
            value.reject("is not an exact label; write a key and a value without '*'");
        }
    }
    let selector = labels.labels();
    if !selector.is_empty() && is_root_namespace(own) {
        workloads.warn_keep_checking(format!(
            "selects only workloads in {own}; remove it to apply the object to the whole region"
        ));
    }
    let policy = spec.get("outboundTrafficPolicy");
    policy
        .get("egressProxy")
        .warn_if_present("has no effect; set spec.gateway in an EgressPolicy");
    // As in Istio's protobuf, a policy without a mode is REGISTRY_ONLY. Istio's Go types write that mode as `{}`.
    let mode = policy.get("mode").one_of(&["REGISTRY_ONLY", "ALLOW_ANY"]);
    if !policy.is_some() && (!selector.is_empty() || !is_root_namespace(own)) {
        policy.warn_keep_checking(
            "is missing, which means ALLOW_ANY even if a wider Sidecar has REGISTRY_ONLY; set its mode",
        );
    }
    SidecarSpec {
        selector,
        listeners: read_listeners(&spec.get("ingress")),
        is_registry_only: policy.is_some() && mode != Some("ALLOW_ANY"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::rules::{
        Spec,
        testing::{assert_finding, build_test_object, collect_findings, parse_valid},
    };

    fn build_sidecar(spec: &Value) -> Value {
        build_test_object("networking.istio.io/v1", "Sidecar", spec)
    }

    #[test]
    fn a_policy_without_a_mode_is_registry_only() {
        for (policy, expected) in [
            (json!({"mode": "REGISTRY_ONLY"}), true),
            (json!({}), true),
            (json!({"mode": "ALLOW_ANY"}), false),
        ] {
            let object = build_sidecar(&json!({ "outboundTrafficPolicy": policy }));
            assert_eq!(collect_findings(&object), [""; 0]);
            let read = parse_valid(&object);
            assert!(
                matches!(read, Spec::Sidecar(it) if it.is_registry_only == expected),
                "{policy}"
            );
        }
    }

    #[test]
    fn fields_without_effect_warn_and_mistakes_are_rejected() {
        let ignored =
            build_sidecar(&json!({"egress": [{"hosts": ["./*"]}], "ingress": [], "inboundConnectionPool": {}}));
        for path in ["spec.egress", "spec.ingress", "spec.inboundConnectionPool"] {
            assert_finding(&ignored, "warned", path, "has no effect");
        }
        assert_finding(&ignored, "warned", "spec.outboundTrafficPolicy", "ALLOW_ANY");
        let typo = build_sidecar(&json!({"outboundTrafficPolicy": {"mode": "REGISTRY"}}));
        assert_finding(&typo, "refused", "spec.outboundTrafficPolicy.mode", "REGISTRY_ONLY");
        let lost = build_sidecar(&json!({"outboundTrafficPolicy": null}));
        assert_finding(&lost, "refused", "spec.outboundTrafficPolicy", "has no value");
    }

    #[test]
    fn a_listener_cannot_lead_to_the_proxy_or_another_host() {
        for endpoint in ["127.0.0.1:15000", "10.0.0.9:80", "unix:///run/app.sock"] {
            let object = build_sidecar(&json!({"ingress": [{"port": {"number": 81}, "defaultEndpoint": endpoint}]}));
            assert_finding(&object, "warned", "spec.ingress[0].defaultEndpoint", "has no effect");
            assert!(matches!(parse_valid(&object), Spec::Sidecar(it) if it.listeners[0].endpoint_port == 81));
        }
    }
}
