//! Passes the outcomes and diversions that proxies report to this node on to the other nodes of the region.

use std::time::Duration;

use futures_util::future::join_all;

use crate::raft::{NodeRequestRef, RaftReplica};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Outcomes are collected for this long before they are sent.
const BATCH_TIME: Duration = Duration::from_millis(200);

impl RaftReplica {
    pub(crate) async fn broadcast_diversions(&self, ids: &[String]) {
        self.broadcast(&NodeRequestRef::Diverted(ids)).await;
    }

    /// Runs until it is dropped.
    pub(crate) async fn broadcast_outcomes(&self) {
        loop {
            self.outcomes().changed.notified().await;
            tokio::time::sleep(BATCH_TIME).await;
            self.broadcast(&NodeRequestRef::Outcomes(&self.outcomes().take_outbox()))
                .await;
        }
    }

    /// Ignores failures: reports are renewed every few seconds, and a node of an earlier release rejects them.
    async fn broadcast(&self, request: &NodeRequestRef<'_>) {
        let calls = self
            .other_nodes()
            .map(|status| async move { self.call_node(status.id.0, &status.node, request, CALL_TIMEOUT).await });
        join_all(calls).await;
    }
}
