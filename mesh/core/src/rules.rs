//! Parses configuration objects of Istio, the Gateway API and Isthmus. `isthmus lint`, the registry and the daemons share
//! these parsers. Each field is supported, ignored with a warning, or rejected.
//! Deterministic, no I/O.
//!
//! Layers, lowest first: `notes` < `field`, `metadata` < `matching` < `routing` < `access` < `istio`, `gateway_api` < `isthmus` < `rule` <
//! `guardrail`, `personal_data` < `parse` < `unreadable` < `ruling`.

pub mod access;
mod field;
mod gateway_api;
pub mod guardrail;
pub(crate) mod isthmus;
pub(crate) mod istio;
mod matching;
mod metadata;
mod notes;
mod parse;
pub mod personal_data;
mod routing;
mod rule;
mod ruling;
#[cfg(test)]
pub(crate) mod testing;
pub mod unreadable;

pub use field::{SpecField, parse_go_duration};
#[doc(hidden)]
pub use gateway_api::inference_pool::InferencePoolSpec;
pub use isthmus::drill;
pub use isthmus::drill_effect;
pub use isthmus::egress::{EgressAllowRule, EgressPolicySpec};
pub use isthmus::expiry;
pub(crate) use isthmus::failover::EvidenceMode;
pub use isthmus::failover::FailoverPolicySpec;
pub use isthmus::objective::{SloSpec, SloTarget};
#[doc(hidden)]
pub use isthmus::oidc;
pub use isthmus::records::RecordSpec;
pub use isthmus::rollout::{self, RolloutSpec};
pub use isthmus::selector::{
    AFFINITY_SECONDS_ANNOTATION, ENDPOINT_TLS_ANNOTATION, INTERNAL_TRAFFIC_POLICY_ANNOTATION, NO_BACKENDS_ANNOTATION,
    NO_SELECTOR, SESSION_AFFINITY_ANNOTATION,
};
pub use isthmus::selector::{SelectedPort, ServiceSelectorSpec, TargetPort};
pub use istio::destination_rule::{DestinationRuleSpec, EndpointSubset};
pub use istio::service_entry::{ServiceEntryEndpoint, ServiceEntryPort, ServiceEntrySpec};
pub use istio::sidecar::SidecarSpec;
#[doc(hidden)]
pub use istio::sidecar_listener::{SidecarListener, SidecarTls};
pub use istio::telemetry;
pub use istio::workload_entry::WorkloadEntrySpec;
pub use matching::host::{RouteDestination, RuleHost, read_host};
pub use matching::ip_net::IpRange;
pub use matching::matches::{ClaimMatch, GatewayScope, MatchScope, RequestAttributes, RouteMatch};
pub(crate) use matching::path_prefix::PathPrefixFilter;
pub use matching::pattern::StringMatcher;
pub use metadata::{API_VERSION, MANAGED_BY, ObjectMetadata};
pub use notes::{FieldFinding, FindingCollector, FindingSeverity, join_field_path};
pub use parse::ingress_role::IngressRole;
pub use parse::kinds::{KINDS, ObjectKind};
pub use parse::owner::ObjectOwner;
pub use parse::{canonicalize_object, parse_object, parse_stored_object};
pub use routing::gateway;
pub use routing::headers::{HeaderChanges, HeaderOperation, HeaderOrder, HeaderPolicy};
pub use routing::locality::{
    LocalityLbSettings, LocalityPattern, LocalityWeights, PriorityCriterion, PriorityKey, TrafficDistribution,
};
pub use routing::policy::{
    ClientTlsSettings, ConnectionPoolSettings, ConsistentHashKey, HedgeDelay, LbAlgorithm, LoadBalancerSettings,
    OutlierDetectionSettings, PortTrafficPolicies, RetryBudgetSettings, TlsCredential, TrafficPolicy,
};
pub use routing::routes::{
    BasisPoints, CorsPolicy, DirectResponse, FaultInjection, HttpRedirect, InjectedError, PathChange, RequestMirror,
    RetryOn, RouteAction, RouteBackend, RouteDelegate, RouteMergeMode, RouteParent, RouteRetryPolicy, RouteRule,
    RouteSet, TrafficKind, UrlRewrite, WrittenFields,
};
pub use routing::substitution::{ExchangeInfo, HeaderTemplate};
pub use rule::Spec;
pub use ruling::ParsedObject;
