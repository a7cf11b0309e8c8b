//! The warnings of `isthmus lint` and `isthmus apply` for what Kubernetes would report as a false condition.
//! Deterministic, no I/O.

use std::collections::BTreeMap;

use super::{
    attach::attach_route,
    backend_tls::BackendPolicies,
    frontend::{Frontend, GatewaySelector},
    references::resolve_backend,
    rule::list_route_destinations,
};
use crate::{
    model::ObjectId,
    rules::{
        FieldFinding, ParsedObject, RouteDestination, RouteMergeMode, RouteSet, Spec,
        access::PolicyTarget,
        gateway::{GATEWAY_CLASS, GatewayParent, GatewayParentKind, ISTIO_GATEWAY_KIND, NamespacedName},
    },
    view::View,
};

/// Starts each status warning about Gateways and what refers to them. `isthmus doctor` selects them by it.
pub const INGRESS_WARNING_PREFIX: &str = "ingress: ";

/// Reviews Gateways and what refers to them against the other objects of one view. Resolves each Gateway once.
#[derive(Debug)]
pub struct GatewayReviewer<'a> {
    view: &'a View,
    frontends: BTreeMap<NamespacedName, (GatewaySelector, Frontend)>,
    policies: Option<BackendPolicies>,
}

impl<'a> GatewayReviewer<'a> {
    #[must_use]
    pub fn new(view: &'a View) -> Self {
        Self {
            view,
            frontends: BTreeMap::new(),
            policies: None,
        }
    }

    /// Returns the warnings for one object. Secrets are not checked.
    pub fn review(&mut self, parsed: &ParsedObject) -> Vec<FieldFinding> {
        let (view, id) = (self.view, &parsed.object.id);
        let own = || NamespacedName::of(id);
        match &parsed.rule {
            Spec::Routes(routes) => self.review_route(id, routes),
            Spec::Gateway(_) => self.review_listeners(&own(), GatewayParentKind::Gateway, &own()),
            Spec::ListenerSet(set) => self.review_listeners(&set.gateway, GatewayParentKind::ListenerSet, &own()),
            Spec::BackendTls(_) => {
                let policies = self.policies.get_or_insert_with(|| BackendPolicies::resolve(view));
                let policy = policies.all.iter().find(|policy| policy.id == *id);
                let problem = policy.and_then(|it| it.rejected.as_ref().or(it.unresolved.as_ref()));
                Vec::from_iter(problem.map(|it| FieldFinding::warning("spec", it.message.clone())))
            }
            rule => Vec::from_iter(rule.policy_targets().iter().filter_map(|it| check_target(view, id, it))),
        }
    }

    /// Returns the listeners that are not served because of their own fields. [`Self::review`] leaves them to the
    /// parser, whose warnings a status lacks.
    #[must_use]
    pub fn list_invalid_listeners(parsed: &ParsedObject) -> Vec<FieldFinding> {
        let listeners = match &parsed.rule {
            Spec::Gateway(spec) if *spec.class == *GATEWAY_CLASS => spec.listeners.iter(),
            Spec::ListenerSet(set) => set.listeners.iter(),
            _ => return Vec::new(),
        };
        let mut findings = Vec::new();
        for (at, listener) in listeners.enumerate() {
            let fix = match listener.protocol {
                None => "use the protocol HTTP, HTTPS, TLS or TCP",
                Some(_) if listener.needs_certificate() && listener.certificates.is_empty() => {
                    "add tls.certificateRefs"
                }
                Some(_) => continue,
            };
            let text = format!("listener {} is not served; {fix}", listener.name);
            findings.push(FieldFinding::warning(&format!("spec.listeners[{at}]"), text));
        }
        findings
    }

    fn resolve(&mut self, gateway: &NamespacedName) -> &(GatewaySelector, Frontend) {
        let view = self.view;
        self.frontends.entry(gateway.clone()).or_insert_with(|| {
            let selector = GatewaySelector::Gateway(gateway.namespace.clone(), gateway.name.clone());
            let frontend = Frontend::resolve(view, &selector);
            (selector, frontend)
        })
    }

