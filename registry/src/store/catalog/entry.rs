//! Catalog records that stay in the registry: per-region service definitions, leases, peers and issuers. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use mesh::{
    identity::TrustDomain,
    model::{Cursor, EndpointState, Incarnation, Port, RegionId, Revision, Timestamp},
    rules::oidc::OidcIssuer,
};
use serde::{Deserialize, Serialize};

use super::{GatewayLease, PeerRecord, WorkloadLease};

/// A service as one region defines it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDefinition {
    /// Union of the ports of the region's workloads, sorted by number.
    pub ports: Vec<Port>,
    /// Whether the service is headless: its name resolves to endpoints instead of a virtual IP.
    pub headless: bool,
    /// When a workload first defined the service. For an import, when its origin exported it.
    pub created_at: Timestamp,
    /// When the last local endpoint was removed; the definition is swept some time later. `None` for imports.
    pub empty_since: Option<Timestamp>,
}

/// A workload's stored lease, with its epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadLeaseRecord {
    /// Fencing token: commands with another epoch come from a node that lost the lease.
    pub epoch: u64,
    /// The registration, with its stable endpoint IDs and latest state.
    pub lease: Arc<WorkloadLease>,
    /// The lease expired, but mass-loss protection keeps it.
    pub unverified: bool,
}

/// A gateway's stored lease, with its epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayLeaseRecord {
    /// Fencing token: commands with another epoch come from a node that lost the lease.
    pub epoch: u64,
    /// The registration, with its latest state.
    pub lease: Arc<GatewayLease>,
    /// The lease expired, but mass-loss protection keeps it.
    pub unverified: bool,
}

/// A peer region and the progress of importing from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerImportState {
    /// The peer's identity, addresses and import policy.
    pub record: PeerRecord,
    /// Cursor of the last import; `None` if a snapshot is needed.
    pub held: Option<Cursor>,
    /// Number of records dropped because the peer does not own them.
    pub dropped: u64,
}

/// The region's identity and counters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegionMetadata {
    pub(super) region: Option<RegionId>,
    pub(super) trust_domain: Option<TrustDomain>,
    pub(super) incarnation: Incarnation,
    pub(super) next_node: u64,
    pub(super) next_epoch: u64,
    /// Lease expirations in the current mass-loss window, by batch time.
    pub(super) lapses: BTreeMap<Timestamp, LeaseExpiryCounts>,
}

/// Number of leases that expired in one batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaseExpiryCounts {
    pub(super) all: u32,
    /// How many of the expired leases were removed, rather than kept by mass-loss protection.
    pub(super) believed: u32,
}

/// A lease's epoch and state in the catalog.
#[derive(Clone, Copy)]
pub(crate) struct CommittedLease {
    pub(crate) epoch: u64,
    pub(crate) unverified: bool,
    pub(crate) state: EndpointState,
}

/// An OpenID Connect issuer and its keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OidcIssuerRecord {
    pub(crate) spec: OidcIssuer,
    /// The JWK set in use. Empty before the first fetch.
    pub(crate) jwks: String,
    /// Why the last fetch failed. Empty if it succeeded.
    pub(crate) error: String,
    pub(crate) revision: Revision,
}
