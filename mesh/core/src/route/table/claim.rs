//! Decides which route objects apply when several target the same service port. Used to build route tables, and by
//! `isthmus apply` and `lint` to warn about shadowed objects. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use super::delegate::{is_only_delegate, merge_delegates};
use crate::{
    model::{Namespace, ObjectId, Protocol, ServiceName},
    route::{
        ClientAttributes, RouteTarget,
        policy::precedence::{find_effective_objects, keep_effective_region},
    },
    rules::{FieldFinding, MatchScope, ParsedObject, RouteMergeMode, RouteParent, RouteSet, Spec},
    view::{ServiceEntry, View},
};

const GRPC_ROUTE: &str = "GRPCRoute";

#[cfg(test)]
thread_local! {
    /// Test counter: how many times this thread checked whether a route object applies to a client.
    pub(crate) static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns the route objects that apply to a client, oldest first. As in Istio, a VirtualService without a rule for
/// this client and port is passed over.
pub(crate) fn find_effective_routes<'a>(
    view: &'a View,
    entry: &'a ServiceEntry,
    target: &RouteTarget,
    client: &ClientAttributes,
) -> Vec<(&'a ParsedObject, &'a RouteSet)> {
    let RouteTarget { port, protocol, .. } = *target;
    let mut found = find_routes_for_host(view, entry, target, client);
    found.retain(|(parsed, routes)| {
        let scopes = list_scopes(view, parsed, routes, protocol);
        scopes.iter().any(|scope| client.matches_scope(scope, port))
    });
    keep_winners(found, client)
}

/// Returns the distinct clients and ports that an object has rules for.
fn list_scopes(view: &View, parsed: &ParsedObject, routes: &RouteSet, protocol: Protocol) -> Vec<MatchScope> {
    if routes.style == RouteMergeMode::Merged || routes.rules.is_empty() {
        return vec![MatchScope::default()];
    }
    let rules = merge_delegates(view, &parsed.object.id, routes).rules;
    let (mut scopes, mut seen) = (Vec::new(), HashSet::new());
    for rule in rules.iter().filter(|rule| rule.traffic.applies_to(protocol)) {
        let own = rule.matches.iter().map(|test| &test.scope);
        if rule.matches.is_empty() || own.clone().any(|scope| *scope == MatchScope::default()) {
            return vec![MatchScope::default()];
        }
        scopes.extend(own.filter(|scope| seen.insert(*scope)).cloned());
    }
    scopes
}

/// Returns the route objects that a client can see and that name the service, oldest first, or else the best one with
/// a wildcard host.
pub(crate) fn find_routes_for_host<'a>(
    view: &'a View,
    entry: &'a ServiceEntry,
    target: &RouteTarget,
    client: &ClientAttributes,
) -> Vec<(&'a ParsedObject, &'a RouteSet)> {
    let (service, port, protocol) = (&target.service, target.port, target.protocol);
    let is_clients = |parsed: &ParsedObject| client.namespace.as_ref() == Some(parsed.object.id.namespace());
    let is_visible = |parsed: &ParsedObject, routes: &RouteSet| {
        // Objects in other namespaces cannot affect this client.
        (is_clients(parsed) || parsed.object.id.namespace() == service.namespace())
            && client.is_in_namespaces(routes.clients.as_ref())
            && routes.applies_to(protocol)
    };
    let is_for = |parsed: &ParsedObject, routes: &RouteSet| {
        #[cfg(test)]
        VISITS.set(VISITS.get() + 1);
        let mut parents = routes.parents.iter();
        is_visible(parsed, routes)
            && parents.any(|parent| targets_service(parent, service) && parent.port.is_none_or(|named| named == port))
            && !is_only_delegate(view, &parsed.object.id, routes)
    };
    let mut found = find_effective_objects(entry, view.region(), written_routes, is_for);
    if found.is_empty() {
        let of_client = client.namespace.iter().filter(|own| *own != service.namespace());
        let objects = of_client.chain([service.namespace()]);
        let objects = objects.flat_map(|namespace| view.indirect_routes.get(namespace));
        let objects = objects.filter_map(|parsed| Some((parsed, written_routes(&parsed.rule)?)));
        let distance = |routes: &RouteSet| {
            routes
                .wildcard_hosts()
                .filter_map(|it| it.wildcard_distance(service))
                .min()
        };
        let objects = objects.filter(|(parsed, routes)| distance(routes).is_some() && is_visible(parsed, routes));
        found = keep_effective_region(objects.collect(), entry, view.region());
        let nearest = found.iter().filter_map(|(_, routes)| distance(routes)).min();
        found.retain(|(_, routes)| distance(routes) == nearest);
        found = keep_winners(found, client);
    }
    found
}

