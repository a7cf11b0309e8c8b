//! Checks that traffic can reach what rules lead to, from this region and from its peers. Deterministic, no I/O.

use super::ObjectReviewer;
use crate::{
    model::{ObjectId, ServiceName, Timestamp},
    route::{
        ClientAttributes, EgressRoutes, ExternalResolver, FailoverPolicies,
        export::{field_names, redact_routes},
        find_required_exports, find_subset,
    },
    rules::{
        FieldFinding, ParsedObject, RouteDestination, RouteMergeMode, RouteSet, RuleHost, Spec,
        access::is_root_namespace,
    },
    view::View,
};

impl ObjectReviewer<'_> {
    pub(super) fn check_destinations(&self, id: &ObjectId, routes: &RouteSet) -> Vec<FieldFinding> {
        let mut findings = Vec::new();
        let lists = routes.rules.chunk_by(|one, next| one.traffic == next.traffic);
        for (at, rule) in lists.flat_map(|list| list.iter().enumerate()) {
            let (list, backends) = field_names(routes.style, rule.traffic);
            let (path, key) = (
                format!("spec.{list}[{at}]"),
                if routes.style == RouteMergeMode::Whole {
                    ".destination"
                } else {
                    ""
                },
            );
            for (at, backend) in rule.action.backends().iter().enumerate() {
                let effect = format!(
                    "its part of the {} is {}",
                    rule.traffic,
                    rule.traffic.describe_rejection(backend.missing)
                );
                let text = self
                    .describe_missing_service(id, &backend.to, &effect)
                    .or_else(|| {
                        self.describe_empty_subset(id, &backend.to, &effect)
                            .filter(|_| backend.weight > 0 && !self.has_fallback(&backend.to))
                    })
                    .or_else(|| self.describe_missing_host(id, routes, &backend.to, &effect));
                findings.extend(text.map(|text| FieldFinding::warning(&format!("{path}.{backends}[{at}]{key}"), text)));
            }
            let mirrors = rule
                .mirrors
                .iter()
                .filter_map(|it| self.describe_missing_host(id, routes, &it.to, "nothing is mirrored"));
            findings.extend(mirrors.map(|text| FieldFinding::warning(&path, text)));
        }
        findings
    }

    /// Describes the service or subset of a destination, if it is not defined.
    pub(super) fn describe_missing_service(
        &self,
        id: &ObjectId,
        to: &RouteDestination,
        effect: &str,
    ) -> Option<String> {
        let (service, client) = (to.host.service()?, ClientAttributes::in_namespace(Some(id.namespace())));
        if self.is_unregistered(service) {
            return Some(format!("service {service} is not registered yet; until then {effect}"));
        }
        let (entry, name) = (
            self.view.entry_of(service).cloned().unwrap_or_default(),
            to.subset.as_deref()?,
        );
        if find_subset(&entry, self.view, service, &client, name).is_some() {
            return None;
        }
        let effect = match id.kind() {
            "FailoverPolicy" => effect.to_owned(),
            _ => format!("running clients keep their previous rules, and for new ones {effect}"),
        };
        Some(
            match entry
                .rulings
                .values()
                .any(|parsed| parsed.rule.destination_rule().is_some())
            {
                true => format!("no DestinationRule for {service} has a subset {name}; {effect}"),
                false => format!("there is no DestinationRule for {service} to define {name}; {effect}"),
            },
        )
    }

    fn has_fallback(&self, to: &RouteDestination) -> bool {
        to.host
            .service()
            .is_some_and(|it| !FailoverPolicies::for_service(self.view, it).fallback().is_empty())
    }

    /// Says nothing about a service that has no endpoints at all.
    fn describe_empty_subset(&self, id: &ObjectId, to: &RouteDestination, effect: &str) -> Option<String> {
        let (service, entry) = self.view.service(to.host.service()?)?;
        let client = ClientAttributes::in_namespace(Some(id.namespace()));
        let labels = &find_subset(entry, self.view, &service.name, &client, to.subset.as_deref()?)?.labels;
        let is_empty = !entry.endpoints.is_empty() && !entry.endpoints.values().any(|it| it.is_in_subset(labels));
        let labels = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}"))).join(", ");
        is_empty.then(|| format!("{to} has no endpoints, so {effect}; start a workload with {labels} first"))
    }

    fn describe_missing_host(
        &self,
        id: &ObjectId,
        routes: &RouteSet,
        to: &RouteDestination,
        effect: &str,
    ) -> Option<String> {
        let is_external = match &to.host {
            RuleHost::Service(name) => {
                self.view.service(name).is_none() && self.external_hosts.contains(name.to_string().as_str())
            }
            // The parser has warned about a backend of an unknown kind.
            RuleHost::Outside(name) => !name.contains(' '),
            RuleHost::Wildcard(_) => false,
        };
        let problem = is_external.then(|| explain_unreachable_host(self.view, id, routes, to))??;
        Some(format!("{} cannot be reached, so {effect}: {problem}", to.host))
    }

    /// Warns if a peer gets the service, but not all of its rules.
    pub(super) fn check_exports(&self, parsed: &ParsedObject, routes: &RouteSet) -> Option<FieldFinding> {
        let view = self.view;
        view.regions()
            .map(|it| &it.region)
            .filter(|it| Some(*it) != view.region())
            .find_map(|peer| {
                let is_exported =
                    |name: &ServiceName| view.service(name).is_some_and(|(it, _)| it.exported_to.includes(peer));
                let hosts = parsed.rule.services();
                hosts.iter().find(|it| is_exported(it))?;
                let mut destinations = routes.rules.iter().flat_map(|rule| rule.destination_hosts());
                let unexported = find_required_exports(view, parsed)
                    .into_iter()
                    .find(|it| !is_exported(it));
                let hidden = unexported
                    .map(RuleHost::Service)
                    .or_else(|| destinations.find(|it| it.service().is_none()).cloned())?;
                let is_partial = !routes.is_indirect()
                    && hosts.into_iter().all(is_exported)
                    && redact_routes(&parsed.object, routes, is_exported).is_some();
                let effect = if is_partial {
                    "these rules without it"
                } else {
                    "none of these rules"
                };
                let fix = match hidden
                    .service()
                    .filter(|_| !self.external_hosts.contains(hidden.to_string().as_str()))
                {
                    Some(name) => format!("run `isthmus export {name} --to {peer}`, or "),
                    None => String::new(),
                };
                let text = format!(
                    "{hidden} is not exported to {peer}, so {peer} gets {effect}; {fix}apply the rules there too"
                );
                Some(FieldFinding::warning("spec", text))
            })
    }

    /// Warns if the clients of other namespaces do not follow the routes of an external host.
    pub(super) fn check_external_hosts(&self, id: &ObjectId, routes: &RouteSet) -> Option<FieldFinding> {
        let own = id.namespace();
        if is_root_namespace(own)
            || routes
                .clients
                .as_ref()
                .is_some_and(|all| all.iter().all(|it| it == own))
        {
            return None;
        }
        let mut hosts = routes
            .parents
            .iter()
            .map(|it| &it.host)
            .filter(|it| matches!(it, RuleHost::Outside(_)) && routes.changes_traffic());
        hosts.find_map(|host| {
            let mut others = self.view.local_objects().filter(|it| it.object.id.namespace() != own);
            let owner = others.find(|it| match &it.rule {
                Spec::Outside(entry) => entry.has_host(&host.to_string()),
                Spec::Destinations(rule) => rule.host == *host && rule.has_tls(),
                rule => matches!(rule, Spec::Egress(_)) && it.guardrail().is_some(),
            })?;
            let text = format!(
                "has {host}, which {} covers: clients outside {own} use only the timeouts and retries; move the rules to a \
                 root namespace, or write exportTo: [\".\"]", owner.object.id);
            Some(FieldFinding::warning("spec.hosts", text))
        })
    }
}

