//! Request-response transport between a region's nodes: gRPC in the daemon (see `channels`), in memory in simulations.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use thiserror::Error;
use tonic::Status;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RaftMethod {
    /// Entries, or a heartbeat.
    Append,
    /// A vote in an election.
    Vote,
    /// A part of a snapshot.
    Install,
    /// A request forwarded to the leader: commands, a membership change or quota usage.
    Propose,
    /// Asks the leader for the index at which a read is linearizable.
    ReadIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TargetNode<'a> {
    pub id: u64,
    /// `host:port` of the node's Raft listener.
    pub address: &'a str,
}

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum RaftTransportError {
    /// The peer did not process the request.
    #[error("request not accepted: {0}")]
    NotSent(String),
    /// The peer may have processed the request.
    #[error("no answer: {0}")]
    Lost(String),
}

impl From<&Status> for RaftTransportError {
    fn from(status: &Status) -> Self {
        let reason = format!("{:?}: {}", status.code(), status.message());
        match status.code() {
            // These codes mean the request was rejected before processing: see `service`.
            tonic::Code::FailedPrecondition | tonic::Code::PermissionDenied | tonic::Code::ResourceExhausted => {
                Self::NotSent(reason)
            }
            _ => Self::Lost(reason),
        }
    }
}

/// Sends requests to other nodes. Callers set the timeout and may drop a call at any time.
pub trait RaftTransport: Send + Sync + 'static {
    /// Delivers a request to another node's [`super::RaftReplica::handle_request`] and returns the response.
    fn call(
        &self,
        to: TargetNode<'_>,
        method: RaftMethod,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, RaftTransportError>>;

    /// Releases resources held for nodes that are no longer members.
    fn retain(&self, is_member: &dyn Fn(u64) -> bool) {
        let _ = is_member;
    }
}
