//! The routes of hosts that are no services: external hosts, and names without workloads. Deterministic, no I/O.

use super::{EgressRoutes, canonicalize_host, entries::NamespacePrecedence, find_by_host};
use crate::{
    model::{Protocol, ServiceName},
    route::{
        ClientAttributes, RouteEntry, RouteTable, RouteTarget,
        matcher::{PORT_DEFAULT, may_be_external, parse_host_name, split_authority},
    },
    rules::{DestinationRuleSpec, ParsedObject, RouteSet},
    view::View,
};

fn has_tls(parsed: &ParsedObject) -> bool {
    parsed.rule.destination_rule().is_some_and(DestinationRuleSpec::has_tls)
}

impl EgressRoutes {
    /// Returns the HTTP rules, or else the TCP and TLS rules, of an authority that is not a registered service.
    #[doc(hidden)]
    #[must_use]
    pub fn find_host_rules(&self, view: &View, authority: &str) -> Option<(RouteTable, Protocol)> {
        let (host, port) = split_authority(authority).ok()?;
        [Protocol::Http, Protocol::Tcp].into_iter().find_map(|protocol| {
            let table = self.compile_table(view, (host, port.unwrap_or(PORT_DEFAULT), protocol), &self.client);
            table.has_rules().then_some((table, protocol))
        })
    }

    /// Compiles the rules for a port of a host that is not a registered service.
    pub(super) fn compile_table(
        &self,
        view: &View,
        (host, port, protocol): (&str, u16, Protocol),
        client: &ClientAttributes,
    ) -> RouteTable {
        let host = canonicalize_host(host);
        if let Some(parsed) = self.find_external_routes(view, &host) {
            return RouteTable::compile_external(view, parsed, (&host, port, protocol), client);
        }
        // `vendor.dev` is then no name of the namespace `dev`.
        let is_declared =
            self.entries.namespace_of(&host).is_some() || self.find_destination_rules(&host).any(|it| has_tls(it));
        if is_declared
            && client
                .namespace
                .as_ref()
                .is_none_or(|own| may_be_external(&host, view, own))
        {
            return RouteTable::default();
        }

        let table = self.client.namespace.as_ref().and_then(|own| {
            let name = parse_host_name(&host, own).ok()?;
            let entry = view.entry_of(&name.service).filter(|entry| entry.service.is_none())?;
            let target = RouteTarget {
                region: name.region,
                ..RouteTarget::new(name.service, port, protocol)
            };
            Some(RouteTable::compile(view, entry, &target, client))
        });
        // The rules of a service that has not started yet lead nowhere, and it stays unknown.
        let is_usable = |entry: &RouteEntry| entry.targets.is_empty() || entry.destinations().next().is_some();
        table
            .filter(|table| table.entries().iter().any(is_usable))
            .unwrap_or_default()
    }

    fn find_external_routes(&self, view: &View, host: &str) -> Option<&ParsedObject> {
        let parsed = find_by_host(&self.virtual_services, host)?;
        let is_external = || {
            self.client
                .namespace
                .as_ref()
                .is_none_or(|own| may_be_external(host, view, own))
        };
        (parsed.rule.routes()?.changes_traffic() && is_external() && self.may_redirect(parsed, host))
            .then_some(&**parsed)
    }

    /// Another namespace may route only a host for which nobody else has a ServiceEntry, TLS or a guardrail. That gives it
    /// no more than a ServiceEntry of its own would.
    fn may_redirect(&self, parsed: &ParsedObject, host: &str) -> bool {
        let rules = self.find_destination_rules(host);
        let with_tls = rules.filter(|it| has_tls(it));
        let mut owners = with_tls
            .map(|it| it.object.id.namespace())
            .chain(self.entries.namespace_of(host));
        NamespacePrecedence::for_object(parsed, &self.client, None) != NamespacePrecedence::Other
            || self.guardrails.is_empty() && owners.all(|it| it == parsed.object.id.namespace())
    }

    /// Gives virtual addresses to the names that exist only through their routes.
    pub(super) fn allocate_route_addresses(&mut self, view: &View) {
        let is_replaced = |host: &&String| {
            let routes = self.find_external_routes(view, host).and_then(|it| it.rule.routes());
            let is_name = !host.starts_with('*') && host.parse::<std::net::IpAddr>().is_err();
            is_name
                && routes.is_some_and(|it| {
                    it.rules
                        .iter()
                        .flat_map(|rule| rule.destination_hosts())
                        .all(|to| !to.stands_for(host))
                })
        };
        let mut hosts: Vec<String> = self.virtual_services.keys().filter(is_replaced).cloned().collect();

        // A Kubernetes Service keeps its cluster IP.
        let has_address = |name: &ServiceName| {
            view.service(name).is_some()
                || view
                    .local_object("ServiceSelector", name.namespace(), name.name())
                    .is_some()
        };
        for parsed in view.local_objects() {
            let own = parsed.rule.routes().into_iter().flat_map(RouteSet::redirected_services);
            let unknown = own.filter(|name| name.namespace() == parsed.object.id.namespace() && !has_address(name));
            hosts.extend(unknown.map(|name| format!("{name}.svc")));
        }
        hosts.sort();
        hosts.iter().for_each(|host| self.entries.allocate_addresses(host));
    }
}
