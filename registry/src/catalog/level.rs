//! The feature level gates new commands and records during rolling upgrades. A command is proposed only once all nodes
//! can apply it, and a binary older than its region's level refuses to run. Pure.
//!
//! - 1: the initial format.
//! - 2: rejected imports, divergence findings, and the feature level itself.
//! - 3: maintenance, incremental export changes, service removal.
//! - 4: account permissions.
//! - 5: objects.
//! - 6: records over 128 KiB, log entries over 1 MiB, objects over 64 KiB.
//! - 7: drills that the registry runs, and their reports; changes to the exports that an unchanged VirtualService requires.
//! - 8: endpoints without a proxy.
//! - 9: services with over 64 ports, regions with over 10,000 objects.
//! - 10: revocations, external certificate authorities, foreign trust domains, tenant operators, guardrails, service tags.
//! - 11: revoking the shared administrator, canceling a signing request.
//! - 12: credential cutoffs, a state for each service of a workload.

use mesh::model::Timestamp;

use super::{CatalogCommand, CatalogState};

/// The highest feature level that this binary supports. Increment it for the first new command or record after a
/// release.
pub const LEVEL: u32 = 12;

/// The feature level that introduced configuration objects.
pub const OBJECTS_LEVEL: u32 = 5;

/// The feature level at which a VirtualService and its delegates are exported together in whatever order they are
/// applied.
pub(super) const DELEGATES_LEVEL: u32 = 7;

/// The feature level that raised the limits on a service's ports and a region's objects.
pub(super) const HIGHER_COUNTS_LEVEL: u32 = 9;

/// The feature level at which an endpoint has the Consul metadata of only its own service.
pub(super) const SERVICE_LABELS_LEVEL: u32 = 10;

/// The feature level at which a service can be ready although its workload is not.
pub(super) const SERVICE_STATES_LEVEL: u32 = 12;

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
        match self {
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
            Self::RepairPeer(_) | Self::Checkpoint(_) | Self::PutFinding { .. } => 2,
            Self::Rotate(step) => step.level(),
            // Allowed at any feature level: it is proposed only after every node has reported support for the new
            // level.
            Self::RaiseLevel(_) => 1,
            Self::ChangeExport { .. } | Self::RemoveService(_) | Self::SetMaintenance { .. } => 3,
            Self::SetAccount { .. } => 4,
            Self::Together(commands) => commands.iter().map(Self::level).fold(5, u32::max),
            Self::ChangeObject(_) | Self::ImportObjects { .. } => 5,
            Self::AdoptWorkload(_) => 6,
            Self::PutDrillRun { .. } | Self::LeaseDrillRun { .. } => 7,
            Self::ChangeDirectEndpoints(_) => 8,
            Self::ChangeRevocations(_) => super::REVOCATION_LEVEL,
            Self::PutTrustDomain(_) | Self::RemoveTrustDomain(_) => super::SPIFFE_LEVEL,
        }
    }
}
