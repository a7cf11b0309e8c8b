//! The immutable routing table of an ingress. An update compiles only the routes that it affects, unless listeners,
//! ReferenceGrants, namespace labels or delegates change. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use http::HeaderMap;
use imbl::OrdMap;

use super::{
    backend_tls::{BackendPolicies, BackendTlsDecision},
    frontend::{Frontend, GatewaySelector},
    hostname::{matching_keys, normalize_host},
    listener::{EdgeListener, EdgePort},
    rule::{CompiledRoute, EdgeRule, compile_route},
    rule_index::RuleIndex,
};
use crate::{
    model::{ObjectId, ServiceName},
    rules::{
        ParsedObject, RequestAttributes, RouteMatch, Spec,
        access::JwtClaims,
        gateway::{CaCertificates, CertificateRef, NamespacedName},
    },
    view::View,
};

/// Where a request goes.
#[derive(Clone, Copy, Debug)]
pub enum EdgeDecision<'a> {
    /// A rule matched, with the match that selected it.
    Rule(&'a Arc<EdgeRule>, Option<&'a RouteMatch>),
    /// Respond with 301 and the same URL with the scheme `https`.
    RedirectToHttps,
    /// Respond with 421: the host belongs to a listener other than the connection's.
    Misdirected,
    /// Respond with 404.
    NotFound,
}

/// The rules of one listener by host.
type HostTable = OrdMap<Arc<str>, Arc<RuleIndex>>;

/// The listeners and routes of one ingress at one revision of the catalog.
#[derive(Clone, Debug)]
pub struct CompiledGateway {
    selector: GatewaySelector,
    view: View,
    frontend: Arc<Frontend>,
    policies: Arc<BackendPolicies>,
    tables: Vec<HostTable>,
    routes: OrdMap<ObjectId, Arc<CompiledRoute>>,
    /// How many routes name each service.
    services: OrdMap<ServiceName, usize>,
}

impl CompiledGateway {
    /// Creates a table without ports.
    #[must_use]
    pub fn new(selector: GatewaySelector) -> Self {
        Self {
            selector,
            view: View::default(),
            frontend: Arc::default(),
            policies: Arc::default(),
            tables: Vec::new(),
            routes: OrdMap::new(),
            services: OrdMap::new(),
        }
    }

    /// Returns the table for `view`, sharing what is unchanged. Finding the changes compares one pointer for each object
    /// and service.
    #[must_use]
    pub fn with_view(&self, view: &View) -> Self {
        let mut next = self.clone();
        next.view = view.clone();
        let (mut stale, mut affects_listeners, mut affects_all) = (BTreeSet::new(), false, false);
        for parsed in view.changed_objects(&self.view) {
            match &parsed.rule {
                Spec::Routes(routes) if routes.is_delegate => affects_all = true,
                Spec::Routes(routes) if routes.gateways.is_some() => _ = stale.insert(parsed.object.id.clone()),
                Spec::ReferenceGrant(_) | Spec::NamespaceLabels(_) | Spec::Outside(_) | Spec::InferencePool(_) => {
                    affects_all = true
                }
                Spec::Destinations(rule) if rule.host.is_mesh_wildcard() => affects_all = true,
                Spec::Gateway(_)
                | Spec::IstioGateway(_)
                | Spec::ListenerSet(_)
                | Spec::CaCertificates(_)
                | Spec::BackendTls(_) => affects_listeners = true,
                _ => {}
            }
        }
        if affects_listeners || affects_all {
            next.policies = Arc::new(BackendPolicies::resolve(view));
            let frontend = Frontend::resolve(view, &self.selector);
            if frontend != *self.frontend {
                affects_all |= frontend.parents != self.frontend.parents;
                next.frontend = Arc::new(frontend);
            }
        }
        if affects_all {
            next.tables = vec![HostTable::new(); next.frontend.table_count];
            (next.routes, next.services) = (OrdMap::new(), OrdMap::new());
            view.local_objects().for_each(|parsed| next.add_route(parsed));
            return next;
        }
        let mut changed = view.changed_services(&self.view);
        changed.retain(|service| self.services.contains_key(*service));
        if !changed.is_empty() {
            let uses = |route: &CompiledRoute| route.services.iter().any(|service| changed.contains(service));
            stale.extend(self.routes.iter().filter(|(_, it)| uses(it)).map(|(id, _)| id.clone()));
        }
        for id in stale.iter().filter(|id| Some(id.region()) == view.region()) {
            next.remove_route(id);
            if let Some(parsed) = view.object(id) {
                next.add_route(parsed);
            }
        }
        next
    }

