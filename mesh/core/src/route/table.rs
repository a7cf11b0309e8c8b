//! The route table of one service port for one client. The first matching rule wins. Proxies and `isthmus why` use the
//! same table. Deterministic, no I/O.

pub(super) mod canary;
pub(super) mod claim;
mod compile;
pub(super) mod delegate;
mod external;
mod ingress;
mod normalize;
mod outline;

use std::{collections::BTreeSet, sync::Arc};

use http::HeaderMap;

use self::compile::TableCompiler;
pub(crate) use self::ingress::IngressCompiler;
use super::{ClientAttributes, Destination, ExternalTarget, RouteTarget, find_subset, matcher::choose_port};
use crate::{
    model::{ObjectId, ServiceName},
    rules::{
        PathPrefixFilter, RequestAttributes, RouteBackend, RouteDestination, RouteMatch, RouteRule, TrafficKind,
        access::JwtClaims,
    },
    view::{ServiceEntry, View},
};

/// A route rule, compiled for one client and port.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteEntry {
    /// The rule's display name, such as `VirtualService shop/pay, rule 2 (canary)`.
    pub name: Arc<str>,
    /// The rule, with delegates and rollouts applied.
    pub rule: Arc<RouteRule>,
    /// Indexes of the rule's applicable matches. Empty matches everything.
    matches: Box<[usize]>,
    stem: PathPrefixFilter,
    /// Index of the first weighted backend whose subset is undefined.
    undefined_subset_at: Option<usize>,
    /// The service of each backend, or `None` if it is no service.
    pub targets: Box<[Option<RouteTarget>]>,
    /// The same for each mirror.
    pub mirrors: Box<[Option<RouteTarget>]>,
    /// The destinations outside the mesh, by their index among the backends and then the mirrors.
    external: Box<[(usize, ExternalTarget)]>,
}

impl RouteEntry {
    fn new(
        id: &ObjectId,
        rule: Arc<RouteRule>,
        matches: Box<[usize]>,
        resolve: impl Fn(&RouteDestination) -> Option<RouteTarget>,
        resolve_external: impl Fn(&RouteDestination) -> Option<ExternalTarget>,
    ) -> Self {
        let backends = rule.action.backends().iter().map(|it| &it.to);
        let all = backends.chain(rule.mirrors.iter().map(|it| &it.to)).enumerate();
        Self {
            name: format!("{id}, {}", rule.name).into(),
            stem: PathPrefixFilter::common(matches.iter().map(|at| rule.matches[*at].path_prefix())),
            matches,
            undefined_subset_at: None,
            external: all.filter_map(|(at, to)| Some((at, resolve_external(to)?))).collect(),
            targets: rule.action.backends().iter().map(|it| resolve(&it.to)).collect(),
            mirrors: rule.mirrors.iter().map(|it| resolve(&it.to)).collect(),
            rule,
        }
    }

    fn find_match(&self, request: &RequestAttributes<'_>, token: Option<&JwtClaims>) -> Option<Option<&RouteMatch>> {
        if self.matches.is_empty() {
            return Some(None);
        }
        self.matches()
            .find(|test| test.matches_with_token(request, token))
            .map(Some)
    }

    /// If the rule matches, returns the match that selected it. `path` is the filter of the request's path.
    pub(crate) fn select(
        &self,
        path: PathPrefixFilter,
        request: &RequestAttributes<'_>,
        token: Option<&JwtClaims>,
    ) -> Option<Option<&RouteMatch>> {
        self.stem.may_match(path).then(|| self.find_match(request, token))?
    }

    /// Iterates over the route matches that apply to this client and port. Any one selects the rule; a rule without
    /// matches selects every request.
    pub fn matches(&self) -> impl Iterator<Item = &RouteMatch> {
        self.matches.iter().map(|at| &self.rule.matches[*at])
    }

