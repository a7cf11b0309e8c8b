//! Finds the routes, fallbacks and egress that a change breaks, and the workloads that it opens to all callers.
//! Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::{
    edge::GatewaySelector,
    model::{EndpointState, Labels, ServiceName, Timestamp, View},
    route::{
        ClientAttributes, FailoverPolicies, RouteTarget, explain_unreachable_host, find_subset, list_egress_risks,
        list_fallbacks,
    },
    rules::{
        ParsedObject, RouteBackend, RuleHost, Spec, TrafficKind,
        access::{Authorizer, PolicyAction, PolicyWorkload, find_workload_objects, group_by_workload},
    },
};

use super::effects::ChangePreview;
use crate::store::catalog::CatalogState;

/// A route with a backend that cannot serve requests.
pub(super) struct BrokenRoute {
    pub(super) text: String,
    /// The services under which its requests are counted. `None` for TCP, which is not counted.
    pub(super) counted_as: Option<BTreeSet<ServiceName>>,
}

impl ChangePreview {
    /// Describes each service with a workload that loses its last ALLOW policy.
    pub(super) fn list_opened_services(&self) -> Vec<String> {
        let mut replaced = self.changed.iter().filter_map(|id| self.before.object(id));
        if !replaced.any(|it| is_allow(it)) {
            return Vec::new();
        }
        let mut texts = Vec::new();
        for (name, _) in self.after.services() {
            let groups = group_by_workload(self.local_endpoints(name, None), |it| PolicyWorkload::from_endpoint(it));
            if groups
                .iter()
                .any(|(it, _)| has_allow(&self.before, it) && !has_allow(&self.after, it))
            {
                let fix = "to keep it closed, add an ALLOW without rules";
                texts.push(format!(
                    "{name} loses its last ALLOW policy, which opens it to all callers; {fix}"
                ));
            }
        }
        texts
    }

    /// Describes what may break in traffic of which the registry has no record: egress, and the clients of ingresses.
    pub(super) fn list_unrecorded_risks(&self, state: &CatalogState, now: Timestamp) -> BTreeSet<String> {
        let leases = || state.workloads().map(|(_, record)| &*record.lease);
        let mut risks = BTreeSet::new();
        let mut rules = self.changed_objects().map(|it| &it.rule);
        if rules.any(|it| {
            matches!(
                it,
                Spec::Egress(_) | Spec::Sidecar(_) | Spec::Outside(_) | Spec::Destinations(_)
            )
        }) {
            let workloads = leases().map(|it| (&it.namespace, &it.labels));
            risks.extend(list_egress_risks(&self.before, &self.after, workloads, now));
        }
        for lease in leases() {
            let Some(selector) = lease.ingress_selector() else {
                continue;
            };
            let gateway = match &selector {
                GatewaySelector::Gateway(_, name) => Some(&**name),
                GatewaySelector::Istio { .. } => None,
            };
            let workload = PolicyWorkload {
                namespace: lease.namespace.clone(),
                labels: lease.labels.clone(),
                mesh: vec![lease.identity.trust_domain()],
            };
            let [old, new] = [&self.before, &self.after]
                .map(|view| Authorizer::compile_for_ingress(view, &workload, gateway).unwrap_or_default());
            if new.may_deny_more(&old, None) {
                let name = format!("{}/{}", lease.namespace, lease.service_account);
                risks.insert(format!(
                    "the ingress {name} may deny requests that it allows now; its clients are not recorded"
                ));
            }
        }
        risks
    }

