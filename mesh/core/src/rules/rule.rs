//! The parsed `spec` of an object of any kind. Deterministic, no I/O.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    DestinationRuleSpec, EgressPolicySpec, FailoverPolicySpec, InferencePoolSpec, RecordSpec, RolloutSpec, RouteSet,
    RuleHost, ServiceEntrySpec, ServiceSelectorSpec, SidecarSpec, SloSpec, WorkloadEntrySpec,
    access::{
        AuthorizationPolicySpec, ExtAuthzProvider, PeerAuthenticationSpec, RateLimitDomain, RateLimitFilter,
        RequestAuthenticationSpec, RequestLimitSpec, RequestPrioritySpec, SameMeshSpec,
    },
    drill::DrillScheduleSpec,
    drill_effect::DrillEffectSpec,
    gateway::{BackendTlsPolicySpec, GatewaySpec, IstioGatewaySpec, ListenerSetSpec, ReferenceGrantSpec},
    rollout::{RolloutInstruction, RolloutSplit},
    telemetry::TelemetrySpec,
};
use crate::model::{Labels, ServiceName};

/// The parsed spec of a configuration object, by kind.
#[derive(Clone, Debug, PartialEq)]
pub enum Spec {
    /// A VirtualService or Gateway API route.
    Routes(RouteSet),
    /// A DestinationRule.
    Destinations(Box<DestinationRuleSpec>),
    /// An AuthorizationPolicy.
    Policy(Arc<AuthorizationPolicySpec>),
    /// A PeerAuthentication.
    PeerMode(PeerAuthenticationSpec),
    /// A RequestAuthentication.
    Tokens(RequestAuthenticationSpec),
    /// An ExternalAuthorization.
    Provider(ExtAuthzProvider),
    SameMesh(SameMeshSpec),
    /// A RequestLimit.
    Limits(Arc<RequestLimitSpec>),
    /// The rate limits of an EnvoyFilter.
    Filter(Arc<RateLimitFilter>),
    /// A ConfigMap with global rate limits for EnvoyFilters and the rate limit service.
    Domains(Arc<[RateLimitDomain]>),
    /// A RequestPriority.
    Priorities(Arc<RequestPrioritySpec>),
    Rollout(Arc<RolloutSpec>),
    Split(Arc<RolloutSplit>),
    /// A RolloutOrder: an operator's command to a rollout.
    Order(RolloutInstruction),
    /// A ServiceLevelObjective or OpenSLO `SLO`.
    Objective(Arc<SloSpec>),
    DrillSchedule(Arc<DrillScheduleSpec>),
    /// A Telemetry.
    Telemetry(Arc<TelemetrySpec>),
    /// A ServiceSelector.
    Selector(Arc<ServiceSelectorSpec>),
    /// A ClusterExport, with which Kubernetes controllers announce a cluster's ServiceExport to other regions.
    Exported(ServiceName),
    /// A Tenant, ServiceExport or the like. The registry stores these as typed records, so they never appear among
    /// a catalog view's objects.
    Record(RecordSpec),
    /// An object that belongs to Kubernetes or another system and is not stored.
    Elsewhere,
    /// A ServiceEntry.
    Outside(ServiceEntrySpec),
    WorkloadEntry(Arc<WorkloadEntrySpec>),
    /// An EgressPolicy.
    Egress(EgressPolicySpec),
    Sidecar(SidecarSpec),
    /// A FailoverPolicy.
    Failover(Arc<FailoverPolicySpec>),
    /// An ObjectExpiry.
    Expiry(Arc<super::expiry::ObjectExpiry>),
    /// A DrillEffect.
    DrillEffect(Arc<DrillEffectSpec>),
    /// A Gateway of the Gateway API.
    Gateway(Box<GatewaySpec>),
    IstioGateway(IstioGatewaySpec),
    ListenerSet(ListenerSetSpec),
    ReferenceGrant(ReferenceGrantSpec),
    /// A BackendTLSPolicy.
    BackendTls(Arc<BackendTlsPolicySpec>),
    /// The PEM text of a ConfigMap's `ca.crt`.
    CaCertificates(Arc<str>),
    /// The labels of a Namespace.
    NamespaceLabels(Labels),
    /// No effect: the kind is unsupported, or the object is unreadable and not security-relevant.
    Nothing,
    #[doc(hidden)]
    InferencePool(Arc<InferencePoolSpec>),
}

impl Spec {
    /// Returns the routes of a route object or RolloutState.
    #[must_use]
    pub fn routes(&self) -> Option<&RouteSet> {
        match self {
            Self::Routes(routes) => Some(routes),
            Self::Split(split) => Some(&split.routes),
            _ => None,
        }
    }

    /// Returns the spec if this is a DestinationRule.
    #[must_use]
    pub fn destination_rule(&self) -> Option<&DestinationRuleSpec> {
        match self {
            Self::Destinations(destinations) => Some(destinations),
            _ => None,
        }
    }

