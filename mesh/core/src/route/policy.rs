//! Resolves the DestinationRule policy that applies to a client. The client's namespace, the service's and the root
//! namespace are tried in order, and the first with any rule wins. Subsets defined in the service's namespace always
//! stay visible. A wildcard is the default for services without a rule. Deterministic, no I/O.

pub(super) mod precedence;

use std::time::Duration;

use self::precedence::find_effective_objects;
use super::{ClientAttributes, RouteTarget};
use crate::{
    model::{Namespace, RegionId, ServiceName},
    rules::{
        ConsistentHashKey, DestinationRuleSpec, EndpointSubset, LbAlgorithm, ServiceSelectorSpec, Spec, TrafficPolicy,
        access::ROOT_NAMESPACES, rollout::rollout_version,
    },
    view::{ServiceEntry, View},
};

/// Where DestinationRules are looked up: in a view, or only among those that one region has for the service itself.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct RuleScope<'a> {
    region: Option<&'a RegionId>,
    view: Option<&'a View>,
}

impl<'a> From<&'a View> for RuleScope<'a> {
    fn from(view: &'a View) -> Self {
        Self {
            region: view.region(),
            view: Some(view),
        }
    }
}

impl<'a> From<Option<&'a RegionId>> for RuleScope<'a> {
    fn from(region: Option<&'a RegionId>) -> Self {
        Self { region, view: None }
    }
}

/// Returns the traffic policy that `client` applies to `target`.
#[must_use]
pub fn find_effective_policy<'a>(
    entry: &'a ServiceEntry,
    scope: impl Into<RuleScope<'a>>,
    target: &RouteTarget,
    client: &ClientAttributes,
) -> TrafficPolicy {
    policy_for_port(
        entry,
        scope,
        (&target.service, target.port, target.subset.as_deref()),
        client,
    )
}

/// Returns the traffic policy that `client` applies to a port of a service or subset.
pub(super) fn policy_for_port<'a>(
    entry: &'a ServiceEntry,
    scope: impl Into<RuleScope<'a>>,
    (service, port, subset): (&ServiceName, u16, Option<&str>),
    client: &ClientAttributes,
) -> TrafficPolicy {
    let scope = scope.into();
    let rules = ApplicableDestinationRules::new(entry, scope, service, client);
    let whole = rules.first.iter().find(|rule| !rule.policies.is_empty());
    let whole = whole.map(|rule| rule.policies.merge_over(&TrafficPolicy::default(), port));
    let whole = whole.unwrap_or_default();
    let subset = subset.and_then(|name| rules.subset(name));
    let mut policy = match subset {
        Some(subset) => subset.policies.merge_over(&whole, port),
        None => whole,
    };
    if has_session_affinity(entry, scope.region) {
        let balance = policy.balance.get_or_insert_default();
        // A DestinationRule's own hash key is more specific than the client's address.
        if !matches!(balance.choice, LbAlgorithm::Hash(_)) {
            balance.choice = LbAlgorithm::Hash(ConsistentHashKey::Source);
        }
    }
    policy
}

/// Whether the service's Kubernetes Service in the region `own` has `sessionAffinity: ClientIP`.
#[must_use]
pub fn has_session_affinity(entry: &ServiceEntry, own: Option<&RegionId>) -> bool {
    local_selectors(entry, own).any(|selector| selector.has_session_affinity)
}

/// How long that affinity lasts without traffic, if it is limited.
#[must_use]
pub fn find_affinity_timeout(entry: &ServiceEntry, own: Option<&RegionId>) -> Option<Duration> {
    local_selectors(entry, own).find_map(|selector| selector.affinity_timeout)
}

/// Iterates over the service's ServiceSelectors in the region `own` that affect its clients.
pub(super) fn local_selectors<'a>(
    entry: &'a ServiceEntry,
    own: Option<&'a RegionId>,
) -> impl Iterator<Item = &'a ServiceSelectorSpec> {
    let local = entry.rulings.iter().filter(move |(id, _)| Some(id.region()) == own);
    local.filter_map(|(_, parsed)| parsed.rule.service_selector())
}

/// Whether a DestinationRule sets `ISTIO_MUTUAL` for a client of a port of a service or subset.
#[must_use]
pub fn requires_istio_mutual<'a>(
    entry: &'a ServiceEntry,
    scope: impl Into<RuleScope<'a>>,
    (service, port, subset): (&ServiceName, u16, Option<&str>),
    client: &ClientAttributes,
) -> bool {
    let rules = ApplicableDestinationRules::new(entry, scope.into(), service, client);
    let of_subset = subset.and_then(|name| rules.subset(name)?.policies.is_istio_mutual(port));
    let of_host = || rules.first.iter().find_map(|rule| rule.policies.is_istio_mutual(port));
    of_subset.or_else(of_host).unwrap_or(false)
}

