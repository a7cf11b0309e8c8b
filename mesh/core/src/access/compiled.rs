//! The compiled inbound policies of one workload, in evaluation order: external providers, JWTs, DENY, ALLOW, rate
//! limits, priorities. Deterministic, no I/O.

mod comparison;

use std::{collections::BTreeSet, fmt, sync::Arc};

use super::{PolicyWorkload, objects_in_scope};
use crate::{
    model::{Labels, Namespace, ServiceName},
    rules::{
        ParsedObject, PathPrefixFilter, Spec,
        access::{
            AccessRequest, AuthorizationPolicySpec, DescriptorLimit, ExtAuthzProvider, JwtRule, MeshDomains,
            PolicyAction, PriorityClass, RateLimitDomain, RateLimitFilter, RequestLimitSpec, RequestPrioritySpec,
            UnspecifiedMode, envoy, is_root_namespace, limit,
        },
    },
    spiffe::TrustDomain,
    view::View,
};

/// An AuthorizationPolicy with its display name.
#[derive(Clone, Debug)]
struct NamedPolicy {
    name: Arc<str>,
    policy: Arc<AuthorizationPolicySpec>,
    /// The target through which it applies. The ALLOW policies of each Service must admit a request, as at Istio's
    /// waypoint, and so must the workload's own. Otherwise a policy for one Service would open the others.
    service: Option<ServiceName>,
}

impl NamedPolicy {
    fn matching_rule(&self, call: &AccessRequest<'_>, mesh: &MeshDomains) -> Option<usize> {
        let grants = self.policy.action == PolicyAction::Allow;
        // Do not prefilter rules by path prefix if the path is unspecified, or reads differently once decoded.
        let path = call.request.map(|request| request.path);
        let path = path.filter(|path| !path.text.is_empty() && path.decoded.is_none());
        let path = path.map(|path| PathPrefixFilter::new(&path.text));
        let mut rules = self.policy.rules.iter();
        rules.position(|rule| path.is_none_or(|path| rule.stem.may_match(path)) && rule.matches(call, mesh, grants))
    }

    /// Builds the decision reason that names this policy's rule at index `at`.
    fn rule_reason(&self, at: usize) -> DecisionReason {
        DecisionReason::Rule(Arc::clone(&self.name), at + 1)
    }
}

/// The reason for an authorization decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecisionReason {
    /// This rule of a policy matched. Rules are numbered from 1.
    Rule(Arc<str>, usize),
    /// No ALLOW policy matched. Holds the name of the oldest ALLOW policy and the number of other ones.
    Nobody(Arc<str>, usize),
    /// The client has no certificate, and this PeerAuthentication requires one.
    Plain(Arc<str>),
}

impl DecisionReason {
    /// Returns the policy's name, such as `AuthorizationPolicy shop/pay`.
    #[must_use]
    pub fn policy(&self) -> &str {
        match self {
            Self::Rule(policy, _) | Self::Nobody(policy, _) | Self::Plain(policy) => policy,
        }
    }
}

impl fmt::Display for DecisionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule(policy, rule) => write!(f, "{policy}, rule {rule}"),
            Self::Plain(object) => write!(f, "{object} is STRICT, and the caller does not use mutual TLS"),
            Self::Nobody(policy, 0) => write!(f, "no rule of {policy} allows it"),
            Self::Nobody(policy, others) => write!(f, "no rule of {policy} or of {others} more allows it"),
        }
    }
}

/// The result of evaluating authorization policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessDecision {
    /// Allowed by default, because there is no ALLOW policy.
    Free,
    /// Allowed by a rule.
    Allowed(DecisionReason),
    Refused(DecisionReason),
}

impl AccessDecision {
    /// Returns the reason if the request is denied.
    #[must_use]
    pub fn denial_reason(self) -> Option<DecisionReason> {
        match self {
            Self::Refused(reason) => Some(reason),
            Self::Free | Self::Allowed(_) => None,
        }
    }
}

