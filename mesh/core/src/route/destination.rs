//! Where a rule can send traffic: to a service, or to a host outside the mesh. Deterministic, no I/O.

use std::sync::Arc;

use super::{ClientAttributes, FailoverPolicies, RouteTarget, egress::entries::NamespacePrecedence};
use crate::{
    model::ObjectId,
    rules::{ParsedObject, RouteDestination, ServiceEntrySpec, Spec},
    view::View,
};

/// A resolved backend or mirror.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Destination<'a> {
    Service(&'a RouteTarget),
    External(&'a ExternalTarget),
}

/// A port of a host outside the mesh. The client's egress rules still have to allow it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ExternalTarget {
    pub host: Arc<str>,
    pub port: u16,
    /// Whether its ServiceEntry declares HTTP/2.
    pub is_http2: bool,
    /// Set if the client called this host itself.
    pub requested_port: Option<u16>,
    pub(super) subset: Option<Box<str>>,
}

/// Resolves the destinations of one route object that are hosts of ServiceEntries.
pub(crate) struct ExternalResolver<'a> {
    pub(crate) view: &'a View,
    pub(crate) route: &'a ObjectId,
    pub(crate) client: &'a ClientAttributes,
    /// The port that the client called, which is the default if the host has it.
    pub(crate) port: Option<u16>,
    /// Those of the service that the client called.
    pub(crate) policies: FailoverPolicies<'a>,
}

impl<'a> ExternalResolver<'a> {
    pub(crate) fn new(view: &'a View, route: &'a ObjectId, client: &'a ClientAttributes, port: Option<u16>) -> Self {
        let policies = FailoverPolicies::default();
        Self {
            view,
            route,
            client,
            port,
            policies,
        }
    }

    /// The error is the cause and the fix.
    pub(crate) fn resolve(&self, to: &RouteDestination) -> Result<ExternalTarget, &'static str> {
        if Some(self.route.region()) != self.view.region() {
            return Err("a peer's rule cannot lead out of the mesh; apply a rule in this region");
        }
        if to.host.lacks_namespace() {
            return Err("it has no namespace; write <name>.<namespace>");
        }
        let host = to.host.to_string();
        let is_service = to.host.service().is_some_and(|name| self.view.service(name).is_some());
        let entry = if is_service {
            None
        } else {
            self.find_entry(&host, to.port)
        };
        let entry = entry.ok_or("no ServiceEntry for this namespace has that host and port; apply one")?;
        // TLS origination can move the traffic to a port of another entry.
        if !self.list_entries(&host).all(|(_, it)| self.is_in_allowed_regions(it)) {
            return Err(
                "a FailoverPolicy limits the regions; give each endpoint of its ServiceEntry an allowed locality",
            );
        }

        let only = entry
            .ports
            .first()
            .filter(|_| entry.ports.len() == 1)
            .map(|it| it.number);
        let port = to.port.or(self.port.filter(|port| entry.has_port(*port))).or(only);
        let port = port.ok_or("its ServiceEntry has several ports; name one")?;
        Ok(ExternalTarget {
            host: host.into(),
            port,
            is_http2: entry.ports.iter().any(|it| it.number == port && it.is_http2),
            requested_port: None,
            subset: to.subset.clone(),
        })
    }

    fn list_entries(&self, host: &str) -> impl Iterator<Item = (&'a ParsedObject, &'a ServiceEntrySpec)> {
        self.view
            .service_entries
            .iter()
            .filter_map(move |parsed| match &parsed.rule {
                Spec::Outside(entry)
                    if entry.has_host(host) && self.client.is_in_namespaces(entry.clients.as_ref()) =>
                {
                    Some((parsed, entry))
                }
                _ => None,
            })
    }

    /// Finds the client's entry. The route's namespace must see it too, or a route could use another team's private host.
    fn find_entry(&self, host: &str, port: Option<u16>) -> Option<&ServiceEntrySpec> {
        let visible = self
            .list_entries(host)
            .filter(|(_, entry)| port.is_none_or(|port| entry.has_port(port)));
        let (_, entry) = visible.min_by_key(|&(parsed, entry)| {
            let matching = entry
                .hosts
                .iter()
                .filter(|name| host.ends_with(name.trim_start_matches('*')));
            let distance = matching
                .map(|name| host.len() - name.trim_start_matches('*').len())
                .min();
            (
                NamespacePrecedence::for_object(parsed, self.client, None),
                distance,
                parsed.creation_order(),
            )
        })?;
        entry
            .clients
            .as_ref()
            .is_none_or(|all| all.contains(self.route.namespace()))
            .then_some(entry)
    }

    /// A host whose place is unknown is in no region that a policy lists.
    fn is_in_allowed_regions(&self, entry: &ServiceEntrySpec) -> bool {
        let regions = entry.endpoints.iter().map(|it| it.region.as_ref());
        regions
            .chain(entry.endpoints.is_empty().then_some(None))
            .all(|region| match region {
                Some(region) => self.policies.excluded_by(region).is_none(),
                None => !self.policies.excludes_unlisted_regions(),
            })
    }
}
