//! Egress routing: which external hosts a namespace's workloads may call, and how each is reached.
//! [`EgressRoutes::route`] decides for all traffic, whether it came through `http_proxy`, an upstream's listener or
//! capture. Deterministic, no I/O.

mod auth_services;
mod cache;
mod entries;
mod gateway;
pub(super) mod guardrails;
mod sidecar;

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
};

use self::{
    entries::{NamespacePrecedence, ServiceEntries},
    guardrails::EgressGuardrails,
    sidecar::RegistryOnlyPolicy,
};
use super::{
    ClientAttributes,
    table::delegate::{inline_delegates, is_only_delegate},
};
use crate::{
    model::{Namespace, ObjectId, ServiceName, Timestamp},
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
    /// The VirtualService that applies to each host or wildcard, if it sets a timeout, retries or a tag, or may select TLS.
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
        self.tls.is_some() || self.virtual_service.is_some()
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
            registry_only: RegistryOnlyPolicy::compile(&objects, client),
            entries: ServiceEntries::compile(view, &objects, client),
            ..Self::default()
        };
        if routes_for_client.gateway().is_some() {
            routes_for_client.service_addresses = list_service_addresses(&objects);
        }
        // Stable sort by precedence: DestinationRules with a workload selector come first, then those with TLS
        // settings.
        objects.sort_by_key(|parsed| {
            let rule = parsed.rule.destination_rule();
            // As for services, a VirtualService that names its clients comes first. Other namespaces cannot use that.
            let is_trusted = NamespacePrecedence::for_object(parsed, client, None) != NamespacePrecedence::Other;
            let names_clients = is_trusted && parsed.rule.routes().is_some_and(RouteSet::names_clients);
            (
                rule.map(|rule| (rule.workloads.is_empty(), !has_tls(rule))),
                !names_clients,
            )
        });
        for parsed in objects {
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
                || rules.any(|parsed| parsed.rule.destination_rule().is_some_and(has_tls))
                || routes_for_client.has_tls_under_wildcard(host)
        });
        Self {
            virtual_services,
            ..routes_for_client
        }
    }

    /// Indexes a DestinationRule or VirtualService by host, unless the host has one of the same or higher precedence.
    fn add_rule(&mut self, view: &View, parsed: &Arc<ParsedObject>) {
        let parsed = &inline_delegates(view, parsed);
        let client = &self.client;
        let is_callers = NamespacePrecedence::for_object(parsed, client, None) == NamespacePrecedence::Caller;
        let (index, hosts): (_, Vec<&RuleHost>) = match &parsed.rule {
            Spec::Destinations(rule)
                if client.is_in_namespaces(rule.clients.as_ref())
                    && (rule.workloads.is_empty() || is_callers && client.labels.has_all(&rule.workloads)) =>
            {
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
        // `example.com` is an external host unless the mesh has the service `example` in the namespace `com`.
        let is_external = |host: &&RuleHost| match host {
            RuleHost::Outside(_) | RuleHost::Wildcard(_) => true,
            RuleHost::Service(name) => view.service(name).is_none() && name.namespace() != parsed.object.id.namespace(),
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
        let (origination, tls_namespace) = self.tls_origination(host, port).unzip();
        let (tls_port, tls) = origination.unzip();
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
        let route = ExternalRoute {
            gateway: gateway.map(|gateway| Box::new((gateway.clone(), target()))),
            tls_namespace: tls_namespace.cloned(),
            endpoints,
            weights,
            tls: tls.map(|tls| ClientTlsSettings {
                server_name: tls.server_name.or_else(|| Some(host.as_str().into())),
                ..tls
            }),
            allowed_host: fallback.as_str().into(),
            is_redirected,
            port,
            virtual_service: virtual_service.cloned(),
        };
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

    /// Returns the DestinationRules of a host in the order in which they are searched for TLS settings. As in Istio, a
    /// wildcard in a preferred namespace comes before the most specific rule. Unlike there, that rule still applies
    /// if the wildcard has no TLS: a rule for a whole domain must not switch encryption off.
    fn find_destination_rules(&self, host: &str) -> impl Iterator<Item = &Arc<ParsedObject>> {
        let nearest = find_by_host(&self.destination_rules, host);
        let wildcards = || self.wildcard_rules.iter().filter(|(end, _)| host.ends_with(&**end));
        let preferred = nearest.filter(|_| wildcards().next().is_some()).and_then(|nearest| {
            let namespace = self.entries.namespace_of(host);
            let precedence = |parsed: &ParsedObject| NamespacePrecedence::for_object(parsed, &self.client, namespace);
            let (_, best) = wildcards().min_by_key(|(end, parsed)| (precedence(parsed), Reverse(end.len())))?;
            (precedence(best) < precedence(nearest)).then_some(best)
        });
        preferred.into_iter().chain(nearest)
    }

    /// Whether `host` is a wildcard that covers the host of a DestinationRule with TLS.
    fn has_tls_under_wildcard(&self, host: &str) -> bool {
        let Some(end) = host.strip_prefix('*') else {
            return false;
        };
        let mut rules = self.destination_rules.iter();
        rules.any(|(host, parsed)| host.ends_with(end) && parsed.rule.destination_rule().is_some_and(has_tls))
    }

    /// The TLS that the proxy originates for a port, the port that it connects to, and the namespace of the rule.
    ///
    /// A route to a port or subset with TLS applies to the whole port, whatever else it matches: encrypting too much is the safe error.
    fn tls_origination(&self, host: &str, port: u16) -> Option<((u16, ClientTlsSettings), &Namespace)> {
        let mut rules = self.find_destination_rules(host).peekable();
        rules.peek()?;
        let nearest = find_by_host(&self.virtual_services, host);
        // Another namespace that names the host must not switch off the TLS that a wildcard selects.
        let precedence = |parsed: &ParsedObject| NamespacePrecedence::for_object(parsed, &self.client, None);
        let foreign = nearest.filter(|parsed| precedence(parsed) == NamespacePrecedence::Other);
        let wildcard = foreign.and_then(|_| find_by_wildcard(&self.virtual_services, host));
        let objects = wildcard.into_iter().chain(nearest);
        let routes = objects.filter_map(|parsed| parsed.rule.routes());
        let is_for_port = |route: &&Arc<RouteRule>| {
            let mut matches = route.matches.iter();
            route.traffic == TrafficKind::Http
                && (route.matches.is_empty() || matches.any(|test| self.client.matches_scope(&test.scope, port)))
        };
        let routes = routes.flat_map(|routes| &routes.rules).filter(is_for_port);
        let backends = routes.flat_map(|route| route.action.backends());
        let destinations = backends
            .map(|backend| &backend.to)
            .filter(|to| matches!(to.host, RuleHost::Wildcard(_)) || to.host.to_string() == host);
        let destinations = destinations.map(|to| (to.port.unwrap_or(port), to.subset.as_deref()));
        let candidates = destinations.chain([(port, None)]);
        rules.find_map(|rule| {
            let mut candidates = candidates.clone();
            let found = candidates.find_map(|(port, subset)| Some((port, find_tls_settings(rule, port, subset)?)));
            found.map(|found| (found, rule.object.id.namespace()))
        })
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
    }

    /// Whether a ServiceEntry defines this port of a host.
    #[must_use]
    pub fn has_service_entry(&self, host: &str, port: u16) -> bool {
        self.entries.find(&canonicalize_host(host), port).is_some()
    }

    /// The virtual addresses that DNS returns for a host to an application whose traffic is captured.
    #[must_use]
    pub fn virtual_addresses(&self, host: &str) -> Option<[IpAddr; 2]> {
        self.entries.addresses_of(&canonicalize_host(host))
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
fn list_service_addresses(objects: &[&Arc<ParsedObject>]) -> HashSet<IpAddr> {
    let services = objects.iter().filter_map(|parsed| parsed.rule.service_selector());
    let addresses = services.flat_map(|service| service.cluster_ips.iter().copied());
    let internet = EgressAddressFilter::default();
    addresses.filter(|ip| !internet.allows(*ip)).collect()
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

fn find_tls_settings(destination_rule: &ParsedObject, port: u16, subset: Option<&str>) -> Option<ClientTlsSettings> {
    let rule = destination_rule.rule.destination_rule()?;
    let policy = rule.policies.merge_over(&TrafficPolicy::default(), port);
    match rule.subsets.iter().find(|known| Some(&*known.name) == subset) {
        Some(subset) => subset.policies.merge_over(&policy, port).tls,
        None => policy.tls,
    }
}

fn has_tls(rule: &DestinationRuleSpec) -> bool {
    rule.all_policies().any(|policy| policy.tls.is_some())
}

fn has_request_policy(virtual_service: &ParsedObject) -> bool {
    let routes = virtual_service.rule.routes();
    routes.is_some_and(|routes| {
        routes
            .rules
            .iter()
            .any(|rule| rule.timeout.is_some() || rule.retry.is_some() || rule.has_personal_data)
    })
}

/// Normalizes a host to lower case, without a trailing dot or IPv6 brackets.
fn canonicalize_host(host: &str) -> String {
    let host = host.trim_start_matches('[').trim_end_matches([']', '.']);
    host.to_ascii_lowercase()
}

#[cfg(test)]
mod tests;