/// Returns the access control objects that select `workload`.
pub fn find_workload_objects<'a>(
    view: &'a View,
    workload: &PolicyWorkload,
) -> impl Iterator<Item = &'a Arc<ParsedObject>> {
    let objects = list_unwaived_objects(view, &workload.namespace).into_iter();
    let is_only_for_ingress = |rule: &Spec| matches!(rule, Spec::Filter(filter) if filter.at_sidecar.is_empty());
    objects.filter(move |parsed| selects_workload(view, parsed, workload, None) && !is_only_for_ingress(&parsed.rule))
}

fn list_unwaived_objects<'a>(view: &'a View, namespace: &Namespace) -> Vec<&'a Arc<ParsedObject>> {
    let mut objects = objects_in_scope(view, namespace);
    objects.retain(|parsed| !view.is_waived(parsed, namespace));
    objects
}

fn selects_workload(
    view: &View,
    parsed: &ParsedObject,
    workload: &PolicyWorkload,
    served: Option<&[ServiceName]>,
) -> bool {
    get_workload_selector(parsed).is_some_and(|selector| workload.labels.has_all(selector))
        && !workload.is_outside_targets(view, parsed, served)
}

/// Splits sorted ALLOW policies into the groups that must each admit a request.
fn group_by_target(allow: &[NamedPolicy]) -> impl Iterator<Item = &[NamedPolicy]> {
    allow.chunk_by(|one, other| one.service == other.service)
}

/// Returns an access control object's workload selector, or `None` if it applies to no workload. As in Istio, that
/// includes a PeerAuthentication with a selector in a root namespace.
pub(super) fn get_workload_selector(parsed: &ParsedObject) -> Option<&Labels> {
    match &parsed.rule {
        Spec::PeerMode(mode) if is_root_namespace(parsed.object.id.namespace()) && !mode.selector.is_empty() => None,
        rule => rule.inbound_selector(),
    }
}

/// A policy result that is logged but not enforced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditNote {
    /// An AUDIT policy matched.
    Audited(DecisionReason),
    /// Dry-run policies would deny the request.
    WouldRefuse(DecisionReason),
}

/// All authorization, JWT, rate limit and priority policies that apply to one workload.
#[derive(Clone, Debug, Default)]
pub struct AccessPolicies {
    pub(super) mesh: MeshDomains,
    issuers: Vec<JwtRule>,
    /// CUSTOM policies, each with its provider if that exists.
    custom: Vec<(NamedPolicy, Option<ExtAuthzProvider>)>,
    deny: Vec<NamedPolicy>,
    allow: Vec<NamedPolicy>,
    audit: Vec<NamedPolicy>,
    dry_run_deny: Vec<NamedPolicy>,
    dry_run_allow: Vec<NamedPolicy>,
    limits: Vec<(Arc<str>, Arc<RequestLimitSpec>)>,
    /// The request priority configuration and its object's name. If several apply, the oldest wins.
    priorities: Option<(Arc<str>, Arc<RequestPrioritySpec>)>,
}

impl AccessPolicies {
    /// Compiles the policies in `view` that apply to `workload`. Returns `None` if there are none.
    #[must_use]
    pub fn compile(view: &View, workload: &PolicyWorkload) -> Option<Self> {
        Self::compile_for_services(view, workload, None)
    }

    /// Like [`Self::compile`]. Without `served`, the workload's services are those with an endpoint that has its labels.
    #[doc(hidden)]
    #[must_use]
    pub fn compile_for_services(
        view: &View,
        workload: &PolicyWorkload,
        served: Option<&[ServiceName]>,
    ) -> Option<Self> {
        let applies = |parsed: &ParsedObject| selects_workload(view, parsed, workload, served);
        Self::compile_selected(view, workload, served, applies, |filter| &filter.at_sidecar)
    }

