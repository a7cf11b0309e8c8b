//! Compiles the rules of one route object for the listeners that it attaches to. Deterministic, no I/O.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use super::{
    attach::attach_route,
    frontend::{AttachPoint, Frontend, GatewaySelector},
    hostname::table_key,
    references::{resolve_backend, with_picker},
};
use crate::{
    model::{ObjectId, ServiceName},
    route::{ClientAttributes, Destination, IngressCompiler, RouteEntry, RouteTarget, merge_delegated_rules},
    rules::{
        InferencePoolSpec, ParsedObject, RouteDestination, RouteMatch, RouteMergeMode, RouteRule, RouteSet,
        StringMatcher, TrafficKind,
        gateway::{ExternalAuthFilter, ListenerProtocol, NamespacedName},
    },
    view::View,
};

/// Greater is more specific: the path, a method, and the numbers of header and query matches.
type MatchRank = ((u8, usize), bool, usize, usize);

/// An InferencePool among a rule's backends.
#[doc(hidden)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PoolBackend {
    pub spec: Arc<InferencePoolSpec>,
    /// `None` if its service or port does not exist.
    pub picker: Option<RouteTarget>,
}

/// A rule of an attached route.
#[derive(Debug)]
pub struct EdgeRule {
    /// The rule and its resolved backends, as in a sidecar's table. A backend that does not exist or that no
    /// ReferenceGrant permits has no target.
    pub entry: RouteEntry,
    auth_target: Option<Box<RouteTarget>>,
    pools: Box<[PoolBackend]>,
    source: Arc<ParsedObject>,
    rank: MatchRank,
}

impl EdgeRule {
    /// The route object.
    #[must_use]
    pub fn route(&self) -> &ObjectId {
        &self.source.object.id
    }

    /// Whether the rule has a permitted backend with this service port, whatever its weight.
    #[must_use]
    pub fn has_backend(&self, backend: &RouteTarget) -> bool {
        self.entry
            .targets
            .iter()
            .flatten()
            .any(|own| own.service == backend.service && own.port == backend.port)
    }

    /// Returns the `ExternalAuth` filter and its backend. Without a backend, requests must be denied.
    #[must_use]
    pub fn external_auth(&self) -> Option<(&ExternalAuthFilter, Option<&RouteTarget>)> {
        Some((self.entry.rule.external_auth.as_deref()?, self.auth_target.as_deref()))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn has_pools(&self) -> bool {
        !self.pools.is_empty()
    }

    /// Returns the backend that `draw` picks, if it is an InferencePool.
    #[doc(hidden)]
    #[must_use]
    pub fn pick_pool(&self, draw: f64) -> Option<(&PoolBackend, &RouteTarget)> {
        let (_, Some(Destination::Service(target))) = self.entry.pick_destination(draw)? else {
            return None;
        };
        Some((self.pools.iter().find(|it| it.spec.service == target.service)?, target))
    }

    /// The lowest wins. Rules that are equal in this keep the order in which they are written.
    pub(super) fn precedence(&self) -> impl Ord {
        (Reverse(self.rank), self.source.creation_order())
    }
}

/// The rules that a route adds for one host of one table.
#[derive(Debug)]
pub(super) struct Placement {
    pub(super) table: usize,
    pub(super) host: Arc<str>,
    pub(super) rules: Arc<[Arc<EdgeRule>]>,
}

#[derive(Debug)]
pub(super) struct CompiledRoute {
    pub(super) placements: Box<[Placement]>,
    pub(super) services: Box<[ServiceName]>,
}

/// Returns `None` unless the object is a route that attaches to a listener.
pub(super) fn compile_route(
    view: &View,
    selector: &GatewaySelector,
    frontend: &Frontend,
    parsed: &Arc<ParsedObject>,
) -> Option<CompiledRoute> {
    let (id, routes) = (&parsed.object.id, parsed.rule.routes()?);
    let parents = attach_route(view, selector, frontend, id, routes);
    if parents.is_empty() {
        return None;
    }
    let compiler = RouteCompiler {
        view,
        parsed,
        style: routes.style,
        client: selector.client(),
    };
    let written = merge_delegated_rules(view, id, routes);
    let (mut placements, mut shared, mut seen) = (Vec::new(), None, BTreeSet::new());
    for (parent, attachments) in parents {
        for attachment in attachments.into_iter().flatten() {
            let rules = match routes.style {
                RouteMergeMode::Merged => Arc::clone(shared.get_or_insert_with(|| compiler.compile_merged(&written))),
                RouteMergeMode::Whole => compiler.compile_ordered(&written, &parent.target, attachment.point),
            };
            let table = attachment.point.table;
            for host in attachment.hosts.into_iter().map(table_key) {
                // A TCP connection names no host.
                let is_tcp = attachment.point.protocol == Some(ListenerProtocol::Tcp);
                let host = if is_tcp { Arc::from("") } else { host };
                // Matches of a VirtualService can differ between two Gateways that share a table.
                let gateway = (routes.style == RouteMergeMode::Whole).then_some(&parent.target);
                if !rules.is_empty() && seen.insert((table, Arc::clone(&host), gateway)) {
                    let rules = Arc::clone(&rules);
                    placements.push(Placement { table, host, rules });
                }
            }
        }
    }
    let destinations = written.iter().flat_map(|rule| list_destinations(rule));
    let permitted = destinations.filter_map(|to| compiler.permit(to));
    let services: BTreeSet<_> = permitted.flat_map(|it| with_picker(view, it)).collect();
    (!placements.is_empty()).then(|| CompiledRoute {
        placements: placements.into(),
        services: services.into_iter().cloned().collect(),
    })
}

/// Iterates over the backends, mirrors and authorization service of a rule.
pub(super) fn list_destinations(rule: &RouteRule) -> impl Iterator<Item = &RouteDestination> {
    let backends = rule.action.backends().iter().map(|backend| &backend.to);
    let mirrors = rule.mirrors.iter().map(|mirror| &mirror.to);
    backends
        .chain(mirrors)
        .chain(rule.external_auth.iter().map(|auth| &auth.backend))
}

/// Iterates over the destinations of all rules.
pub(super) fn list_route_destinations(routes: &RouteSet) -> impl Iterator<Item = &RouteDestination> {
    routes.rules.iter().flat_map(|rule| list_destinations(rule))
}

struct RouteCompiler<'a> {
    view: &'a View,
    parsed: &'a Arc<ParsedObject>,
    style: RouteMergeMode,
    client: ClientAttributes,
}

