//! Batches proposals into one log entry, so one flush acknowledges them all. Followers forward their batches to the
//! current leader.
//!
//! Proposals are rejected when the queue is full. A proposal with an unknown outcome is retried only if it is
//! idempotent.

mod error;

pub use error::ProposeError;

use std::time::Duration;

use mesh::{limits, model::Revision, runtime::clock};
use tokio::{sync::oneshot, time::Instant};

use crate::store::{
    catalog::{CatalogCommand, CommandReply},
    codec::encoded_len,
    tags::tags,
};

#[doc(hidden)]
pub use crate::compat::raft_propose::*;

/// Capacity of the proposal queue.
pub(crate) const QUEUE_MAX: usize = 1024;

/// How long a proposal waits for a leader: four maximum election timeouts at the default settings.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A proposal that is committed: applied on the leader, durable on a majority.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CommittedProposal {
    /// The index of the log entry with the command. If the command was over a limit, the last applied index.
    pub revision: Revision,
    pub reply: CommandReply,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestOrigin {
    /// Submitted on this node. Forwarded if another node is the leader.
    Local,
    /// Forwarded by a follower. Never forwarded again, which prevents loops.
    Follower,
}

pub(crate) type ProposalReceiver = oneshot::Receiver<Result<CommittedProposal, ProposalFailure>>;

/// A command waiting to be committed.
pub(crate) struct PendingProposal {
    pub(super) command: CatalogCommand,
    pub(super) bytes: usize,
    pub(super) origin: RequestOrigin,
    pub(super) started_at: Instant,
    pub(super) deadline: Instant,
    /// The proposal was sent to a leader that was then lost, so it may already be committed.
    pub(super) maybe_committed: bool,
    pub(super) reply: oneshot::Sender<Result<CommittedProposal, ProposalFailure>>,
}

impl PendingProposal {
    /// Returns the proposal and a receiver for its result. Fails if the command is too large.
    pub(crate) fn new(
        command: CatalogCommand,
        origin: RequestOrigin,
        timeout: Duration,
    ) -> Result<(Self, ProposalReceiver), ProposeError> {
        // Treat an encoding failure, which should not happen, as an oversized command.
        let (bytes, max) = (encoded_len(&command).unwrap_or(usize::MAX), limits::COMMAND_SIZE.max);
        if bytes > max {
            return Err(ProposeError::TooLarge { bytes, max });
        }
        let (reply, receiver) = oneshot::channel();
        let started_at = clock::now();
        let proposal = Self {
            command,
            bytes,
            origin,
            started_at,
            deadline: started_at + timeout,
            maybe_committed: false,
            reply,
        };
        Ok((proposal, receiver))
    }

    pub(super) fn respond(self, result: Result<CommittedProposal, ProposalFailure>) {
        let _ = self.reply.send(result); // the caller stopped waiting for the result
    }

    pub(super) fn fail(self, error: ProposeError) {
        self.respond(Err(ProposalFailure::Error(error)));
    }
}

/// Whether a command can be retried after an unknown outcome. Commands that overwrite a record cannot: a retry could
/// undo another client's acknowledged write.
pub(super) fn is_safe_to_retry(command: &CatalogCommand) -> bool {
    match command {
        // A retried `AllocateNode` only skips an unused node ID.
        CatalogCommand::Noop
        | CatalogCommand::Sweep
        | CatalogCommand::AllocateNode
        | CatalogCommand::RaiseLevel(_)
        | CatalogCommand::RepairPeer(_) => true,
        // Safe to retry: these commands apply only under the lease epoch that the caller holds.
        CatalogCommand::SetWorkloadState { .. }
        | CatalogCommand::SetGatewayState { .. }
        | CatalogCommand::Lapse { .. }
        | CatalogCommand::HoldLease { .. }
        | CatalogCommand::Detach { .. } => true,
        // With a base revision, the retry is rejected if another write intervened.
        CatalogCommand::Import { set, .. } => set.base.is_some(),
        // Safe to retry: importing the same configuration objects again changes nothing.
        CatalogCommand::ImportObjects { .. } => true,
        // Safe to retry: the first attempt leaves a receipt.
        CatalogCommand::RedeemTokenFor { .. } => true,
        // Not safe to retry: a retry would consume another use of a join token, or fail because the first attempt
        // succeeded.
        CatalogCommand::RedeemToken { .. }
        | CatalogCommand::StartDrill(_)
        | CatalogCommand::RenewDrill(_)
        | CatalogCommand::EndDrill(_)
        | CatalogCommand::PutDrillRun { .. }
        | CatalogCommand::LeaseDrillRun { .. }
        | CatalogCommand::ChangeDirectEndpoints(_)
        | CatalogCommand::Init { .. }
        | CatalogCommand::RemoveExport(_)
        | CatalogCommand::ChangeExport { .. }
        | CatalogCommand::RemoveService(_)
        | CatalogCommand::SetMaintenance { .. }
        | CatalogCommand::SetAccount { .. }
        | CatalogCommand::AdoptWorkload(_)
        | CatalogCommand::RemoveTenant(_)
        | CatalogCommand::PutTrustDomain(_)
        | CatalogCommand::RemoveTrustDomain(_)
        | CatalogCommand::SetOidcIssuer { .. }
        | CatalogCommand::SetOidcBinding { .. }
        | CatalogCommand::PutOidcKeys { .. }
        | CatalogCommand::RemovePeer(_)
        | CatalogCommand::PutBundle(_)
        | CatalogCommand::Rotate(_) => false,
        // Not safe to retry: a retry could overwrite a newer write by another operator or another stream of the same
        // workload.
        CatalogCommand::AttachWorkload(_)
        | CatalogCommand::AttachGateway(_)
        | CatalogCommand::ChangeHistory(_)
        | CatalogCommand::ChangeObject(_)
        | CatalogCommand::ChangeRevocations(_)
        | CatalogCommand::Together(_)
        | CatalogCommand::ReleaseUnverified
        | CatalogCommand::PutExport(_)
        | CatalogCommand::PutImportPolicy { .. }
        | CatalogCommand::PutTenant(_)
        | CatalogCommand::PutToken(_)
        | CatalogCommand::PutPeer(_)
        | CatalogCommand::PutPeerStatus { .. }
        | CatalogCommand::PutAuthority(_)
        | CatalogCommand::Checkpoint(_)
        | CatalogCommand::PutFinding { .. } => false,
    }
}

/// Why a forwarded proposal or read failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProposalFailure {
    /// The node is not the leader and did nothing.
    NotLeader,
    Error(ProposeError),
}

impl From<ProposeError> for ProposalFailure {
    fn from(error: ProposeError) -> Self {
        Self::Error(error)
    }
}

tags!(ProposalFailure {
    0 => NotLeader,
    1 => Error(error),
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwriting_commands_are_not_retried() {
        let tenant = mesh::model::TenantId::parse("acme").expect("valid");
        assert!(is_safe_to_retry(&CatalogCommand::AllocateNode));
        assert!(!is_safe_to_retry(&CatalogCommand::RemoveTenant(tenant)));
        let peer = mesh::model::RegionId::parse("us").expect("valid");
        let import = |base| CatalogCommand::Import {
            peer: peer.clone(),
            set: Box::new(crate::store::catalog::ImportSet {
                base,
                ..crate::store::catalog::ImportSet::default()
            }),
        };
        assert!(is_safe_to_retry(&import(Some(mesh::model::Cursor::default()))));
        assert!(
            !is_safe_to_retry(&import(None)),
            "a retry could replace a newer snapshot with an older one"
        );
    }
}
