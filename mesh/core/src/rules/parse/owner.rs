//! Distinguishes Isthmus objects from those of other systems, which users keep in the same directories. The API group
//! decides, but a likely misspelling is an error, because skipping a policy would leave its workloads unprotected.
//! Deterministic, no I/O.

use serde_json::Value;

use super::kinds::{KINDS, KindDefinition, ObjectKind};
use crate::rules::{
    access::envoy::has_descriptors, gateway_api::references::has_ca_certificates, isthmus::cluster_kinds, personal_data,
};

/// The system that an object belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectOwner {
    /// A kind that Isthmus checks, or an object without `apiVersion` or `kind`.
    Isthmus,
    /// Another system. The object is skipped without validation, with this warning.
    Other(String),
    /// A likely misspelling of one of our kinds, or a protection that we cannot enforce. It is rejected with this error.
    Unknown(String),
}

impl ObjectOwner {
    /// Classifies an object by its `apiVersion` and `kind`.
    #[must_use]
    pub fn classify(object: &Value) -> Self {
        let (Some(version), Some(kind)) = (object["apiVersion"].as_str(), object["kind"].as_str()) else {
            return Self::Isthmus;
        };
        let group = parse_api_group(version);
        let skipped = |why: &str| Self::Other(format!("{kind} is left out: {why}"));
        if (group, kind) == ("", "Service") && personal_data::is_tagged_alias(object) {
            return skipped("the personal data tag has no effect on an ExternalName; annotate a VirtualService");
        }
        if (group, kind) == ("networking.k8s.io", "Ingress") {
            let annotated = object["metadata"]["annotations"]["kubernetes.io/ingress.class"].as_str();
            if annotated.or(object["spec"]["ingressClassName"].as_str()) == Some("istio") {
                return skipped("convert it to a Gateway and HTTPRoutes with `isthmus migrate -f`");
            }
        }
        let data = &object["data"];
        if (group, kind) == ("", "ConfigMap") && !has_descriptors(data) && !has_ca_certificates(data) {
            return skipped("it has no Envoy rate limit descriptors and no ca.crt; apply it with kubectl");
        }
        if (group, kind) == ("", "Namespace") && !object["metadata"]["labels"].is_object() {
            return skipped("it has no labels for Gateways to select; apply it with kubectl");
        }
        if KindDefinition::find(group, kind).is_some()
            || cluster_kinds::is_controller_kind(group, kind)
            || (group, kind) == ISTIO_OPERATOR
        {
            return Self::Isthmus;
        }
        match (group, kind) {
            ("networking.istio.io", "WorkloadGroup") => {
                return skipped("a machine joins with `isthmus token` and `isthmus proxy`");
            }
            ("inference.networking.x-k8s.io", "InferencePool") => {
                return skipped("only inference.networking.k8s.io/v1 is supported");
            }
            ("networking.istio.io", "ProxyConfig") => {
                return skipped("configure proxies with Helm values or annotations");
            }
            ("extensions.istio.io", "WasmPlugin" | "TrafficExtension") => {
                return match object["spec"]["phase"].as_str() {
                    None | Some("UNSPECIFIED" | "UNSPECIFIED_PHASE" | "STATS") => skipped("proxies run no Wasm or Lua"),
                    Some(phase) => Self::Unknown(format!(
                        "{kind} in phase {phase} may protect workloads, and proxies run no Wasm or Lua; replace it \
                         with a RequestAuthentication or an AuthorizationPolicy"
                    )),
                };
            }
            _ => {}
        }
        let similar = find_similar_kind(kind);
        let is_close =
            |ours: &&str| ours.len().abs_diff(group.len()) <= 3 && strsim::damerau_levenshtein(ours, group) <= 3;
        let has_similar_group = |ours: &ObjectKind| is_kubernetes_group(group) || ours.groups.iter().any(is_close);
        if is_mesh_group(group) || similar.is_some_and(has_similar_group) || kind == "List" {
            let fix = match similar.and_then(|ours| Some((ours.name, ours.groups.first()?))) {
                Some((name, &"")) => format!("; {name} has the apiVersion v1"),
                Some((name, group)) => format!("; {name} has the apiVersion {group}/v1"),
                None if kind == "List" => "; a List has only apiVersion, kind, metadata and a list of items".to_owned(),
                None => String::new(),
            };
            return Self::Unknown(format!(
                "{kind} of {group:?} is not a kind that isthmus knows; check apiVersion and kind{fix}"
            ));
        }
        match group {
            "openslo" => skipped("SLO is the only supported OpenSLO kind"),
            _ if is_kubernetes_group(group) => skipped("it belongs to Kubernetes; apply it with kubectl"),
            _ => skipped(&format!("it belongs to {group} and has no effect in isthmus")),
        }
    }
}

