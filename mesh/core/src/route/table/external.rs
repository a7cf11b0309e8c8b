//! Builds the route table of a host outside the mesh. Deterministic, no I/O.

use super::{
    RouteEntry, RouteTable,
    canary::{find_active_rollout, split_rule},
    find_target,
};
use crate::{
    model::{Protocol, ServiceName},
    route::{ClientAttributes, Destination, ExternalResolver, ExternalTarget},
    rules::{ParsedObject, RouteBackend, RouteDestination},
    view::View,
};

impl RouteTable {
    /// Compiles a VirtualService, whose delegates are merged, for a port of one of its hosts.
    pub(in crate::route) fn compile_external(
        view: &View,
        parsed: &ParsedObject,
        (host, port, protocol): (&str, u16, Protocol),
        client: &ClientAttributes,
    ) -> Self {
        let id = &parsed.object.id;
        let resolve = |to: &RouteDestination| {
            find_target(view, to, Some(port), client).or_else(|| find_target(view, to, None, client))
        };
        let resolve_external = |to: &RouteDestination| match to.host.stands_for(host) {
            true => Some(ExternalTarget {
                host: host.into(),
                port: to.port.unwrap_or(port),
                is_http2: false,
                requested_port: Some(port),
                subset: to.subset.clone(),
            }),
            false => ExternalResolver::new(view, id, client, Some(port)).resolve(to).ok(),
        };
        let find_rollout = |service: &ServiceName| find_active_rollout(view.entry_of(service)?, view.region());

        let mut entries = Vec::new();
        for rule in parsed.rule.routes().into_iter().flat_map(|routes| &routes.rules) {
            let applies = |at: &usize| {
                let scope = &rule.matches[*at].scope;
                client.matches_scope(scope, port) && scope.addresses.is_empty()
            };
            let matches: Box<[_]> = (0..rule.matches.len()).filter(applies).collect();
            if rule.traffic.applies_to(protocol) && matches.is_empty() == rule.matches.is_empty() {
                let parts = split_rule(rule, matches, find_rollout).into_iter();
                entries
                    .extend(parts.map(|(rule, matches)| RouteEntry::new(id, rule, matches, resolve, resolve_external)));
            }
        }
        // The egress path applies timeouts and retries by itself.
        let stays = |it: &RouteBackend| it.to.host.stands_for(host) && it.to.port.is_none_or(|own| own == port);
        let is_idle = |it: &RouteEntry| {
            it.rule.is_plain() && it.leads_to_requested_host() && it.rule.action.backends().iter().all(stays)
        };
        Self {
            entries: (!entries.iter().all(is_idle)).then(|| entries.into()),
            ..Self::default()
        }
    }

    /// Whether the rules of a host that is no service take all of its traffic, so that it needs no address.
    #[doc(hidden)]
    #[must_use]
    pub fn replaces_host(&self) -> bool {
        self.has_rules() && !self.entries().iter().any(RouteEntry::leads_to_requested_host)
    }
}

impl RouteEntry {
    /// Whether a backend is the external host that the client called.
    #[doc(hidden)]
    #[must_use]
    pub fn leads_to_requested_host(&self) -> bool {
        self.destinations()
            .any(|it| matches!(it, Destination::External(to) if to.requested_port.is_some()))
    }
}
