//! Cross-object validation: finds problems between individually valid objects, such as an undefined subset or
//! conflicting routes. Shared by `isthmus lint`, which sees only some files, and the registry, which sees all objects.
//! Deterministic, no I/O.

pub(super) mod destinations;
mod guardrails;
mod regions;
mod routes;
pub(super) mod upgrade;

use std::collections::{HashMap, HashSet};

use self::routes::{describe_competing_rollout, describe_rollout_bypass, find_rollout_bypass};
pub use self::{
    guardrails::list_overridden_objects,
    regions::{find_excluded_services, find_unknown_regions},
    routes::{explain_blocked_rollout, find_competing_router, find_indirectly_routed_services},
};
use super::{
    ClientAttributes,
    table::{claim::RouteConflictFinder, delegate::is_only_delegate, has_undefined_subset},
};
use crate::{
    access::find_rate_limit_domain,
    model::{Labels, Namespace, ObjectId, RegionId, ServiceName},
    rules::{
        FieldFinding, ParsedObject, RouteBackend, RouteMergeMode, RouteSet, RuleHost, ServiceEntrySpec, Spec,
        TrafficKind,
        access::{PolicyAction, RateLimitDomain, is_root_namespace},
    },
    view::View,
};

/// Checks one configuration object against the others in a catalog view. For several objects, use one
/// [`ObjectReviewer`].
#[must_use]
pub fn review_object(view: &View, parsed: &ParsedObject) -> Vec<FieldFinding> {
    ObjectReviewer::new(view).review(parsed)
}

/// Reviews objects against the other objects of one view. Indexes the view once, so that reviewing all of them takes linear time.
pub struct ObjectReviewer<'a> {
    view: &'a View,
    /// Whether the catalog view lists services. False if it was built only from files.
    has_services: bool,
    /// Hosts of ServiceEntries.
    external_hosts: HashSet<&'a str>,
    /// The namespaces that have an ExternalAuthorization, by its name.
    providers: HashMap<&'a str, Vec<&'a Namespace>>,
    /// The oldest Telemetry for each namespace and selector.
    telemetry: HashMap<(&'a Namespace, &'a Labels), &'a ParsedObject>,
    /// Per service, the route object that keeps its rollout from getting traffic.
    rollout_bypasses: HashMap<ServiceName, Option<&'a ObjectId>>,
    conflicts: RouteConflictFinder<'a>,
}

/// Explains why an accepted object is ineffective even though its service exists.
#[must_use]
pub fn explain_ineffective(view: &View, parsed: &ParsedObject) -> Option<String> {
    let id = &parsed.object.id;
    // A region that defines a service does not follow its peers' rules for it.
    let is_defined_here = |name: &&ServiceName| {
        let service = view.service(name).zip(view.region());
        service.is_some_and(|((service, _), own)| own != id.region() && service.origins.contains(own))
    };
    if parsed.rule.services().iter().any(is_defined_here) {
        return None;
    }
    let blocked = match &parsed.rule {
        Spec::Routes(routes) => routes::check_delegates(view, id, routes)
            .into_iter()
            .next()
            .map(|it| it.text),
        Spec::Rollout(rollout) => explain_blocked_rollout(view, &rollout.service, id),
        _ => guardrails::GuardrailConflict::find_all(view, parsed)
            .first()
            .map(|it| format!("{} {}", it.path, it.describe())),
    };
    if blocked.is_some() {
        return blocked;
    }
    let rules = parsed.rule.routes().into_iter().flat_map(|routes| &routes.rules);
    let mut backends = rules.flat_map(|rule| rule.action.backends());
    let client = ClientAttributes::in_namespace(Some(parsed.object.id.namespace()));
    match backends.find(|backend| has_undefined_subset(view, backend, &client)) {
        Some(RouteBackend { to, .. }) => Some(format!(
            "no DestinationRule defines {to}, so callers that start now fail"
        )),
        None => check_has_http_port(view, parsed).map(|finding| finding.text),
    }
}

/// Warns if an HTTP-level object targets a service that has only opaque TCP ports.
fn check_has_http_port(view: &View, parsed: &ParsedObject) -> Option<FieldFinding> {
    let is_about_requests = match &parsed.rule {
        Spec::Routes(routes) => routes.rules.iter().any(|rule| rule.traffic == TrafficKind::Http),
        rule => matches!(rule, Spec::Rollout(_) | Spec::Objective(_)),
    };
    let names = parsed.rule.services().into_iter();
    let mut services = names.filter_map(|name| Some(view.service(name)?.0));
    let service =
        services.find(|service| is_about_requests && !service.ports.iter().any(|port| port.protocol.is_http()))?;
    let text = format!(
        "{} has no HTTP port, so proxies do not see its requests; give port {} `appProtocol: http` in its Service, or `protocol = \"http\"` in its proxy's settings",
        service.name,
        service.ports.first()?.number
    );
    Some(FieldFinding::warning("spec", text))
}

