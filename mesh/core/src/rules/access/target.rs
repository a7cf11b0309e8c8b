//! `targetRefs`: attaches a policy to Gateways or Services. Deterministic, no I/O.

use serde_json::Value;

use super::read_selector;
use crate::{
    model::Labels,
    rules::{SpecField, gateway::GATEWAY_CLASS},
};

/// The API group of the kinds that a policy can target.
pub(in crate::rules) const TARGET_GROUP: &str = "gateway.networking.k8s.io";

/// One entry of `targetRefs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyTarget {
    /// A Gateway in the policy's namespace.
    Gateway(Box<str>),
    /// The Gateways of a class in the policy's namespace, or in the region if that is a root namespace.
    GatewayClass(Box<str>),
    /// The workloads of a service in the policy's namespace.
    #[doc(hidden)]
    Service(Box<str>),
}

impl PolicyTarget {
    /// Whether this targets the Gateway `name`, which is in the policy's scope.
    pub(crate) fn includes(&self, name: &str, is_in_policy_namespace: bool) -> bool {
        match self {
            Self::Gateway(target) => is_in_policy_namespace && **target == *name,
            Self::GatewayClass(class) => &**class == GATEWAY_CLASS,
            Self::Service(_) => false,
        }
    }

    pub(crate) fn service(&self) -> Option<&str> {
        match self {
            Self::Service(name) => Some(&**name),
            Self::Gateway(_) | Self::GatewayClass(_) => None,
        }
    }

    /// Reads the kind and name of a reference to Gateways, ignoring its other fields.
    pub(in crate::rules) fn from_reference(reference: &Value) -> Option<Self> {
        let name = reference["name"].as_str().filter(|name| !name.is_empty())?.into();
        match reference["kind"].as_str()? {
            "Gateway" => Some(Self::Gateway(name)),
            "GatewayClass" => Some(Self::GatewayClass(name)),
            _ => None,
        }
    }
}

/// Parses what a policy applies to: `selector.matchLabels`, or `targetRefs`.
pub(super) fn read_selector_or_targets(spec: &SpecField<'_>) -> (Labels, Vec<PolicyTarget>) {
    let (one, list) = (spec.get("targetRef"), spec.get("targetRefs"));
    let mut references = list.items();
    references.extend(spec.get("targetRef").present());
    let is_gateway = |reference: &SpecField<'_>| reference.peek().and_then(PolicyTarget::from_reference).is_some();
    if references.is_empty() || !references.iter().all(|it| is_gateway(it) || is_service(it)) {
        return (read_selector(spec), Vec::new());
    }
    let selector = spec.get("selector");
    for targets in [one, list]
        .iter()
        .filter(|targets| targets.is_some() && selector.is_some())
    {
        targets.reject("cannot be combined with selector; choose one");
    }
    let labels = selector.get("matchLabels").labels();
    (labels, references.iter().filter_map(read_target).collect())
}

fn is_service(reference: &SpecField<'_>) -> bool {
    reference.peek().is_some_and(|it| it["kind"] == "Service")
}

pub(in crate::rules) fn is_service_name(text: &str) -> bool {
    !text.is_empty() && !text.contains(['.', '/', '*'])
}

fn read_service(reference: &SpecField<'_>) -> Option<PolicyTarget> {
    reference.skip_keys(&["kind"]);
    let group = reference.get("group");
    if !matches!(group.text(), None | Some("" | "core")) {
        group.reject("is not the group of a Service; leave it out");
    }
    let (namespace, section) = (reference.get("namespace"), reference.get("sectionName"));
    namespace.reject_if_present("is not supported; put the policy in the namespace of the Service");
    section.reject_if_present("is not supported; a policy applies to all ports, so match ports in its rules");
    let name = reference.get("name").required();
    match name.text()? {
        text if !is_service_name(text) => {
            name.reject_as_none("is not the name of a Service; write it without a namespace")
        }
        text => Some(PolicyTarget::Service(text.into())),
    }
}

fn read_target(reference: &SpecField<'_>) -> Option<PolicyTarget> {
    if is_service(reference) {
        return read_service(reference);
    }
    reference.skip_keys(&["kind", "name"]);
    let group = reference.get("group");
    if group.text().is_some_and(|group| group != TARGET_GROUP) {
        group.reject(format!(
            "is not {TARGET_GROUP}; choose an ingress that serves Istio's Gateways by selector.matchLabels"
        ));
    }
    let namespace = reference.get("namespace");
    namespace.reject_if_present("is not supported; put the policy in the namespace of the Gateway");
    let section = reference.get("sectionName");
    section
        .reject_if_present("is not supported; a policy applies to all listeners, so match hosts or ports in its rules");
    PolicyTarget::from_reference(reference.peek()?)
}
