//! Egress routing: which external hosts a namespace's workloads may call, and how each is reached.
//! [`EgressRoutes::route`] decides for all traffic, whether it came through `http_proxy`, an upstream's listener or
//! capture. Deterministic, no I/O.

mod auth_services;
mod cache;
pub(super) mod changes;
mod destination_rules;
pub(super) mod entries;
mod entry_routes;
mod gateway;
pub(super) mod guardrails;
mod host_routes;
mod sidecar;

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
};

use self::{
    destination_rules::find_tls_settings,
    entries::{NamespacePrecedence, ServiceEntries},
    guardrails::EgressGuardrails,
    sidecar::RegistryOnlyPolicy,
};
use super::{
    ClientAttributes, ExternalTarget,
    table::delegate::{inline_delegates, is_only_delegate},
};
use crate::{
    model::{Namespace, ObjectId, ServiceName, Timestamp},
    names::host::strip_service_suffix,
    rules::{
        ClientTlsSettings, DestinationRuleSpec, EgressPolicySpec, ParsedObject, RequestAttributes, RouteMatch,
        RouteRule, RouteSet, RuleHost, Spec, TrafficKind, TrafficPolicy,
        access::{NormalizedPath, is_root_namespace},
    },
    view::View,
};

pub use self::{
    auth_services::AuthServiceEgress,
    cache::EgressRoutesCache,
    gateway::{EGRESS_GATEWAY_PORT, EgressAddressFilter, EgressGatewayError, EgressGatewayRoutes, EgressGatewayTarget},
};

/// The egress policies and routing rules for external hosts that apply to one client.
#[derive(Clone, Debug, Default)]
pub struct EgressRoutes {
    client: ClientAttributes,
    /// EgressPolicies of the client's namespace, or else of the root namespace.
    policies: Vec<Arc<ParsedObject>>,
    guardrails: EgressGuardrails,
    registry_only: Option<RegistryOnlyPolicy>,
    /// The private cluster IPs of Kubernetes Services, which need no gateway. Empty without a gateway.
    service_addresses: HashSet<IpAddr>,
    entries: ServiceEntries,
    /// The DestinationRule that applies to each host or wildcard.
    destination_rules: HashMap<String, Arc<ParsedObject>>,
    /// Every DestinationRule for a wildcard, after the end that its hosts share, such as `.example.com`.
    wildcard_rules: Vec<(Box<str>, Arc<ParsedObject>)>,
    /// The VirtualService that applies to each host or wildcard, unless it changes nothing.
    virtual_services: HashMap<String, Arc<ParsedObject>>,
}

/// How traffic for one port of an external host is sent.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalRoute {
    /// Names or addresses to connect to, with their ports.
    pub endpoints: Vec<(String, u16)>,
    /// The weights of `endpoints`. Empty if the host itself is the only endpoint.
    weights: Vec<u32>,
    /// TLS that the proxy originates. Its server name is always set.
    pub tls: Option<ClientTlsSettings>,
    /// The namespace of the DestinationRule that `tls` comes from.
    tls_namespace: Option<Namespace>,
    /// The egress gateway and what to ask it for. If set, only the gateway connects to `endpoints` and originates `tls`.
    pub gateway: Option<Box<(ServiceName, EgressGatewayTarget)>>,
    /// The `connectionPool` and `outlierDetection` of a ServiceEntry's host, after the key under which they count.
    #[doc(hidden)]
    pub limits: Option<Box<(String, TrafficPolicy)>>,
    /// The name or address that the policies allowed.
    allowed_host: Box<str>,
    /// Whether rules that the guardrails do not trust lead to another host or port.
    is_redirected: bool,
    port: u16,
    virtual_service: Option<Arc<ParsedObject>>,
}

impl ExternalRoute {
    /// Whether the proxy has to know the protocol of a connection to apply the route.
    #[must_use]
    pub fn depends_on_protocol(&self) -> bool {
        self.tls.is_some() || self.virtual_service.is_some() || self.limits.is_some()
    }

