//! Finds the DestinationRules of an external host, and the TLS and subsets that they set. Deterministic, no I/O.

use std::{cmp::Reverse, sync::Arc};

use super::{
    EgressRoutes, ExternalRoute, canonicalize_host, entries::NamespacePrecedence, find_by_host, find_by_wildcard,
};
use crate::{
    model::{Labels, Namespace},
    route::ExternalTarget,
    rules::{
        ClientTlsSettings, DestinationRuleSpec, ParsedObject, RouteRule, ServiceEntrySpec, TrafficKind, TrafficPolicy,
    },
};

impl EgressRoutes {
    /// Returns the DestinationRules of a host in the order in which they are searched for TLS settings. As in Istio, a
    /// wildcard in a preferred namespace comes before the most specific rule. Unlike there, that rule still applies
    /// if the wildcard has no TLS: a rule for a whole domain must not switch encryption off.
    pub(super) fn find_destination_rules(&self, host: &str) -> impl Iterator<Item = &Arc<ParsedObject>> {
        let nearest = find_by_host(&self.destination_rules, host);
        let wildcards = || self.wildcard_rules.iter().filter(|(end, _)| host.ends_with(&**end));
        let preferred = nearest.filter(|_| wildcards().next().is_some()).and_then(|nearest| {
            let namespace = self.entries.namespace_of(host);
            let precedence = |parsed: &ParsedObject| NamespacePrecedence::for_object(parsed, &self.client, namespace);
            let (_, best) = wildcards().min_by_key(|(end, parsed)| (precedence(parsed), Reverse(end.len())))?;
            (precedence(best) < precedence(nearest)).then_some(best)
        });
        preferred.into_iter().chain(nearest)
    }

    /// Whether `host` is a wildcard that covers the host of a DestinationRule with TLS.
    pub(super) fn has_tls_under_wildcard(&self, host: &str) -> bool {
        let Some(end) = host.strip_prefix('*') else {
            return false;
        };
        let mut rules = self.destination_rules.iter();
        rules.any(|(host, parsed)| {
            host.ends_with(end) && parsed.rule.destination_rule().is_some_and(DestinationRuleSpec::has_tls)
        })
    }

    /// The TLS that the proxy originates for a port, the port that it connects to, and the namespace of the rule.
    ///
    /// A route to a port or subset with TLS applies to the whole port, whatever else it matches: encrypting too much is the safe error.
    pub(super) fn tls_origination(
        &self,
        host: &str,
        port: u16,
        picked: Option<&ExternalTarget>,
    ) -> Option<((u16, ClientTlsSettings), &Namespace)> {
        let mut rules = self.find_destination_rules(host).peekable();
        rules.peek()?;
        let nearest = find_by_host(&self.virtual_services, host);
        // Another namespace that names the host must not switch off the TLS that a wildcard selects.
        let precedence = |parsed: &ParsedObject| NamespacePrecedence::for_object(parsed, &self.client, None);
        let foreign = nearest.filter(|parsed| precedence(parsed) == NamespacePrecedence::Other);
        let wildcard = foreign.and_then(|_| find_by_wildcard(&self.virtual_services, host));
        let objects = wildcard.into_iter().chain(nearest);
        let routes = objects.filter_map(|parsed| parsed.rule.routes());
        let is_for_port = |route: &&Arc<RouteRule>| {
            let mut matches = route.matches.iter();
            route.traffic == TrafficKind::Http
                && (route.matches.is_empty() || matches.any(|test| self.client.matches_scope(&test.scope, port)))
        };
        let routes = routes.flat_map(|routes| &routes.rules).filter(is_for_port);
        let backends = routes.flat_map(|route| route.action.backends());
        let destinations = backends
            .map(|backend| &backend.to)
            .filter(|to| to.host.stands_for(host));
        let destinations = destinations.map(|to| (to.port.unwrap_or(port), to.subset.as_deref()));
        let picked = picked.map(|to| (to.port, to.subset.as_deref()));
        let candidates = picked.into_iter().chain(destinations).chain([(port, None)]);
        rules.find_map(|rule| {
            let mut candidates = candidates.clone();
            let found = candidates.find_map(|(port, subset)| Some((port, find_tls_settings(rule, port, subset)?)));
            // The parser takes `example.com` for a service, which needs no settings for this mode.
            let is_mesh_only = |it: &DestinationRuleSpec| {
                it.host.service().is_some() && it.policies.is_istio_mutual(port) == Some(true)
            };
            let is_refused =
                rule.rule.destination_rule().is_some_and(is_mesh_only) && self.entries.find(host, port).is_some();
            let refusal = || {
                (
                    port,
                    ClientTlsSettings {
                        unsupported: Some("mode: ISTIO_MUTUAL"),
                        ..ClientTlsSettings::default()
                    },
                )
            };
            found
                .or_else(|| is_refused.then(refusal))
                .map(|found| (found, rule.object.id.namespace()))
        })
    }