    pub(crate) fn is_routing_rule(&self) -> bool {
        matches!(self, Self::Routes(_) | Self::Split(_) | Self::Destinations(_))
    }

    pub(crate) fn service_selector(&self) -> Option<&ServiceSelectorSpec> {
        match self {
            Self::Selector(selector) => Some(selector),
            _ => None,
        }
    }

    /// Returns the workload selector of an inbound policy, or `None` for other kinds. That of a policy for Services is
    /// empty, since any workload of the namespace may serve them.
    #[must_use]
    pub fn inbound_selector(&self) -> Option<&Labels> {
        match self {
            _ if !self.policy_targets().is_empty() && self.target_services().is_empty() => None,
            Self::Policy(policy) => Some(&policy.selector),
            Self::PeerMode(mode) => Some(&mode.selector),
            Self::Tokens(tokens) => Some(&tokens.selector),
            Self::Limits(limits) => Some(&limits.selector),
            Self::Filter(filter) => Some(&filter.selector),
            Self::Priorities(priorities) => Some(&priorities.selector),
            _ => None,
        }
    }

    /// Returns the names of the Services in an access policy's `targetRefs`.
    #[doc(hidden)]
    #[must_use]
    pub fn target_services(&self) -> Vec<&str> {
        self.policy_targets().iter().filter_map(|it| it.service()).collect()
    }

    /// Returns an access policy's `targetRefs`.
    #[must_use]
    pub fn policy_targets(&self) -> &[super::access::PolicyTarget] {
        match self {
            Self::Policy(policy) => &policy.targets,
            Self::Tokens(tokens) => &tokens.targets,
            Self::Limits(limits) => &limits.targets,
            Self::Filter(filter) => &filter.targets,
            _ => &[],
        }
    }

    /// Returns the services that the object applies to.
    #[must_use]
    pub fn services(&self) -> Vec<&ServiceName> {
        match self {
            Self::Routes(routes) => routes
                .parents
                .iter()
                .filter_map(|parent| parent.host.service())
                .collect(),
            Self::Destinations(destinations) => destinations.host.service().into_iter().collect(),
            Self::Rollout(rollout) => vec![&rollout.service],
            Self::Failover(policy) => policy.service.iter().collect(),
            Self::Objective(objective) => vec![&objective.service],
            Self::Split(split) => vec![&split.progress.service],
            Self::Selector(selector)
                if selector.has_session_affinity || selector.is_node_local || selector.topology_hints.is_some() =>
            {
                vec![&selector.service]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the services that must all be exported to a peer region before it receives this configuration object.
    /// `None` if the object is never sent to peers.
    #[must_use]
    pub fn required_exports(&self) -> Option<Vec<ServiceName>> {
        let hosts: Vec<&RuleHost> = match self {
            Self::Routes(routes) if routes.is_only_for_gateways() => return None,
            Self::Routes(routes) => {
                let destinations = routes.rules.iter().flat_map(|rule| rule.destination_hosts());
                routes
                    .parents
                    .iter()
                    .map(|parent| &parent.host)
                    .chain(destinations)
                    .collect()
            }
            Self::Destinations(destinations) => vec![&destinations.host],
            Self::Split(split) => return Some(vec![split.progress.service.clone()]),
            Self::Exported(service) => return Some(vec![service.clone()]),
            Self::DrillEffect(effect) => {
                return (!effect.is_local()).then(|| effect.service().into_iter().cloned().collect());
            }
            // Inbound, egress and other region-local policies are never shared.
            Self::Policy(_)
            | Self::PeerMode(_)
            | Self::Tokens(_)
            | Self::Provider(_)
            | Self::SameMesh(_)
            | Self::Limits(_)
            | Self::Filter(_)
            | Self::Domains(_)
            | Self::Priorities(_)
            | Self::Rollout(_)
            | Self::Objective(_)
            | Self::DrillSchedule(_)
            | Self::Telemetry(_)
            | Self::Order(_)
            | Self::Record(_)
            | Self::Selector(_)
            | Self::Elsewhere
            | Self::Outside(_)
            | Self::WorkloadEntry(_)
            | Self::Egress(_)
            | Self::Sidecar(_)
            | Self::Failover(_)
            | Self::Expiry(_)
            | Self::Gateway(_)
            | Self::IstioGateway(_)
            | Self::ListenerSet(_)
            | Self::ReferenceGrant(_)
            | Self::BackendTls(_)
            | Self::InferencePool(_)
            | Self::CaCertificates(_)
            | Self::NamespaceLabels(_)
            | Self::Nothing => return None,
        };
        let services: BTreeSet<_> = hosts.into_iter().filter_map(RuleHost::service).cloned().collect();
        Some(services.into_iter().collect())
    }
}
