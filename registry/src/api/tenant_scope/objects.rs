//! The objects that a tenant's operator may write and read. An object in its own namespace can still act on others, so
//! kinds are allowed by list, and their references are checked. Deterministic, no I/O.

use std::collections::BTreeSet;

use mesh::{
    limits,
    model::{Namespace, ObjectId, ServiceName},
    rules::{
        self, ParsedObject, RecordSpec, RouteSet, RuleHost, Spec,
        access::ROOT_NAMESPACES,
        gateway::{GatewayParent, GatewayParentKind},
        guardrail,
    },
};
use proto::admin::v1 as pb;
use serde_json::Value;

use super::TenantScope;
use crate::{error::check_parsed_field, node::context::ApiResult, store::catalog::CatalogCommand};

/// Kinds that a tenant may write, and may also read in a root namespace, where they apply to its workloads.
const POLICY_KINDS: &[&str] = &[
    "AuthorizationPolicy",
    "EgressPolicy",
    "EnvoyFilter",
    "ExternalAuthorization",
    "FailoverPolicy",
    "PeerAuthentication",
    "RequestAuthentication",
    "RequestLimit",
    "RequestPriority",
    "ServiceEntry",
    "Sidecar",
    "Telemetry",
];

/// The other kinds that a tenant may write. Istio's Gateway is missing because it selects ingresses of any namespace,
/// Namespace because its labels open other Gateways, and WorkloadEntry and ServiceSelector because they claim addresses.
const SERVICE_KINDS: &[&str] = &[
    "BackendTLSPolicy",
    "ConfigMap",
    "DestinationRule",
    "GRPCRoute",
    "Gateway",
    "HTTPRoute",
    "InferencePool",
    "ListenerSet",
    "ReferenceGrant",
    "Rollout",
    "RolloutOrder",
    "SLO",
    "ServiceExport",
    "ServiceLevelObjective",
    "TCPRoute",
    "TLSRoute",
    "VirtualService",
];

const KIND_PROBLEM: &str = "this kind can affect other tenants, so only an operator of the whole region may change it";

/// The error says how an object reaches beyond the tenant.
type ScopeCheck = Result<(), String>;

impl TenantScope {
    /// Refuses the whole request if any object in it, or a stored version that it replaces, reaches beyond the tenant.
    pub(crate) fn check_apply(&self, request: &pb::ApplyRequest) -> ApiResult<()> {
        let bytes = request.objects.iter().map(String::len).sum();
        check_parsed_field("objects", limits::check_apply_size(request.objects.len(), bytes))?;
        for text in &request.objects {
            let body: Value = check_parsed_field("objects", serde_json::from_str(text))?;
            // The handler reports invalid objects and those of other systems, and stores neither.
            if let (Some((metadata, spec)), _) = rules::parse_object(&body)
                && spec != Spec::Elsewhere
            {
                self.check_change(&metadata.kind, metadata.namespace.as_str(), &metadata.name, Some(&spec))?;
            }
        }
        let mut removed = request.removed.iter();
        removed.try_for_each(|it| self.check_change(&it.kind, &it.namespace, &it.name, None))
    }

    /// Makes the commit fail if an object is no longer the version that [`Self::check_apply`] saw.
    pub(crate) fn add_preconditions(&self, commands: &mut [CatalogCommand]) {
        let mut seen = BTreeSet::new();
        for command in commands {
            // A second change of an object finds the version that the first one wrote.
            if let CatalogCommand::ChangeObject(change) = command
                && seen.insert(change.id.clone())
            {
                let stored = self.state.object_history(&change.id);
                change.expected = Some(stored.map_or(0, |history| history.newest().number));
            }
        }
    }

    fn check_change(&self, kind: &str, namespace: &str, name: &str, new: Option<&Spec>) -> ApiResult<()> {
        if !POLICY_KINDS.contains(&kind) && !SERVICE_KINDS.contains(&kind) {
            return Err(self.refuse(format!("{kind} {name}: {KIND_PROBLEM}")));
        }
        let refuse = |problem: String| self.refuse(format!("{kind} {namespace}/{name}: {problem}"));
        if !self.owns_namespace(namespace) {
            return Err(refuse(format!("namespace {namespace} is not in your tenant")));
        }
        if let Some(spec) = new {
            self.check_spec(spec).map_err(refuse)?;
        }
        let mut stored = self.load_object(kind, namespace, name);
        if let Some(ParsedObject {
            rule: Spec::Routes(RouteSet {
                gateways: Some(binding),
                ..
            }),
            ..
        }) = &mut stored
        {
            binding.parents = binding
                .parents
                .iter()
                .filter(|it| !self.is_dangling(it))
                .cloned()
                .collect();
        }
        // Proxies confine these parents to the tenant, whose operator an earlier release allowed to write them.
        if let Some(Spec::Routes(routes)) = stored.as_mut().map(|it| &mut it.rule) {
            routes.entry_parents = Default::default();
        }
        if stored.is_some_and(|it| !self.is_private(&it.rule) && self.check_spec(&it.rule).is_err()) {
            let problem =
                "the stored version affects other tenants, so only an operator of the whole region may change it";
            return Err(refuse(problem.to_owned()));
        }
        Ok(())
    }