    /// Checks the services that have a fallback or an excluded region, and their subsets that routes lead to.
    fn list_lost_failovers(&self) -> Vec<BrokenRoute> {
        if !self
            .changed_objects()
            .any(|it| matches!(it.rule, Spec::Failover(_) | Spec::Destinations(_)))
        {
            return Vec::new();
        }
        let backends = self.after.objects().flat_map(|it| list_backends(it));
        let mut destinations: BTreeSet<(&ServiceName, Option<&str>)> = backends
            .filter_map(|(_, it)| Some((it.to.host.service()?, it.to.subset.as_deref())))
            .collect();
        destinations.extend(self.before.services().map(|(name, _)| (name, None)));
        let mut broken = Vec::new();
        for (name, subset) in destinations {
            let [old, new] = [&self.before, &self.after].map(|view| FailoverPolicies::for_service(view, name));
            if old.fallback().is_empty() && !new.has_exclusions() {
                continue;
            }
            let Some((service, _)) = self.before.service(name) else {
                continue;
            };
            for port in &service.ports {
                broken.extend(self.find_lost_failover(&RouteTarget {
                    service: name.clone(),
                    port: port.number,
                    protocol: port.protocol,
                    region: None,
                    subset: subset.map(Into::into),
                    routed_from: None,
                }));
            }
        }
        broken
    }

    fn find_lost_failover(&self, target: &RouteTarget) -> Option<BrokenRoute> {
        let client = ClientAttributes {
            namespace: Some(target.service.namespace().clone()),
            labels: Labels::default(),
        };
        let [(was_served, mut counted_as), (is_served, fallbacks)] = [&self.before, &self.after].map(|view| {
            let usable = list_fallbacks(view, target, &client)
                .into_iter()
                .filter(|it| can_serve(view, it, &client));
            let usable: BTreeSet<ServiceName> = usable.map(|it| it.service).collect();
            (can_serve(view, target, &client), usable)
        });
        if !fallbacks.is_empty() || counted_as.is_empty() && (is_served || !was_served) {
            return None;
        }
        let effect = if is_served {
            // Clients also fall back from ready endpoints that they have ejected.
            "loses its last usable fallback, which may be serving its requests"
        } else {
            counted_as.insert(target.service.clone());
            "is left without a usable endpoint or fallback, so its requests fail"
        };
        let subset = target
            .subset
            .as_ref()
            .map(|it| format!("subset {it} of "))
            .unwrap_or_default();
        Some(BrokenRoute {
            text: format!("{subset}{} {effect}", target.service),
            counted_as: target.protocol.is_http().then_some(counted_as),
        })
    }

    /// Finds a name without workloads that only this earlier object led to running services.
    fn find_lost_name(&self, earlier: &ParsedObject) -> Option<BrokenRoute> {
        let is_served = |host: &RuleHost| {
            host.service().is_some_and(|it| self.after.service(it).is_some())
                || self.after.objects().any(|it| match &it.rule {
                    Spec::Routes(routes) => routes.parents.iter().any(|parent| parent.host == *host),
                    Spec::Outside(entry) => entry.hosts.iter().any(|name| **name == *host.to_string()),
                    _ => false,
                })
        };
        let mut hosts = earlier.rule.routes()?.parents.iter().map(|it| &it.host);
        let host = hosts.find(|it| !matches!(it, RuleHost::Wildcard(_)) && !is_served(it))?;
        Some(BrokenRoute {
            text: format!("{host} has no workloads, and loses its routes in {}", earlier.object.id),
            counted_as: Some(list_destinations(earlier).into_iter().collect()),
        })
    }

    /// Checks all routes, because removing a DestinationRule breaks routes that did not change.
    pub(super) fn list_broken_routes(&self) -> Vec<BrokenRoute> {
        let replaced = self.changed.iter().filter_map(|id| self.before.object(id));
        let mut broken = Vec::from_iter(replaced.filter_map(|it| self.find_lost_name(it)));
        broken.extend(self.list_lost_failovers());
        for parsed in self.after.objects() {
            let id = &parsed.object.id;
            for (traffic, problem) in list_backend_problems(&self.after, parsed) {
                let earlier = self.before.object(id).map(|it| list_backend_problems(&self.before, it));
                if earlier.unwrap_or_default().iter().any(|(_, it)| *it == problem) {
                    continue;
                }
                let hosts = parsed.rule.services();
                let mut services: BTreeSet<ServiceName> = hosts.iter().copied().cloned().collect();
                services.extend(list_destinations(parsed));
                if let Some(earlier) = self.before.object(id) {
                    services.extend(list_destinations(earlier));
                }
                for entry in hosts.iter().filter_map(|host| Some(self.before.service(host)?.1)) {
                    services.extend(entry.rulings.values().flat_map(|it| list_destinations(it)));
                }
                if services.iter().any(|it| self.before.service(it).is_some()) {
                    broken.push(BrokenRoute {
                        text: format!("{id} routes to {problem}"),
                        counted_as: (traffic == TrafficKind::Http).then_some(services),
                    });
                }
            }
        }
        broken
    }
}

