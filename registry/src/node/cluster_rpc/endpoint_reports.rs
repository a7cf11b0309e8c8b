//! Shares what proxies report about endpoints among the region's nodes: outcomes, diversions and ejections.

use std::time::Duration;

use futures_util::future::join_all;
use mesh::model::WorkloadId;

use crate::store::{
    raft::{NodeRequestRef, NodeResponse, RaftReplica},
    transient::ejections::ProxyEjections,
};

/// Short, because an operator may be waiting.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Outcomes are collected for this long before they are sent.
const BATCH_TIME: Duration = Duration::from_millis(200);

impl RaftReplica {
    /// Records the ejections of a proxy attached to this node.
    pub(crate) fn record_ejections(&self, proxy: &WorkloadId, ids: &[String]) {
        self.ejections().record(proxy, ids);
    }

    /// Ejections of all proxies in the region, omitting nodes that do not respond.
    pub(crate) async fn region_ejections(&self) -> Vec<ProxyEjections> {
        let mut all = self.ejections().list();
        for response in self.broadcast(&NodeRequestRef::Ejected).await {
            if let Some(NodeResponse::Ejected(ejected)) = response {
                all.extend(ejected);
            }
        }
        all
    }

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

    /// Does not retry: reports are renewed every few seconds, and a node of an earlier release rejects them.
    async fn broadcast(&self, request: &NodeRequestRef<'_>) -> Vec<Option<NodeResponse>> {
        let calls = self
            .other_nodes()
            .map(|status| async move { self.call_node(status.id.0, &status.node, request, CALL_TIMEOUT).await });
        join_all(calls).await
    }
}
