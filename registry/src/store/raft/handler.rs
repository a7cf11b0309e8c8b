//! Handles RPCs from other nodes, independent of the transport. Accepts only this region's registry nodes, and rejects
//! requests meant for another node or incarnation before acting on them.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};
use mesh::{
    identity::SystemRole,
    model::{Incarnation, Revision},
};
use openraft::raft::AppendEntriesResponse;
use serde::Serialize;
use tokio::sync::oneshot;
use tonic::Status;

use super::{
    core::{PendingRead, ReplicaCore},
    encoding::{VersionedDecode, decode_request},
    propose::{PROPOSAL_TIMEOUT, PendingProposal, ProposalFailure, ProposeError, QUEUE_MAX, RequestOrigin},
    read::READERS_MAX,
    reconfigure::ReconfigureError,
    transport::RaftMethod,
    type_config::{AppendRequest, InstallSnapshotRpcRequest, encode_with_version, flatten_error, log_index},
    wire::{NodeRequest, NodeResponse, ReadIndexResponse, RequestEnvelope, ResponseEnvelope},
};
use crate::store::catalog::{CatalogCommand, LEVEL};

impl ReplicaCore {
    /// Handles an RPC from a caller with the given role.
    pub(crate) async fn handle_rpc(
        &self,
        method: RaftMethod,
        role: Option<SystemRole>,
        request: &[u8],
    ) -> Result<Bytes, Status> {
        if role != Some(SystemRole::Registry) {
            let text = "only registry nodes of this region may call this";
            return Err(Status::permission_denied(text));
        }
        match method {
            RaftMethod::Append => self.serve_request(request, |append| self.handle_append(append)).await,
            RaftMethod::Vote => self.serve_request(request, |vote| self.raft.vote(vote).map(Ok)).await,
            RaftMethod::Install => {
                self.serve_request(request, |part| self.handle_install_snapshot(part))
                    .await
            }
            RaftMethod::Propose => Box::pin(self.serve_request(request, |body| self.handle_node_request(body))).await,
            RaftMethod::ReadIndex => self.serve_request(request, |()| self.handle_read_index()).await,
        }
    }

    /// Passes a valid request to `handle` and encodes its response.
    async fn serve_request<Q: VersionedDecode, A: Serialize, F: Future<Output = Result<A, Status>>>(
        &self,
        request: &[u8],
        handle: impl FnOnce(Q) -> F,
    ) -> Result<Bytes, Status> {
        let response = match self.validate_request(request)? {
            Some(body) => ResponseEnvelope::Body(handle(body).await?),
            None => ResponseEnvelope::Removed,
        };
        let encoded = encode_with_version("answer", &response).map(Bytes::from);
        encoded.map_err(|error| Status::internal(flatten_error(&error).to_string()))
    }

    /// Decodes a request and checks its target node, incarnation and sender's membership. Returns `None` if the sender
    /// was removed from the region.
    fn validate_request<T: VersionedDecode>(&self, request: &[u8]) -> Result<Option<T>, Status> {
        let local = self.applied.load();
        let envelope: RequestEnvelope<T> = decode_request(request, local.state.level())
            .map_err(|error| Status::failed_precondition(flatten_error(&error).to_string()))?;
        let (id, from, to, theirs) = (self.id(), envelope.from, envelope.to, envelope.group);
        if to != id {
            let text = format!("this is node {id}, not {to}; check whether its address was reassigned");
            return Err(Status::failed_precondition(text));
        }
        let (group, unknown) = (local.state.incarnation(), Incarnation::default());
        if theirs != group && theirs != unknown && group != unknown {
            let text = format!(
                "node {from} belongs to incarnation {theirs}, this region is {group}; add it again with an empty data directory"
            );
            return Err(Status::failed_precondition(text));
        }
        let members = local.membership.membership();
        let newer = local.membership.log_id().map(|log_id| log_id.index) > envelope.members_at;
        let is_removed = envelope.members_at.is_some() && newer && members.get_node(&from).is_none();
        Ok((!is_removed).then_some(envelope.body))
    }

