//! Sends a query to a peer region and waits for its response. Only the leader has streams to peers.

use std::time::Duration;

use mesh::model::RegionId;
use proto::federation::v1::{Answer, Question, peer_message::Kind};

use super::NodeContext;

impl NodeContext {
    /// Returns `None` if the peer is disconnected or does not respond in time. Sets the query's `number`.
    pub(crate) async fn query_peer(&self, peer: &RegionId, query: Question, timeout: Duration) -> Option<Answer> {
        let number = fastrand::u64(..);
        let response = self.traffic.pending_queries.register(peer, number);
        let exchange = async {
            let message = Kind::Question(Question { number, ..query });
            self.federation.send_to_peer(peer, message).await.then_some(())?;
            response.await.ok()
        };
        tokio::time::timeout(timeout, exchange).await.ok().flatten()
    }
}