    fn add_route(&mut self, parsed: &Arc<ParsedObject>) {
        let Some(route) = compile_route(&self.view, &self.selector, &self.frontend, parsed) else {
            return;
        };
        for placement in &route.placements {
            let hosts = &mut self.tables[placement.table];
            let rules = Arc::make_mut(hosts.entry(Arc::clone(&placement.host)).or_default());
            for rule in placement.rules.iter() {
                rules.insert(Arc::clone(rule));
            }
        }
        for service in &route.services {
            *self.services.entry(service.clone()).or_default() += 1;
        }
        self.routes.insert(parsed.object.id.clone(), Arc::new(route));
    }

    fn remove_route(&mut self, id: &ObjectId) {
        let Some(route) = self.routes.remove(id) else { return };
        for placement in &route.placements {
            let hosts = &mut self.tables[placement.table];
            let Some(rules) = hosts.get_mut(&placement.host) else {
                continue;
            };
            Arc::make_mut(rules).remove_route(id);
            if rules.is_empty() {
                hosts.remove(&placement.host);
            }
        }
        for service in &route.services {
            match self.services.get_mut(service) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.services.remove(service),
            }
        }
    }

    #[must_use]
    pub fn selector(&self) -> &GatewaySelector {
        &self.selector
    }

    /// The view that the table was compiled from.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Iterates over the Gateway objects that are served. Empty if none exists.
    pub fn gateways(&self) -> impl Iterator<Item = &NamespacedName> {
        self.frontend.gateways.iter()
    }

    /// Iterates over the ports in ascending order.
    pub fn ports(&self) -> impl Iterator<Item = &EdgePort> {
        self.frontend.ports.values()
    }

    #[must_use]
    pub fn port(&self, number: u16) -> Option<&EdgePort> {
        self.frontend.ports.get(&number)
    }

    /// Whether ports, listeners and certificate references are those of `other`. Compares pointers.
    #[must_use]
    pub fn has_same_listeners(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.frontend, &other.frontend)
    }

    /// Iterates over the rules of all attached routes. One that serves several hosts or listeners can appear repeatedly.
    pub fn rules(&self) -> impl Iterator<Item = &Arc<EdgeRule>> {
        let placements = self.routes.values().flat_map(|route| &route.placements);
        placements.flat_map(|placement| placement.rules.iter())
    }

    /// Whether a listener has a route with a backend, as opposed to only redirects.
    #[must_use]
    pub fn has_backends(&self, listener: &EdgeListener) -> bool {
        let placements = self.routes.values().flat_map(|route| &route.placements);
        let mut rules = placements
            .filter(|it| it.table == listener.table)
            .flat_map(|it| it.rules.iter());
        !listener.redirects_to_https && rules.any(|rule| !rule.entry.targets.is_empty())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn has_routes(&self, listener: &EdgeListener) -> bool {
        self.tables.get(listener.table).is_some_and(|hosts| !hosts.is_empty())
    }

    /// Iterates over the host names and wildcards of a listener and its routes.
    pub fn hosts<'a>(&'a self, listener: &'a EdgeListener) -> impl Iterator<Item = &'a str> {
        let routed = self.tables.get(listener.table).into_iter().flat_map(OrdMap::keys);
        routed.chain([&listener.hostname]).map(|host| &**host)
    }

    pub fn listeners(&self) -> impl Iterator<Item = &Arc<EdgeListener>> {
        self.ports().flat_map(EdgePort::listeners)
    }

    /// Returns the certificates of all listeners, and the client certificate for backends.
    #[must_use]
    pub fn certificates(&self) -> BTreeSet<&CertificateRef> {
        let served = self.listeners().flat_map(|listener| &listener.certificates);
        served.chain(self.backend_certificate()).collect()
    }

    /// Returns the CA certificates that verify clients.
    #[must_use]
    pub fn client_authorities(&self) -> BTreeSet<&CaCertificates> {
        let validations = self.listeners().filter_map(|it| it.client_validation.as_deref());
        validations.flat_map(|validation| &validation.authorities).collect()
    }

    /// The client certificate to present to backends that have a BackendTLSPolicy.
    #[must_use]
    pub fn backend_certificate(&self) -> Option<&CertificateRef> {
        self.frontend.backend_certificate.as_ref()?.as_ref().ok()
    }

    /// Looks up the BackendTLSPolicy of a service port.
    #[must_use]
    pub fn backend_tls(&self, service: &ServiceName, port: u16) -> BackendTlsDecision<'_> {
        match self.policies.decide(&self.view, service, port) {
            BackendTlsDecision::Tls(_) if matches!(self.frontend.backend_certificate, Some(Err(_))) => {
                BackendTlsDecision::Invalid
            }
            decision => decision,
        }
    }

    /// Iterates in order over the services that attached routes may use, whether or not they exist.
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.services.keys()
    }

    /// Whether [`Self::services`] are those of `other`. Compares pointers, so false negatives are possible.
    #[must_use]
    pub fn has_same_services(&self, other: &Self) -> bool {
        self.services.ptr_eq(&other.services)
    }

    /// The number of attached route objects.
    #[must_use]
    pub fn route_count(&self) -> usize {
        self.routes.len()
    }

    /// Routes a request whose path is normalized. `chosen` is the listener that the SNI selected, possibly in an earlier
    /// table, or `None` for plaintext. `is_https` is the client's scheme, which a load balancer in front may have reported.
    #[must_use]
    pub fn route_request(
        &self,
        port: u16,
        chosen: Option<&EdgeListener>,
        is_https: bool,
        request: &RequestAttributes<'_>,
    ) -> EdgeDecision<'_> {
        self.route_with_token(port, chosen, is_https, request, None)
    }

    pub(super) fn route_with_token(
        &self,
        port: u16,
        chosen: Option<&EdgeListener>,
        is_https: bool,
        request: &RequestAttributes<'_>,
        token: Option<&JwtClaims>,
    ) -> EdgeDecision<'_> {
        let host = normalize_host(request.host_without_port());
        let listener = self.port(port).and_then(|port| port.find_listener(&host));
        let Some(listener) = listener else {
            return EdgeDecision::NotFound;
        };
        if !listener.accepts_requests_of(chosen) {
            return EdgeDecision::Misdirected;
        }
        if listener.redirects_to_https && !is_https {
            return EdgeDecision::RedirectToHttps;
        }
        let found = self.find_rule(listener, &host, request, token);
        found.map_or(EdgeDecision::NotFound, |(rule, test)| EdgeDecision::Rule(rule, test))
    }

    /// Whether the listener of an HTTP connection has changed so that the client must connect again.
    #[must_use]
    pub fn is_connection_stale(&self, port: u16, server_name: Option<&str>, chosen: Option<&EdgeListener>) -> bool {
        let Some(port) = self.port(port) else { return true };
        match chosen {
            Some(_) => !port
                .listener_for(server_name)
                .is_some_and(|it| it.accepts_requests_of(chosen)),
            None => !port.listeners().all(|it| it.accepts_requests_of(None)),
        }
    }

    /// Routes a connection to a TLS or TCP listener. `None` means that it must be closed.
    #[must_use]
    pub fn route_connection(&self, port: u16, server_name: Option<&str>) -> Option<&Arc<EdgeRule>> {
        let host = normalize_host(server_name.unwrap_or_default());
        let listener = self.port(port)?.find_listener(&host);
        let listener = listener.filter(|listener| !listener.protocol.is_http())?;
        let headers = HeaderMap::new();
        let request = RequestAttributes::for_connection(&host, &headers);
        Some(self.find_rule(listener, &host, &request, None)?.0)
    }

    /// Whether a rule of the request's host is for its path, if only with another method, header or claim.
    pub(super) fn covers_path(&self, port: u16, request: &RequestAttributes<'_>) -> bool {
        let host = normalize_host(request.host_without_port());
        let listener = self.port(port).and_then(|port| port.find_listener(&host));
        let Some(hosts) = listener.and_then(|it| self.tables.get(it.table)) else {
            return false;
        };
        let mut lists = matching_keys(&host).filter_map(|key| hosts.get(key));
        lists.any(|rules| rules.covers_path(request.path))
    }

    fn find_rule(
        &self,
        listener: &EdgeListener,
        host: &str,
        request: &RequestAttributes<'_>,
        token: Option<&JwtClaims>,
    ) -> Option<(&Arc<EdgeRule>, Option<&RouteMatch>)> {
        let hosts = self.tables.get(listener.table)?;
        // For requests, Istio uses only the most specific host. The Gateway API goes on to less specific ones.
        let is_exclusive = matches!(self.selector, GatewaySelector::Istio { .. }) && listener.protocol.is_http();
        let lists = matching_keys(host).filter_map(|key| hosts.get(key));
        let mut lists = lists.take(if is_exclusive { 1 } else { usize::MAX });
        lists.find_map(|rules| rules.find(request, token))
    }
}
