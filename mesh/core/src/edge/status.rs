//! The status conditions of a Gateway and of the objects that refer to it, from the same attachment code that builds the
//! routing table. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    attach::attach_route,
    backend_tls::BackendPolicies,
    condition::{ACCEPTED, PROGRAMMED, Problem, RESOLVED_REFS, StatusCondition},
    frontend::{Frontend, GatewaySelector, ListenerReport, ParentKey},
    listener::{EdgePort, PortProtocol},
    references::{resolve_backend, with_picker},
    rule::list_route_destinations,
};
use crate::{
    model::{ObjectId, ServiceName},
    route::{ClientAttributes, ExternalResolver},
    rules::{
        RouteSet,
        gateway::{CertificateRef, GatewayParentKind, NamespacedName},
    },
    view::View,
};

/// What the catalog does not know.
pub trait ClusterFacts {
    /// Whether the Secret exists and has a certificate with its key.
    fn is_valid_secret(&self, secret: &NamespacedName) -> bool;
    /// Whether a service that the view lacks exists all the same, such as a Kubernetes Service without endpoints.
    fn has_service(&self, service: &ServiceName) -> bool;
}

/// The status of a Gateway of the Gateway API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayStatus {
    /// `Accepted`, `Programmed` and `ResolvedRefs`, derived from the listeners. The Kubernetes controller adds
    /// the conditions that depend on its addresses, parameters and pods.
    pub conditions: Vec<StatusCondition>,
    pub listeners: Vec<ListenerStatus>,
    /// All ListenerSets that name the Gateway, accepted or not.
    pub listener_sets: Vec<ListenerSetStatus>,
    pub attached_listener_sets: usize,
    /// One entry for each `parentRefs` item that names the Gateway or one of its ListenerSets.
    pub routes: Vec<RouteParentStatus>,
    /// The BackendTLSPolicies of the Gateway's backends, whose ancestor it is.
    pub policies: Vec<PolicyStatus>,
    /// The ports of all accepted listeners.
    pub ports: BTreeSet<u16>,
    /// The Secrets that the Gateway may read, whether or not they exist.
    pub secrets: BTreeSet<NamespacedName>,
    /// The services that attached routes may use, whether or not they exist.
    pub backends: BTreeSet<ServiceName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerStatus {
    pub name: Box<str>,
    /// Kinds of the group `gateway.networking.k8s.io`.
    pub supported_kinds: Vec<&'static str>,
    pub attached_routes: usize,
    pub conditions: Vec<StatusCondition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerSetStatus {
    pub name: NamespacedName,
    pub conditions: Vec<StatusCondition>,
    pub listeners: Vec<ListenerStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteParentStatus {
    pub route: ObjectId,
    /// The position in the route's `spec.parentRefs`.
    pub parent_index: usize,
    pub conditions: Vec<StatusCondition>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyStatus {
    pub policy: ObjectId,
    pub conditions: Vec<StatusCondition>,
}

impl GatewayStatus {
    /// Evaluates a Gateway. Returns `None` if the view has none of this name and the class `isthmus`.
    #[must_use]
    pub fn evaluate(view: &View, gateway: &NamespacedName, facts: &dyn ClusterFacts) -> Option<Self> {
        let selector = GatewaySelector::Gateway(gateway.namespace.clone(), gateway.name.clone());
        let frontend = Frontend::resolve(view, &selector);
        if frontend.gateways.is_empty() {
            return None;
        }
        let mut status = Self::default();
        let attached = status.add_routes(view, &selector, &frontend, facts);
        let tls_ports = frontend.ports.values().filter(|it| it.protocol == PortProtocol::Tls);
        let overlapping: BTreeSet<_> = tls_ports.flat_map(EdgePort::list_overlapping_tables).collect();
        for (key, reports) in &frontend.reports {
            status.add_listeners(key, reports, &attached, &overlapping, facts);
        }
        for name in &frontend.refused_sets {
            let problem = Problem::new("NotAllowed", "the Gateway's allowedListeners exclude this namespace");
            let conditions = [ACCEPTED, PROGRAMMED].map(|kind| StatusCondition::unless(kind, Some(&problem)));
            status.listener_sets.push(ListenerSetStatus {
                name: name.clone(),
                conditions: conditions.into(),
                listeners: Vec::new(),
            });
        }
        status.add_gateway_tls(&frontend, facts);
        status.add_policies(view);
        status.ports = frontend.ports.keys().copied().collect();
        Some(status)
    }

    /// Returns the number of routes of each table.
    fn add_routes(
        &mut self,
        view: &View,
        selector: &GatewaySelector,
        frontend: &Frontend,
        facts: &dyn ClusterFacts,
    ) -> BTreeMap<usize, usize> {
        let mut attached = BTreeMap::new();
        for parsed in view.local_objects() {
            let (id, Some(routes)) = (&parsed.object.id, parsed.rule.routes()) else {
                continue;
            };
            let mut tables = BTreeSet::new();
            for (parent, result) in attach_route(view, selector, frontend, id, routes) {
                tables.extend(result.iter().flatten().map(|attachment| attachment.point.table));
                let unresolved = find_unresolved_backend(view, id, routes, facts);
                self.routes.push(RouteParentStatus {
                    route: id.clone(),
                    parent_index: parent.index,
                    conditions: vec![
                        StatusCondition::unless(ACCEPTED, result.as_ref().err()),
                        StatusCondition::unless(RESOLVED_REFS, unresolved.as_ref()),
                    ],
                });
            }
            if !tables.is_empty() {
                let permitted = list_route_destinations(routes).filter_map(|to| resolve_backend(view, id, to).ok());
                self.backends
                    .extend(permitted.flat_map(|it| with_picker(view, it)).cloned());
            }
            for table in tables {
                *attached.entry(table).or_default() += 1;
            }
        }
        attached
    }

    fn add_listeners(
        &mut self,
        (kind, name): &ParentKey,
        reports: &[ListenerReport],
        attached: &BTreeMap<usize, usize>,
        overlapping: &BTreeSet<usize>,
        facts: &dyn ClusterFacts,
    ) {
        self.secrets.extend(
            reports
                .iter()
                .flat_map(|it| it.secrets.iter().chain(&it.ca_secrets))
                .cloned(),
        );
        let listeners = reports
            .iter()
            .map(|report| describe_listener(report, attached, overlapping, facts));
        let listeners: Vec<_> = listeners.collect();
        let count = |kind| {
            let conditions = listeners.iter().flat_map(|listener| &listener.conditions);
            conditions.filter(|it| it.kind == kind && it.is_true).count()
        };
        let (accepted, programmed) = (count(ACCEPTED), count(PROGRAMMED));
        let invalid = Problem::new("ListenersNotValid", "see the conditions of the listeners");
        if *kind == GatewayParentKind::ListenerSet {
            let problem = (programmed == 0).then_some(&invalid);
            self.attached_listener_sets += usize::from(problem.is_none());
            return self.listener_sets.push(ListenerSetStatus {
                name: name.clone(),
                conditions: [ACCEPTED, PROGRAMMED]
                    .map(|it| StatusCondition::unless(it, problem))
                    .into(),
                listeners,
            });
        }
        let unusable = Problem::new("Invalid", "no listener is valid; see their conditions");
        self.conditions = vec![
            StatusCondition {
                is_true: accepted > 0,
                ..StatusCondition::unless(ACCEPTED, (accepted < listeners.len()).then_some(&invalid))
            },
            StatusCondition::unless(PROGRAMMED, (accepted == 0).then_some(&unusable)),
        ];
        self.listeners = listeners;
    }

    fn add_gateway_tls(&mut self, frontend: &Frontend, facts: &dyn ClusterFacts) {
        let problem = match &frontend.backend_certificate {
            Some(Ok(CertificateRef::Secret(secret))) => {
                self.secrets.insert(secret.clone());
                check_secret(secret, "InvalidClientCertificateRef", facts)
            }
            Some(Err(problem)) => Some(problem.clone()),
            Some(Ok(CertificateRef::Files { .. })) | None => None,
        };
        let mut conditions = self.listeners.iter().flat_map(|listener| &listener.conditions);
        let has_unresolved = conditions.any(|it| it.kind == RESOLVED_REFS && !it.is_true);
        let of_listeners = || Problem::new("ListenersNotResolved", "see the conditions of the listeners");
        let problem = problem.or_else(|| has_unresolved.then(of_listeners));
        self.conditions
            .push(StatusCondition::unless(RESOLVED_REFS, problem.as_ref()));
        if frontend.has_insecure_fallback {
            let problem = Problem::new(
                "ConfigurationChanged",
                "clients without a valid certificate are accepted",
            );
            self.conditions
                .push(StatusCondition::raised("InsecureFrontendValidationMode", &problem));
        }
    }

    fn add_policies(&mut self, view: &View) {
        for policy in BackendPolicies::resolve(view).all {
            if policy.spec.targets.iter().any(|(it, _)| self.backends.contains(it)) {
                self.policies.push(PolicyStatus {
                    policy: policy.id,
                    conditions: vec![
                        StatusCondition::unless(ACCEPTED, policy.rejected.as_ref()),
                        StatusCondition::unless(RESOLVED_REFS, policy.unresolved.as_ref()),
                    ],
                });
            }
        }
    }
}

fn check_secret(secret: &NamespacedName, reason: &'static str, facts: &dyn ClusterFacts) -> Option<Problem> {
    let message = || format!("Secret {secret} is not found, or has no matching tls.crt and tls.key");
    (!facts.is_valid_secret(secret)).then(|| Problem::new(reason, message()))
}

fn find_unresolved_backend(view: &View, id: &ObjectId, routes: &RouteSet, facts: &dyn ClusterFacts) -> Option<Problem> {
    list_route_destinations(routes).find_map(|to| match resolve_backend(view, id, to) {
        Ok(service) if view.service(service).is_some() || facts.has_service(service) => None,
        Ok(service) => Some(Problem::new(
            "BackendNotFound",
            format!("service {service} is not found"),
        )),
        Err(problem) => {
            let client = ClientAttributes {
                namespace: Some(id.namespace().clone()),
                ..ClientAttributes::default()
            };
            ExternalResolver::new(view, id, &client, None)
                .resolve(to)
                .is_err()
                .then_some(problem)
        }
    })
}

fn describe_listener(
    report: &ListenerReport,
    attached: &BTreeMap<usize, usize>,
    overlapping: &BTreeSet<usize>,
    facts: &dyn ClusterFacts,
) -> ListenerStatus {
    let secrets = report.secrets.iter();
    let invalid: Vec<_> = secrets
        .filter_map(|it| check_secret(it, "InvalidCertificateRef", facts))
        .collect();
    let unresolved = report.unresolved.as_ref().or(invalid.first());
    let lacks_certificate = report.needs_certificate && invalid.len() == report.secrets.len();
    let unusable = Problem::new("Invalid", "see the conditions Accepted and ResolvedRefs");
    let unusable = (report.rejected.is_some() || lacks_certificate).then_some(&unusable);
    let mut conditions = vec![
        StatusCondition::unless(ACCEPTED, report.conflict.as_ref().or(report.rejected.as_ref())),
        StatusCondition::unless(PROGRAMMED, report.conflict.as_ref().or(unusable)),
        StatusCondition::unless(RESOLVED_REFS, unresolved),
    ];
    conditions.extend(
        report
            .conflict
            .iter()
            .map(|it| StatusCondition::raised("Conflicted", it)),
    );
    if overlapping.contains(&report.table) {
        let message = "another listener of this port matches some of the same hosts; a request on a connection to the \
                       wrong one gets status 421";
        let problem = Problem::new("OverlappingHostnames", message);
        conditions.push(StatusCondition::raised("OverlappingTLSConfig", &problem));
    }
    ListenerStatus {
        name: report.name.clone(),
        supported_kinds: report.kinds.clone(),
        attached_routes: attached.get(&report.table).copied().unwrap_or_default(),
        conditions,
    }
}
