//! Updates this node's Raft membership entry when `[advertise]` or `node.zone` has changed across a restart.

use std::{sync::Arc, time::Duration};

use mesh::runtime::{ExponentialBackoff, clock};
use tracing::{info, warn};

use super::init::build_membership_entry;
use crate::{node::context::NodeContext, store::raft::NodeStatus};

/// A node that nothing reaches may be a clone. It leaves the original this long to restart, before it takes its place.
const CLONE_WAIT: Duration = Duration::from_secs(10);

/// Retries until the Raft membership matches this node's configuration.
pub(crate) async fn announce_addresses(context: Arc<NodeContext>) {
    let own = build_membership_entry(&context.config);
    let began = clock::now();
    while context.history.may_be_clone() && began.elapsed() < CLONE_WAIT {
        tokio::time::sleep(CLONE_WAIT / 100).await;
    }

    // The region may have no leader yet.
    let mut backoff = ExponentialBackoff::new(Duration::from_millis(200), Duration::from_secs(10));
    loop {
        let is_own = |status: &NodeStatus| status.id == context.node;
        // If this node is not a member yet, the node that admits it already has its addresses.
        if let Some(known) = context.replica.nodes().into_iter().find(is_own) {
            // Without a leader, the local membership may have missed a move by a clone.
            if known.node == own && context.replica.position().age.is_some() {
                return;
            }
            match context.replica.announce_address(own.clone()).await {
                Ok(()) if known.node == own => return,
                Ok(()) => info!(from = ?known.node, to = ?own, "announced this node's new address"),
                Err(error) => warn!(%error, "cannot announce this node's address yet; retrying"),
            }
        }
        tokio::time::sleep(backoff.next_wait()).await;
    }
}
