//! The task that batches queued proposals. Only one batch is in flight at a time, which preserves each caller's order
//! and measured faster than pipelining.

use std::sync::Arc;

use mesh::{model::Revision, ops::MetricsRegistry, runtime::clock};
use openraft::error::RaftError;
use tokio::{sync::mpsc, time::Instant};
use tracing::debug;

use super::{
    NodeAddresses,
    core::{LeaderState, ReplicaCore, new_leader_backoff, wait_for_retry},
    peers::RaftCallError,
    propose::{CommittedProposal, PendingProposal, ProposalFailure, ProposeError, RequestOrigin, is_safe_to_retry},
    transport::RaftMethod,
    wire::{NodeRequestRef, NodeResponse},
};
use crate::{
    metrics::metric_handles,
    store::catalog::{CatalogCommand, CommandBatch, CommandReply},
};

/// Maximum number of commands per log entry.
const COMMANDS_MAX: usize = 512;
/// Maximum encoded size of a batch of commands. A larger command gets its own log entry.
const BATCH_BYTES_MAX: usize = 128 * 1024;

type ProposalBatch = Vec<PendingProposal>;

metric_handles! {
    struct ProposalMetrics {
        commands: counter("isthmus_raft_commands_total", "commands committed through this node"),
        entries: counter("isthmus_raft_batches_total", "batches of commands that this leader wrote"),
        queued: histogram("isthmus_raft_queue_seconds", "time until a proposal is written with its batch"),
        seconds: histogram("isthmus_raft_commit_seconds",
            "time from a proposal to its response, committed and applied on the leader"),
    }
}

pub(crate) struct ProposalBatcher {
    core: Arc<ReplicaCore>,
    queue: mpsc::Receiver<PendingProposal>,
    /// A dequeued proposal that did not fit into the previous batch.
    overflow: Option<PendingProposal>,
    metrics: ProposalMetrics,
}

impl ProposalBatcher {
    pub(crate) fn new(
        core: Arc<ReplicaCore>,
        queue: mpsc::Receiver<PendingProposal>,
        metrics: &MetricsRegistry,
    ) -> Self {
        Self {
            core,
            queue,
            overflow: None,
            metrics: ProposalMetrics::new(metrics, &[]),
        }
    }

    /// Shutdown drops the current batch with its reply channels, which callers see as `Stopped`.
    pub(crate) async fn run(mut self) {
        while let Some(batch) = self.next_batch().await {
            let batch = self.reject_oversized(batch);
            for proposal in &batch {
                self.metrics.queued.record(proposal.started_at.elapsed().as_secs_f64());
            }
            if !batch.is_empty() {
                self.commit(batch).await;
            }
        }
    }

    /// Waits for a proposal, then adds those queued behind it. Returns `None` once the queue is closed.
    async fn next_batch(&mut self) -> Option<ProposalBatch> {
        let first = match self.overflow.take() {
            Some(carried) => carried,
            None => self.queue.recv().await?,
        };
        let mut bytes = first.bytes;
        let mut batch = vec![first];
        while batch.len() < COMMANDS_MAX
            && let Ok(next) = self.queue.try_recv()
        {
            bytes += next.bytes;
            if bytes > BATCH_BYTES_MAX {
                self.overflow = Some(next);
                break;
            }
            batch.push(next);
        }
        Some(batch)
    }

    /// Rejects commands that are over a limit, before they reach the log. The leader has one batch in flight at a time, so the state
    /// that it checks against includes the proposals before these.
    fn reject_oversized(&self, batch: ProposalBatch) -> ProposalBatch {
        let local = self.core.applied.load();
        let mut admission = local.state.size_limit_checker(self.core.clock.wall());
        let mut admitted = Vec::with_capacity(batch.len());
        for proposal in batch {
            match admission.check(&proposal.command) {
                Ok(()) => admitted.push(proposal),
                Err(refusal) => proposal.respond(Ok(CommittedProposal {
                    revision: local.revision(),
                    reply: CommandReply::Refused(refusal),
                })),
            }
        }
        admitted
    }

    async fn commit(&self, mut batch: ProposalBatch) {
        let (mut backoff, mut leader) = (new_leader_backoff(), self.core.leader.subscribe());
        loop {
            leader.mark_unchanged();
            batch = match self.core.leader_state() {
                LeaderState::Me => self.write_as_leader(batch).await,
                LeaderState::Other(id, node) => {
                    self.forward_to_leader(id, &node, reject_forwarded_proposals(batch))
                        .await
                }
                LeaderState::NoLeader => reject_forwarded_proposals(batch),
            };
            batch = self.fail_expired(batch);
            if batch.is_empty() {
                return;
            }
            wait_for_retry(&mut backoff, &mut leader).await;
        }
    }

