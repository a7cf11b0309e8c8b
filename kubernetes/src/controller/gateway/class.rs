//! The GatewayClass `isthmus` and the status of every class that names this controller. Deterministic, no I/O.

use std::collections::BTreeSet;

use kube::{ResourceExt, core::DynamicObject};
use serde_json::{Value, json};

use super::super::{
    condition::{StatusCondition, patch_if_different},
    rules::status::CONTROLLER,
};
use crate::rule_object::GATEWAY_API;

/// The name of the only class whose Gateways are served.
pub(super) const CLASS: &str = mesh::edge::GATEWAY_CLASS;
/// The release of the Gateway API whose fields are implemented. Others are served as far as possible.
const SUPPORTED_RELEASE: &str = "v1.6";

/// The features of the Gateway API's conformance suite that an ingress supports. The API requires this order.
const SUPPORTED_FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructure",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];

/// The controller creates the class, because the Gateway API's CRDs may be installed after the chart.
pub(super) fn build_class(version: &str) -> Value {
    json!({
        "apiVersion": format!("{GATEWAY_API}/{version}"),
        "kind": "GatewayClass",
        "metadata": {"name": CLASS, "labels": {"app.kubernetes.io/part-of": "isthmus"}},
        "spec": {"controllerName": CONTROLLER, "description": "The Isthmus ingress"},
    })
}

pub(super) fn is_own_class(class: &DynamicObject) -> bool {
    class.data["spec"]["controllerName"] == CONTROLLER
}

/// The status of a class that names this controller, or `None` if it is up to date. `versions` are the bundle versions
/// of the installed CRDs.
pub(super) fn plan_class_status(class: &DynamicObject, versions: &BTreeSet<Option<&str>>, now: &str) -> Option<Value> {
    let (status, held) = (build_class_status(class, versions, now), &class.data["status"]);
    // Earlier versions of the CRD drop the features. Upgrading it changes the condition SupportedVersion.
    if held["conditions"] == status["conditions"] && held["supportedFeatures"].is_null() {
        return None;
    }
    patch_if_different(class, status)
}

fn check_versions(versions: &BTreeSet<Option<&str>>) -> StatusCondition {
    let is_supported = |version: &Option<&str>| {
        let patch = version.and_then(|version| version.strip_prefix(SUPPORTED_RELEASE));
        patch.is_some_and(|patch| patch.starts_with('.'))
    };
    let found: Vec<_> = versions.iter().map(|version| version.unwrap_or("unknown")).collect();
    let found = format!("the Gateway API's CRDs have the version {}", found.join(", "));
    if versions.iter().all(is_supported) {
        return StatusCondition::new("SupportedVersion", true, "SupportedVersion", found);
    }
    let message = format!("{found}; install {SUPPORTED_RELEASE}, or some fields may be rejected or ignored");
    StatusCondition::new("SupportedVersion", false, "UnsupportedVersion", message)
}

fn build_class_status(class: &DynamicObject, versions: &BTreeSet<Option<&str>>, now: &str) -> Value {
    let (is_accepted, reason, message) = if class.name_any() != CLASS {
        (false, "Unsupported", "only the class isthmus is served; use that name")
    } else if class.data["spec"]["parametersRef"].is_object() {
        let message = "spec.parametersRef is ignored; remove it and set the chart's ingress values";
        (false, "InvalidParameters", message)
    } else {
        (true, "Accepted", "in effect")
    };
    let accepted = StatusCondition::new("Accepted", is_accepted, reason, message);
    let old = &class.data["status"]["conditions"];
    let conditions = [accepted, check_versions(versions)].map(|it| it.to_json(&class.metadata, old, now));
    let features: Vec<_> = SUPPORTED_FEATURES.iter().map(|name| json!({"name": name})).collect();
    json!({"conditions": conditions, "supportedFeatures": is_accepted.then_some(features)})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_isthmus_class_is_accepted_and_lists_sorted_features() {
        assert!(SUPPORTED_FEATURES.is_sorted() && SUPPORTED_FEATURES.len() <= 64);
        let mut class: DynamicObject = serde_json::from_value(build_class("v1")).unwrap();
        class.metadata.generation = Some(2);
        let versions = BTreeSet::from([Some("v1.6.0")]);
        let status = build_class_status(&class, &versions, "now");
        assert_eq!(status["conditions"][0]["status"], "True");
        assert_eq!(status["supportedFeatures"][0], json!({"name": "BackendTLSPolicy"}));
        class.metadata.name = Some("second".to_owned());
        let status = build_class_status(&class, &versions, "now");
        assert_eq!(status["conditions"][0]["reason"], "Unsupported");
        assert_eq!(status["conditions"][0]["observedGeneration"], 2);
        assert!(status["supportedFeatures"].is_null());
    }

    #[test]
    fn every_crd_must_have_the_supported_version() {
        for (other, expected) in [
            (Some("v1.6.0"), "SupportedVersion"),
            (Some("v1.5.1"), "UnsupportedVersion"),
            (Some("v1.60.0"), "UnsupportedVersion"),
            (None, "UnsupportedVersion"),
        ] {
            assert_eq!(check_versions(&[Some("v1.6.3"), other].into()).reason, expected);
        }
    }

    #[test]
    fn features_that_the_crd_drops_are_written_again_only_after_its_upgrade() {
        let mut class: DynamicObject = serde_json::from_value(build_class("v1")).unwrap();
        let earlier = BTreeSet::from([Some("v1.2.1")]);
        let written = plan_class_status(&class, &earlier, "now").unwrap();
        class.data["status"] = json!({"conditions": written["conditions"]});
        assert_eq!(plan_class_status(&class, &earlier, "later"), None);
        let upgraded = plan_class_status(&class, &[Some("v1.6.3")].into(), "later").unwrap();
        assert!(upgraded["supportedFeatures"].is_array());
    }
}
