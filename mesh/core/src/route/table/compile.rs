//! Compiles the entries of a route table: selects the route objects, merges their delegates, orders the rules, applies
//! rollouts and resolves the destinations. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    RouteEntry,
    canary::{find_active_rollout, split_rule},
    claim::{find_effective_routes, find_routes_for_host},
    delegate::{MergedRules, merge_delegates},
    has_undefined_subset,
};
use crate::{
    model::{ObjectId, RegionId, ServiceName},
    route::{ClientAttributes, FailoverPolicies, RouteTarget, find_subset, matcher},
    rules::{
        IpRange, PathPrefixFilter, RouteAction, RouteDestination, RouteMatch, RouteMergeMode, RouteRule, RouteSet, Spec,
    },
    view::{ServiceEntry, View},
};

/// Compiles the rules of one service port for one client.
pub(super) struct TableCompiler<'a> {
    pub(super) view: &'a View,
    pub(super) target: &'a RouteTarget,
    pub(super) client: &'a ClientAttributes,
}

/// A rule of an object, with the indexes of its matches that apply. No index matches everything.
type SelectedRule<'a> = (&'a ObjectId, Arc<RouteRule>, Box<[usize]>);
/// The entries of a table, or `None` if no object routes the target, and why delegated rules are not among them.
type CompiledEntries = (Option<Box<[RouteEntry]>>, Box<[String]>);