pub(super) const ISTIO_OPERATOR: (&str, &str) = ("install.istio.io", "IstioOperator");

/// The group of an `apiVersion`. The core group has no name.
pub(super) fn parse_api_group(version: &str) -> &str {
    version.split_once('/').map_or("", |(group, _)| group)
}

fn is_kubernetes_group(group: &str) -> bool {
    !group.contains('.') || group.ends_with(".k8s.io")
}

/// In the groups of Istio and Isthmus, an unknown kind is a misspelling, or a rule that would not be enforced.
fn is_mesh_group(group: &str) -> bool {
    let group = group.to_lowercase();
    group.ends_with(".istio.io") || group == "istio.io" || group.starts_with("isthmus.")
}

/// Short names are not compared by distance: `TLSRoute` is close to `UDPRoute` and `TCPRoute`.
fn find_similar_kind(kind: &str) -> Option<&'static ObjectKind> {
    let is_close = |ours: &&ObjectKind| {
        let typos = if ours.name.len() > 12 { 2 } else { 1 };
        ours.name.len() > 3 && strsim::damerau_levenshtein(ours.name, kind) <= typos
    };
    // These are real kinds, not misspellings of ours.
    let is_candidate = kind.len() < 64 && !matches!(kind, "ServiceImport" | "XListenerSet" | "BackendLBPolicy");
    ObjectKind::find(kind).or_else(|| KINDS.iter().filter(|_| is_candidate).find(is_close))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::rules::{Spec, parse_object, testing::assert_finding};

    #[test]
    fn objects_of_other_programs_are_skipped_unchecked() {
        for (version, kind) in [
            ("kustomize.config.k8s.io/v1beta1", "Kustomization"),
            ("rbac.authorization.k8s.io/v1", "ClusterRole"),
            ("monitoring.coreos.com/v1", "ServiceMonitor"),
            ("policy.linkerd.io/v1alpha1", "AuthorizationPolicy"),
            ("argoproj.io/v1alpha1", "Rollout"),
            ("capsule.clastix.io/v1beta2", "Tenant"),
            ("multicluster.x-k8s.io/v1alpha1", "ServiceImport"),
            ("gateway.networking.k8s.io/v1alpha2", "UDPRoute"),
            ("gateway.networking.x-k8s.io/v1alpha1", "XListenerSet"),
            ("v1", "ConfigMap"),
            ("v1", "Namespace"),
        ] {
            for metadata in [
                json!(null),
                json!({"name": "pay:reader", "namespace": "${NS}", "annotations": {"istio.io/dry-run": true}}),
            ] {
                let object = json!({"apiVersion": version, "kind": kind, "metadata": metadata, "data": {"a": 1}});
                assert!(
                    matches!(parse_object(&object).0, Some((_, Spec::Elsewhere))),
                    "{object}"
                );
                assert_finding(&object, "warned", "kind", "is left out");
            }
        }
    }

    #[test]
    fn a_misspelled_group_or_kind_of_ours_is_rejected() {
        for (version, kind) in [
            ("security.istio.io", "AuthorizationPolicy"),
            ("v1", "AuthorizationPolicy"),
            ("security.isito.io/v1", "AuthorizationPolicy"),
            ("security.istio.com/v1", "PeerAuthentication"),
            ("networking.istio.io/v1", "AuthorizationPolicy"),
            ("security.istio.io/v1", "AuthorisationPolicy"),
            ("security.istio.oi/v1", "AuthorisationPolicy"),
            ("isthmus.io/v1", "EgressPolicy"),
            ("isthmus.dev/v1", "Egress"),
            ("gateway.networking.k8s.io/v1", "HTPRoute"),
            ("extensions.istio.io/v1alpha1", "WasmPlugins"),
            ("v1", "List"),
        ] {
            let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "pay"}});
            assert_finding(&object, "refused", "kind", "check apiVersion and kind");
        }
    }
}
