//! Checks how route objects work together: delegates, wildcard hosts and rollouts. Deterministic, no I/O.

use std::collections::BTreeSet;

use crate::{
    model::{ObjectId, Protocol, ServiceName},
    route::{
        ClientAttributes, RouteTarget,
        table::{
            canary::unpinned_service,
            claim::{ANY_PORT, find_effective_routes},
            delegate::{find_roots, is_only_delegate, merge_delegates},
        },
    },
    rules::{FieldFinding, ParsedObject, RouteSet, RuleHost, Spec, TrafficKind},
    view::View,
};

/// Warns about each rule whose delegate is unusable or conflicts with it.
pub(super) fn check_delegates(view: &View, id: &ObjectId, routes: &RouteSet) -> Vec<FieldFinding> {
    let skipped = merge_delegates(view, id, routes).skipped.into_iter();
    let warnings = skipped.map(|it| FieldFinding::warning(&format!("spec.http[{}].delegate", it.at), it.reason));
    warnings.collect()
}

/// Reports where a VirtualService without hosts applies, unless it is simply a delegate.
pub(super) fn check_without_hosts(view: &View, parsed: &ParsedObject, routes: &RouteSet) -> Vec<FieldFinding> {
    if !routes.is_delegate {
        return Vec::new();
    }
    let (id, roots) = (&parsed.object.id, find_roots(view, parsed));
    let inferred = routes.parents.first().filter(|_| !is_only_delegate(view, id, routes));
    let text = match (inferred.map(|parent| &parent.host), roots.first()) {
        (None, Some(_)) => None,
        (None, None) => Some(
            "is missing, and no VirtualService delegates to these rules; name the services that they apply to, or \
             delegate to them"
                .to_owned(),
        ),
        (Some(host), None) => Some(format!("is missing; the rules apply to {host}, their only destination")),
        (Some(host), Some(root)) => Some(format!(
            "is missing; the rules also apply to {host}, their only destination; to use them only as a delegate, name \
             {} in exportTo",
            root.object.id.namespace()
        )),
    };
    let mut findings = Vec::from_iter(text.map(|text| FieldFinding::warning("spec.hosts", text)));
    // The author of a delegate learns of a conflict too, not only the author of the delegating rule.
    let own = format!("{id}, ");
    for (root, routes) in roots
        .iter()
        .filter_map(|root| Some((&root.object.id, root.rule.routes()?)))
    {
        let skipped = merge_delegates(view, root, routes).skipped.into_iter();
        let conflicts = skipped.filter(|skipped| skipped.reason.starts_with(&own));
        findings.extend(conflicts.map(|it| FieldFinding::warning("spec.http", format!("in {root}, {}", it.reason))));
    }
    findings
}

/// Warns if an older VirtualService of the same namespace has the same wildcard host for the same traffic.
pub(super) fn check_wildcard_hosts(view: &View, parsed: &ParsedObject, routes: &RouteSet) -> Vec<FieldFinding> {
    let id = &parsed.object.id;
    let shadows = |other: &ParsedObject, host: &RuleHost| {
        let Some(theirs) = other.rule.routes() else {
            return false;
        };
        let mut protocols = [Protocol::Http, Protocol::Tcp].into_iter();
        other.object.id.region() == id.region()
            && other.creation_order() < parsed.creation_order()
            && theirs.parents.iter().any(|parent| parent.host == *host)
            && theirs.clients == routes.clients
            && protocols.any(|protocol| routes.applies_to(protocol) && theirs.applies_to(protocol))
    };
    let warnings = routes.wildcard_hosts().filter_map(|host| {
        let older = view.indirect_routes.get(id.namespace());
        let older = older.filter(|other| shadows(other, host));
        let winner = &older.min_by_key(|other| other.creation_order())?.object.id;
        let text = format!("has no effect on {host}: its clients use {winner}; put the rules there, or delete it");
        Some(FieldFinding::warning("spec.hosts", text))
    });
    warnings.collect()
}

/// Returns the route object that keeps a rollout of the service from getting any traffic, because on all HTTP ports it
/// sends the service's requests only to subsets or to other services.
pub(super) fn find_rollout_bypass<'a>(view: &'a View, service: &ServiceName) -> Option<&'a ObjectId> {
    let entry = view.entry_of(service)?;
    let ports = match &entry.service {
        Some(known) => Vec::from_iter(
            known
                .ports
                .iter()
                .filter(|it| it.protocol.is_http())
                .map(|it| it.number),
        ),
        None => vec![ANY_PORT],
    };
    let mut bypass = None;
    for port in ports {
        let target = RouteTarget::new(service.clone(), port, Protocol::Http);
        let found = find_effective_routes(view, entry, &target, &ClientAttributes::default());
        for (parsed, routes) in &found {
            let rules = merge_delegates(view, &parsed.object.id, routes).rules;
            let rules = rules.iter().filter(|rule| rule.traffic == TrafficKind::Http);
            let mut backends = rules.flat_map(|rule| rule.action.backends());
            if backends.any(|backend| unpinned_service(backend) == Some(service)) {
                return None;
            }
        }
        let (oldest, _) = found.into_iter().next()?;
        bypass = Some(&oldest.object.id);
    }
    bypass
}

pub(super) fn describe_rollout_bypass(router: &ObjectId, service: &ServiceName) -> String {
    format!(
        "{router} sends no request to {service} without a subset, so its rollout has no traffic to split; remove the \
         subset from a destination"
    )
}

/// Finds another Rollout of the service in the same region. A service can have only one.
#[must_use]
pub fn find_competing_router<'a>(view: &'a View, service: &ServiceName, own: &ObjectId) -> Option<&'a ObjectId> {
    let objects = view.entry_of(service)?.rulings.values();
    let rollouts = objects.filter(|parsed| matches!(parsed.rule, Spec::Rollout(_)));
    let mut ids = rollouts.map(|parsed| &parsed.object.id);
    ids.find(|id| id.region() == own.region() && *id != own)
}

pub(super) fn describe_competing_rollout(rival: &ObjectId, service: &ServiceName) -> String {
    format!("{rival} routes requests to {service} already, and a service can have one rollout; delete one of the two")
}

/// Explains why the Rollout `own` cannot start, if other objects prevent it.
#[must_use]
pub fn explain_blocked_rollout(view: &View, service: &ServiceName, own: &ObjectId) -> Option<String> {
    let rival = find_competing_router(view, service, own).map(|rival| describe_competing_rollout(rival, service));
    rival.or_else(|| find_rollout_bypass(view, service).map(|router| describe_rollout_bypass(router, service)))
}

/// Returns the services whose routes an object can change without naming them: those that its wildcard hosts match,
/// and those of the objects that delegate to it.
#[must_use]
pub fn find_indirectly_routed_services<'a>(view: &'a View, parsed: &'a ParsedObject) -> BTreeSet<&'a ServiceName> {
    let mut services = BTreeSet::new();
    for object in find_roots(view, parsed).into_iter().chain([parsed]) {
        let Spec::Routes(routes) = &object.rule else { continue };
        services.extend(object.rule.services());
        for host in routes.wildcard_hosts() {
            let names = view.services().map(|(name, _)| name);
            services.extend(names.filter(|name| host.wildcard_distance(name).is_some()));
        }
    }
    services
}
