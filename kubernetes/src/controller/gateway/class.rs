//! The GatewayClass `isthmus` and the status of every class that names this controller. Deterministic, no I/O.

use kube::{ResourceExt, core::DynamicObject};
use serde_json::{Value, json};

use super::super::{condition::StatusCondition, rules::status::CONTROLLER};
use crate::rule_object::GATEWAY_API;

/// The name of the only class whose Gateways are served.
pub(super) const CLASS: &str = mesh::edge::GATEWAY_CLASS;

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

/// The status of a class that names this controller.
pub(super) fn build_class_status(class: &DynamicObject, now: &str) -> Value {
    let (is_accepted, reason, message) = if class.name_any() != CLASS {
        (false, "Unsupported", "only the class isthmus is served; use that name")
    } else if class.data["spec"]["parametersRef"].is_object() {
        let message = "spec.parametersRef is ignored; remove it and set the chart's ingress values";
        (false, "InvalidParameters", message)
    } else {
        (true, "Accepted", "in effect")
    };
    let accepted = StatusCondition::new("Accepted", is_accepted, reason, message);
    let accepted = accepted.to_json(&class.metadata, &class.data["status"]["conditions"], now);
    let features: Vec<_> = SUPPORTED_FEATURES.iter().map(|name| json!({"name": name})).collect();
    json!({"conditions": [accepted], "supportedFeatures": is_accepted.then_some(features)})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_isthmus_class_is_accepted_and_lists_sorted_features() {
        assert!(SUPPORTED_FEATURES.is_sorted() && SUPPORTED_FEATURES.len() <= 64);
        let mut class: DynamicObject = serde_json::from_value(build_class("v1")).unwrap();
        class.metadata.generation = Some(2);
        let status = build_class_status(&class, "now");
        assert_eq!(status["conditions"][0]["status"], "True");
        assert_eq!(status["supportedFeatures"][0], json!({"name": "BackendTLSPolicy"}));
        class.metadata.name = Some("second".to_owned());
        let status = build_class_status(&class, "now");
        assert_eq!(status["conditions"][0]["reason"], "Unsupported");
        assert_eq!(status["conditions"][0]["observedGeneration"], 2);
        assert!(status["supportedFeatures"].is_null());
    }
}
