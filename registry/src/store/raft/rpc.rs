//! Node-to-node calls that bypass the Raft log, and the in-memory state that answers them. The `cluster_rpc` module
//! makes the calls.

use std::time::Duration;

use super::{
    NodeAddresses, NodeStatus, QuorumState, RaftReplica,
    core::LeaderState,
    wire::{NodeRequestRef, NodeResponse},
};
use crate::store::transient::{
    diversions::DiversionTable, ejections::EjectionTable, outcomes::OutcomeTable, quota::QuotaCoordinator,
};

impl RaftReplica {
    #[must_use]
    pub fn quota_coordinator(&self) -> &QuotaCoordinator {
        &self.core.quotas
    }

    /// The endpoint ejections reported by the proxies connected to this node.
    pub(crate) fn ejections(&self) -> &EjectionTable {
        &self.core.ejected
    }

    /// The endpoints that the proxies of this region have moved their traffic away from.
    pub(crate) fn diversions(&self) -> &DiversionTable {
        &self.core.diverted
    }

    /// The outcomes that the proxies of this region pool.
    pub(crate) fn outcomes(&self) -> &OutcomeTable {
        &self.core.outcomes
    }

    /// The current leader, as far as this node knows.
    pub(crate) fn leader_state(&self) -> LeaderState {
        self.core.leader_state()
    }

    /// Whether this node leads a responding majority, or exchanges messages with its leader.
    pub(crate) fn has_working_leader(&self) -> bool {
        self.core.has_working_leader()
    }

    pub(crate) fn quorum_state(&self) -> QuorumState {
        *self.core.quorum.borrow()
    }

    pub(crate) fn watch_quorum_state(&self) -> tokio::sync::watch::Receiver<QuorumState> {
        self.core.quorum.subscribe()
    }

    /// Also wakes the watchers of the leader, since Raft does not make a leader without a quorum step down.
    pub(crate) fn set_quorum_state(&self, state: QuorumState) {
        self.core.quorum.send_replace(state);
        self.core.leader.send_modify(|_| ());
    }

    /// All members except this node.
    pub(crate) fn other_nodes(&self) -> impl Iterator<Item = NodeStatus> {
        let own = self.core.id();
        self.nodes().into_iter().filter(move |status| status.id.0 != own)
    }

    /// Dials a member at another Raft address, until the membership has a new one for it.
    pub(crate) fn redirect_node(&self, member: NodeStatus, address: String) {
        let known = (member.id.0, member.node.raft_address);
        self.core.peers.moved.lock().insert(known, address);
    }

    /// Sends a request to another node. Returns `None` if the call fails or times out.
    pub(crate) async fn call_node(
        &self,
        id: u64,
        node: &NodeAddresses,
        request: &NodeRequestRef<'_>,
        timeout: Duration,
    ) -> Option<NodeResponse> {
        let call = self.core.peers.request(id, node, request);
        tokio::time::timeout(timeout, call).await.ok()?.ok()
    }
}
