//! DestinationRule: a service's subsets and the traffic policy that its clients apply. Deterministic, no I/O.

mod locality;
mod policy;

use std::sync::Arc;

use crate::{
    model::{Labels, Namespace},
    rules::{
        ObjectMetadata, PortTrafficPolicies, RuleHost, SpecField, TlsCredential, TrafficPolicy,
        access::is_root_namespace, read_host, routing::fields::read_export_to,
    },
};

/// A parsed DestinationRule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationRuleSpec {
    /// The host that the rule applies to.
    pub host: RuleHost,
    /// The client namespaces from `exportTo`, or `None` for all.
    pub clients: Option<Vec<Namespace>>,
    /// Restricts the rule to workloads in its namespace with all of these labels. Empty means no restriction.
    pub workloads: Labels,
    /// The traffic policy for the whole host.
    pub policies: PortTrafficPolicies,
    /// The named subsets of the service.
    pub subsets: Vec<EndpointSubset>,
}

impl DestinationRuleSpec {
    pub(crate) fn has_tls(&self) -> bool {
        self.all_policies().any(|policy| policy.tls.is_some())
    }

    pub(crate) fn credentials(&self) -> impl Iterator<Item = &TlsCredential> {
        self.all_policies()
            .filter_map(|policy| policy.tls.as_ref()?.credential.as_deref())
    }

    /// The policies of the host, of its subsets and of their ports.
    pub(crate) fn all_policies(&self) -> impl Iterator<Item = &TrafficPolicy> {
        let all = self.subsets.iter().map(|it| &it.policies).chain([&self.policies]);
        all.flat_map(|policies| policies.ports.values().chain([&policies.all]))
    }
}

/// A named group of a service's endpoints, selected by labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointSubset {
    /// The name that routes refer to.
    pub name: Arc<str>,
    /// Labels that an endpoint must have. Empty selects every endpoint.
    pub labels: Labels,
    /// The subset's traffic policy, which overrides the host's.
    pub policies: PortTrafficPolicies,
}

/// Parses a DestinationRule's `spec`.
pub(in crate::rules) fn read_destination_rule(
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
) -> Option<DestinationRuleSpec> {
    let own = &metadata.namespace;
    let host = spec.get("host").required();
    let host = read_host(&host, own);
    let policies = |field: SpecField<'_>| {
        let policies = field.optional(|field| policy::read_traffic_policy(field, host.as_ref(), metadata));
        policies.unwrap_or_default()
    };
    let mut whole = policies(spec.get("trafficPolicy"));
    if let Some(text) = metadata.annotations.get(policy::HEDGE_ANNOTATION) {
        whole.all.hedge = policy::parse_hedge(text);
        if whole.all.hedge.is_none() {
            spec.reject(format!(
                "has the annotation {}: {text:?}; write a time such as 50ms, or a percentile such as p95",
                policy::HEDGE_ANNOTATION
            ));
        }
    }
    let mut subsets: Vec<EndpointSubset> = Vec::new();
    for field in spec.get("subsets").items() {
        let name = field.get("name");
        if name.text().is_none_or(|name| Namespace::parse(name).is_err()) {
            name.reject("is not a name of lower-case letters, digits and '-'");
            continue;
        }
        let name = name.text().unwrap_or_default();
        if subsets.iter().any(|subset| *subset.name == *name) {
            field.get("name").reject(format!("{name} is listed twice"));
        }
        subsets.push(EndpointSubset {
            name: name.into(),
            labels: field.get("labels").labels(),
            policies: policies(field.get("trafficPolicy")),
        });
    }
    let rule = DestinationRuleSpec {
        clients: read_export_to(&spec.get("exportTo"), own),
        workloads: spec.get("workloadSelector").get("matchLabels").labels(),
        policies: whole,
        subsets,
        host: host?,
    };
    if rule.workloads.is_empty() && !is_root_namespace(own) && rule.credentials().next().is_some() {
        spec.warn_keep_checking(format!(
            "has tls.credentialName, which only gateways in {own} may use; for sidecars, add a workloadSelector"
        ));
    }
    if rule.host.is_external() {
        for name in rule.all_policies().flat_map(list_service_only_fields) {
            spec.get("host")
                .warn(format!("is outside the mesh, where {name} has no effect"));
        }
    }
    Some(rule)
}

fn list_service_only_fields(policy: &TrafficPolicy) -> impl Iterator<Item = &'static str> {
    let (pool, outliers) = (policy.pool.as_ref(), policy.outliers.as_ref());
    let fields = [
        ("loadBalancer", policy.balance.is_some()),
        ("retryBudget", policy.budget.is_some()),
        ("hedging", policy.hedge.is_some()),
        ("maxRetries", pool.is_some_and(|it| it.retries_max.is_some())),
        (
            "maxRequestsPerConnection",
            pool.is_some_and(|it| it.connection_requests_max.is_some()),
        ),
        ("maxEjectionPercent", outliers.is_some_and(|it| it.share_max.is_some())),
        ("minHealthPercent", outliers.is_some_and(|it| it.left_min.is_some())),
    ];
    fields.into_iter().filter_map(|(name, is_set)| is_set.then_some(name))
}

#[cfg(test)]
mod tests;
