//! openraft's network layer: sends Raft RPCs to other nodes.

mod resume;

use std::{sync::Arc, time::Duration};

use openraft::{
    RaftNetwork, RaftNetworkFactory,
    error::{NetworkError, RPCError, RemoteError, Unreachable},
    network::{Backoff, RPCOption},
    raft::VoteRequest,
};
use serde::de::DeserializeOwned;

use self::resume::ResumableAppendClient;
use super::{
    NodeAddresses,
    encoding::VersionedEncode,
    flush_tracker::FlushTracker,
    peers::{RaftPeer, RaftPeers},
    transport::RaftMethod,
    type_config::{
        AppendRequest, AppendResult, InstallSnapshotResult, InstallSnapshotRpcRequest, RaftRpcError, TypeConfig,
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
        self.call(RaftMethod::Append, &rpc, option.hard_ttl()).await
    }

    async fn install_snapshot(&mut self, rpc: InstallSnapshotRpcRequest, option: RPCOption) -> InstallSnapshotResult {
        self.call(RaftMethod::Install, &rpc, option.hard_ttl()).await
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> VoteResult {
        self.call(RaftMethod::Vote, &rpc, option.hard_ttl()).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat_with(|| {
            UNREACHABLE_WAIT.mul_f64(0.5 + fastrand::f64())
        }))
    }
}
