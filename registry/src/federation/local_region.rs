//! The local region's interface for federation: commits, leadership and node addresses.

use futures_util::{FutureExt, future::BoxFuture};
use mesh::model::NodeId;
use tokio::sync::watch;
use tracing::warn;

use super::import;
use crate::store::{
    catalog::{CatalogCommand, CommandReply},
    raft::{RaftReplica, propose},
    transient::quota::QuotaCoordinator,
};

/// The local region's Raft group. A trait, so that streams can be tested without one.
pub trait LocalRegion: Send + Sync + 'static {
    /// Commits a command and returns its reply once applied.
    fn propose(&self, command: CatalogCommand) -> BoxFuture<'_, Result<CommandReply, propose::ProposeError>>;
    /// Returns once this node has applied all that was committed before the call.
    fn catch_up(&self) -> BoxFuture<'_, Result<(), propose::ProposeError>>;
    /// Whether this node is the Raft leader, and no majority can have replaced it.
    fn is_leader(&self) -> bool;
    /// Whether a member is known not to respond.
    fn has_unreachable_node(&self) -> bool {
        false
    }
    /// Watches the current leader.
    fn leader_changed(&self) -> watch::Receiver<Option<NodeId>>;
    /// `host:port` of the federation listeners of all nodes.
    fn addresses(&self) -> Vec<String>;
    /// The leader's federation address.
    fn leader_address(&self) -> Option<String>;
    /// This node's tenant quota coordinator.
    fn desk(&self) -> &QuotaCoordinator;
}

/// A [`LocalRegion`] backed by a Raft replica.
pub struct RaftLocalRegion {
    replica: RaftReplica,
    own_addresses: Vec<String>,
}

impl RaftLocalRegion {
    /// `own_addresses` are this node's advertised federation addresses.
    #[must_use]
    pub fn new(replica: RaftReplica, own_addresses: Vec<String>) -> Self {
        Self { replica, own_addresses }
    }
}

impl LocalRegion for RaftLocalRegion {
    fn propose(&self, mut command: CatalogCommand) -> BoxFuture<'_, Result<CommandReply, propose::ProposeError>> {
        for reason in import::drop_oversized(&mut command, &self.replica.state()) {
            warn!(reason, "skipped a record of a peer");
        }
        async move { Ok(self.replica.propose(command).await?.reply) }.boxed()
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), propose::ProposeError>> {
        async move { self.replica.linearize().await.map(|_| ()) }.boxed()
    }

    fn is_leader(&self) -> bool {
        self.replica.position().is_leader && !self.replica.quorum_state().may_be_elsewhere()
    }

    fn has_unreachable_node(&self) -> bool {
        self.replica.nodes().iter().any(|node| node.reachable == Some(false))
    }

    fn leader_changed(&self) -> watch::Receiver<Option<NodeId>> {
        self.replica.leader_changed()
    }

    fn addresses(&self) -> Vec<String> {
        let nodes = self.replica.nodes();
        let addresses = nodes.into_iter().map(|status| status.node.federation_address);
        let mut addresses: Vec<String> = addresses.filter(|address| !address.is_empty()).collect();
        // Remove duplicates, since nodes behind a load balancer share one address.
        addresses.sort_unstable();
        addresses.dedup();
        if addresses.is_empty() {
            return self.own_addresses.clone();
        }
        addresses
    }

    fn leader_address(&self) -> Option<String> {
        if self.replica.quorum_state().may_be_elsewhere() {
            return None;
        }
        let leader = self.replica.nodes().into_iter().find(|status| status.leader)?;
        Some(leader.node.federation_address).filter(|address| !address.is_empty())
    }

    fn desk(&self) -> &QuotaCoordinator {
        self.replica.quota_coordinator()
    }
}
