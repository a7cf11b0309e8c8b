//! The feature level gates new commands and records during rolling upgrades. A command is proposed only once all nodes
//! can apply it, and a binary older than its region's level refuses to run. Pure.

use mesh::model::{REGION_ROOTS_MAX, ServiceAccount, Timestamp};

use super::{CatalogCommand, CatalogState, RevocationChange, RotateStep, TokenGrant};

/// The highest feature level that this binary supports. Increment it for the first new command or record after a
/// release.
pub const LEVEL: u32 = 13;
/// Mass-loss protection forgets expirations that are dated in the future.
pub(crate) const CLOCK_JUMP_LEVEL: u32 = 13;

/// Rejected imports, divergence findings, root rotation, and the feature level itself. The last level with the command
/// encoding of release 0.1.0.
pub(crate) const RELEASE_0_1_LEVEL: u32 = 2;
/// Maintenance, incremental export changes and service removal.
const MAINTENANCE_LEVEL: u32 = 3;
/// Account permissions. Below this level, workloads may serve any service that they declare.
pub(super) const ACCOUNTS_LEVEL: u32 = 4;
/// Configuration objects.
pub const OBJECTS_LEVEL: u32 = 5;
/// Records over 128 KiB, log entries over 1 MiB and objects over 64 KiB.
pub const LARGE_RECORDS_LEVEL: u32 = 6;
/// A version byte on entries and requests that rules out the encoding of release 0.1.0.
pub(crate) const UNAMBIGUOUS_LEVEL: u32 = 6;
/// Adopting workloads that were stopped during the upgrade from release 0.1.0.
const ADOPTION_LEVEL: u32 = 6;
/// Drills that the registry runs, and their reports.
pub const DRILL_RUNS_LEVEL: u32 = 7;
/// A VirtualService and its delegates are exported together, in whatever order they are applied.
pub(super) const DELEGATES_LEVEL: u32 = 7;
/// Endpoints without a proxy.
pub const DIRECT_ENDPOINTS_LEVEL: u32 = 8;
/// Services with over 64 ports, and regions with over 10,000 objects.
pub(super) const HIGHER_COUNTS_LEVEL: u32 = 9;
/// Revocations. Guardrails need the same level, which the CLI checks.
pub(crate) const REVOCATION_LEVEL: u32 = 10;
/// Signing requests for an external CA.
pub(crate) const EXTERNAL_CA_LEVEL: u32 = 10;
/// Foreign trust domains and application certificates.
pub(crate) const SPIFFE_LEVEL: u32 = 10;
/// Every node accepts a tenant's operators, and limits the traffic that it reports for them.
pub(crate) const TENANT_OPERATORS_LEVEL: u32 = 10;
/// An endpoint has the Consul metadata of only its own service.
pub(super) const SERVICE_LABELS_LEVEL: u32 = 10;
/// Every node refuses the revoked credentials of the shared administrator.
pub(crate) const SHARED_ADMIN_LEVEL: u32 = 11;
/// Canceling a signing request.
const CANCEL_SIGNING_LEVEL: u32 = 11;
/// Credential cutoffs.
pub(crate) const CUTOFF_LEVEL: u32 = 12;
/// A service can be ready although its workload is not.
pub(super) const SERVICE_STATES_LEVEL: u32 = 12;
/// OpenID Connect issuers and bindings.
const OIDC_LEVEL: u32 = 12;
/// Lapse notices, suspended OidcBindings, and tenants that outlast their home region.
pub(crate) const REMOVALS_LEVEL: u32 = 13;
/// The stages of a restore, and replaced incarnations.
const HISTORY_LEVEL: u32 = 13;
/// The account of a Gateway may serve its service for public DNS.
pub(super) const PUBLIC_DNS_LEVEL: u32 = 13;
/// Service accounts with dots or over 63 characters.
pub(crate) const LONG_ACCOUNTS_LEVEL: u32 = 13;
/// Leases that are held because their node gets no heartbeats.
pub(crate) const HELD_LEASE_LEVEL: u32 = 13;
/// A service with a fallback outlasts its endpoints.
pub(super) const FALLBACK_LEVEL: u32 = 13;
/// Foreign trust domains with over 16 roots, which an older node would send to proxies that cannot decode them.
pub(crate) const MANY_ROOTS_LEVEL: u32 = 13;
/// Apply sets, whose inventories an older node would send to proxies.
pub(crate) const APPLY_SETS_LEVEL: u32 = 13;
/// Requests that redeem a token can be repeated.
pub(crate) const REPEATED_JOIN_LEVEL: u32 = 13;