impl<'a> ObjectReviewer<'a> {
    /// Creates a reviewer by indexing the view's configuration objects.
    #[must_use]
    pub fn new(view: &'a View) -> Self {
        let (mut external_hosts, mut telemetry) = (HashSet::new(), HashMap::new());
        let mut providers: HashMap<_, Vec<_>> = HashMap::new();
        for parsed in view.objects() {
            let parsed: &ParsedObject = parsed;
            match &parsed.rule {
                Spec::Provider(_) => {
                    let id = &parsed.object.id;
                    providers.entry(id.name()).or_default().push(id.namespace());
                }
                Spec::Outside(entry) => external_hosts.extend(entry.hosts.iter().map(|host| &**host)),
                Spec::Telemetry(own) => {
                    let oldest = telemetry.entry((parsed.object.id.namespace(), &own.selector));
                    let oldest: &mut &ParsedObject = oldest.or_insert(parsed);
                    if parsed.creation_order() < oldest.creation_order() {
                        *oldest = parsed;
                    }
                }
                _ => {}
            }
        }
        Self {
            view,
            has_services: view.services().any(|(_, entry)| entry.service.is_some()),
            external_hosts,
            providers,
            telemetry,
            rollout_bypasses: HashMap::new(),
            conflicts: RouteConflictFinder::new(view),
        }
    }

    /// Returns the conflicts and broken references between one configuration object and the others.
    pub fn review(&mut self, parsed: &ParsedObject) -> Vec<FieldFinding> {
        let mut findings = self.check_cross_references(parsed);
        findings.extend(check_has_http_port(self.view, parsed));
        findings.extend(guardrails::review_guardrails(self.view, parsed));
        findings
    }

    fn check_provider(&self, policy: &ObjectId, action: &PolicyAction) -> Option<FieldFinding> {
        let PolicyAction::Ask(name) = action else {
            return None;
        };
        let own = policy.namespace();
        let mut namespaces = self.providers.get(&**name).into_iter().flatten();
        let is_defined = namespaces.any(|&it| it == own || is_root_namespace(it) || is_root_namespace(own));
        let text =
            format!("there is no ExternalAuthorization {own}/{name}; matching requests are denied until there is");
        (!is_defined).then(|| FieldFinding::warning("spec.provider.name", text))
    }

    fn check_cross_references(&mut self, parsed: &ParsedObject) -> Vec<FieldFinding> {
        let (view, id) = (self.view, &parsed.object.id);
        match &parsed.rule {
            Spec::Routes(routes) => self.check_routes(parsed, routes),
            Spec::Destinations(rule) => self.check_destination_rule(rule),
            Spec::Failover(policy) => self.check_failover_policy(parsed, policy),
            Spec::Objective(objective) if self.is_unregistered(&objective.service) => {
                let service = &objective.service;
                let text = format!("service {service} is not registered; no requests are counted until it is");
                vec![FieldFinding::warning("spec.service", text)]
            }
            Spec::Filter(filter) => {
                let domains = filter.domains().iter();
                let unknown = domains.filter(|name| find_rate_limit_domain(view, id.namespace(), name).is_none());
                let warning = |name| {
                    let text = format!(
                        "there is no ConfigMap with the domain {name} and its descriptors; until then it limits nothing"
                    );
                    FieldFinding::warning("spec.configPatches", text)
                };
                unknown.map(warning).collect()
            }
            Spec::Policy(policy) if self.has_services => Vec::from_iter(self.check_provider(id, &policy.action)),
            Spec::Domains(domains) => check_repeated_domains(view, parsed, domains),
            Spec::Egress(policy) => {
                let missing = policy.gateway.as_ref().filter(|it| self.is_unregistered(it));
                let text = missing.map(|it| format!("service {it} is not registered yet; egress fails until it is"));
                Vec::from_iter(text.map(|text| FieldFinding::warning("spec.gateway", text)))
            }
            Spec::Outside(entry) => check_service_entry_endpoints(view, entry),
            Spec::Telemetry(own) => {
                let oldest = self.telemetry.get(&(id.namespace(), &own.selector));
                let oldest = oldest.map(|oldest| &oldest.object.id).filter(|oldest| *oldest != id);
                let text =
                    |id| format!("has no effect: {id} is older and selects the same workloads; merge the two objects");
                Vec::from_iter(oldest.map(|id| FieldFinding::warning("spec", text(id))))
            }
            Spec::Rollout(rollout) => {
                let (service, path) = (&rollout.service, "spec.service");
                let rival = find_competing_router(view, service, id);
                let rival = rival.map(|rival| FieldFinding::error(path, &describe_competing_rollout(rival, service)));
                let bypass = find_rollout_bypass(view, service);
                let bypass = bypass.map(|router| FieldFinding::warning(path, describe_rollout_bypass(router, service)));
                let unknown_regions = check_rollout_regions(view, &rollout.regions).filter(|_| self.has_services);
                rival.into_iter().chain(bypass).chain(unknown_regions).collect()
            }
            _ => Vec::new(),
        }
    }

