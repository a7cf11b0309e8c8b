//! Handles RPCs from other nodes, independent of the transport. Accepts only this region's registry nodes, and rejects
//! requests meant for another node or incarnation before acting on them.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use mesh::{
    identity::SystemRole,
    model::{Incarnation, Revision},
};
use openraft::{
    EntryPayload,
    raft::{AppendEntriesResponse, VoteRequest},
};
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
    type_config::{
        AppendRequest, InstallSnapshotRpcRequest, RaftEntry, Vote, encode_with_version, flatten_error, log_index,
    },
    wire::{NodeRequest, NodeResponse, ReadIndexResponse, RequestEnvelope, ResponseEnvelope},
};
use crate::store::{
    catalog::{CatalogCommand, LEVEL},
    codec::encoded_len,
};

/// How much a follower appends on a full disk: far less than the database has preallocated for the resulting records.
const RESERVE_BYTES_MAX: usize = 1 << 20;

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
            RaftMethod::Vote => {
                self.serve_request(request, |vote| self.vote_unless_on_probation(vote))
                    .await
            }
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

    async fn vote_unless_on_probation(&self, request: VoteRequest<u64>) -> Result<impl Serialize, Status> {
        self.review_probation();
        // A candidate without a log cannot get the vote anyway.
        if request.last_log_id.is_some() && !self.peers.witness.lock().may_elect(request.last_log_id) {
            let text = "this node's log may be incomplete; it votes only for the longest log of all members";
            return Err(Status::failed_precondition(text));
        }
        self.handle_vote(request).await
    }

    /// Records contact from the leader, unless it is known to be deposed.
    fn admit_leader_request(&self, vote: Vote) -> Result<(), Status> {
        if !self.peers.witness.lock().may_follow(vote) {
            return Err(Status::failed_precondition("a later leader has committed entries"));
        }
        self.contacted_by_leader.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// On a full disk, admits entries into preallocated space for a while, so that this node stays current. The empty
    /// entries that a new leader needs before it serves reads always pass.
    fn check_space_for(&self, entries: &[RaftEntry]) -> Result<(), Status> {
        let Err(full) = self.check_disk_space() else {
            self.reserve_bytes_used.store(0, Ordering::Relaxed);
            return Ok(());
        };
        let is_empty = |entry: &RaftEntry| match &entry.payload {
            EntryPayload::Normal(batch) => batch.commands.iter().all(|it| matches!(it, CatalogCommand::Noop)),
            payload => matches!(payload, EntryPayload::Blank),
        };
        if entries.iter().all(is_empty) {
            return Ok(());
        }

        let bytes = encoded_len(&entries).unwrap_or(RESERVE_BYTES_MAX);
        let used = self.reserve_bytes_used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        match used < RESERVE_BYTES_MAX && self.log.has_disk_space() {
            true => Ok(()),
            false => Err(Status::resource_exhausted(full.to_string())),
        }
    }

    async fn handle_append(&self, append: AppendRequest) -> Result<impl Serialize, Status> {
        self.admit_leader_request(append.vote)?;
        self.check_space_for(&append.entries)?;
        self.admit_leader(&append.vote)?;
        let committed = Revision(log_index(append.leader_commit));
        let done = self.raft.append_entries(append).await;
        if let Ok(AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_)) = &done {
            let applied = self.applied.load().revision();
            self.freshness.lock().record_leader_commit(committed, applied);
        }
        Ok(done)
    }

    async fn handle_install_snapshot(&self, part: InstallSnapshotRpcRequest) -> Result<impl Serialize, Status> {
        self.admit_leader_request(part.vote)?;
        self.check_disk_space()
            .map_err(|full| Status::resource_exhausted(full.to_string()))?;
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
            NodeRequest::Report => NodeResponse::Report(self.build_report()),
            NodeRequest::Elect => {
                self.review_probation();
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
