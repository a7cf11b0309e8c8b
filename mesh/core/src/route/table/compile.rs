//! Compiles the entries of a route table: selects the route objects, merges their delegates, orders the rules, applies
//! rollouts and resolves the destinations. Deterministic, no I/O.

use std::sync::Arc;

use super::{
    RouteEntry, RouteTable,
    canary::{find_active_rollout, split_rule},
    claim::{find_effective_routes, find_routes_for_host},
    delegate::{MergedRules, merge_delegates},
    find_target, has_undefined_subset,
};
use crate::{
    model::{ObjectId, RegionId, ServiceName},
    route::{ClientAttributes, ExternalResolver, FailoverPolicies, RouteTarget},
    rules::{IpRange, RouteAction, RouteBackend, RouteDestination, RouteMatch, RouteMergeMode, RouteRule, RouteSet},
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

impl TableCompiler<'_> {
    pub(super) fn compile(&self, entry: &ServiceEntry) -> RouteTable {
        let Self { view, target, client } = *self;
        let found = find_effective_routes(view, entry, target, client);
        let mut found: Vec<_> = found.into_iter().map(|(it, routes)| (&it.object.id, routes)).collect();
        let (mut selected, mut skipped) = (Vec::new(), Vec::new());
        if found.is_empty() && target.protocol.is_http() {
            // An object may have been passed over because its delegates are skipped.
            for (parsed, routes) in find_routes_for_host(view, entry, target, client) {
                let id = &parsed.object.id;
                skipped.extend(describe_skipped(id, routes, &merge_delegates(view, id, routes)));
            }
            found.extend(find_active_rollout(entry, view.region()).map(|(id, split)| (id, &split.routes)));
        }
        let Some(style) = found.first().map(|(_, routes)| routes.style) else {
            return RouteTable {
                skipped: skipped.into(),
                ..RouteTable::default()
            };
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
        let entries: Box<[_]> = selected.into_iter().flat_map(|rule| self.build_entries(rule)).collect();
        // Unmatched HTTP requests are rejected. TCP connections without an applicable rule are routed as if there were
        // no rules.
        let is_free = entries.is_empty() && !target.protocol.is_http();
        let has_exclusions = FailoverPolicies::for_service(view, &target.service).has_exclusions();
        RouteTable {
            entries: (!is_free).then_some(entries),
            restricted: has_exclusions.then(|| target.service.clone()),
            skipped: skipped.into(),
        }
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

    fn build_entries(&self, (id, rule, matches): SelectedRule<'_>) -> Vec<RouteEntry> {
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
        let external = ExternalResolver {
            policies: FailoverPolicies::for_service(self.view, &self.target.service),
            ..ExternalResolver::new(self.view, id, self.client, Some(self.target.port))
        };
        let resolve = |to: &_| self.resolve_destination(to, id.region());
        let is_undefined = |backend: &RouteBackend| has_undefined_subset(self.view, backend, self.client);
        let build = |(rule, matches): (Arc<RouteRule>, _)| RouteEntry {
            undefined_subset_at: rule.action.backends().iter().position(is_undefined),
            ..RouteEntry::new(id, rule, matches, resolve, |to| external.resolve(to).ok())
        };
        split_rule(&rule, matches, find_rollout)
            .into_iter()
            .map(build)
            .collect()
    }

    /// Resolves a rule's destination. A peer region's rule may redirect to another service only if that region defines
    /// it, and only to that region's endpoints. Otherwise the peer could use local clients to reach services that it
    /// may not call.
    fn resolve_destination(&self, to: &RouteDestination, owner: &RegionId) -> Option<RouteTarget> {
        let (view, request) = (self.view, self.target);
        let (service, _) = view.service(to.host.service()?)?;
        let is_foreign = Some(owner) != view.region();
        if is_foreign && !service.origins.contains(owner) {
            return None;
        }
        let is_pinned = is_foreign && service.name != request.service;
        // The client named its port for the requested service, so on another one it must not select a peer's port.
        let keeps_port = service.name == request.service || !service.peer_ports.contains(&request.port);
        let same_port = service.port(request.port).filter(|_| keeps_port);
        let target = find_target(view, to, same_port.map(|port| port.number), self.client)?;
        let has_exclusions = FailoverPolicies::for_service(view, &request.service).has_exclusions();
        Some(RouteTarget {
            region: is_pinned.then_some(owner).or(request.region.as_ref()).cloned(),
            routed_from: (has_exclusions && service.name != request.service).then(|| request.service.clone()),
            ..target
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
    let own = view.selectors_of(&service.name);
    let mut addresses = service.virtual_ips.iter().chain(own.flat_map(|it| &it.cluster_ips));
    addresses.any(|address| blocks.iter().any(|block| block.contains(*address)))
}