    /// Writes the batch as leader. Returns the proposals to retry.
    async fn write_as_leader(&self, batch: ProposalBatch) -> ProposalBatch {
        let mut batch = self.reject_if_disk_full(batch);
        if batch.is_empty() {
            return batch;
        }
        // Move the commands into the entry. They are cloned back in the rare case of a retry.
        let take = |proposal: &mut PendingProposal| std::mem::replace(&mut proposal.command, CatalogCommand::Noop);
        let commands = batch.iter_mut().map(take).collect();
        let entry = Arc::new(CommandBatch::new(self.core.clock.wall(), commands));
        let write = self.core.raft.client_write(Arc::clone(&entry));
        match tokio::time::timeout_at(latest_deadline(&batch), write).await {
            Ok(Ok(response)) => {
                self.metrics.entries.increment(1);
                let revision = Revision(response.log_id.index);
                for (proposal, reply) in batch.into_iter().zip(response.data) {
                    self.complete(proposal, CommittedProposal { revision, reply });
                }
            }
            // The entry was not written, or was overwritten by another leader, so a retry is safe.
            Ok(Err(RaftError::APIError(_))) => {
                for (proposal, command) in batch.iter_mut().zip(&entry.commands) {
                    proposal.command = command.clone();
                }
                return batch;
            }
            Ok(Err(RaftError::Fatal(_))) => fail_proposals(batch, &ProposeError::Stopped),
            Err(_) => batch.into_iter().for_each(fail_with_unknown_outcome),
        }
        Vec::new()
    }

    /// When disk space is low, admits only the no-ops that reads need. They fit into the reserve.
    fn reject_if_disk_full(&self, mut batch: ProposalBatch) -> ProposalBatch {
        if let Err(full) = self.core.check_disk_space() {
            let writes = batch.extract_if(.., |proposal| !matches!(proposal.command, CatalogCommand::Noop));
            writes.for_each(|proposal| proposal.fail(full.clone()));
        }
        batch
    }

    /// Sends the batch to the leader. Returns the proposals to retry.
    async fn forward_to_leader(&self, id: u64, node: &NodeAddresses, mut batch: ProposalBatch) -> ProposalBatch {
        if batch.is_empty() {
            return batch;
        }
        let until = latest_deadline(&batch);
        let request = NodeRequestRef::Propose {
            commands: batch.iter().map(|proposal| &proposal.command).collect(),
            patience_ms: u64::try_from(until.saturating_duration_since(clock::now()).as_millis()).unwrap_or(0),
        };
        let peer = self.core.peers.peer(id, node);
        let call = self.core.peers.call(&peer, RaftMethod::Propose, &request);
        let response = tokio::select! {
            response = call => response,
            () = self.core.wait_for_other_leader(id) => Err(peer.unknown_outcome_error("another node is now the leader".into())),
            () = tokio::time::sleep_until(until) => Err(peer.unknown_outcome_error("timed out".into())),
        };
        match response {
            Ok(NodeResponse::Proposed(results)) if results.len() == batch.len() => {
                let mut again = Vec::new();
                for (proposal, result) in batch.into_iter().zip(results) {
                    match result {
                        Ok(committed) => self.complete(proposal, committed),
                        Err(ProposalFailure::NotLeader) => again.push(proposal),
                        Err(error) => proposal.respond(Err(error)),
                    }
                }
                again
            }
            Ok(NodeResponse::NotLeader) | Err(RaftCallError::NotSent { .. }) => batch,
            Err(RaftCallError::Removed { .. }) => {
                fail_proposals(batch, &ProposeError::Removed);
                Vec::new()
            }
            Ok(_) | Err(RaftCallError::Lost { .. }) => {
                let commands = batch.len();
                debug!(leader = id, commands, "lost the leader while proposals were in flight");
                let lost = batch.extract_if(.., |proposal| !is_safe_to_retry(&proposal.command));
                lost.for_each(fail_with_unknown_outcome);
                batch.iter_mut().for_each(|proposal| proposal.maybe_committed = true);
                batch
            }
        }
    }

    fn complete(&self, proposal: PendingProposal, committed: CommittedProposal) {
        self.metrics.commands.increment(1);
        self.metrics.seconds.record(proposal.started_at.elapsed().as_secs_f64());
        proposal.respond(Ok(committed));
    }

    /// Fails proposals that are past their deadline and returns the rest.
    fn fail_expired(&self, mut batch: ProposalBatch) -> ProposalBatch {
        let now = clock::now();
        for proposal in batch.extract_if(.., |proposal| proposal.deadline <= now) {
            let waited = now.saturating_duration_since(proposal.started_at);
            match proposal.maybe_committed {
                true => fail_with_unknown_outcome(proposal),
                false => proposal.fail(self.core.no_leader_error(waited)),
            }
        }
        batch
    }
}

fn latest_deadline(batch: &[PendingProposal]) -> Instant {
    let latest = batch.iter().map(|proposal| proposal.deadline).max();
    latest.unwrap_or_else(clock::now)
}

fn fail_with_unknown_outcome(proposal: PendingProposal) {
    let waited = proposal.started_at.elapsed();
    proposal.fail(ProposeError::Unknown { waited });
}

/// Fails forwarded proposals with `NotLeader` and returns the local ones.
fn reject_forwarded_proposals(mut batch: ProposalBatch) -> ProposalBatch {
    for proposal in batch.extract_if(.., |proposal| proposal.origin != RequestOrigin::Local) {
        proposal.respond(Err(ProposalFailure::NotLeader));
    }
    batch
}

fn fail_proposals(batch: ProposalBatch, error: &ProposeError) {
    batch.into_iter().for_each(|proposal| proposal.fail(error.clone()));
}
