//! Decides which sidecars need an object. With only those, a sidecar must decide as it would with all objects, so an object
//! whose reach is in doubt goes to all. Deterministic, no I/O.

use std::collections::BTreeSet;

use crate::{
    model::{Namespace, ServiceName},
    rules::{
        DestinationRuleSpec, ParsedObject, RouteMatch, RouteSet, RuleHost, Spec, TrafficKind, access::is_root_namespace,
    },
    view::summary::RuleFact,
};

/// A group of sidecars that need the same resources.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recipients {
    All,
    /// Those whose workload is in this namespace.
    In(Namespace),
    /// Those that have loaded this service.
    CallersOf(ServiceName),
    /// Those that have loaded any service of this namespace.
    CallersInto(Namespace),
}

impl Recipients {
    /// The groups of a sidecar in `namespace` that has loaded `services`.
    #[must_use]
    pub fn of_sidecar(namespace: &Namespace, services: &BTreeSet<ServiceName>) -> BTreeSet<Self> {
        let callers = |service: &ServiceName| {
            [
                Self::CallersOf(service.clone()),
                Self::CallersInto(service.namespace().clone()),
            ]
        };
        services
            .iter()
            .flat_map(callers)
            .chain([Self::All, Self::In(namespace.clone())])
            .collect()
    }
}

/// Who gets one object.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RuleDelivery {
    pub recipients: Vec<Recipients>,
    /// The recipients also need the rules of these services, to find the rule that wins and to resolve subsets.
    pub services: Vec<ServiceName>,
    /// What the other sidecars learn instead.
    pub fact: Option<RuleFact>,
}

impl RuleDelivery {
    /// `has_cluster_ips`: sidecars may apply this object to a service that they have not loaded, by calling its cluster IP.
    #[must_use]
    pub fn plan(parsed: &ParsedObject, has_cluster_ips: bool) -> Self {
        let mut delivery = Self {
            recipients: find_recipients(parsed),
            ..Self::default()
        };
        if parsed.rule.is_routing_rule() && !delivery.recipients.is_empty() {
            let rules = parsed.rule.routes().into_iter().flat_map(|routes| &routes.rules);
            let destinations = rules
                .flat_map(|rule| rule.destination_hosts())
                .filter_map(RuleHost::service);
            let services: BTreeSet<_> = destinations.chain(parsed.rule.services()).collect();
            delivery.services = services.into_iter().cloned().collect();
        }
        match &parsed.rule {
            Spec::Failover(policy) => delivery
                .services
                .extend(policy.fallback.iter().filter_map(|to| to.host.service()).cloned()),
            // The rules for `example.shop` in the namespace `shop` are filed under a service.
            Spec::Outside(entry) => delivery
                .services
                .extend(entry.hosts.iter().filter_map(|it| ServiceName::parse(it).ok())),
            _ => {}
        }
        match (&parsed.rule, delivery.recipients.first().cloned()) {
            (Spec::Tokens(tokens), Some(Recipients::In(_))) => {
                delivery.fact = Some(RuleFact::Tokens(tokens.selector.clone()))
            }
            (rule, Some(Recipients::In(_))) => delivery.fact = rule.inbound_selector().cloned().map(RuleFact::Policy),
            (_, Some(Recipients::CallersOf(service))) if has_cluster_ips => {
                delivery.recipients.push(Recipients::In(service.namespace().clone()));
                match summarize(&parsed.rule, &service) {
                    Ok(fact) => delivery.fact = fact,
                    Err(NeededInFull) => delivery.recipients = vec![Recipients::All],
                }
            }
            _ => {}
        }
        delivery
    }

    /// No sidecar loads a service that is not registered, so routes that serve its name go to all.
    pub fn cover_unregistered_hosts(&mut self, parsed: &ParsedObject, is_registered: impl Fn(&ServiceName) -> bool) {
        let mut hosts = parsed.rule.routes().into_iter().flat_map(RouteSet::redirected_services);
        if !hosts.all(is_registered) && !self.recipients.contains(&Recipients::All) {
            self.recipients.push(Recipients::All);
        }
    }
}

