//! Node-to-node calls that bypass the Raft log, and the in-memory state that answers them. The `cluster_rpc` module
//! makes the calls.

use std::time::Duration;

use super::{
    NodeAddresses, NodeStatus, RaftReplica,
    core::LeaderState,
    wire::{NodeRequestRef, NodeResponse},
};
use crate::measurements::{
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
