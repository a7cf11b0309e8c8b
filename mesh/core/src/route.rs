//! Routing decisions: computes locality tiers of candidate endpoints from a catalog view, local health observations, a
//! query and the time. Shared by live traffic, DNS ordering, `isthmus why` and the simulator. The proxy's `outbound`
//! module does the I/O. Deterministic, no I/O.

#[doc(hidden)]
pub mod balance;
mod client;
mod cluster_ip;
mod credential;
mod delivery;
mod destination;
mod egress;
pub mod eject;
mod evidence;
mod explain;
mod export;
mod failover;
mod fallback;
pub mod matcher;
pub mod outcome;
pub mod pick;
mod plan;
mod policy;
mod ramp;
pub mod rendezvous;
pub mod report;
mod review;
#[cfg(test)]
mod simulation;
mod table;
mod tier;
pub mod what_if;

pub use client::{ClientAttributes, LiveClient};
pub use cluster_ip::{build_cluster_ip_entry, may_dial_cluster_ip, may_require_mutual_tls};
#[doc(hidden)]
pub use credential::CredentialUser;
#[doc(hidden)]
pub use delivery::{Recipients, RuleDelivery};
pub(crate) use destination::ExternalResolver;
#[doc(hidden)]
pub use destination::{Destination, ExternalTarget};
#[doc(hidden)]
pub use egress::changes::list_egress_risks;
pub use egress::{
    AuthServiceEgress, EGRESS_GATEWAY_PORT, EgressAddressFilter, EgressGatewayError, EgressGatewayRoutes,
    EgressGatewayTarget, EgressRoutes, EgressRoutesCache, ExternalRoute,
};
pub use evidence::{DegradedCause, EvidenceKinds, HealthObservations, HealthState, NoObservations, TierSteering};
pub use explain::sample_request::{SampleRequest, SampleRequestError};
pub use explain::{ExplanationRow, RouteExplanation, RuleExplanation, explain_routing, explain_rule};
#[doc(hidden)]
pub use export::redact_routes;
pub use failover::FailoverPolicies;
pub use matcher::{MeshHostName, NameError, RouteTarget, TargetError};
pub use plan::spill::{OVERPROVISIONING, TierCapacity, distribute_traffic};
pub use plan::{
    CandidateRank, EndpointGroup, EndpointPath, ExcludedEndpoint, FailoverPlan, LocalityTier, PlanAvailability,
    RankReason, RouteCandidate, RouteQuery, RouteSource, build_plan, gateways_to_dial, group_ready_endpoints,
};
pub use plan::{reachable_gateways, scope_contains};
pub use policy::precedence::has_local_override;
pub use policy::{
    find_affinity_timeout, find_effective_policy, find_subset, has_session_affinity, requires_istio_mutual,
};
pub use ramp::{EndpointArrival, RampConfig, RecoveryState, TierRecoveryTracker};
pub use review::{
    ObjectReviewer, explain_blocked_rollout, explain_ineffective, find_competing_router, find_excluded_services,
    find_indirectly_routed_services, find_unknown_regions, list_overridden_objects, review_object,
};
#[doc(hidden)]
pub use review::{destinations::explain_unreachable_host, upgrade::warn_about_new_effects};
pub(crate) use table::IngressCompiler;
pub use table::claim::find_route_conflicts;
pub use table::delegate::{find_delegation_partners, find_required_exports, merge_delegated_rules};
pub use table::{RouteDecision, RouteEntry, RouteTable};
pub use tier::{TierKey, rank_peer_region, sort_peer_regions};
#[doc(hidden)]
pub use {explain::service_with_subset_endpoints, fallback::list_fallbacks};

#[doc(hidden)]
pub use crate::compat::route::*;
#[doc(hidden)]
pub use crate::view::summary::{RuleFact, RuleSummary};
