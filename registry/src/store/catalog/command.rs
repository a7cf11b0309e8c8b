//! Catalog commands and their replies. Commands are stored in the Raft log under the tags in `tags`, so the fields of a
//! variant or struct must never change, and none may depend on the applying node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh::{
    identity::{RevocationId, TrustBundle, TrustDomain},
    model::{
        ConfigObject, Cursor, Endpoint, EndpointId, EndpointState, Export, ExportAudience, Gateway, GatewayId,
        ImportPolicy, Incarnation, Namespace, NodeId, ObjectId, OverrideId, RegionId, Revision, Service,
        ServiceAccount, ServiceName, Tenant, TenantId, Timestamp, TrafficOverride, WorkloadId,
    },
    rules::oidc::{OidcBinding, OidcIssuer},
};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    AuthorityRecord, DigestCheckpoint, DirectEndpointChange, DivergenceFinding, DivergenceSubject, DrillRunState,
    GatewayLease, HistoryChange, LeaseHolderId, ObjectChange, RotateStep, TrustDomainRecord, WorkloadAccount,
    WorkloadLease,
};

/// A change to the catalog, replicated through Raft. Each `epoch` is the one that [`CommandReply::Attached`] returned.
#[derive(Clone, Debug)]
pub enum CatalogCommand {
    /// Changes nothing: committed by a new leader before its first linearizable read.
    Noop,
    /// Initializes a new region, or a restored one with a new incarnation.
    Init {
        /// The region's permanent name.
        region: RegionId,
        trust_domain: TrustDomain,
        /// Identifies this history of the catalog; changes on restore.
        incarnation: Incarnation,
        bundle: TrustBundle,
        /// Issuing certificate chain and key. Stored in the catalog so that every node can issue certificates; so can
        /// anyone who reads a node's disk.
        authority: AuthorityRecord,
    },
    /// Registers or renews a workload with a new lease epoch.
    AttachWorkload(Arc<WorkloadLease>),
    /// Registers or renews a gateway with a new lease epoch.
    AttachGateway(Box<GatewayLease>),
    /// Sets the state of all endpoints of a workload. Rejected if the epoch is stale.
    SetWorkloadState {
        workload: WorkloadId,
        epoch: u64,
        state: EndpointState,
    },
    /// Sets the state of a gateway. Rejected if the epoch is stale.
    SetGatewayState {
        gateway: GatewayId,
        epoch: u64,
        state: EndpointState,
    },
    /// Expires a lease. Ignored if the epoch is stale, because the agent has reattached. If too many expire at once,
    /// their endpoints are kept as unverified.
    Lapse {
        lessee: LeaseHolderId,
        epoch: u64,
    },
    /// Ends a lease at its holder's request.
    Detach {
        lessee: LeaseHolderId,
        epoch: u64,
    },
    /// Removes the endpoints that mass-loss protection keeps in service.
    ReleaseUnverified,
    PutExport(Export),
    RemoveExport(ServiceName),
    /// Sets a peer's import policy and drops imports that it no longer accepts.
    PutImportPolicy {
        peer: RegionId,
        policy: ImportPolicy,
    },
    /// Creates or replaces a tenant of this region.
    PutTenant(Tenant),
    RemoveTenant(TenantId),
    /// Keeps a token's digest until it is used up or expired.
    PutToken(TokenRecord),
    /// Consumes one use of a token and replies with its grant.
    RedeemToken {
        /// SHA-256 of the secret.
        digest: TokenDigest,
        /// The region that redeems a peering token; must match if the token is restricted to one region.
        region: Option<RegionId>,
    },
    /// Adds or updates a peer, which enables its federation stream and trusts its bundle.
    PutPeer(PeerRecord),
    /// Removes a peer along with its imports, bundle and gateways.
    RemovePeer(RegionId),
    /// Applies a snapshot or delta of a peer's exports. Records that the peer does not own are dropped and counted.
    Import {
        /// The peer region that sent these records.
        peer: RegionId,
        set: Box<ImportSet>,
    },
    /// Records the status of a peer's federation stream. Committed only when it changes.
    PutPeerStatus {
        peer: RegionId,
        connected: bool,
        round_trip: Option<Duration>,
        /// When the peer's last message arrived.
        heard_at: Timestamp,
    },
    /// Replaces this region's trust bundle. The sequence number must increase.
    PutBundle(TrustBundle),
    PutAuthority(AuthorityRecord),
    /// Starts a failover drill. Rejected if its region is already being evacuated.
    StartDrill(FailoverDrill),
    /// Extends a failover drill's lease, up to its end time.
    RenewDrill(OverrideId),
    EndDrill(OverrideId),
    /// Removes overrides and tokens that have expired by the batch's time.
    Sweep,
    /// Allocates the next node ID and replies with it.
    AllocateNode,
    /// Raises the feature level once all nodes support it. Never lowers it.
    RaiseLevel(u32),
    /// Clears a peer's cursor, so that a fresh snapshot replaces its imports.
    RepairPeer(RegionId),
    /// Publishes the leader's catalog digest for other nodes to compare with. `None` asks the leader for a new one.
    Checkpoint(Option<DigestCheckpoint>),
    /// Records or clears a digest mismatch found by a consistency check.
    PutFinding {
        /// The node or peer that was compared.
        subject: DivergenceSubject,
        /// The divergence, or `None` to clear it.
        finding: Option<DivergenceFinding>,
    },
    /// One step of a root rotation.
    Rotate(Box<RotateStep>),
    /// Adds regions to an export and removes others, leaving the rest unchanged.
    ChangeExport {
        service: ServiceName,
        add: ExportAudience,
        remove: BTreeSet<RegionId>,
    },
    /// Removes a service that no proxy serves, along with its export and its endpoints without a proxy.
    RemoveService(ServiceName),
    /// Starts or ends maintenance, which keeps a workload's endpoints out of service across restarts.
    SetMaintenance {
        workload: WorkloadId,
        /// True to start maintenance, false to end it.
        begins: bool,
    },
    /// Sets an account's grant. Workloads that exceed it lose their lease.
    SetAccount {
        account: WorkloadAccount,
        /// The services that the account may serve, replacing all earlier grants.
        services: BTreeSet<ServiceName>,
        /// Maximum workload weight.
        weight_max: u32,
    },
    /// Applies several commands atomically.
    Together(Vec<CatalogCommand>),
    /// Creates, updates or removes a configuration object of this region.
    ChangeObject(Box<ObjectChange>),
    /// Imports a peer's objects. Proposed before the `Import` of the same update, which advances the cursor.
    ImportObjects {
        peer: RegionId,
        /// New or changed objects.
        objects: Vec<ConfigObject>,
        /// Objects that were removed or are no longer visible.
        removed: Vec<ObjectId>,
    },
    /// Grants a workload the services that it declares. For workloads that were stopped during the upgrade from release 0.1.0.
    AdoptWorkload(Arc<WorkloadLease>),
    /// Stores a drill that the registry runs, and drops the oldest reports.
    PutDrillRun {
        id: OverrideId,
        /// Compare-and-swap: the revision of the stored record, or `None` for a new drill.
        expected: Option<Revision>,
        run: Box<DrillRunState>,
    },
    /// Grants or extends the lease of an active drill, up to `ends_at`. Rejected once the lease has expired.
    LeaseDrillRun {
        id: OverrideId,
        lease: Duration,
        ends_at: Timestamp,
    },
    /// Changes the endpoints without a proxy that one source declares for a service.
    ChangeDirectEndpoints(Box<DirectEndpointChange>),
    /// Stores a foreign trust domain, if the stored record still has the revision that this one names.
    PutTrustDomain(Box<TrustDomainRecord>),
    RemoveTrustDomain(TrustDomain),
    ChangeRevocations(Box<RevocationChange>),
    /// Stores an issuer or, without `spec`, removes it.
    SetOidcIssuer {
        name: String,
        spec: Option<Box<OidcIssuer>>,
    },
    /// Stores a binding or, without `spec`, removes it.
    SetOidcBinding {
        name: String,
        spec: Option<Box<OidcBinding>>,
    },
    /// Stores the result of a fetch, if the issuer still has the revision from before it.
    PutOidcKeys {
        name: String,
        expected: Revision,
        jwks: String,
        error: String,
    },
    ChangeHistory(HistoryChange),
    /// Like `Lapse`, from a node that gets no heartbeats: always keeps the endpoints as unverified.
    HoldLease {
        lessee: LeaseHolderId,
        epoch: u64,
    },
    /// Like `RedeemToken`, but the same request gets the same grant again for a while, without another use.
    RedeemTokenFor {
        digest: TokenDigest,
        /// SHA-256 of the whole request, with its secret and its key.
        request: TokenDigest,
    },
}