/// Objects in the client's namespace override those in the service's, and VirtualServices whose `exportTo` names the
/// client's namespace override objects for all. Otherwise the oldest wins: a VirtualService applies alone, while
/// Gateway API routes of the same kind are merged.
fn keep_winners<'a>(
    mut found: Vec<(&'a ParsedObject, &'a RouteSet)>,
    client: &ClientAttributes,
) -> Vec<(&'a ParsedObject, &'a RouteSet)> {
    let is_clients = |parsed: &ParsedObject| client.namespace.as_ref() == Some(parsed.object.id.namespace());
    if found.iter().any(|(parsed, _)| is_clients(parsed)) {
        found.retain(|(parsed, _)| is_clients(parsed));
    }
    if found.iter().any(|(_, routes)| routes.names_clients()) {
        found.retain(|(_, routes)| routes.names_clients());
    }
    let Some((_, first)) = found.first() else {
        return found;
    };
    if first.style == RouteMergeMode::Whole {
        found.truncate(1);
        return found;
    }
    found.retain(|(_, routes)| routes.style == RouteMergeMode::Merged);
    let is_grpc = |parsed: &ParsedObject| parsed.object.id.kind() == GRPC_ROUTE;
    if found.iter().any(|(parsed, _)| is_grpc(parsed)) {
        found.retain(|(parsed, _)| is_grpc(parsed));
    }
    found
}

/// Returns the routes that a user wrote. Those of a rollout do not compete with them.
fn written_routes(rule: &Spec) -> Option<&RouteSet> {
    match rule {
        Spec::Routes(routes) => Some(routes),
        _ => None,
    }
}

fn targets_service(parent: &RouteParent, service: &ServiceName) -> bool {
    parent.host.service() == Some(service)
}

/// Returns warnings if a local object's routes are shadowed on one or all ports.
#[must_use]
pub fn find_route_conflicts(view: &View, parsed: &ParsedObject) -> Vec<FieldFinding> {
    RouteConflictFinder::new(view).find(parsed)
}

/// A placeholder port number for every port that no route object names explicitly.
pub(crate) const ANY_PORT: u16 = 0;

/// Finds route conflicts for many configuration objects of one catalog view. Results are cached per service, so the
/// cost is linear in the number of objects.
pub(crate) struct RouteConflictFinder<'a> {
    view: &'a View,
    services: HashMap<ServiceName, ServiceRoutes>,
}

/// The route objects that target one service.
#[derive(Default)]
struct ServiceRoutes {
    by_namespace: BTreeMap<Namespace, ServiceEntry>,
    /// The ports on which a route object that covers all ports may be shadowed by another.
    ports: BTreeSet<u16>,
    /// Cached results of [`find_effective_routes`], by port, whether it is HTTP, and client.
    winners: HashMap<(u16, bool, ClientAttributes), WinningRoutes>,
}

/// The route objects that take effect for a client.
struct WinningRoutes {
    oldest: Option<ObjectId>,
    all: BTreeSet<ObjectId>,
}

impl<'a> RouteConflictFinder<'a> {
    pub(crate) fn new(view: &'a View) -> Self {
        let services = HashMap::new();
        Self { view, services }
    }

    /// Returns warnings if a local object's routes are shadowed by another object's.
    pub(crate) fn find(&mut self, parsed: &ParsedObject) -> Vec<FieldFinding> {
        let routes = written_routes(&parsed.rule);
        let Some(routes) = routes.filter(|routes| !is_only_delegate(self.view, &parsed.object.id, routes)) else {
            return Vec::new();
        };
        let conflict = |parent| self.conflict_on_parent(parsed, routes, parent);
        routes.parents.iter().filter_map(conflict).collect()
    }

