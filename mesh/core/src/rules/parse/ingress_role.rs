//! Some kinds matter only to an ingress. Where none is used, such objects are meant for Kubernetes or for another
//! ingress, so an error in one must not keep the rest of its directory from being applied. Deterministic, no I/O.

use serde_json::Value;

use super::owner::parse_api_group;
use crate::rules::{access::envoy::has_descriptors, gateway::GATEWAY_CLASS, gateway_api::GROUP};

/// What an object, valid or not, means to an ingress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IngressRole {
    /// A Gateway of our class, which shows that an ingress is used.
    OwnGateway,
    /// It has no effect without an ingress.
    IngressOnly,
    Other,
}

impl IngressRole {
    /// The warning for an invalid object that is skipped instead of rejected.
    pub const SKIPPED: &'static str =
        "is left out: the object is not valid for an isthmus ingress, and nothing else reads it";

    #[must_use]
    pub fn of(object: &Value) -> Self {
        let text = |key: &str| object[key].as_str().unwrap_or_default();
        match (parse_api_group(text("apiVersion")), text("kind")) {
            (GROUP, "Gateway") if object["spec"]["gatewayClassName"] == GATEWAY_CLASS => Self::OwnGateway,
            (GROUP, "Gateway" | "ListenerSet" | "ReferenceGrant" | "BackendTLSPolicy")
            | ("networking.istio.io", "Gateway")
            | ("inference.networking.k8s.io", "InferencePool")
            | ("", "Namespace") => Self::IngressOnly,
            ("", "ConfigMap") if !has_descriptors(&object["data"]) => Self::IngressOnly,
            _ => Self::Other,
        }
    }
}