    /// Picks a backend by weight, using a random `draw` from 0 to 1.
    #[must_use]
    pub fn pick_backend(&self, draw: f64) -> Option<(&RouteBackend, Option<&RouteTarget>)> {
        let at = self.pick_index(draw)?;
        Some((&self.rule.action.backends()[at], self.targets[at].as_ref()))
    }

    /// Like [`Self::pick_backend`], for all kinds of destinations.
    #[doc(hidden)]
    #[must_use]
    pub fn pick_destination(&self, draw: f64) -> Option<(&RouteBackend, Option<Destination<'_>>)> {
        let at = self.pick_index(draw)?;
        Some((&self.rule.action.backends()[at], self.destination(at)))
    }

    fn pick_index(&self, draw: f64) -> Option<usize> {
        let mut left = draw * self.rule.action.total_weight();
        self.rule.action.backends().iter().position(|backend| {
            left -= f64::from(backend.weight);
            left < 0.0
        })
    }

    /// The destination with this index among the backends and then the mirrors. `None` if it does not exist.
    #[doc(hidden)]
    #[must_use]
    pub fn destination(&self, at: usize) -> Option<Destination<'_>> {
        let service = self.targets.iter().chain(&self.mirrors).nth(at)?.as_ref();
        let external = || {
            self.external
                .iter()
                .find(|(own, _)| *own == at)
                .map(|(_, it)| Destination::External(it))
        };
        service.map(Destination::Service).or_else(external)
    }

    /// Iterates over the backends that exist.
    #[doc(hidden)]
    pub fn destinations(&self) -> impl Iterator<Item = Destination<'_>> {
        (0..self.targets.len()).filter_map(|at| self.destination(at))
    }
}

/// The result of a route table lookup.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RouteDecision<'a> {
    /// No rules apply, so traffic goes to all endpoints.
    Free,
    /// A rule matched, with the match that selected it.
    Rule(&'a RouteEntry, Option<&'a RouteMatch>),
    /// There are rules, but none matched.
    Nobody,
}

/// The ordered route rules of one service port.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouteTable {
    /// The compiled rules, or `None` if no rules apply.
    entries: Option<Box<[RouteEntry]>>,
    /// The service that the rules belong to, if a FailoverPolicy excludes regions for it.
    restricted: Option<ServiceName>,
    /// Why delegated rules are missing from the table.
    skipped: Box<[String]>,
}

impl RouteTable {
    /// Compiles the rules that apply to `client` for `target`. A subset target gets an empty table, since it is already
    /// the result of routing.
    #[must_use]
    pub fn compile(view: &View, entry: &ServiceEntry, target: &RouteTarget, client: &ClientAttributes) -> Self {
        if target.subset.is_some() {
            return Self::default();
        }
        TableCompiler { view, target, client }.compile(entry)
    }

    /// Describes each delegating rule that is skipped, entirely or in part, with the cause and the fix.
    #[must_use]
    pub fn skipped_delegations(&self) -> &[String] {
        &self.skipped
    }

    /// Returns the first rule that routes to an undefined subset, and that destination.
    #[must_use]
    pub fn undefined_subset(&self) -> Option<(&RouteEntry, &RouteDestination)> {
        let mut entries = self.entries().iter();
        entries.find_map(|entry| Some((entry, &entry.rule.action.backends()[entry.undefined_subset_at?].to)))
    }

    /// Whether a proxy should keep using `last`, because this table refers to an undefined subset and `last` still
    /// works.
    #[must_use]
    pub fn should_keep_previous(&self, last: &Self, view: &View, client: &ClientAttributes) -> bool {
        let exists = |target: &RouteTarget| {
            let port = view
                .service(&target.service)
                .and_then(|(service, _)| service.port(target.port));
            port.is_some_and(|port| port.protocol == target.protocol)
                && !lacks_subset(view, &target.service, target.subset.as_deref(), client)
        };
        let is_still_external = |(_, old): &(usize, ExternalTarget)| {
            self.entries()
                .iter()
                .flat_map(|it| &it.external)
                .any(|(_, new)| new == old)
        };
        let mut targets = last.entries().iter().flat_map(|entry| entry.targets.iter().flatten());
        self.undefined_subset().is_some()
            && last.undefined_subset().is_none()
            && targets.all(exists)
            && last.entries().iter().flat_map(|it| &it.external).all(is_still_external)
            && self
                .restricted
                .as_ref()
                .is_none_or(|service| last.carries_exclusions_of(service))
    }

