//! Accepts membership changes on any node and forwards them to the leader.

use mesh::runtime::clock;

use super::{
    NodeAddresses,
    core::{LeaderState, ReplicaCore, new_leader_backoff},
    membership::{MEMBERSHIP_CHANGE_TIMEOUT, MembershipChange, MembershipError},
    peers::RaftCallError,
    propose::{PROPOSAL_TIMEOUT, ProposeError},
    reconfigure::{ReconfigureError, ReconfigureResult},
    wire::{NodeRequestRef, NodeResponse},
};

impl ReplicaCore {
    /// Applies or forwards a change. Waits for a leader for as long as a proposal would.
    pub(crate) async fn submit_membership_change(&self, change: &MembershipChange) -> Result<(), MembershipError> {
        let (begun, mut backoff) = (clock::now(), new_leader_backoff());
        loop {
            let tried = match self.leader_state() {
                LeaderState::Me => Box::pin(self.try_change_membership(change)).await,
                LeaderState::Other(id, node) => self.forward_change(id, &node, change).await,
                LeaderState::NoLeader => Err(ReconfigureError::NotLeader),
            };
            if let Some(done) = ReconfigureError::into_leader_answer(tried) {
                return done;
            }
            if self.metrics.has_changed().is_err() {
                // Raft has ended: there is no leader to wait for.
                return Err(ProposeError::Stopped.into());
            }
            if begun.elapsed() > PROPOSAL_TIMEOUT {
                return Err(self.no_leader_error(begun.elapsed()).into());
            }
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    /// Announces this node's new address. The leader still dials the old one, so this node may not know the leader and
    /// tries each member once. The caller retries.
    pub(crate) async fn announce_address(&self, node: NodeAddresses) -> Result<(), MembershipError> {
        let change = MembershipChange::Move { id: self.id(), node };
        let begun = clock::now();
        if let Some(done) = ReconfigureError::into_leader_answer(Box::pin(self.try_change_membership(&change)).await) {
            return done;
        }
        let (members, mut refused) = (self.members(), None);
        for (id, node) in members.nodes().filter(|(id, _)| **id != self.id()) {
            match tokio::time::timeout(PROPOSAL_TIMEOUT, self.forward_change(*id, node, &change)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(ReconfigureError::Failed(error))) => refused = Some(error),
                Ok(Err(ReconfigureError::NotLeader)) | Err(_) => {}
            }
        }
        Err(refused.unwrap_or_else(|| self.no_leader_error(begun.elapsed()).into()))
    }

    async fn forward_change(&self, id: u64, node: &NodeAddresses, change: &MembershipChange) -> ReconfigureResult {
        let (request, waited) = (NodeRequestRef::Change(change), MEMBERSHIP_CHANGE_TIMEOUT);
        match tokio::time::timeout(waited, self.peers.request(id, node, &request)).await {
            Ok(Ok(NodeResponse::Changed(done))) => Ok(done?),
            Ok(Ok(NodeResponse::NotLeader) | Err(RaftCallError::NotSent { .. })) => Err(ReconfigureError::NotLeader),
            Ok(Err(RaftCallError::Removed { .. })) => Err(ReconfigureError::Failed(ProposeError::Removed.into())),
            Ok(Ok(_) | Err(RaftCallError::Lost { .. })) | Err(_) => Err(MembershipError::Unknown { waited }.into()),
        }
    }
}