/// Says why a route cannot reach a destination that is no registered service.
#[must_use]
pub fn explain_unreachable_host(
    view: &View,
    id: &ObjectId,
    routes: &RouteSet,
    to: &RouteDestination,
) -> Option<&'static str> {
    let parent = routes.parents.first().map(|it| &it.host);
    if matches!(to.host, RuleHost::Wildcard(_)) || routes.parents.len() == 1 && parent == Some(&to.host) {
        return None;
    }
    let client = ClientAttributes::in_namespace(Some(id.namespace()));
    let service = parent.and_then(RuleHost::service);
    let called = service.and_then(|name| Some(view.service(name)?.0.ports.first()?.number));
    let resolver = ExternalResolver {
        policies: service
            .map(|name| FailoverPolicies::for_service(view, name))
            .unwrap_or_default(),
        ..ExternalResolver::new(view, id, &client, called.or(parent.map(|_| 80)))
    };
    let target = match resolver.resolve(to) {
        Ok(target) => target,
        Err(problem) => return Some(problem),
    };
    to.subset.as_ref()?;
    let rules = EgressRoutes::compile(view, &client);
    let route = rules
        .route_to(&target.host, None, target.port, Some(&target), Timestamp::default())
        .ok()?;
    route
        .endpoints
        .is_empty()
        .then_some("its subset has no usable endpoint; define it in a DestinationRule")
}