/// Looks up a named subset of a service, as seen by `client`.
#[must_use]
pub fn find_subset<'a>(
    entry: &'a ServiceEntry,
    scope: impl Into<RuleScope<'a>>,
    service: &ServiceName,
    client: &ClientAttributes,
    name: &str,
) -> Option<&'a EndpointSubset> {
    let name = rollout_version(name).unwrap_or(name);
    let defined = ApplicableDestinationRules::new(entry, scope.into(), service, client).subset(name);
    // A rollout implicitly defines subsets for versions that no DestinationRule defines.
    let splits = entry.rulings.values().filter_map(|parsed| match &parsed.rule {
        Spec::Split(split) => Some(&split.subsets),
        _ => None,
    });
    defined.or_else(|| splits.flatten().find(|subset| *subset.name == *name))
}

/// The DestinationRules that apply to a client, highest precedence first.
#[derive(Default)]
struct ApplicableDestinationRules<'a> {
    /// DestinationRules from the first namespace that has any: the client's, the service's, then the root namespace.
    first: Vec<&'a DestinationRuleSpec>,
    /// DestinationRules from the service's namespace, whose subsets always stay visible.
    service: Vec<&'a DestinationRuleSpec>,
}

impl<'a> ApplicableDestinationRules<'a> {
    fn new(entry: &'a ServiceEntry, scope: RuleScope<'a>, service: &ServiceName, client: &ClientAttributes) -> Self {
        let mut rules = Self::for_exact_host(entry, scope.region, service, client);
        if rules.first.is_empty() {
            rules
                .first
                .extend(scope.view.and_then(|view| find_wildcard_rule(view, service, client)));
        }
        rules
    }

    fn for_exact_host(
        entry: &'a ServiceEntry,
        own: Option<&RegionId>,
        service: &ServiceName,
        client: &ClientAttributes,
    ) -> Self {
        if entry.rulings.is_empty() {
            return Self::default();
        }
        let of = |namespace: &Namespace| find_namespace_rules(entry, own, namespace, client);
        let in_client = client.namespace.as_ref().filter(|own| *own != service.namespace());
        let (mut first, service) = (in_client.map(of).unwrap_or_default(), of(service.namespace()));
        if first.is_empty() {
            first.clone_from(&service);
        }
        if first.is_empty() {
            let roots = ROOT_NAMESPACES.iter().filter_map(|root| Namespace::parse(root).ok());
            let mut in_roots = roots.map(|root| of(&root));
            first = in_roots.find(|rules| !rules.is_empty()).unwrap_or_default();
        }
        Self { first, service }
    }

    fn subset(&self, name: &str) -> Option<&'a EndpointSubset> {
        let name = rollout_version(name).unwrap_or(name);
        let rules = self.first.iter().chain(&self.service);
        rules
            .flat_map(|rule| &rule.subsets)
            .find(|subset| *subset.name == *name)
    }
}

/// Returns the most specific wildcard of the first namespace that has one.
fn find_wildcard_rule<'a>(
    view: &'a View,
    service: &ServiceName,
    client: &ClientAttributes,
) -> Option<&'a DestinationRuleSpec> {
    view.wildcard_rules.iter().next()?;
    let roots = ROOT_NAMESPACES.map(Namespace::parse);
    let mut namespaces = client
        .namespace
        .iter()
        .chain([service.namespace()])
        .chain(roots.iter().flatten());
    namespaces.find_map(|namespace| {
        let ranked = view.wildcard_rules.get(namespace).filter_map(|parsed| {
            let rule = parsed
                .rule
                .destination_rule()
                .filter(|rule| client.uses_rule(namespace, rule))?;
            let distance = rule.host.wildcard_distance(service)?;
            Some((rule, (distance, rule.workloads.is_empty(), parsed.creation_order())))
        });
        ranked.min_by_key(|(_, rank)| *rank).map(|(rule, _)| rule)
    })
}

/// Returns one namespace's DestinationRules that apply to a client: those with a workload selector first, then by age.
fn find_namespace_rules<'a>(
    entry: &'a ServiceEntry,
    own: Option<&RegionId>,
    namespace: &Namespace,
    client: &ClientAttributes,
) -> Vec<&'a DestinationRuleSpec> {
    let mut rules = find_effective_objects(entry, own, Spec::destination_rule, |parsed, rule| {
        parsed.object.id.namespace() == namespace && client.uses_rule(namespace, rule)
    });
    rules.sort_by_key(|(_, destinations)| destinations.workloads.is_empty());
    rules.into_iter().map(|(_, destinations)| destinations).collect()
}

#[cfg(test)]
mod tests;