    fn conflict_on_parent(
        &mut self,
        parsed: &ParsedObject,
        routes: &RouteSet,
        parent: &RouteParent,
    ) -> Option<FieldFinding> {
        let (view, service) = (self.view, parent.host.service()?);
        let entry = view.entry_of(service)?;
        let known = self.services.entry(service.clone());
        let known = known.or_insert_with(|| ServiceRoutes::new(view, entry, service));
        let ports = parent.port.map_or_else(|| known.ports.clone(), |port| [port].into());
        let protocols = [Protocol::Http, Protocol::Tcp].into_iter();
        let mut protocols = protocols.filter(|protocol| routes.applies_to(*protocol));
        let (port, protocol, winner) = protocols.find_map(|protocol| {
            let scopes = list_scopes(view, parsed, routes, protocol);
            ports.iter().find_map(|&port| {
                // The object is shadowed on a port if it is for all the clients that it has rules for.
                let mut winner = None;
                for scope in &scopes {
                    let client = build_sample_client(parsed, routes, service, scope);
                    if client.matches_scope(scope, port) {
                        let target = RouteTarget::new(service.clone(), port, protocol);
                        let winners = known.winning_routes(view, entry, &target, &client);
                        let is_shadowed = !winners.all.contains(&parsed.object.id);
                        winner = Some(winners.oldest.clone().filter(|_| is_shadowed)?);
                    }
                }
                Some((port, protocol, winner?))
            })
        })?;
        let port = match port {
            ANY_PORT => String::new(),
            _ => format!(" port {port}"),
        };
        let what = if protocol.is_http() { "" } else { "connections to " };
        let path = match routes.style {
            RouteMergeMode::Whole => "spec.hosts",
            RouteMergeMode::Merged => "spec.parentRefs",
        };
        let text = format!(
            "has no effect on {what}{service}{port}: its clients use {winner}; put the rules there, or delete it"
        );
        Some(FieldFinding::warning(path, text))
    }
}

impl ServiceRoutes {
    fn new(view: &View, entry: &ServiceEntry, service: &ServiceName) -> Self {
        let mut known = Self::default();
        known.ports.insert(ANY_PORT);
        for (id, parsed) in &entry.rulings {
            let Some(routes) = written_routes(&parsed.rule) else {
                continue;
            };
            let parents = routes.parents.iter().filter(|parent| targets_service(parent, service));
            known.ports.extend(parents.filter_map(|parent| parent.port));
            for protocol in [Protocol::Http, Protocol::Tcp] {
                let scopes = list_scopes(view, parsed, routes, protocol);
                known.ports.extend(scopes.iter().filter_map(|scope| scope.port));
            }
            let group = known.by_namespace.entry(id.namespace().clone()).or_default();
            group.rulings.insert(id.clone(), Arc::clone(parsed));
        }
        known
    }

    fn winning_routes(
        &mut self,
        view: &View,
        entry: &ServiceEntry,
        target: &RouteTarget,
        client: &ClientAttributes,
    ) -> &WinningRoutes {
        let (service, port, protocol) = (&target.service, target.port, target.protocol);
        let by_namespace = &self.by_namespace;
        let cached = self.winners.entry((port, protocol.is_http(), client.clone()));
        cached.or_insert_with(|| {
            // Only route objects in the client's or the service's namespace can apply to the client.
            let namespaces = client.namespace.iter().chain([service.namespace()]);
            let groups = namespaces.filter_map(|namespace| by_namespace.get(namespace));
            let relevant = ServiceEntry {
                rulings: groups.flat_map(|group| group.rulings.clone()).collect(),
                ..entry.clone()
            };
            let found = find_effective_routes(view, &relevant, target, client);
            let ids = found.iter().map(|(parsed, _)| parsed.object.id.clone());
            WinningRoutes {
                oldest: ids.clone().next(),
                all: ids.collect(),
            }
        })
    }
}

/// Returns a sample client that the object's rules for `scope` would apply to if no other object competed with it.
fn build_sample_client(
    parsed: &ParsedObject,
    routes: &RouteSet,
    service: &ServiceName,
    scope: &MatchScope,
) -> ClientAttributes {
    let foreign = Some(parsed.object.id.namespace()).filter(|own| *own != service.namespace());
    let namespace = foreign.or(scope.namespace.as_ref());
    let namespace = namespace.or_else(|| routes.clients.as_ref()?.first());
    ClientAttributes {
        labels: scope.labels.clone(),
        ..ClientAttributes::in_namespace(namespace)
    }
}