    /// Returns the indexes of `endpoints` in the order in which to try them: a random order in which each comes next
    /// in proportion to its weight. `draw` returns a random value from 0 to 1.
    #[must_use]
    pub fn order_endpoints(&self, mut draw: impl FnMut() -> f64) -> Vec<usize> {
        // Each endpoint draws an exponentially distributed time whose rate is its weight. The earliest wins.
        let weight = |at: usize| f64::from(self.weights.get(at).copied().unwrap_or(1));
        let times = (0..self.endpoints.len()).map(|at| (-draw().ln() / weight(at), at));
        let mut times: Vec<_> = times.collect();
        times.sort_by(|one, other| one.0.total_cmp(&other.0));
        times.into_iter().map(|(_, at)| at).collect()
    }
}

impl EgressRoutes {
    /// Compiles the rules that apply to `client`.
    #[must_use]
    pub fn compile(view: &View, client: &ClientAttributes) -> Self {
        // Objects from peer regions never affect egress.
        let mut objects = ParsedObject::oldest_first(view.local_objects());
        let policies_of = |precedence: NamespacePrecedence| {
            let policies = objects.iter().filter(|parsed| matches!(parsed.rule, Spec::Egress(_)));
            let policies =
                policies.filter(|parsed| NamespacePrecedence::for_object(parsed, client, None) == precedence);
            policies.map(|parsed| Arc::clone(parsed)).collect::<Vec<_>>()
        };
        let mut policies = policies_of(NamespacePrecedence::Caller);
        if policies.is_empty() {
            policies = policies_of(NamespacePrecedence::Root);
        }
        let mut routes_for_client = Self {
            client: client.clone(),
            policies,
            guardrails: EgressGuardrails::compile(view, client),
            registry_only: RegistryOnlyPolicy::compile(view, &objects, client),
            entries: ServiceEntries::compile(view, &objects, client),
            ..Self::default()
        };
        if routes_for_client.gateway().is_some() {
            routes_for_client.service_addresses = list_service_addresses(view);
        }
        // Stable sort by precedence: DestinationRules with a workload selector come first, then those with TLS
        // settings.
        objects.sort_by_key(|parsed| {
            let rule = parsed.rule.destination_rule();
            // As for services, a VirtualService that names its clients comes first. Other namespaces cannot use that.
            let is_trusted = NamespacePrecedence::for_object(parsed, client, None) != NamespacePrecedence::Other;
            let names_clients = is_trusted && parsed.rule.routes().is_some_and(RouteSet::names_clients);
            (
                rule.map(|rule| (rule.workloads.is_empty(), !rule.has_tls())),
                !names_clients,
            )
        });
        let attached = entry_routes::attach_to_entries(view, client);
        for parsed in objects.into_iter().chain(&attached) {
            routes_for_client.add_rule(view, parsed);
        }
        let mut virtual_services = std::mem::take(&mut routes_for_client.virtual_services);
        let has_wildcard_policy =
            (virtual_services.iter()).any(|(host, parsed)| host.starts_with('*') && has_request_policy(parsed));
        virtual_services.retain(|host, parsed| {
            let mut rules = routes_for_client.find_destination_rules(host);
            has_request_policy(parsed)
                // It hides the VirtualService of a wider host.
                || has_wildcard_policy
                || rules.any(|parsed| parsed.rule.destination_rule().is_some_and(DestinationRuleSpec::has_tls))
                || routes_for_client.has_tls_under_wildcard(host)
        });
        routes_for_client.virtual_services = virtual_services;
        routes_for_client.allocate_route_addresses(view);
        routes_for_client
    }