    fn review_listeners(
        &mut self,
        gateway: &NamespacedName,
        kind: GatewayParentKind,
        name: &NamespacedName,
    ) -> Vec<FieldFinding> {
        let (_, frontend) = self.resolve(gateway);
        if kind == GatewayParentKind::ListenerSet && frontend.refused_sets.contains(name) {
            let text = format!(
                "Gateway {gateway} does not allow it; add {} to its allowedListeners",
                name.namespace
            );
            return vec![FieldFinding::warning("spec.parentRef", text)];
        }
        let own = frontend
            .reports
            .iter()
            .filter(|(key, _)| key.0 == kind && key.1 == *name);
        let mut findings = Vec::new();
        for (at, report) in own.flat_map(|(_, reports)| reports.iter().enumerate()) {
            // The parser has warned about unsupported route kinds.
            let unresolved = report.unresolved.as_ref().filter(|it| it.reason != "InvalidRouteKinds");
            let rejected = report.rejected.as_ref().filter(|it| it.reason == "Invalid");
            let problem = report.conflict.as_ref().or(rejected).or(unresolved);
            let path = format!("spec.listeners[{at}]");
            findings.extend(problem.map(|it| FieldFinding::warning(&path, it.message.clone())));
        }
        if let (GatewayParentKind::Gateway, Some(Err(problem))) = (kind, &frontend.backend_certificate) {
            let path = "spec.tls.backend.clientCertificateRef";
            findings.push(FieldFinding::warning(path, problem.message.clone()));
        }
        findings
    }

    fn review_route(&mut self, id: &ObjectId, routes: &RouteSet) -> Vec<FieldFinding> {
        let Some(binding) = &routes.gateways else {
            return Vec::new();
        };
        let list = match routes.style {
            RouteMergeMode::Whole => "gateways",
            RouteMergeMode::Merged => "parentRefs",
        };
        let mut findings = Vec::new();
        for parent in &binding.parents {
            let (path, text) = (
                format!("spec.{list}[{}]", parent.index),
                self.check_parent(id, routes, parent),
            );
            findings.extend(text.map(|text| FieldFinding::warning(&path, text)));
        }
        if routes.style == RouteMergeMode::Merged {
            // The parser has warned about backends that are not services.
            let mut services = list_route_destinations(routes).filter(|to| to.host.service().is_some());
            let problem = services.find_map(|to| resolve_backend(self.view, id, to).err());
            findings.extend(problem.map(|it| FieldFinding::warning("spec.rules", it.message)));
            let missing = list_route_destinations(routes).find_map(|to| describe_missing_port(self.view, to));
            findings.extend(missing.map(|text| FieldFinding::warning("spec.rules", text)));
        }
        findings
    }

    fn check_parent(&mut self, id: &ObjectId, routes: &RouteSet, parent: &GatewayParent) -> Option<String> {
        let (view, target) = (self.view, &parent.target);
        let kind = match parent.kind {
            GatewayParentKind::Gateway => "Gateway",
            GatewayParentKind::ListenerSet => "ListenerSet",
            GatewayParentKind::IstioGateway => ISTIO_GATEWAY_KIND,
        };
        let Some(parsed) = view.local_object(kind, &target.namespace, &target.name) else {
            return is_live(view).then(|| format!("{kind} {target} is not found; the rules apply once it is"));
        };
        let gateway = match &parsed.rule {
            Spec::Gateway(_) => target,
            Spec::ListenerSet(set) => &set.gateway,
            _ => return None,
        };
        let (selector, frontend) = self.resolve(gateway);
        let mut results = attach_route(view, selector, frontend, id, routes).into_iter();
        let (_, result) = results.find(|(other, _)| other.index == parent.index)?;
        result
            .err()
            .map(|problem| format!("has no effect: {}", problem.message))
    }
}

fn describe_missing_port(view: &View, to: &RouteDestination) -> Option<String> {
    let (service, _) = view.service(to.host.service()?)?;
    let port = to.port.filter(|port| service.port(*port).is_none())?;
    let known: Vec<_> = service.ports.iter().map(|it| it.number.to_string()).collect();
    let known = if known.is_empty() {
        "none".to_owned()
    } else {
        known.join(", ")
    };
    Some(format!("{} has no port {port}; it has {known}", service.name))
}

/// A view without services was built from files, which may not be all that there are.
fn is_live(view: &View) -> bool {
    view.services().any(|(_, entry)| entry.service.is_some())
}

/// Warns about a policy for a Gateway that does not exist, since a mistyped name leaves the real one unprotected.
fn check_target(view: &View, policy: &ObjectId, target: &PolicyTarget) -> Option<FieldFinding> {
    let (PolicyTarget::Gateway(name), namespace) = (target, policy.namespace()) else {
        return None;
    };
    let is_missing = view.local_object("Gateway", namespace, name).is_none() && is_live(view);
    let text = || format!("Gateway {namespace}/{name} is not found; the policy applies once it is");
    is_missing.then(|| FieldFinding::warning("spec.targetRefs", text()))
}
