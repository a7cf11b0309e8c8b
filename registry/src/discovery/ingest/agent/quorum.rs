//! Sends agents to the majority before it expires their leases.

use std::time::Duration;

use proto::registry::v1 as pb;

use super::{AgentSession, AgentStreams};
use crate::{error::RegistryApiError, node::context::ApiResult, store::raft::QuorumState};

/// Clients wait twice as long.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

impl AgentStreams {
    pub(crate) async fn has_quorum(&self) -> bool {
        let replica = &self.context.replica;
        let read = tokio::time::timeout(READ_TIMEOUT, replica.linearize());
        replica.quorum_state() == QuorumState::Member && matches!(read.await, Ok(Ok(_)))
    }
}

impl AgentSession {
    /// Fails if the agent should try other nodes. One that can look for a quorum keeps its stream until it finds one.
    pub(super) fn check_isolation(&self) -> ApiResult<()> {
        match self.agents.context.replica.quorum_state() {
            QuorumState::Member | QuorumState::NoQuorum => Ok(()),
            QuorumState::Isolated if self.finds_quorum && self.lease.is_some() => {
                // If the queue is full, the next heartbeat repeats this.
                let _ = self.out.try_send(Box::new(Ok(pb::AgentReply { kind: None })));
                Ok(())
            }
            QuorumState::Isolated | QuorumState::CutOff => Err(RegistryApiError::CutOff),
        }
    }
}