    fn check_routes(&mut self, parsed: &ParsedObject, routes: &RouteSet) -> Vec<FieldFinding> {
        let parents = match routes.style {
            RouteMergeMode::Whole => "spec.hosts",
            RouteMergeMode::Merged => "spec.parentRefs",
        };
        let mut findings = self.conflicts.find(parsed);
        let (view, id) = (self.view, &parsed.object.id);
        findings.extend(routes::check_without_hosts(view, parsed, routes));
        findings.extend(routes::check_wildcard_hosts(view, parsed, routes));
        findings.extend(routes::check_delegates(view, id, routes));
        let is_attached = !is_only_delegate(view, id, routes);
        let hosts = routes.parents.iter().map(|parent| &parent.host).filter(|_| is_attached);
        let services = hosts.clone().filter_map(RuleHost::service);
        findings.extend(services.filter_map(|service| self.check_rollout_bypass(service, id, parents)));
        let needed = hosts.filter(|host| !routes.leads_away_from(host));
        findings.extend(needed.filter_map(|host| self.check_host_registered(host, parents)));
        findings.extend(self.check_destinations(id, routes));
        findings.extend(self.check_exports(parsed, routes));
        findings.extend(self.check_external_hosts(id, routes));
        findings
    }

    /// Warns if this object keeps the rollout of one of its services from getting traffic.
    fn check_rollout_bypass(&mut self, service: &ServiceName, own: &ObjectId, path: &str) -> Option<FieldFinding> {
        let view = self.view;
        let find = || find_competing_router(view, service, own).and_then(|_| find_rollout_bypass(view, service));
        let router = self.rollout_bypasses.entry(service.clone()).or_insert_with(find);
        let router = router.filter(|router| *router == own)?;
        Some(FieldFinding::warning(path, describe_rollout_bypass(router, service)))
    }

    /// Warns if a host is not a registered service. Skipped for a view without services.
    fn check_host_registered(&self, host: &RuleHost, path: &str) -> Option<FieldFinding> {
        let service = host.service().filter(|service| self.is_unregistered(service))?;
        let text = format!("service {service} is not registered yet; the rules apply once it is");
        Some(FieldFinding::warning(path, text))
    }

    fn is_unregistered(&self, service: &ServiceName) -> bool {
        self.has_services
            && self.view.service(service).is_none()
            && !self.external_hosts.contains(service.to_string().as_str())
    }
}

/// Warns about the first region of a Rollout that is neither local nor a peer.
fn check_rollout_regions(view: &View, regions: &[RegionId]) -> Option<FieldFinding> {
    let is_known = |region| view.region() == Some(region) || view.regions().any(|peer| peer.region == *region);
    let at = regions.iter().position(|region| !is_known(region))?;
    let region = &regions[at];
    let text =
        format!("{region} is not a peer, and later regions would wait for it; `isthmus peer list` shows the peers");
    Some(FieldFinding::warning(&format!("spec.regions[{at}]"), text))
}

/// Warns about ServiceEntry endpoints that would receive no traffic. Each endpoint names a cluster, by its gateway's
/// address or as in `pay.cluster-us.global`. That cluster's region must export the service, because gateways admit only
/// exported services.
fn check_service_entry_endpoints(view: &View, entry: &ServiceEntrySpec) -> Vec<FieldFinding> {
    let problem = |service: &ServiceName, address: &str| {
        let is_label = |label: &str, name: &str| label == name || label.strip_prefix("cluster-") == Some(name);
        let names = |name: &str| address.split('.').any(|label| is_label(label, name));
        let gateway = view.gateways().find(|gateway| {
            let host = gateway.address.rsplit_once(':').map(|(host, _)| host);
            names(gateway.cluster.as_str()) || host == Some(address)
        });
        let peer = view.regions().find(|peer| names(peer.region.as_str()));
        let Some(region) = peer
            .map(|status| &status.region)
            .or(gateway.map(|gateway| &gateway.region))
        else {
            return Some(format!(
                "{address} does not match a known cluster; join its region with `isthmus peer join`, and export \
                 {service} there"
            ));
        };
        let is_imported = view
            .service(service)
            .is_some_and(|(known, _)| known.origins.contains(region));
        let own = view.region().filter(|_| !is_imported)?;
        Some(format!(
            "{service} is not imported from {region}; run `isthmus export {service} --to {own}` there"
        ))
    };
    let mut findings = Vec::new();
    for (at, endpoint) in entry.endpoints.iter().enumerate() {
        let text = entry.services.iter().find_map(|name| problem(name, &endpoint.address));
        findings.extend(text.map(|text| FieldFinding::warning(&format!("spec.endpoints[{at}].address"), text)));
    }
    findings
}

fn check_repeated_domains(view: &View, parsed: &ParsedObject, domains: &[RateLimitDomain]) -> Vec<FieldFinding> {
    let check = |domain: &RateLimitDomain| {
        let name = &domain.name;
        let used = find_rate_limit_domain(view, parsed.object.id.namespace(), name)?;
        let text = format!(
            "the domain {name} is already defined in this namespace, so this file has no effect; merge the two"
        );
        (used != domain).then(|| FieldFinding::warning("data", text))
    };
    domains.iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests;