    /// Fills in the names that a rule in `namespace` leaves to the host and its ServiceEntry.
    pub(super) fn add_default_names(
        &self,
        mut tls: ClientTlsSettings,
        (host, port): (&str, u16),
        namespace: Option<&Namespace>,
    ) -> ClientTlsSettings {
        tls.server_name.get_or_insert_with(|| host.into());
        if tls.subject_alt_names.is_empty() {
            tls.subject_alt_names = self.entries.subject_alt_names(host, port, namespace);
        }
        tls
    }

    pub(super) fn find_limits(
        &self,
        host: &str,
        port: u16,
        picked: Option<&ExternalTarget>,
    ) -> Option<Box<(String, TrafficPolicy)>> {
        self.entries.find(host, port)?;
        let subset = picked.and_then(|it| it.subset.as_deref());
        let policy = find_policy(self.find_destination_rules(host).next()?, port, subset)?;
        let key = || format!("{host}:{port}/{}", subset.unwrap_or_default());
        policy.has_limits().then(|| Box::new((key(), policy)))
    }

    /// Whether a rule with TLS names exactly this host.
    #[doc(hidden)]
    #[must_use]
    pub fn has_tls_rule(&self, host: &str) -> bool {
        let parsed = self.destination_rules.get(&canonicalize_host(host));
        parsed
            .and_then(|it| it.rule.destination_rule())
            .is_some_and(DestinationRuleSpec::has_tls)
    }

    /// Keeps the endpoints of the picked subset. None is left if it is undefined, since it may have been what sets TLS, or
    /// if a gateway connects and would choose otherwise.
    pub(super) fn narrow_route(
        &self,
        route: &mut ExternalRoute,
        host: &str,
        entry: Option<&ServiceEntrySpec>,
        picked: &ExternalTarget,
    ) {
        let all = Labels::default();
        let labels = picked
            .subset
            .as_deref()
            .map_or(Some(&all), |name| self.find_subset_labels(host, name));
        let listed = entry.into_iter().flat_map(|entry| &entry.endpoints);
        let is_member = Vec::from_iter(listed.map(|it| labels.is_some_and(|labels| it.labels.has_all(labels))));
        let is_narrowed = is_member.contains(&false);
        let has_other_tls =
            || self.tls_origination(host, route.port, Some(picked)) != self.tls_origination(host, route.port, None);
        if labels.is_none() || route.gateway.is_some() && (is_narrowed || has_other_tls()) {
            route.endpoints.clear();
        } else if is_narrowed {
            let all = std::iter::zip(route.endpoints.drain(..), route.weights.drain(..)).zip(is_member);
            (route.endpoints, route.weights) = all.filter_map(|(it, is_member)| is_member.then_some(it)).unzip();
        }
    }

    fn find_subset_labels(&self, host: &str, name: &str) -> Option<&Labels> {
        let rules = self
            .find_destination_rules(host)
            .filter_map(|parsed| parsed.rule.destination_rule());
        rules
            .flat_map(|rule| &rule.subsets)
            .find(|it| *it.name == *name)
            .map(|it| &it.labels)
    }
}

pub(super) fn find_tls_settings(
    destination_rule: &ParsedObject,
    port: u16,
    subset: Option<&str>,
) -> Option<ClientTlsSettings> {
    find_policy(destination_rule, port, subset)?.tls
}

fn find_policy(destination_rule: &ParsedObject, port: u16, subset: Option<&str>) -> Option<TrafficPolicy> {
    let rule = destination_rule.rule.destination_rule()?;
    let policy = rule.policies.merge_over(&TrafficPolicy::default(), port);
    match rule.subsets.iter().find(|known| Some(&*known.name) == subset) {
        Some(subset) => Some(subset.policies.merge_over(&policy, port)),
        None => Some(policy),
    }
}