    /// Compiles the policies of an ingress: those that select it as a workload, and those that target its Gateway of the
    /// Gateway API, which is in the workload's namespace.
    #[must_use]
    pub fn compile_for_ingress(view: &View, workload: &PolicyWorkload, gateway: Option<&str>) -> Option<Self> {
        let applies = |parsed: &ParsedObject| {
            let is_in_namespace = *parsed.object.id.namespace() == workload.namespace;
            let mut targets = parsed.rule.policy_targets().iter();
            let is_targeted = gateway.is_some_and(|name| targets.any(|target| target.includes(name, is_in_namespace)));
            is_targeted || selects_workload(view, parsed, workload, Some(&[]))
        };
        Self::compile_selected(view, workload, Some(&[]), applies, |filter| &filter.at_ingress)
    }

    fn compile_selected(
        view: &View,
        workload: &PolicyWorkload,
        served: Option<&[ServiceName]>,
        applies: impl Fn(&ParsedObject) -> bool,
        patches: fn(&RateLimitFilter) -> &envoy::RateLimitPatches,
    ) -> Option<Self> {
        let own = list_unwaived_objects(view, &workload.namespace);
        // A provider in the workload's namespace overrides one in a root namespace.
        let provider = |name: &str| {
            let named = own.iter().filter(|parsed| parsed.object.id.name() == name);
            let found = named.filter_map(|parsed| match &parsed.rule {
                Spec::Provider(provider) => Some((parsed, provider)),
                _ => None,
            });
            let (parsed, provider) = found.min_by_key(|(parsed, _)| is_root_namespace(parsed.object.id.namespace()))?;
            (!parsed.fails_closed()).then(|| provider.clone())
        };
        let mut access = Self {
            mesh: MeshDomains {
                aliases: workload.mesh.clone(),
                peers: same_mesh_domains(view),
            },
            ..Self::default()
        };
        let mut filters = Vec::new();
        for parsed in own.iter().filter(|parsed| applies(parsed)) {
            let name: Arc<str> = parsed.object.id.to_string().into();
            match &parsed.rule {
                Spec::Policy(policy) => {
                    let targets = workload.find_targets(view, parsed, served);
                    let untargeted = targets.is_empty().then_some(None);
                    for service in targets.into_iter().map(Some).chain(untargeted) {
                        let (name, policy) = (Arc::clone(&name), Arc::clone(policy));
                        access.add_policy(NamedPolicy { name, policy, service }, provider);
                    }
                }
                Spec::Tokens(tokens) => access.issuers.extend_from_slice(&tokens.issuers),
                Spec::Limits(limits) => access.limits.push((name, Arc::clone(limits))),
                Spec::Filter(filter) => filters.push((&parsed.object.id, patches(filter))),
                Spec::Priorities(priorities) => {
                    access.priorities.get_or_insert_with(|| (name, Arc::clone(priorities)));
                }
                _ => {}
            }
        }
        let domain = |namespace: &Namespace, name: &str| find_rate_limit_domain(view, namespace, name);
        access.limits.extend(envoy::compile_limits(&filters, domain));
        (!access.is_empty()).then_some(access)
    }

    fn add_policy(&mut self, named: NamedPolicy, provider: impl Fn(&str) -> Option<ExtAuthzProvider>) {
        let list = match (&named.policy.action, named.policy.is_dry) {
            (PolicyAction::Ask(name), _) => {
                let provider = provider(name);
                return self.custom.push((named, provider));
            }
            (PolicyAction::Audit, _) => &mut self.audit,
            (PolicyAction::Deny, false) => &mut self.deny,
            (PolicyAction::Deny, true) => &mut self.dry_run_deny,
            (PolicyAction::Allow, false) => &mut self.allow,
            (PolicyAction::Allow, true) => &mut self.dry_run_allow,
        };
        let at = list.partition_point(|other| other.service <= named.service);
        list.insert(at, named);
    }

    fn is_empty(&self) -> bool {
        let enforced = self.deny.iter().chain(&self.allow).chain(&self.audit);
        let mut policies = enforced.chain(&self.dry_run_deny).chain(&self.dry_run_allow);
        let has_none = policies.next().is_none() && self.custom.is_empty() && self.issuers.is_empty();
        has_none && self.limits.is_empty() && self.priorities.is_none()
    }

    /// Returns the accepted JWT issuers. If there are none, tokens are not checked.
    #[must_use]
    pub fn issuers(&self) -> &[JwtRule] {
        &self.issuers
    }