/// A change of revocations, or of what a later revocation must know. Operators are named by the ID that would revoke them.
#[derive(Clone, Debug)]
pub enum RevocationChange {
    /// Also ends the leases that it covers, and deletes the tokens that a revoked operator created.
    Revoke {
        id: RevocationId,
        by: String,
        reason: String,
        /// Whether the operators that this one added stay valid.
        keep_added: bool,
    },
    Undo(RevocationId),
    /// Applies a peer's changes. IDs of other trust domains are ignored.
    Import {
        peer: RegionId,
        incarnation: Incarnation,
        added: Vec<RevocationId>,
        removed: Vec<RevocationId>,
    },
    /// Must commit before an operator's certificate is handed out. Rejected if either operator is revoked.
    RecordOperator {
        id: RevocationId,
        by: Option<RevocationId>,
        expires_at: Timestamp,
    },
    /// Rejected if the token's creator is revoked.
    RecordToken {
        digest: TokenDigest,
        by: RevocationId,
    },
    /// Withdraws a workload's lapse notice, and sets when it is due. `None` if its new certificate can renew itself.
    RecordRenewal {
        notice: RevocationId,
        due_at: Option<Timestamp>,
    },
}

impl RotateStep {
    pub(crate) fn into_command(self) -> CatalogCommand {
        CatalogCommand::Rotate(Box::new(self))
    }
}