    /// Whether the excluded regions of `service` apply to all destinations, which they may not if its policy is newer.
    fn carries_exclusions_of(&self, service: &ServiceName) -> bool {
        let mut targets = self
            .entries()
            .iter()
            .flat_map(|entry| entry.targets.iter().chain(&entry.mirrors))
            .flatten();
        targets.all(|target| target.service == *service || target.routed_from.is_some())
    }

    /// Returns the first rule that matches an HTTP request.
    #[must_use]
    pub fn decide(&self, request: &RequestAttributes<'_>) -> RouteDecision<'_> {
        let Some(entries) = &self.entries else {
            return RouteDecision::Free;
        };
        let path = PathPrefixFilter::new(request.path);
        let mut likely = entries.iter().filter(|entry| entry.stem.may_match(path));
        let matched = likely.find_map(|entry| Some(RouteDecision::Rule(entry, entry.find_match(request, None)?)));
        matched.unwrap_or(RouteDecision::Nobody)
    }

    /// Routes a TCP connection by its SNI. Without an SNI, SNI rules do not apply.
    #[must_use]
    pub fn decide_connection(&self, name: Option<&str>) -> RouteDecision<'_> {
        let headers = HeaderMap::new();
        match self.decide(&RequestAttributes::for_connection(name.unwrap_or_default(), &headers)) {
            RouteDecision::Nobody if name.is_none() => RouteDecision::Free,
            decision => decision,
        }
    }

    /// Whether routing needs the connection's SNI.
    #[must_use]
    pub fn needs_sni(&self) -> bool {
        self.entries()
            .iter()
            .any(|entry| entry.rule.traffic == TrafficKind::Tls)
    }

    /// Whether any rules apply. If not, traffic goes to all endpoints.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.entries.is_some()
    }

    /// Returns the rules in evaluation order.
    #[must_use]
    pub fn entries(&self) -> &[RouteEntry] {
        self.entries.as_deref().unwrap_or_default()
    }

    /// Returns the services that the rules route to, whether or not they exist.
    #[must_use]
    pub fn referenced_services(&self) -> BTreeSet<&ServiceName> {
        let hosts = self.entries().iter().flat_map(|entry| entry.rule.destination_hosts());
        hosts.filter_map(|host| host.service()).collect()
    }
}

/// Returns `None` if the destination's service, port or subset does not exist. `port` applies if it names none.
pub(super) fn find_target(
    view: &View,
    to: &RouteDestination,
    port: Option<u16>,
    client: &ClientAttributes,
) -> Option<RouteTarget> {
    let (service, _) = view.service(to.host.service()?)?;
    let (port, protocol) = choose_port(service, to.port.or(port)).ok()?;
    (!lacks_subset(view, &service.name, to.subset.as_deref(), client)).then(|| RouteTarget {
        subset: to.subset.as_deref().map(Into::into),
        ..RouteTarget::new(service.name.clone(), port, protocol)
    })
}

/// Whether a weighted backend refers to an undefined subset.
pub(super) fn has_undefined_subset(view: &View, backend: &RouteBackend, client: &ClientAttributes) -> bool {
    let is_undefined = |service| lacks_subset(view, service, backend.to.subset.as_deref(), client);
    backend.weight > 0 && backend.to.host.service().is_some_and(is_undefined)
}

/// Whether the service exists but the named subset does not.
fn lacks_subset(view: &View, service: &ServiceName, name: Option<&str>, client: &ClientAttributes) -> bool {
    let named = view.service(service).zip(name);
    named.is_some_and(|((_, entry), name)| find_subset(entry, view, service, client, name).is_none())
}

#[cfg(test)]
mod tests;