    /// Indexes a DestinationRule or VirtualService by host, unless the host has one of the same or higher precedence.
    fn add_rule(&mut self, view: &View, parsed: &Arc<ParsedObject>) {
        let parsed = &inline_delegates(view, parsed);
        let client = &self.client;
        let is_callers = NamespacePrecedence::for_object(parsed, client, None) == NamespacePrecedence::Caller;
        let (index, hosts): (_, Vec<&RuleHost>) = match &parsed.rule {
            Spec::Destinations(rule) if client.uses_rule(parsed.object.id.namespace(), rule) => {
                if let Some(end) = rule.host.to_string().strip_prefix('*').filter(|end| !end.is_empty()) {
                    self.wildcard_rules.push((end.into(), Arc::clone(parsed)));
                }
                (&mut self.destination_rules, vec![&rule.host])
            }
            Spec::Routes(routes) if client.is_in_namespaces(routes.clients.as_ref()) => {
                let id = &parsed.object.id;
                if is_only_delegate(view, id, routes) {
                    return;
                }
                // Another namespace has to name each host.
                let may_use_wildcards = is_callers || is_root_namespace(id.namespace());
                let hosts = routes.parents.iter().map(|parent| &parent.host);
                let hosts = hosts.filter(|host| may_use_wildcards || !matches!(host, RuleHost::Wildcard(_)));
                (&mut self.virtual_services, hosts.collect())
            }
            _ => return,
        };
        // `example.com` is an external host unless the mesh has the service `example` in the namespace `com`. In that
        // namespace it is more likely a service that has not started yet, so it needs a ServiceEntry or TLS.
        let is_declared = |name: &ServiceName| {
            let objects = view.entry_of(name).into_iter().flat_map(|entry| entry.rulings.values());
            objects
                .filter_map(|it| it.rule.destination_rule())
                .any(DestinationRuleSpec::has_tls)
                || self.entries.namespace_of(&name.to_string()).is_some()
        };
        let is_external = |host: &&RuleHost| match host {
            RuleHost::Outside(_) | RuleHost::Wildcard(_) => true,
            RuleHost::Service(name) => {
                view.service(name).is_none() && (name.namespace() != parsed.object.id.namespace() || is_declared(name))
            }
        };
        for host in hosts.into_iter().filter(is_external).map(ToString::to_string) {
            let namespace = self.entries.namespace_of(&host);
            let precedence = |parsed: &ParsedObject| NamespacePrecedence::for_object(parsed, client, namespace);
            let known = index.get(&host);
            if known.is_none_or(|known| precedence(parsed) < precedence(known)) {
                index.insert(host, Arc::clone(parsed));
            }
        }
    }

    /// Routes traffic that the application sent to `dialed`, a name or an address.
    ///
    /// `claimed` is the SNI or Host header, and is used only if the application dialed an address. Traffic that is
    /// allowed because of it goes to what that name resolves to, never to the dialed address.
    ///
    /// # Errors
    /// Returns the EgressPolicy or Sidecar that denies the traffic.
    pub fn route(
        &self,
        dialed: &str,
        claimed: Option<&str>,
        port: u16,
        now: Timestamp,
    ) -> Result<ExternalRoute, &ObjectId> {
        self.route_to(dialed, claimed, port, None, now)
    }