impl CatalogState {
    /// The region's feature level; 1 if it was never raised.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.level.max(1)
    }

    /// When the last node of release 0.1.0 was upgraded; `None` if the region never ran that release.
    #[must_use]
    pub fn upgraded_at(&self) -> Option<Timestamp> {
        self.upgraded_at
    }
}

impl CatalogCommand {
    /// The minimum feature level for proposing this command. No catch-all arm, so every new command must choose one.
    #[must_use]
    pub fn level(&self) -> u32 {
        let is_long = self.stored_account().is_some_and(|account| !account.is_label());
        match self {
            _ if is_long => LONG_ACCOUNTS_LEVEL,
            Self::Noop
            | Self::Init { .. }
            | Self::AttachWorkload(_)
            | Self::AttachGateway(_)
            | Self::SetWorkloadState { .. }
            | Self::SetGatewayState { .. }
            | Self::Lapse { .. }
            | Self::Detach { .. }
            | Self::ReleaseUnverified
            | Self::PutExport(_)
            | Self::RemoveExport(_)
            | Self::PutImportPolicy { .. }
            | Self::PutTenant(_)
            | Self::RemoveTenant(_)
            | Self::PutToken(_)
            | Self::RedeemToken { .. }
            | Self::PutPeer(_)
            | Self::RemovePeer(_)
            | Self::Import { .. }
            | Self::PutPeerStatus { .. }
            | Self::PutBundle(_)
            | Self::PutAuthority(_)
            | Self::StartDrill(_)
            | Self::RenewDrill(_)
            | Self::EndDrill(_)
            | Self::Sweep
            | Self::AllocateNode => 1,
            Self::RepairPeer(_) | Self::Checkpoint(_) | Self::PutFinding { .. } => RELEASE_0_1_LEVEL,
            Self::Rotate(step) => step.level(),
            // Allowed at any feature level: it is proposed only after every node has reported support for the new
            // level.
            Self::RaiseLevel(_) => 1,
            Self::ChangeExport { .. } | Self::RemoveService(_) | Self::SetMaintenance { .. } => MAINTENANCE_LEVEL,
            Self::SetAccount { .. } => ACCOUNTS_LEVEL,
            Self::Together(commands) => commands.iter().map(Self::level).fold(OBJECTS_LEVEL, u32::max),
            Self::ChangeObject(_) | Self::ImportObjects { .. } => OBJECTS_LEVEL,
            Self::AdoptWorkload(_) => ADOPTION_LEVEL,
            Self::PutDrillRun { .. } | Self::LeaseDrillRun { .. } => DRILL_RUNS_LEVEL,
            Self::ChangeDirectEndpoints(_) => DIRECT_ENDPOINTS_LEVEL,
            Self::ChangeRevocations(change) => match **change {
                RevocationChange::RecordRenewal { .. } => REMOVALS_LEVEL,
                _ => REVOCATION_LEVEL,
            },
            Self::PutTrustDomain(record) if record.domain.bundle.anchors().len() > REGION_ROOTS_MAX => MANY_ROOTS_LEVEL,
            Self::PutTrustDomain(_) | Self::RemoveTrustDomain(_) => SPIFFE_LEVEL,
            Self::SetOidcIssuer { .. } | Self::SetOidcBinding { .. } | Self::PutOidcKeys { .. } => OIDC_LEVEL,
            Self::ChangeHistory(_) => HISTORY_LEVEL,
            Self::HoldLease { .. } => HELD_LEASE_LEVEL,
            Self::RedeemTokenFor { .. } => REPEATED_JOIN_LEVEL,
        }
    }

    /// The account in a command that predates [`LONG_ACCOUNTS_LEVEL`].
    fn stored_account(&self) -> Option<&ServiceAccount> {
        match self {
            Self::AttachWorkload(lease) | Self::AdoptWorkload(lease) => Some(&lease.service_account),
            Self::SetAccount { account, .. } => Some(&account.name),
            Self::SetOidcBinding { spec, .. } => spec.as_ref()?.service_account.as_ref(),
            Self::PutToken(token) => match &token.grant {
                TokenGrant::Workload { service_account, .. } => Some(service_account),
                TokenGrant::Peer { .. } | TokenGrant::Node => None,
            },
            _ => None,
        }
    }
}

impl RotateStep {
    fn level(&self) -> u32 {
        match self {
            Self::Order | Self::Make(_) | Self::Publish | Self::Sign | Self::Withdraw => RELEASE_0_1_LEVEL,
            Self::Request { .. } | Self::Import(_) | Self::Fail(_) => EXTERNAL_CA_LEVEL,
            Self::Cancel => CANCEL_SIGNING_LEVEL,
        }
    }
}
