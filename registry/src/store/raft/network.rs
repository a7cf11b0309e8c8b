//! openraft's network layer: sends Raft RPCs to other nodes.

mod resume;

use std::{io, sync::Arc, time::Duration};

use openraft::{
    RaftNetwork, RaftNetworkFactory,
    error::{NetworkError, RPCError, RemoteError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{AppendEntriesResponse, VoteRequest},
};
use serde::de::DeserializeOwned;
use tracing::warn;

use self::resume::ResumableAppendClient;
use super::{
    NodeAddresses,
    encoding::VersionedEncode,
    flush_tracker::FlushTracker,
    peers::{RaftPeer, RaftPeers},
    transport::RaftMethod,
    type_config::{
        AppendRequest, AppendResult, InstallSnapshotResult, InstallSnapshotRpcRequest, RaftRpcError, TypeConfig, Vote,
        VoteResult,
    },
};

/// Retry delay for an unreachable node, short enough to notice a restart. Jittered, because all followers of a lost
/// leader retry at once.
const UNREACHABLE_WAIT: Duration = Duration::from_millis(200);

/// An append waits for the leader's own log flush for at most the RPC timeout divided by this number.
const FLUSH_SHARE: u32 = 4;

pub(crate) struct RaftClientFactory {
    pub(crate) peers: Arc<RaftPeers>,
    pub(crate) flush_tracker: Arc<FlushTracker>,
}

impl RaftNetworkFactory<TypeConfig> for RaftClientFactory {
    type Network = ResumableAppendClient<RaftRpcClient>;

    async fn new_client(&mut self, target: u64, node: &NodeAddresses) -> Self::Network {
        ResumableAppendClient::new(RaftRpcClient {
            peers: Arc::clone(&self.peers),
            flush_tracker: Arc::clone(&self.flush_tracker),
            peer: self.peers.peer(target, node),
        })
    }
}

/// Raft RPC client for one node.
#[derive(Clone)]
pub(crate) struct RaftRpcClient {
    peers: Arc<RaftPeers>,
    flush_tracker: Arc<FlushTracker>,
    peer: Arc<RaftPeer>,
}

impl RaftRpcClient {
    #[expect(clippy::result_large_err, reason = "the error is openraft's")]
    async fn call<Q, A, E>(&self, method: RaftMethod, body: &Q, timeout: Duration) -> Result<A, RaftRpcError<E>>
    where
        Q: VersionedEncode,
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let call = self.peers.call::<Q, Result<A, _>>(&self.peer, method, body);
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(Ok(response))) => Ok(response),
            Ok(Ok(Err(error))) => Err(RPCError::RemoteError(RemoteError::new(self.peer.id, error))),
            // openraft applies `backoff` to `Unreachable` and retries other errors immediately.
            Ok(Err(error)) => Err(RPCError::Unreachable(Unreachable::new(&error))),
            Err(elapsed) => Err(RPCError::Network(NetworkError::new(&elapsed))),
        }
    }
}

impl RaftNetwork<TypeConfig> for RaftRpcClient {
    async fn append_entries(&mut self, mut rpc: AppendRequest, option: RPCOption) -> AppendResult {
        if let Some(committed) = rpc.leader_commit {
            // The committed entry is usually on the leader's disk by now. Limit the wait so a slow disk cannot delay
            // heartbeats.
            let flush_timeout = option.hard_ttl() / FLUSH_SHARE;
            let _ = tokio::time::timeout(flush_timeout, self.flush_tracker.wait_durable(committed)).await;
            rpc.leader_commit = self.flush_tracker.clamp_to_durable(Some(committed));
        }

        let node = self.peer.id;
        let acknowledged = self.peers.witness.lock().acknowledged(node, rpc.vote);
        let response: AppendResult = self.call(RaftMethod::Append, &rpc, option.hard_ttl()).await;
        match response {
            Ok(AppendEntriesResponse::Success) => {
                let last = rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id);
                let mut witness = self.peers.witness.lock();
                witness.record_acknowledged(node, rpc.vote, last);
                witness.record_held(node, last.min(rpc.leader_commit));
            }
            // openraft would go on counting the lost entries. Only a new term makes it forget them.
            Ok(AppendEntriesResponse::Conflict) if rpc.prev_log_id <= acknowledged => {
                warn!(
                    node,
                    "a node lost entries that it had acknowledged; starting a new term"
                );
                return Ok(AppendEntriesResponse::HigherVote(Vote::new(
                    rpc.vote.leader_id.term + 1,
                    node,
                )));
            }
            _ => {}
        }
        response
    }

    async fn install_snapshot(&mut self, rpc: InstallSnapshotRpcRequest, option: RPCOption) -> InstallSnapshotResult {
        let response: InstallSnapshotResult = self.call(RaftMethod::Install, &rpc, option.hard_ttl()).await;
        if rpc.done && response.as_ref().is_ok_and(|it| it.vote == rpc.vote) {
            let mut witness = self.peers.witness.lock();
            witness.record_acknowledged(self.peer.id, rpc.vote, rpc.meta.last_log_id);
        }
        response
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> VoteResult {
        let response: VoteResult = self.call(RaftMethod::Vote, &rpc, option.hard_ttl()).await;
        // Rejections pass, because they make this node wait for a candidate with a longer log.
        if response.as_ref().is_ok_and(|it| it.vote_granted) && !self.peers.witness.lock().may_elect(rpc.last_log_id) {
            let error = io::Error::other("this node's log may be incomplete");
            return Err(RPCError::Unreachable(Unreachable::new(&error)));
        }
        response
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat_with(|| {
            UNREACHABLE_WAIT.mul_f64(0.5 + fastrand::f64())
        }))
    }
}