    /// Like [`Self::route`], with the port and subset that a rule has `picked`.
    #[doc(hidden)]
    pub fn route_to(
        &self,
        dialed: &str,
        claimed: Option<&str>,
        port: u16,
        picked: Option<&ExternalTarget>,
        now: Timestamp,
    ) -> Result<ExternalRoute, &ObjectId> {
        let dialed = canonicalize_host(dialed);
        let claimed = claimed
            .filter(|_| dialed.parse::<IpAddr>().is_ok())
            .map(canonicalize_host);
        let (host, may_keep_dialed) = match (self.check_allowed(&dialed, port, now), &claimed) {
            (Ok(()), Some(name)) if self.has_rules(name, port) => (name, true),
            (Ok(()), _) => (&dialed, true),
            (Err(_), Some(name)) => (name, self.check_allowed(name, port, now).map(|()| false)?),
            (Err(denier), None) => return Err(denier),
        };
        let fallback = if may_keep_dialed { &dialed } else { host };
        let (origination, tls_namespace) = self.tls_origination(host, port, picked).unzip();
        let (tls_port, tls) = origination.unzip();
        if let Some(other) = picked.filter(|it| it.port != port && tls.is_none()) {
            return self.route_to(&dialed, claimed.as_deref(), other.port, picked, now);
        }
        let upstream_port = tls_port.unwrap_or(port);
        let virtual_service = find_by_host(&self.virtual_services, host).filter(|parsed| has_request_policy(parsed));
        let entry = self.entries.find(host, upstream_port);
        let weights = entry
            .iter()
            .flat_map(|entry| &entry.endpoints)
            .map(|it| it.weight)
            .collect();
        let endpoints = match entry {
            Some(entry) if entry.is_passthrough => entry.upstream_addresses(fallback, upstream_port),
            Some(entry) => entry.upstream_addresses(host, upstream_port),
            None => vec![(fallback.clone(), upstream_port)],
        };
        let is_redirected = endpoints.iter().any(|to| (&to.0, to.1) != (fallback, port))
            && !self.guardrails.trusts_entry(&self.entries, host, upstream_port);
        let is_service = |host: &str| host.parse().is_ok_and(|to| self.service_addresses.contains(&to));
        let gateway = self.gateway();
        let gateway = gateway.filter(|_| !endpoints.iter().all(|(host, _)| is_service(host)));
        let target = || EgressGatewayTarget {
            host: dialed.clone(),
            port,
            server_name: (*host != dialed).then(|| host.clone()),
        };
        let mut route = ExternalRoute {
            gateway: gateway.map(|gateway| Box::new((gateway.clone(), target()))),
            tls_namespace: tls_namespace.cloned(),
            limits: self.find_limits(host, upstream_port, picked),
            endpoints,
            weights,
            tls: tls.map(|tls| self.add_default_names(tls, (host.as_str(), upstream_port), tls_namespace)),
            allowed_host: fallback.as_str().into(),
            is_redirected,
            port,
            virtual_service: virtual_service.cloned(),
        };
        if let Some(picked) = picked {
            self.narrow_route(&mut route, host, entry, picked);
        }
        self.check_guardrails(&route, now).map(|()| route)
    }

    /// Checks a route, which may be that of a connection from before these rules. The error is the guardrail that denies it.
    pub fn check_guardrails(&self, route: &ExternalRoute, now: Timestamp) -> Result<(), &ObjectId> {
        self.guardrails.check_allowed(&route.allowed_host, route.port, now)?;
        let mut redirects = route.endpoints.iter().filter(|_| route.is_redirected);
        redirects.try_for_each(|(host, port)| self.guardrails.check_allowed(host, *port, now))
    }

    /// The egress gateway of a guardrail, or else of the oldest EgressPolicy that names one.
    #[must_use]
    pub fn gateway(&self) -> Option<&ServiceName> {
        if let Some((_, required)) = self.guardrails.gateway() {
            return Some(required);
        }
        list_policies(&self.policies).find_map(|(_, egress)| egress.gateway.as_ref())
    }

    fn has_rules(&self, host: &str, port: u16) -> bool {
        self.entries.find(host, port).is_some()
            || find_by_host(&self.destination_rules, host).is_some()
            || find_by_host(&self.virtual_services, host).is_some()
    }

    /// Whether an SNI or Host header can change the route of a connection to this port of an allowed address.
    #[must_use]
    pub fn depends_on_server_name(&self, port: u16) -> bool {
        // A wildcard that lost to another can still apply if its namespace has the ServiceEntry of a host.
        let precedence = |parsed: &ParsedObject| NamespacePrecedence::for_object(parsed, &self.client, None);
        let wildcards = self.wildcard_rules.iter().map(|(_, parsed)| parsed);
        let wildcards = wildcards.filter(|parsed| precedence(parsed) == NamespacePrecedence::Other);
        let mut rules = self.destination_rules.values().chain(wildcards);
        !self.virtual_services.is_empty()
            || rules.any(|rule| find_tls_settings(rule, port, None).is_some())
            || self.entries.redirects_port(port)
            || (self.destination_rules.keys()).any(|host| self.find_limits(host, port, None).is_some())
    }

    /// Whether a ServiceEntry defines this port of a host.
    #[must_use]
    pub fn has_service_entry(&self, host: &str, port: u16) -> bool {
        self.entries.find(&canonicalize_host(host), port).is_some()
    }