    /// Whether there is any CUSTOM policy.
    #[must_use]
    pub fn has_providers(&self) -> bool {
        !self.custom.is_empty()
    }

    /// Whether an external provider may ask for the request body.
    #[must_use]
    pub fn may_forward_body(&self) -> bool {
        let mut providers = self.custom.iter().filter_map(|(_, provider)| provider.as_ref());
        providers.any(|provider| provider.options.body_bytes_max > 0)
    }

    #[must_use]
    pub fn has_limits(&self) -> bool {
        !self.limits.is_empty()
    }

    /// Calls `count` for each rate limit counter that applies to a request, with the defining object, the counter's
    /// name and its limit.
    pub fn for_each_limit(
        &self,
        call: &AccessRequest<'_>,
        mut count: impl FnMut((&Arc<str>, &Arc<RequestLimitSpec>), &str, DescriptorLimit),
    ) {
        let Some(request) = &call.request else { return };
        for (object, limits) in &self.limits {
            let mut visit = |name: &str, limit| count((object, limits), name, limit);
            limit::for_each_matching_counter(&limits.descriptors, call, request, object, &mut visit);
        }
    }

    /// Whether request priorities are configured.
    #[must_use]
    pub fn has_priorities(&self) -> bool {
        self.priorities.is_some()
    }

    /// Returns the request's load shedding priority, or `None` if no priorities are configured.
    #[must_use]
    pub fn priority(&self, call: &AccessRequest<'_>) -> Option<PriorityClass> {
        let (object, priorities) = self.priorities.as_ref()?;
        Some(PriorityClass::classify(object, priorities, call, &self.mesh))
    }

    /// Returns the distinct external providers that must authorize a request before other policies run. An undefined
    /// provider is `None`.
    #[must_use]
    pub fn providers(&self, call: &AccessRequest<'_>) -> Vec<(Option<&ExtAuthzProvider>, DecisionReason)> {
        let mut providers: Vec<(Option<&ExtAuthzProvider>, DecisionReason)> = Vec::new();
        for (named, provider) in &self.custom {
            let provider = provider.as_ref();
            if providers.iter().all(|(other, _)| *other != provider)
                && let Some(rule) = named.matching_rule(call, &self.mesh)
            {
                providers.push((provider, named.rule_reason(rule)));
            }
        }
        providers
    }

    /// Evaluates the DENY and ALLOW policies, ignoring external providers.
    #[must_use]
    pub fn evaluate(&self, call: &AccessRequest<'_>) -> AccessDecision {
        self.evaluate_policies(&self.deny, &self.allow, call)
    }

    /// Fast path: whether the request is allowed and has no AUDIT or dry-run result to log. Cheaper than computing the
    /// decision's reason.
    #[must_use]
    pub fn is_allowed_without_notes(&self, call: &AccessRequest<'_>) -> bool {
        let matches = |named: &NamedPolicy| named.matching_rule(call, &self.mesh).is_some();
        let any_matches = |policies: &[NamedPolicy]| policies.iter().any(matches);
        let lets_in = |deny, allow: &[NamedPolicy]| !any_matches(deny) && group_by_target(allow).all(any_matches);
        lets_in(&self.deny, &self.allow)
            && lets_in(&self.dry_run_deny, &self.dry_run_allow)
            && !any_matches(&self.audit)
    }

    fn evaluate_policies(
        &self,
        deny: &[NamedPolicy],
        allow: &[NamedPolicy],
        call: &AccessRequest<'_>,
    ) -> AccessDecision {
        if let Some(reason) = self.first_match(deny, call) {
            return AccessDecision::Refused(reason);
        }
        let mut decision = AccessDecision::Free;
        for group in group_by_target(allow) {
            let Some(reason) = self.first_match(group, call) else {
                return AccessDecision::Refused(DecisionReason::Nobody(Arc::clone(&group[0].name), group.len() - 1));
            };
            decision = AccessDecision::Allowed(reason);
        }
        decision
    }