    fn load_object(&self, kind: &str, namespace: &str, name: &str) -> Option<ParsedObject> {
        let id = ObjectId::new(kind, namespace.parse().ok()?, name, self.state.region()?.clone()).ok()?;
        Some(ParsedObject::parse(self.state.object_history(&id)?.object(&id)?))
    }

    fn check_spec(&self, spec: &Spec) -> ScopeCheck {
        const SHARED_DOMAIN: &str =
            "rate limit domains are shared by all namespaces, so ask an operator of the region to apply it";
        let is_private = self.is_private(spec);
        let check_service = |it: &ServiceName| self.check_reference("service", it, it.namespace());
        match spec {
            Spec::Routes(routes) => self.check_routes(routes, is_private),
            Spec::Destinations(rule) => self.check_host(&rule.host, is_private),
            Spec::Outside(entry) => {
                for service in &entry.services {
                    self.check_reference("host", service, service.namespace())?;
                }
                if !is_private {
                    return Err("it applies to other tenants' clients, so write spec.exportTo: [\".\"]".to_owned());
                }
                let mut hosts = entry.hosts.iter();
                hosts.try_for_each(|host| self.check_host(&RuleHost::Outside(host.clone()), true))
            }
            Spec::ListenerSet(set) => self.check_reference("Gateway", &set.gateway, &set.gateway.namespace),
            Spec::Record(RecordSpec::Export(service, _)) => check_service(service),
            Spec::Failover(policy) => {
                let fallbacks = policy.fallback.iter().filter_map(|to| to.host.service());
                policy.service.iter().chain(fallbacks).try_for_each(check_service)
            }
            Spec::Rollout(_) | Spec::Objective(_) => spec.services().into_iter().try_for_each(check_service),
            Spec::BackendTls(policy) => policy.targets.iter().try_for_each(|(it, _)| check_service(it)),
            Spec::Domains(_) => Err(SHARED_DOMAIN.to_owned()),
            Spec::Filter(filter) if !filter.domains().is_empty() => Err(SHARED_DOMAIN.to_owned()),
            // These apply only to the workloads, Gateways or objects of their own namespace.
            Spec::Policy(_)
            | Spec::PeerMode(_)
            | Spec::Tokens(_)
            | Spec::Provider(_)
            | Spec::Limits(_)
            | Spec::Filter(_)
            | Spec::Priorities(_)
            | Spec::Order(_)
            | Spec::Telemetry(_)
            | Spec::Egress(_)
            | Spec::Sidecar(_)
            | Spec::Gateway(_)
            | Spec::InferencePool(_)
            | Spec::ReferenceGrant(_)
            | Spec::CaCertificates(_)
            | Spec::Nothing => Ok(()),
            _ => Err(KIND_PROBLEM.to_owned()),
        }
    }

    /// Destinations count too: a route sends its clients' requests there under the clients' own identities.
    fn check_routes(&self, routes: &RouteSet, is_private: bool) -> ScopeCheck {
        // The ServiceEntry decides who the clients are, and it can change after this check.
        if !routes.entry_parents.is_empty() {
            let fix = "write a VirtualService with spec.exportTo: [\".\"]";
            return Err(format!("a ServiceEntry parent can affect other tenants, so {fix}"));
        }
        for parent in &routes.parents {
            self.check_host(&parent.host, is_private)?;
        }
        for parent in routes.gateways.iter().flat_map(|binding| binding.parents.iter()) {
            if !self.owns_namespace(parent.target.namespace.as_str()) && self.owns_listener(parent) != Some(true) {
                return Err(format!(
                    "Gateway {} is not in your tenant, so sectionName must name a listener whose allowedRoutes select \
                     only your namespaces, by kubernetes.io/metadata.name",
                    parent.target
                ));
            }
        }
        for delegate in routes.delegates() {
            self.check_reference("delegate", delegate, &delegate.namespace)?;
        }
        for rule in &routes.rules {
            let authorizer = rule.external_auth.as_ref().map(|filter| &filter.backend.host);
            for host in rule.destination_hosts().chain(authorizer) {
                self.check_host(host, is_private)?;
            }
        }
        Ok(())
    }