impl RouteCompiler<'_> {
    /// Istio has no ReferenceGrants: a VirtualService may route to any namespace.
    fn permit<'d>(&self, to: &'d RouteDestination) -> Option<&'d ServiceName> {
        match self.style {
            RouteMergeMode::Merged => resolve_backend(self.view, &self.parsed.object.id, to).ok(),
            RouteMergeMode::Whole => to.host.service(),
        }
    }

    /// Compiles a Gateway API route, whose matches are ordered one by one.
    fn compile_merged(&self, rules: &[Arc<RouteRule>]) -> Arc<[Arc<EdgeRule>]> {
        let mut compiled = Vec::new();
        for rule in rules {
            // The table of hosts has already matched the SNI of a TLSRoute.
            if rule.matches.is_empty() || rule.traffic != TrafficKind::Http {
                compiled.extend(self.compile_rule(rule, Box::default(), MatchRank::default()));
                continue;
            }
            for (at, test) in rule.matches.iter().enumerate() {
                let path = test.path.as_ref().map_or((0, 0), StringMatcher::specificity);
                let rank = (path, test.method.is_some(), test.headers.len(), test.query.len());
                compiled.extend(self.compile_rule(rule, [at].into(), rank));
            }
        }
        compiled.into()
    }

    /// Compiles a VirtualService for one server. Its rules keep their order, but one that matches everything comes after
    /// those of other objects for the same host, as in Istio.
    fn compile_ordered(
        &self,
        rules: &[Arc<RouteRule>],
        gateway: &NamespacedName,
        point: &AttachPoint,
    ) -> Arc<[Arc<EdgeRule>]> {
        let (traffic, scheme) = match point.protocol {
            Some(ListenerProtocol::Http) => (TrafficKind::Http, "http"),
            Some(ListenerProtocol::Https) => (TrafficKind::Http, "https"),
            Some(ListenerProtocol::TlsPassthrough) => (TrafficKind::Tls, ""),
            Some(ListenerProtocol::TlsTerminate | ListenerProtocol::Tcp) | None => (TrafficKind::Tcp, ""),
        };
        let applies = |test: &RouteMatch| {
            self.client.matches_gateway_scope(&test.scope, gateway, point.port)
                && test.scheme.as_ref().is_none_or(|test| test.matches(Some(scheme)))
        };
        let mut compiled = Vec::new();
        for rule in rules.iter().filter(|rule| rule.traffic == traffic) {
            let matches: Box<[_]> = (0..rule.matches.len())
                .filter(|at| applies(&rule.matches[*at]))
                .collect();
            if matches.is_empty() && !rule.matches.is_empty() {
                continue;
            }
            let rule = remove_scheme_matches(rule);
            let is_last = matches.is_empty() || matches.iter().any(|at| rule.matches[*at].is_catch_all());
            compiled.extend(self.compile_rule(&rule, matches, ((u8::from(!is_last), 0), false, 0, 0)));
            if is_last {
                break;
            }
        }
        compiled.into()
    }

    fn compile_rule(&self, rule: &Arc<RouteRule>, matches: Box<[usize]>, rank: MatchRank) -> Vec<Arc<EdgeRule>> {
        let compiler = IngressCompiler {
            view: self.view,
            client: &self.client,
            is_permitted: &|to| self.permit(to).is_some(),
        };
        let auth_target = rule.external_auth.as_ref().and_then(|it| compiler.resolve(&it.backend));
        let entries = compiler.compile(&self.parsed.object.id, rule, matches).into_iter();
        // A picker is in its pool's namespace, so it needs no grant of its own.
        let unchecked = IngressCompiler {
            is_permitted: &|_| true,
            ..compiler
        };
        let pools = rule.action.backends().iter().filter_map(|backend| {
            let spec = Arc::clone(self.view.backend_pool(&backend.to)?);
            let picker = unchecked.resolve(&spec.picker);
            Some(PoolBackend { spec, picker })
        });
        let pools: Box<[_]> = pools.collect();
        let build = |entry| EdgeRule {
            entry,
            pools: pools.clone(),
            auth_target: auth_target.clone().map(Box::new),
            source: Arc::clone(self.parsed),
            rank,
        };
        entries.map(build).map(Arc::new).collect()
    }
}

/// A listener has one scheme, so these matches are decided at compile time.
fn remove_scheme_matches(rule: &Arc<RouteRule>) -> Arc<RouteRule> {
    let mut rule = Arc::clone(rule);
    if rule.matches.iter().any(|test| test.scheme.is_some()) {
        for test in &mut Arc::make_mut(&mut rule).matches {
            test.scheme = None;
        }
    }
    rule
}