    fn first_match(&self, policies: &[NamedPolicy], call: &AccessRequest<'_>) -> Option<DecisionReason> {
        let reason = |named: &NamedPolicy| Some(named.rule_reason(named.matching_rule(call, &self.mesh)?));
        policies.iter().find_map(reason)
    }

    /// Returns the unspecified attributes that affect the decision, and the rules that test them.
    pub(super) fn undecided_attributes(&self, call: &AccessRequest<'_>) -> UndecidedAttributes {
        let mut open = UndecidedAttributes::default();
        let worst_case = call.with_unspecified(UnspecifiedMode::Against);
        let allow = group_by_target(&self.allow)
            .filter(|group| self.first_match(group, &worst_case).is_none())
            .flatten();
        let custom = self.custom.iter().map(|(named, _)| named);
        for named in self.deny.iter().chain(custom).chain(allow) {
            let grants = named.policy.action == PolicyAction::Allow;
            for (at, rule) in named.policy.rules.iter().enumerate() {
                let any_matches = |unsaid| rule.matches(&call.with_unspecified(unsaid), &self.mesh, grants);
                if any_matches(UnspecifiedMode::For) != any_matches(UnspecifiedMode::Against) {
                    let attributes = rule
                        .all_conditions()
                        .filter_map(|term| term.attribute.name_if_unspecified(call));
                    open.on.extend(attributes);
                    open.by.push(named.rule_reason(at).to_string());
                }
            }
        }
        open
    }

    /// Returns the AUDIT and dry-run results to log for a request.
    #[must_use]
    pub fn audit_notes(&self, call: &AccessRequest<'_>) -> Vec<AuditNote> {
        let audited = self.first_match(&self.audit, call).map(AuditNote::Audited);
        let dry_run = self.evaluate_policies(&self.dry_run_deny, &self.dry_run_allow, call);
        let would_refuse = dry_run.denial_reason().map(AuditNote::WouldRefuse);
        audited.into_iter().chain(would_refuse).collect()
    }
}

/// The unspecified attributes that an authorization result depends on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UndecidedAttributes {
    /// The attributes, such as `the path`.
    pub on: BTreeSet<String>,
    /// The rules that test them.
    pub by: Vec<String>,
}

/// Finds a rate limit domain by name, preferring one in `namespace` and then the oldest ConfigMap.
#[must_use]
pub fn find_rate_limit_domain<'a>(view: &'a View, namespace: &Namespace, name: &str) -> Option<&'a RateLimitDomain> {
    find_own_rate_limit_domain(view, namespace, name)
        .or_else(|| find_oldest_domain(view.local_objects_of("ConfigMap"), name))
}

/// Finds a rate limit domain by name, in the oldest ConfigMap of `namespace` that has it.
#[must_use]
pub fn find_own_rate_limit_domain<'a>(
    view: &'a View,
    namespace: &Namespace,
    name: &str,
) -> Option<&'a RateLimitDomain> {
    find_oldest_domain(view.local_objects_in("ConfigMap", namespace), name)
}

fn find_oldest_domain<'a>(
    objects: impl Iterator<Item = &'a Arc<ParsedObject>>,
    name: &str,
) -> Option<&'a RateLimitDomain> {
    let found = objects.filter_map(|parsed| match &parsed.rule {
        Spec::Domains(domains) => Some((parsed, domains.iter().find(|domain| *domain.name == *name)?)),
        _ => None,
    });
    let best = found.min_by_key(|(parsed, _)| parsed.creation_order());
    best.map(|(_, domain)| domain)
}

/// The trust domains of the current peers that this region's SameMesh objects name. An unreadable object names none.
#[must_use]
pub fn same_mesh_domains(view: &View) -> Vec<TrustDomain> {
    let readable = view
        .local_objects_of("SameMesh")
        .filter_map(|parsed| match &parsed.rule {
            Spec::SameMesh(spec) if parsed.unreadable().is_none() => Some(&spec.peers),
            _ => None,
        });
    let peers = readable.flatten().filter_map(|peer| view.region_status(peer));
    peers.map(|status| status.trust_domain.clone()).collect()
}