impl TableCompiler<'_> {
    pub(super) fn compile_entries(&self, entry: &ServiceEntry) -> CompiledEntries {
        let Self { view, target, client } = *self;
        let lookup = (&target.service, target.port, target.protocol);
        let found = find_effective_routes(view, entry, lookup, client);
        let mut found: Vec<_> = found.into_iter().map(|(it, routes)| (&it.object.id, routes)).collect();
        let (mut selected, mut skipped) = (Vec::new(), Vec::new());
        if found.is_empty() && target.protocol.is_http() {
            // An object may have been passed over because its delegates are skipped.
            for (parsed, routes) in find_routes_for_host(view, entry, lookup, client) {
                let id = &parsed.object.id;
                skipped.extend(describe_skipped(id, routes, &merge_delegates(view, id, routes)));
            }
            found.extend(find_active_rollout(entry, view.region()).map(|(id, split)| (id, &split.routes)));
        }
        let Some(style) = found.first().map(|(_, routes)| routes.style) else {
            return (None, skipped.into());
        };
        for (id, routes) in found {
            let merged = merge_delegates(view, id, routes);
            if target.protocol.is_http() {
                skipped.extend(describe_skipped(id, routes, &merged));
            }
            for rule in merged.rules {
                if rule.traffic.applies_to(target.protocol) {
                    let lists = self.select_matches(entry, &rule, style).into_iter();
                    selected.extend(lists.map(|matches| (id, Arc::clone(&rule), matches)));
                }
            }
        }
        if style == RouteMergeMode::Merged {
            let rank = |(_, rule, matches): &SelectedRule<'_>| match matches.first() {
                Some(at) => rule.matches[*at].specificity(),
                None => RouteMatch::default().specificity(),
            };
            // The sort is stable, so ties go to the older object and then the earlier rule.
            selected.sort_by_key(|rule| std::cmp::Reverse(rank(rule)));
        }
        let selected = selected.into_iter().flat_map(|rule| self.apply_rollouts(rule));
        let entries = selected.map(|rule| self.build_entry(rule)).collect();
        (Some(entries), skipped.into())
    }

    /// Returns the matches of each entry that a rule becomes. Merged routes are ordered match by match.
    fn select_matches(&self, entry: &ServiceEntry, rule: &RouteRule, style: RouteMergeMode) -> Vec<Box<[usize]>> {
        let is_in = |test: &RouteMatch| {
            self.client.matches_scope(&test.scope, self.target.port)
                && (test.scope.addresses.is_empty() || has_address_in_blocks(self.view, entry, &test.scope.addresses))
        };
        let matches: Box<[_]> = (0..rule.matches.len()).filter(|at| is_in(&rule.matches[*at])).collect();
        let changes_path = rule.rewrite.is_some() || matches!(rule.action, RouteAction::Redirect(_));
        match style {
            _ if rule.matches.is_empty() => vec![Box::default()],
            RouteMergeMode::Merged => matches.iter().map(|at| [*at].into()).collect(),
            RouteMergeMode::Whole if matches.is_empty() => Vec::new(),
            // A path change depends on which match selects the rule, so only the first can stand for all.
            RouteMergeMode::Whole
                if matches
                    .iter()
                    .take(if changes_path { 1 } else { usize::MAX })
                    .any(|at| rule.matches[*at].matches_everything()) =>
            {
                vec![Box::default()]
            }
            RouteMergeMode::Whole => vec![matches],
        }
    }

    fn apply_rollouts<'r>(&self, (id, rule, matches): SelectedRule<'r>) -> Vec<SelectedRule<'r>> {
        let find_rollout = |service: &ServiceName| {
            // A peer's rule reaches only that peer's endpoints of another service, so that peer's rollout applies.
            let is_requested = *service == self.target.service;
            let region = if is_requested {
                self.view.region()
            } else {
                Some(id.region())
            };
            find_active_rollout(self.view.entry_of(service)?, region)
        };
        let split = split_rule(&rule, &matches, find_rollout);
        if split.is_empty() {
            return vec![(id, rule, matches)];
        }
        let select_all = |rule: RouteRule| {
            let matches = (0..rule.matches.len()).collect();
            (id, Arc::new(rule), matches)
        };
        split.into_iter().map(select_all).collect()
    }

    fn build_entry(&self, (id, rule, matches): SelectedRule<'_>) -> RouteEntry {
        let resolve = |to: &RouteDestination| self.resolve_destination(to, id.region());
        let backends = rule.action.backends();
        let is_undefined = |backend| has_undefined_subset(self.view, backend, self.client);
        RouteEntry {
            name: format!("{id}, {}", rule.name).into(),
            stem: PathPrefixFilter::common(matches.iter().map(|at| rule.matches[*at].path_prefix())),
            matches,
            undefined_subset_at: backends.iter().position(is_undefined),
            targets: backends.iter().map(|backend| resolve(&backend.to)).collect(),
            mirrors: rule.mirrors.iter().map(|mirror| resolve(&mirror.to)).collect(),
            rule: Arc::clone(&rule),
        }
    }

    /// Resolves a rule's destination. A peer region's rule may redirect to another service only if that region defines
    /// it, and only to that region's endpoints. Otherwise the peer could use local clients to reach services that it
    /// may not call.
    fn resolve_destination(&self, to: &RouteDestination, owner: &RegionId) -> Option<RouteTarget> {
        let (view, request) = (self.view, self.target);
        let (service, entry) = view.service(to.host.service()?)?;
        let is_foreign = Some(owner) != view.region();
        if is_foreign && !service.origins.contains(owner) {
            return None;
        }
        let is_pinned = is_foreign && service.name != request.service;
        // The client named its port for the requested service, so on another one it must not select a peer's port.
        let keeps_port = service.name == request.service || !service.peer_ports.contains(&request.port);
        let same_port = service.port(request.port).filter(|_| keeps_port);
        let port = to.port.or(same_port.map(|port| port.number));
        let (port, protocol) = matcher::choose_port(service, port).ok()?;
        if let Some(name) = to.subset.as_deref() {
            find_subset(entry, view.region(), &service.name, self.client, name)?;
        }
        let has_exclusions = FailoverPolicies::for_service(view, &request.service).has_exclusions();
        Some(RouteTarget {
            service: service.name.clone(),
            port,
            protocol,
            region: is_pinned.then_some(owner).or(request.region.as_ref()).cloned(),
            subset: to.subset.as_deref().map(Into::into),
            routed_from: (has_exclusions && service.name != request.service).then(|| request.service.clone()),
        })
    }
}

fn describe_skipped(id: &ObjectId, routes: &RouteSet, merged: &MergedRules) -> Vec<String> {
    let notes = merged.skipped.iter();
    Vec::from_iter(notes.map(|it| format!("{id}, {}: {}", routes.rules[it.at].name, it.reason)))
}

/// Whether one of the service's virtual or cluster IPs is in these CIDR blocks.
fn has_address_in_blocks(view: &View, entry: &ServiceEntry, blocks: &[IpRange]) -> bool {
    let Some(service) = &entry.service else { return false };
    let selected = view.objects().filter_map(|parsed| match &parsed.rule {
        Spec::Selector(selector) if selector.service == service.name => Some(&selector.cluster_ips),
        _ => None,
    });
    let mut addresses = service.virtual_ips.iter().chain(selected.flatten());
    addresses.any(|address| blocks.iter().any(|block| block.contains(*address)))
}