/// Whether the target has a serving endpoint in a region that its FailoverPolicies allow.
fn can_serve(view: &View, target: &RouteTarget, client: &ClientAttributes) -> bool {
    let Some((_, entry)) = view.service(&target.service) else {
        return false;
    };
    let subset = target
        .subset
        .as_deref()
        .map(|name| find_subset(entry, view, &target.service, client, name));
    let services = target.routed_from.iter().chain([&target.service]);
    let policies: Vec<_> = services.map(|it| FailoverPolicies::for_service(view, it)).collect();
    entry.endpoints.values().any(|endpoint| {
        matches!(endpoint.state, EndpointState::Ready | EndpointState::Serving)
            && subset.is_none_or(|found| found.is_some_and(|it| endpoint.is_in_subset(&it.labels)))
            && policies
                .iter()
                .all(|it| it.excluded_by(&endpoint.locality.region).is_none())
    })
}

fn is_allow(parsed: &ParsedObject) -> bool {
    matches!(&parsed.rule, Spec::Policy(policy) if policy.action == PolicyAction::Allow && !policy.is_dry)
}

fn has_allow(view: &View, workload: &PolicyWorkload) -> bool {
    find_workload_objects(view, workload).any(|it| is_allow(it))
}

fn list_backends(parsed: &ParsedObject) -> Vec<(TrafficKind, &RouteBackend)> {
    let Spec::Routes(routes) = &parsed.rule else {
        return Vec::new();
    };
    let rules = routes.rules.iter();
    let all = rules.flat_map(|rule| rule.action.backends().iter().map(move |it| (rule.traffic, it)));
    all.filter(|(_, it)| it.weight > 0).collect()
}

fn list_destinations(parsed: &ParsedObject) -> Vec<ServiceName> {
    let backends = list_backends(parsed).into_iter();
    backends.filter_map(|(_, it)| it.to.host.service().cloned()).collect()
}

fn list_backend_problems(view: &View, parsed: &ParsedObject) -> Vec<(TrafficKind, String)> {
    let client = ClientAttributes {
        namespace: Some(parsed.object.id.namespace().clone()),
        labels: Labels::default(),
    };
    let backends = list_backends(parsed).into_iter();
    backends
        .filter_map(|(traffic, it)| Some((traffic, describe_problem(view, parsed, it, &client)?)))
        .collect()
}

fn describe_problem(
    view: &View,
    parsed: &ParsedObject,
    backend: &RouteBackend,
    client: &ClientAttributes,
) -> Option<String> {
    let host = &backend.to.host;
    if host.service().is_none_or(|it| view.service(it).is_none()) {
        let problem = explain_unreachable_host(view, &parsed.object.id, parsed.rule.routes()?, &backend.to)?;
        return Some(match host.service() {
            Some(_) => format!("service {host}, which is not registered"),
            None => format!("{host}: {problem}"),
        });
    }
    let (service, name) = (backend.to.host.service()?, backend.to.subset.as_deref()?);
    let (_, entry) = view.service(service)?;
    let problem = match find_subset(entry, view, service, client, name) {
        None => "no DestinationRule defines",
        Some(subset) if entry.endpoints.values().any(|it| it.is_in_subset(&subset.labels)) => return None,
        Some(_) => "has no endpoints",
    };
    Some(format!("subset {name} of {service}, which {problem}"))
}