impl From<RevocationChange> for CatalogCommand {
    fn from(change: RevocationChange) -> Self {
        Self::ChangeRevocations(Box::new(change))
    }
}

/// SHA-256 of a token's secret: the secret itself is never stored.
pub type TokenDigest = [u8; 32];

/// A join token as stored in the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    pub digest: TokenDigest,
    pub grant: TokenGrant,
    pub expires_at: Timestamp,
    /// How many more times the token can be redeemed. 0 marks the receipt of a `RedeemTokenFor`.
    pub uses: u32,
}

/// What redeeming a join token grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenGrant {
    /// Grants an SVID for this namespace and service account.
    Workload {
        namespace: Namespace,
        service_account: ServiceAccount,
    },
    /// Lets another region peer with this one.
    Peer {
        /// The only region that may redeem it; `None` allows any.
        for_region: Option<RegionId>,
    },
    /// Lets a node join this region's Raft group.
    Node,
}

/// A region that this one federates with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    pub region: RegionId,
    /// The peer's trust anchors, as last received.
    pub bundle: TrustBundle,
    /// `host:port` of the peer's federation listeners.
    pub addresses: Vec<String>,
    /// The last known incarnation of the peer's catalog, which changes when it is restored from a backup.
    pub incarnation: Incarnation,
    /// Which of the peer's services are imported.
    pub import: ImportPolicy,
}

/// A snapshot or delta of one peer's exported records.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ImportSet {
    /// The peer's cursor after these records.
    pub held: Cursor,
    /// Whether this is a full snapshot, which removes all of the peer's records that it does not contain.
    pub full: bool,
    /// The peer's own service definitions. `created_at` is the time of the export.
    pub services: Vec<Service>,
    /// Endpoints of exported services.
    pub endpoints: Vec<Endpoint>,
    pub gateways: Vec<Gateway>,
    pub bundles: Vec<TrustBundle>,
    /// Tenants that the peer owns.
    pub tenants: Vec<Tenant>,
    /// The routing overrides of the peer's failover drills.
    pub overrides: Vec<TrafficOverride>,
    /// Keys (see `mesh::model::Key`) of records that are gone or no longer visible.
    pub removed: Vec<String>,
    /// The cursor that a delta builds on. The delta is rejected if the stored cursor differs, for example after an
    /// import policy change. `None` skips the check.
    pub base: Option<Cursor>,
    /// Proxy counts per tenant from a peer of release 0.1.0; `None` if unchanged. Only nodes of that release use them,
    /// so they are encoded only at feature level 2.
    #[serde(skip)]
    pub tenant_proxies: Option<BTreeMap<TenantId, u32>>,
}

/// A failover drill: a routing override with a renewable lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverDrill {
    /// The routing override. Its `expires_at` is the end of the current lease.
    pub order: TrafficOverride,
    /// Deadline that renewals cannot extend.
    pub ends_at: Timestamp,
    /// How long one renewal lasts.
    pub lease: Duration,
}

/// The result of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandReply {
    /// Applied, or nothing to do.
    Done,
    /// A lease was granted.
    Attached {
        /// The lease's fencing token. Must accompany every later command for this lease.
        epoch: u64,
        /// The workload's endpoint IDs, in the order of its services.
        endpoints: Vec<EndpointId>,
    },
    /// A token was redeemed.
    Granted(TokenGrant),
    /// A failover drill was started or renewed.
    Drill(FailoverDrill),
    Node(NodeId),
    /// The command was rejected and changed nothing.
    Refused(CommandRejection),
}

impl CommandReply {
    /// Turns a rejection into an error.
    pub(crate) fn into_result(self) -> Result<Self, CommandRejection> {
        match self {
            Self::Refused(refusal) => Err(refusal),
            reply => Ok(reply),
        }
    }
}

/// Why the catalog rejected a command.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CommandRejection {
    /// Another node holds the lease now.
    #[error("lease of {0} was taken over; attach again")]
    StaleLease(String),
    #[error("{what} {id:?} not found; list them to see the names")]
    NotFound { what: String, id: String },
    /// The token is unknown, expired, used up, or not for this caller.
    #[error("token is {0}; ask for a new one")]
    Token(String),
    #[error("{0}")]
    Conflict(String),
    #[error("tenant {tenant} has reached its quota of {limit} {what}")]
    Quota {
        tenant: TenantId,
        /// The exhausted resource: `services` or `endpoints`.
        what: String,
        limit: u32,
    },
    /// Only the owning region may change the record.
    #[error("{what} belongs to region {owner}; change it there")]
    NotOwner { what: String, owner: RegionId },
    #[error("region is already initialised")]
    Initialised,
}