    /// The virtual addresses that DNS returns for a host to an application whose traffic is captured.
    #[must_use]
    pub fn virtual_addresses(&self, host: &str) -> Option<[IpAddr; 2]> {
        let host = canonicalize_host(host);
        let service = || {
            self.entries
                .addresses_of(&format!("{}.svc", strip_service_suffix(&host)))
        };
        self.entries.addresses_of(&host).or_else(service)
    }

    /// The host that has this virtual address.
    #[must_use]
    pub fn host_at(&self, address: IpAddr) -> Option<&str> {
        self.entries.host_at(address)
    }

    /// Checks whether egress to a host is allowed. The error is the Sidecar or EgressPolicy that denies it.
    pub fn check_allowed(&self, host: &str, port: u16, now: Timestamp) -> Result<(), &ObjectId> {
        self.guardrails.check_allowed(host, port, now)?;
        if let Some(policy) = &self.registry_only
            && !self.has_service_entry(host, port)
            && !policy.allows_address(host, port)
        {
            return Err(&policy.sidecar);
        }
        let policies = || list_policies(&self.policies);
        let Some((denier, _)) = policies().find(|(_, egress)| egress.denies) else {
            return Ok(());
        };
        let allows = |egress: &EgressPolicySpec| egress.grants(host, port, now);
        let is_allowed = policies().any(|(_, egress)| allows(egress)) || self.has_service_entry(host, port);
        if is_allowed { Ok(()) } else { Err(denier) }
    }

    /// The rule of the route's VirtualService that matches a request. Its timeout, retries and personal data tag apply.
    #[must_use]
    pub fn match_rule<'a>(
        &self,
        route: &'a ExternalRoute,
        request: &RequestAttributes<'_>,
    ) -> Option<&'a Arc<RouteRule>> {
        let routes = route.virtual_service.as_ref()?.rule.routes()?;
        let path = NormalizedPath::new(request.path);
        let request = RequestAttributes {
            path: &path.text,
            ..*request
        };
        let matches = |test: &RouteMatch| self.client.matches_scope(&test.scope, route.port) && test.matches(&request);
        let applies = |rule: &&Arc<RouteRule>| {
            rule.traffic == TrafficKind::Http && (rule.matches.is_empty() || rule.matches.iter().any(matches))
        };
        routes.rules.iter().find(applies)
    }
}

fn list_policies(objects: &[Arc<ParsedObject>]) -> impl Iterator<Item = (&ObjectId, &EgressPolicySpec)> {
    objects.iter().filter_map(|parsed| match &parsed.rule {
        Spec::Egress(egress) => Some((&parsed.object.id, egress)),
        _ => None,
    })
}

/// The cluster IPs of Services. A public address is left out, so that no object can lead to the internet directly.
fn list_service_addresses(view: &View) -> HashSet<IpAddr> {
    let internet = EgressAddressFilter::default();
    view.cluster_ips().filter(|ip| !internet.allows(*ip)).collect()
}

/// The object for a host, or else for its longest wildcard.
fn find_by_host<'a>(index: &'a HashMap<String, Arc<ParsedObject>>, host: &str) -> Option<&'a Arc<ParsedObject>> {
    if index.is_empty() {
        return None;
    }
    index.get(host).or_else(|| find_by_wildcard(index, host))
}

fn find_by_wildcard<'a>(index: &'a HashMap<String, Arc<ParsedObject>>, host: &str) -> Option<&'a Arc<ParsedObject>> {
    let mut wildcards = host.match_indices('.').map(|(at, _)| format!("*{}", &host[at..]));
    wildcards.find_map(|wildcard| index.get(&wildcard))
}

fn has_request_policy(virtual_service: &ParsedObject) -> bool {
    let routes = virtual_service.rule.routes();
    routes.is_some_and(|routes| {
        routes
            .rules
            .iter()
            .any(|rule| rule.timeout.is_some() || rule.retry.is_some())
            || routes.changes_traffic()
    })
}

/// Normalizes a host to lower case, without a trailing dot or IPv6 brackets.
fn canonicalize_host(host: &str) -> String {
    let host = host.trim_start_matches('[').trim_end_matches([']', '.']);
    host.to_ascii_lowercase()
}

#[cfg(test)]
mod tests;
