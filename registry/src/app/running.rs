//! Control of a started registry node.

use std::sync::Arc;

use mesh::{
    identity::TrustBundle,
    model::NodeId,
    runtime::{Readiness, Shutdown},
};

use super::CLOSE_WAIT;
use crate::{
    node::{
        context::{Addresses, NodeContext},
        lifecycle::{self, RegistryNodeError},
    },
    store::raft::{RaftReplica, membership},
};

/// Handle to a running registry node.
pub struct Running {
    pub addresses: Addresses,
    pub node: NodeId,
    /// The node's readiness conditions.
    pub ready: Readiness,
    pub(super) context: Arc<NodeContext>,
}

impl Running {
    /// The Raft replica, for tests.
    #[must_use]
    pub fn replica(&self) -> &RaftReplica {
        &self.context.replica
    }

    /// A signal that is triggered when the node stops for any reason.
    #[must_use]
    pub fn shutdown_signal(&self) -> Shutdown {
        self.context.tasks.shutdown().clone()
    }

    /// The region's trust bundle, or `None` unless this node is the leader, since followers may lag.
    #[must_use]
    pub fn newest_bundle(&self) -> Option<Arc<TrustBundle>> {
        let leads = self.context.local_region().is_leader();
        leads.then(|| self.context.replica.state().own_bundle().cloned())?
    }

    /// Publishes the address at which peers can reach this node. Fails if the region has no leader.
    pub async fn announce_federation(&self, address: String) -> Result<(), membership::MembershipError> {
        let mut node = lifecycle::build_membership_entry(&self.context.config);
        node.federation_address = address;
        self.context.replica.announce_address(node).await
    }

    /// Permanently removes this node from the Raft group. Then shut it down and call [`crate::forget_node`].
    ///
    /// # Errors
    /// If too few nodes would remain, or the region has no leader.
    pub async fn leave_region(&self) -> Result<(), membership::MembershipError> {
        self.context.replica.transfer_leadership().await;
        self.context.replica.remove_node(self.node).await
    }

    /// Waits for shutdown, then for all tasks to finish. Fails if a critical task exited on its own.
    pub async fn wait_until_stopped(self) -> Result<(), RegistryNodeError> {
        let tasks = self.context.tasks.clone();
        let timeout = self.context.config.stop_deadline + CLOSE_WAIT;
        // Release the replica so that its database can close.
        drop(self);
        Ok(tasks.join(timeout).await?)
    }
}
