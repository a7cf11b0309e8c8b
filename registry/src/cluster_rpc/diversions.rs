//! Passes the diversions that proxies report to this node on to the other nodes of the region.

use std::time::Duration;

use futures_util::future::join_all;

use crate::raft::{NodeRequestRef, RaftReplica};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);

impl RaftReplica {
    /// Ignores failures: the report is renewed every few seconds, and a node of an earlier release rejects it.
    pub(crate) async fn broadcast_diversions(&self, ids: &[String]) {
        let request = &NodeRequestRef::Diverted(ids);
        let calls = self
            .other_nodes()
            .map(|status| async move { self.call_node(status.id.0, &status.node, request, CALL_TIMEOUT).await });
        join_all(calls).await;
    }
}