    /// Records contact from the leader. Fails if its request needs disk space and there is none.
    fn admit_leader_request(&self, needs_space: bool) -> Result<(), Status> {
        self.contacted_by_leader.store(true, Ordering::Relaxed);
        let checked = if needs_space { self.check_disk_space() } else { Ok(()) };
        checked.map_err(|full| Status::resource_exhausted(full.to_string()))
    }

    async fn handle_append(&self, append: AppendRequest) -> Result<impl Serialize, Status> {
        // Empty heartbeats pass on a full disk, so that this node keeps serving reads and no election starts.
        self.admit_leader_request(!append.entries.is_empty())?;
        let committed = Revision(log_index(append.leader_commit));
        let done = self.raft.append_entries(append).await;
        if let Ok(AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_)) = &done {
            let applied = self.applied.load().revision();
            self.freshness.lock().record_leader_commit(committed, applied);
        }
        Ok(done)
    }

    async fn handle_install_snapshot(&self, part: InstallSnapshotRpcRequest) -> Result<impl Serialize, Status> {
        self.admit_leader_request(true)?;
        Ok(self.raft.install_snapshot(part).await)
    }

    async fn handle_node_request(&self, request: NodeRequest) -> Result<NodeResponse, Status> {
        Ok(match request {
            NodeRequest::Propose { .. } | NodeRequest::Charge(_) if !self.is_leader() => NodeResponse::NotLeader,
            NodeRequest::Propose { commands, patience_ms } => {
                let timeout = Duration::from_millis(patience_ms).min(PROPOSAL_TIMEOUT);
                Box::pin(self.propose_all(commands, timeout)).await
            }
            NodeRequest::Change(change) => {
                let tried = Box::pin(self.try_change_membership(&change)).await;
                ReconfigureError::into_leader_answer(tried).map_or(NodeResponse::NotLeader, NodeResponse::Changed)
            }
            NodeRequest::Elect => {
                // An error means that this node is stopping; the outgoing leader then picks another.
                let triggered = self.raft.trigger().elect().await;
                triggered.map_or(NodeResponse::NotLeader, |()| NodeResponse::Standing)
            }
            NodeRequest::Level => NodeResponse::Level(LEVEL),
            NodeRequest::Charge(reports) => {
                NodeResponse::Charged(self.quotas.charge(&self.applied.load().state, reports))
            }
            NodeRequest::Ejected => NodeResponse::Ejected(self.ejected.list()),
            NodeRequest::Outcomes(reports) => {
                self.outcomes.record_forwarded(&reports);
                NodeResponse::Recorded
            }
            NodeRequest::Diverted(ids) => {
                self.diverted.record(&ids);
                NodeResponse::Recorded
            }
        })
    }

    async fn propose_all(&self, commands: Vec<CatalogCommand>, timeout: Duration) -> NodeResponse {
        let propose = |command| async {
            let (proposal, response) = PendingProposal::new(command, RequestOrigin::Follower, timeout)?;
            // Wait for queue space instead of failing: the follower's own queue already bounds its batch.
            let queued = tokio::time::timeout(timeout, self.proposals.send(proposal)).await;
            let queued = queued.map_err(|_| ProposeError::Full { bound: QUEUE_MAX })?;
            queued.map_err(|_| ProposeError::Stopped)?;
            response.await.map_err(|_| ProposeError::Stopped)?
        };
        NodeResponse::Proposed(join_all(commands.into_iter().map(propose)).await)
    }

    async fn handle_read_index(&self) -> Result<ReadIndexResponse, Status> {
        let ((reply, response), origin) = (oneshot::channel(), RequestOrigin::Follower);
        if self.reads.try_send(PendingRead { origin, reply }).is_err() {
            return Ok(ReadIndexResponse::Failed(ProposeError::Full { bound: READERS_MAX }));
        }
        Ok(match response.await.unwrap_or(Err(ProposeError::Stopped.into())) {
            Ok(revision) => ReadIndexResponse::At(revision),
            Err(ProposalFailure::NotLeader) => ReadIndexResponse::NotLeader,
            Err(ProposalFailure::Error(error)) => ReadIndexResponse::Failed(error),
        })
    }
}