fn find_recipients(parsed: &ParsedObject) -> Vec<Recipients> {
    let (id, all) = (&parsed.object.id, vec![Recipients::All]);
    let namespace = id.namespace();
    // A host in another namespace may also be an external one, such as `example.com`, which any client can call.
    let callers_of = |host: &RuleHost| match host.service() {
        Some(service) if service.namespace() == namespace => Some(Recipients::CallersOf(service.clone())),
        _ => None,
    };
    match &parsed.rule {
        _ if parsed.unreadable().is_some() => all,
        Spec::Rollout(_)
        | Spec::Order(_)
        | Spec::Objective(_)
        | Spec::DrillSchedule(_)
        | Spec::Expiry(_)
        | Spec::WorkloadEntry(_)
        | Spec::Gateway(_)
        | Spec::IstioGateway(_)
        | Spec::ListenerSet(_)
        | Spec::ReferenceGrant(_)
        | Spec::BackendTls(_)
        | Spec::InferencePool(_)
        | Spec::CaCertificates(_)
        | Spec::NamespaceLabels(_) => Vec::new(),
        Spec::Routes(routes) if routes.is_indirect() || !routes.entry_parents.is_empty() => all,
        Spec::Routes(routes) => {
            let callers: Option<_> = routes.parents.iter().map(|parent| callers_of(&parent.host)).collect();
            callers.unwrap_or(all)
        }
        _ if is_root_namespace(namespace) => all,
        rule if !rule.policy_targets().is_empty() && rule.target_services().is_empty() => Vec::new(),
        // TLS is for external hosts, which no sidecar loads.
        Spec::Destinations(rule) if rule.has_tls() => all,
        Spec::Destinations(rule) => callers_of(&rule.host).map_or(all, |callers| vec![callers]),
        Spec::Split(split) => vec![Recipients::CallersOf(split.progress.service.clone())],
        Spec::Failover(policy) if policy.excludes(id.region(), id.region()) => all,
        Spec::Failover(policy) => match &policy.service {
            Some(service) => vec![Recipients::CallersOf(service.clone())],
            // Exclusions also hold where a route leads, and a sidecar may have the route without any of these services.
            None if policy.has_exclusions() => all,
            None => vec![Recipients::CallersInto(namespace.clone())],
        },
        Spec::Outside(entry) => match &entry.clients {
            Some(clients) => clients.iter().cloned().map(Recipients::In).collect(),
            None => all,
        },
        // Not by selector: a workload's labels can change at any time, and its new policies must be there already.
        Spec::Policy(_)
        | Spec::Tokens(_)
        | Spec::Provider(_)
        | Spec::Limits(_)
        | Spec::Filter(_)
        | Spec::Priorities(_)
        | Spec::Telemetry(_)
        | Spec::Egress(_)
        | Spec::Sidecar(_)
        | Spec::Exported(_) => vec![Recipients::In(namespace.clone())],
        Spec::PeerMode(_)
        | Spec::Selector(_)
        | Spec::SameMesh(_)
        | Spec::Domains(_)
        | Spec::DrillEffect(_)
        | Spec::Record(_)
        | Spec::Elsewhere
        | Spec::Nothing => all,
    }
}

/// No [`RuleFact`] can stand in for the rule in a call to a cluster IP.
struct NeededInFull;

fn summarize(rule: &Spec, service: &ServiceName) -> Result<Option<RuleFact>, NeededInFull> {
    match (rule.routes(), rule.destination_rule()) {
        (Some(routes), _) if !routes.parents.is_empty() => summarize_routes(routes, service).map(Some),
        (_, Some(rule)) => summarize_tls(rule, service),
        _ => Ok(None),
    }
}

fn summarize_tls(rule: &DestinationRuleSpec, service: &ServiceName) -> Result<Option<RuleFact>, NeededInFull> {
    let is_for_all = rule.clients.is_none() && rule.workloads.is_empty();
    match Vec::from_iter(&rule.policies.istio_mutual)[..] {
        [] => Ok(None),
        [(None, true)] if is_for_all => Ok(Some(RuleFact::MutualTls(service.name().into()))),
        _ => Err(NeededInFull),
    }
}

fn summarize_routes(routes: &RouteSet, service: &ServiceName) -> Result<RuleFact, NeededInFull> {
    let ([parent], None) = (&routes.parents[..], &routes.clients) else {
        return Err(NeededInFull);
    };
    let rules = || routes.rules.iter();
    let backends = || rules().flat_map(|rule| rule.action.backends());
    let matches_all = rules().any(|rule| rule.matches.is_empty() || rule.matches.contains(&RouteMatch::default()));
    let forwards_http = rules().all(|rule| rule.traffic == TrafficKind::Http && rule.action.total_weight() > 0.0);
    if !(matches_all && forwards_http && backends().all(|backend| backend.to.host == parent.host)) {
        return Err(NeededInFull);
    }
    if parent.port.is_none() && backends().all(|backend| backend.to.subset.is_some()) {
        return Ok(RuleFact::SubsetRoutes(service.name().into()));
    }
    let ports: BTreeSet<_> = backends()
        .filter_map(|it| it.to.port)
        .filter(|port| Some(*port) != parent.port)
        .collect();
    match rules().all(|rule| rule.is_plain()) && ports.len() <= usize::from(parent.port.is_none()) {
        true => Ok(RuleFact::PlainRoutes(service.name().into(), ports.first().copied())),
        false => Err(NeededInFull),
    }
}
