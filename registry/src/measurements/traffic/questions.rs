//! Matches the responses of peer regions to the queries that wait for them.

use std::collections::BTreeMap;

use mesh::model::RegionId;
use parking_lot::Mutex;
use proto::federation::v1::Answer;
use tokio::sync::oneshot;

/// Queries sent to peers and awaiting a response.
#[derive(Default)]
pub(crate) struct PendingPeerQueries(Mutex<BTreeMap<(RegionId, u64), oneshot::Sender<Answer>>>);

impl PendingPeerQueries {
    pub(crate) fn register(&self, peer: &RegionId, number: u64) -> oneshot::Receiver<Answer> {
        let (reply, answer) = oneshot::channel();
        let mut asked = self.0.lock();
        // Drop queries whose callers have gone.
        asked.retain(|_, reply| !reply.is_closed());
        asked.insert((peer.clone(), number), reply);
        answer
    }

    pub(crate) fn complete(&self, peer: RegionId, answer: Answer) {
        if let Some(reply) = self.0.lock().remove(&(peer, answer.number)) {
            let _ = reply.send(answer); // fails only if the requester has timed out
        }
    }
}
