//! Inbound access control: combines PeerAuthentication, AuthorizationPolicy and RequestAuthentication for one workload.
//! Enforced by the server's proxy and queried by `isthmus access`. These objects are never sent to peers.
//! Deterministic, no I/O.

mod authorizer;
mod compiled;
mod failover;
mod mtls;
mod selection;
mod transport;
mod workload;

pub use authorizer::{AccessPrediction, Authorizer, find_application_address, group_by_workload};
pub use compiled::{
    AccessDecision, AccessPolicies, AuditNote, DecisionReason, UndecidedAttributes, find_own_rate_limit_domain,
    find_rate_limit_domain, find_workload_objects, same_mesh_domains,
};
pub use failover::{DenyBypass, FailoverDenial};
pub use mtls::EffectiveMtlsModes;
pub use selection::WorkloadIndex;
#[doc(hidden)]
pub use transport::InboundTransport;
pub use workload::PolicyWorkload;

pub use crate::view::scope::objects_in_scope;

#[cfg(test)]
pub(crate) mod tests;