    /// Whether a route's Gateway or listener does not exist, so that the reference has no effect.
    fn is_dangling(&self, parent: &GatewayParent) -> bool {
        let stored = self.load_object("Gateway", parent.target.namespace.as_str(), &parent.target.name);
        parent.kind == GatewayParentKind::Gateway
            && match (stored.map(|it| it.rule), &parent.section) {
                (Some(Spec::Gateway(gateway)), Some(section)) => gateway.listeners.iter().all(|it| it.name != *section),
                (gateway, _) => gateway.is_none(),
            }
    }

    /// Whether a shared Gateway reserves the named listener for the tenant. On a listener that also admits others, a
    /// route could take their hosts and paths. `None` if there is no such listener, or it lists no namespaces.
    fn owns_listener(&self, parent: &GatewayParent) -> Option<bool> {
        let section = parent
            .section
            .as_ref()
            .filter(|_| parent.kind == GatewayParentKind::Gateway)?;
        let stored = self.load_object("Gateway", parent.target.namespace.as_str(), &parent.target.name)?;
        let Spec::Gateway(gateway) = &stored.rule else {
            return None;
        };
        let listener = gateway.listeners.iter().find(|it| it.name == *section)?;
        Some(
            listener
                .namespaces
                .selected_names()?
                .iter()
                .all(|it| self.owns_namespace(it)),
        )
    }

    /// Whether `exportTo` limits a rule to the tenant's own clients.
    fn is_private(&self, spec: &Spec) -> bool {
        let clients = match spec {
            // Delegates and the routes of Gateways get their clients from another object.
            Spec::Routes(routes) if !routes.is_delegate && routes.gateways.is_none() => routes.clients.as_ref(),
            Spec::Destinations(rule) => rule.clients.as_ref(),
            Spec::Outside(entry) => entry.clients.as_ref(),
            _ => None,
        };
        clients.is_some_and(|all| all.iter().all(|it| self.owns_namespace(it.as_str())))
    }

    /// `is_private` says that only the tenant's clients use the rule. It may then name external hosts, some of which,
    /// like `example.com`, parse as services.
    fn check_host(&self, host: &RuleHost, is_private: bool) -> ScopeCheck {
        let name = host.to_string();
        if host.service().is_some() && self.owns_service(&name) {
            Ok(())
        } else if self.mentions_others(&name) && (host.service().is_some() || name.matches('.').count() == 1) {
            Err(format!("host {name} is not in your tenant"))
        } else if is_private {
            Ok(())
        } else {
            Err(format!(
                "host {name} is not one of your services, so the rule needs spec.exportTo: [\".\"]"
            ))
        }
    }

    fn check_reference(&self, what: &str, name: &dyn std::fmt::Display, namespace: &Namespace) -> ScopeCheck {
        match self.owns_namespace(namespace.as_str()) {
            true => Ok(()),
            false => Err(format!("{what} {name} is not in your tenant")),
        }
    }

    pub(crate) fn filter_change_reply(&self, reply: &mut pb::ApplyChangeReply) {
        self.filter_apply_reply(reply.result.get_or_insert_default());
        reply.risks.iter_mut().for_each(|line| self.redact(line));
    }

    pub(crate) fn filter_apply_reply(&self, reply: &mut pb::ApplyReply) {
        for finding in reply.outcomes.iter_mut().flat_map(|outcome| &mut outcome.findings) {
            self.redact(&mut finding.text);
        }
        reply
            .effects
            .retain(|it| self.mentions_own(&it.about) && !self.mentions_others(&it.about));
        for effect in &mut reply.effects {
            effect
                .before
                .iter_mut()
                .chain(&mut effect.after)
                .for_each(|line| self.redact(line));
        }
        reply.cut_off.retain(|row| self.owns_service(&row.service));
    }

    /// Returns whether to keep the row: the tenant's objects, its own record, and region-wide policies.
    pub(crate) fn filter_object(&self, row: &mut pb::ObjectRow) -> bool {
        let Some(name) = &row.name else { return false };
        let (kind, namespace) = (name.kind.as_str(), name.namespace.as_str());
        if kind == "Tenant" {
            return name.name == self.tenant.as_str();
        }
        if !ROOT_NAMESPACES.contains(&namespace) {
            return self.owns_namespace(namespace);
        }
        if let Ok(mut body) = serde_json::from_str::<Value>(&row.body) {
            guardrail::retain_exceptions(&mut body, |it| self.owns_namespace(it.namespace.as_str()));
            row.body = body.to_string();
        }
        POLICY_KINDS.contains(&kind) || kind == "SameMesh"
    }
}
