//! Kinds that configure Istio's own components. Only the rate limits of an EnvoyFilter are supported. The rest is
//! accepted without effect, because users apply whole directories, and gets a warning that names the alternative.
//! Deterministic, no I/O.

use std::sync::Arc;

use crate::{
    model::RegionId,
    phrases::ONLY_FOR_ENVOY,
    rules::{
        Spec, SpecField,
        access::{PolicyTarget, RateLimitFilter, envoy},
        gateway_api::references::read_ca_certificates,
    },
};

/// Substrings of Envoy filter names and the Isthmus alternative to each. The first match wins.
const FILTER_ALTERNATIVES: [(&str, &str); 8] = [
    ("ratelimit", "write a RequestLimit"),
    ("rate_limit", "write a RequestLimit"),
    ("ext_authz", "write an AuthorizationPolicy with action CUSTOM"),
    ("rbac", "write an AuthorizationPolicy"),
    ("jwt_authn", "write a RequestAuthentication"),
    ("fault", "write a VirtualService with a fault"),
    ("cors", "write a VirtualService with a corsPolicy"),
    ("outlier", "write a DestinationRule with outlierDetection"),
];

pub(super) fn read_config_map(object: &SpecField<'_>) -> Option<Spec> {
    if !envoy::has_descriptors(&object.peek()?["data"]) {
        return Some(read_ca_certificates(object).map_or(Spec::Nothing, Spec::CaCertificates));
    }
    let domains = envoy::parse_domains(&object.get("data"));
    object.get("immutable").mark_all_read();
    Some(Spec::Domains(domains.into()))
}

/// Warns that an IstioOperator is ignored, naming the Isthmus equivalent of each setting.
pub(super) fn warn_istio_operator_ignored(spec: &SpecField<'_>) {
    let global = spec.get("values").get("global");
    let cluster = global.get("multiCluster").get("clusterName").text();
    let cluster = cluster.filter(|name| RegionId::parse(name).is_ok()).unwrap_or("NAME");
    spec.warn(format!(
        "is left out: there is no operator; run `isthmus install --region {cluster} | kubectl apply -f -`"
    ));
    for (key, field) in spec.get("meshConfig").entries() {
        field.warn(match key {
            "outboundTrafficPolicy" => "has no effect; write a Sidecar or an EgressPolicy in isthmus-system",
            "accessLogFile" | "enableTracing" => "has no effect; write a Telemetry",
            "trustDomain" => "has no effect: each region has its own trust domain",
            _ => "has no effect",
        });
    }
    let (mesh, network) = (global.get("meshID"), global.get("network"));
    mesh.warn_if_present("is not needed: regions become one mesh with `isthmus peer join`");
    network.warn_if_present("is not needed: each cluster is a network, and others reach it through its gateway");
}

pub(super) fn read_envoy_filter(spec: &SpecField<'_>) -> Spec {
    spec.get("priority").mark_all_read();
    let targets = spec.get("targetRefs");
    let mut filter = RateLimitFilter::new(spec.get("workloadSelector").get("labels").labels());
    let references = targets.raw().and_then(|list| list.as_array()).into_iter().flatten();
    filter.targets = references.filter_map(PolicyTarget::from_reference).collect();
    let selects_nothing = targets.is_some() && filter.targets.is_empty();
    if selects_nothing {
        targets.warn("has no effect: isthmus has no waypoints; name a Gateway, or use workloadSelector.labels");
    }
    for patch in spec.get("configPatches").items() {
        if !envoy::parse_patch(&patch, &mut filter) {
            warn_unsupported_patch(&patch);
        }
    }
    if filter.is_empty() || selects_nothing {
        return Spec::Nothing;
    }
    Spec::Filter(Arc::new(filter))
}

fn warn_unsupported_patch(patch: &SpecField<'_>) {
    let value = patch.get("patch").get("value");
    let kind = value.get("typed_config").get("@type");
    let (name, kind) = (value.get("name").text(), kind.text());
    let text = format!("{} {}", name.unwrap_or_default(), kind.unwrap_or_default()).to_lowercase();
    let instead = FILTER_ALTERNATIVES.iter().find(|(part, _)| text.contains(part));
    if instead.is_some_and(|(part, _)| part.starts_with("rate")) && patch.get("applyTo").text() == Some("CLUSTER") {
        return patch.warn("has no effect and is not needed: proxies enforce rate limits without a separate service");
    }
    let instead = instead.map_or("there is no equivalent", |(_, instead)| *instead);
    let name = name.unwrap_or("what it changes");
    patch.warn(format!("{ONLY_FOR_ENVOY}; for {name}, {instead}"));
}

#[cfg(test)]
mod tests;
