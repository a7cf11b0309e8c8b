//! The region's running ingresses, and the warnings about its Gateways. Outside Kubernetes, these warnings stand in for
//! status conditions.

use std::{collections::BTreeSet, sync::Arc};

use mesh::{
    edge::{
        ClusterFacts, GatewayReviewer, GatewaySelector, GatewayStatus, INGRESS_WARNING_PREFIX, NamespacedName,
        list_gateways,
    },
    model::{ServiceName, View},
    rules::{ParsedObject, Spec, access::is_root_namespace},
};

use crate::store::catalog::{CatalogState, WorkloadLease};

/// Maximum number of warnings about Gateways in a status.
const WARNINGS_MAX: usize = 10;

/// A workload that has registered as an ingress.
pub(super) struct RegisteredIngress<'a> {
    pub(super) lease: &'a WorkloadLease,
    pub(super) selector: GatewaySelector,
}

pub(super) fn list_ingresses(state: &CatalogState) -> Vec<RegisteredIngress<'_>> {
    let leases = state.workloads().map(|(_, record)| &*record.lease);
    let ingresses = leases.filter_map(|lease| {
        let selector = lease.ingress_selector()?;
        Some(RegisteredIngress { lease, selector })
    });
    ingresses.collect()
}

fn list_local_objects(view: &View) -> impl Iterator<Item = &Arc<ParsedObject>> {
    view.objects()
        .filter(|parsed| Some(parsed.object.id.region()) == view.region())
}

/// Whether the object is a policy that one of `ingresses` enforces because of its selector.
pub(super) fn selects_ingress(parsed: &ParsedObject, ingresses: &[RegisteredIngress<'_>]) -> bool {
    let namespace = parsed.object.id.namespace();
    let is_enforced = match &parsed.rule {
        Spec::Filter(filter) => filter.applies_to_ingress,
        Spec::PeerMode(_) | Spec::Priorities(_) => false,
        rule => rule.target_services().is_empty(),
    };
    let Some(labels) = parsed.rule.inbound_selector().filter(|_| is_enforced) else {
        return false;
    };
    let mut leases = ingresses.iter().map(|ingress| ingress.lease);
    leases.any(|it| (it.namespace == *namespace || is_root_namespace(namespace)) && it.labels.has_all(labels))
}

/// The Gateways that none of `ingresses` serves, each with the selector of an ingress that would.
pub(super) fn list_unserved_gateways(
    view: &View,
    ingresses: &[RegisteredIngress<'_>],
) -> Vec<(String, GatewaySelector)> {
    let mut unserved = Vec::new();
    for gateway in list_gateways(view) {
        let selector = GatewaySelector::Gateway(gateway.namespace, gateway.name);
        if ingresses.iter().all(|ingress| ingress.selector != selector) {
            unserved.push((selector.to_string(), selector));
        }
    }
    for parsed in list_local_objects(view) {
        let (id, Spec::IstioGateway(spec)) = (&parsed.object.id, &parsed.rule) else {
            continue;
        };
        let serves = |ingress: &RegisteredIngress<'_>| match &ingress.selector {
            GatewaySelector::Istio { labels, .. } => labels.has_all(&spec.selector),
            GatewaySelector::Gateway(..) => false,
        };
        if !ingresses.iter().any(serves) {
            let (namespace, labels) = (id.namespace().clone(), spec.selector.clone());
            unserved.push((id.to_string(), GatewaySelector::Istio { namespace, labels }));
        }
    }
    unserved
}

/// Says that no ingress serves `gateway`, with the command that starts one.
pub(super) fn describe_unserved_gateway(gateway: &str, selector: &GatewaySelector) -> String {
    let flags: String = match selector {
        GatewaySelector::Gateway(namespace, name) => format!(" --gateway {namespace}/{name}"),
        GatewaySelector::Istio { labels, .. } => {
            let flags: Vec<_> = labels.iter().map(|(key, it)| format!(" --label {key}={it}")).collect();
            flags.concat()
        }
    };
    format!("no ingress serves {gateway}; start one with isthmus ingress{flags}, or check its pods")
}

/// Only an ingress reads Secrets, so the registry takes them for valid.
struct CatalogFacts;

impl ClusterFacts for CatalogFacts {
    fn is_valid_secret(&self, _: &NamespacedName) -> bool {
        true
    }

    fn has_service(&self, _: &ServiceName) -> bool {
        false
    }
}

/// The objects with a listener that is not valid, a route that does not attach, or a Gateway that does not exist.
pub(super) fn list_gateway_findings(view: &View) -> Vec<String> {
    let mut reviewer = GatewayReviewer::new(view);
    let mut warnings = Vec::new();
    for parsed in list_local_objects(view) {
        let invalid = GatewayReviewer::list_invalid_listeners(parsed);
        let findings = invalid.into_iter().chain(reviewer.review(parsed));
        warnings.extend(findings.map(|it| format!("{}: {}: {}", parsed.object.id, it.path, it.text)));
    }
    warnings
}

fn list_missing_backends(view: &View) -> Vec<String> {
    let mut warnings = Vec::new();
    for gateway in list_gateways(view) {
        let status = GatewayStatus::evaluate(view, &gateway, &CatalogFacts).unwrap_or_default();
        for service in status.backends.iter().filter(|it| view.service(it).is_none()) {
            warnings.push(format!(
                "Gateway {gateway} routes to {service}, which is not found; start it, or export it to this region"
            ));
        }
    }
    warnings
}

/// The Istio Gateways with a server that an ingress does not serve because it names the ingress's files.
fn list_foreign_files(view: &View, ingresses: &[RegisteredIngress<'_>]) -> Vec<String> {
    let mut warnings = BTreeSet::new();
    for parsed in list_local_objects(view) {
        let (id, Spec::IstioGateway(spec)) = (&parsed.object.id, &parsed.rule) else {
            continue;
        };
        for ingress in ingresses {
            if let GatewaySelector::Istio { namespace, labels } = &ingress.selector
                && labels.has_all(&spec.selector)
                && spec
                    .servers
                    .iter()
                    .any(|it| it.names_foreign_files(id.namespace(), namespace))
            {
                warnings.insert(format!(
                    "{id}: tls.serverCertificate names a file of an ingress in another namespace, so that server is \
                     not served; use credentialName, or move the Gateway to {namespace}"
                ));
            }
        }
    }
    warnings.into_iter().collect()
}

/// The status warnings about Gateways and what refers to them.
pub(super) fn list_gateway_warnings(view: &View, state: &CatalogState) -> Vec<String> {
    let ingresses = list_ingresses(state);
    let unserved = list_unserved_gateways(view, &ingresses);
    let unserved = unserved.iter().map(|(name, it)| describe_unserved_gateway(name, it));
    let others = [
        list_gateway_findings(view),
        list_missing_backends(view),
        list_foreign_files(view, &ingresses),
    ];
    let warnings = abbreviate_warnings(unserved.chain(others.concat()).collect());
    warnings
        .iter()
        .map(|it| format!("{INGRESS_WARNING_PREFIX}{it}"))
        .collect()
}

/// Replaces the warnings beyond the limit by their number.
pub(super) fn abbreviate_warnings(mut warnings: Vec<String>) -> Vec<String> {
    if warnings.len() > WARNINGS_MAX {
        let more = warnings.len() - WARNINGS_MAX;
        warnings.truncate(WARNINGS_MAX);
        warnings.push(format!("and {more} more about Gateways and their routes"));
    }
    warnings
}
