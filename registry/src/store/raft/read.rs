//! Linearizable reads: a read sees every write acknowledged before it began, on any node.
//!
//! Queued reads share one quorum check. After each restart or election the leader first commits a no-op, because it may
//! not yet know its commit index.

use std::sync::Arc;

use mesh::{model::Revision, ops::MetricsRegistry, runtime::clock};
use metrics::Counter;
use openraft::error::RaftError;
use tokio::{sync::mpsc, time::Instant};

use super::{
    NodeAddresses,
    core::{LeaderState, PendingRead, ReplicaCore, new_leader_backoff, wait_for_retry},
    peers::RaftCallError,
    propose::{PROPOSAL_TIMEOUT, ProposalFailure, ProposeError, RequestOrigin},
    transport::RaftMethod,
    type_config::log_index,
    wire::ReadIndexResponse,
};
use crate::store::catalog::CatalogCommand;

/// Capacity of the read queue.
pub(crate) const READERS_MAX: usize = 4096;

/// The result of one attempt to get a read index. `None` means retry.
type ReadIndexAttempt = Option<Result<Revision, ProposeError>>;

/// The task that serves queued linearizable reads.
pub(crate) struct ReadIndexWorker {
    core: Arc<ReplicaCore>,
    queue: mpsc::Receiver<PendingRead>,
    /// The term in which this process has committed an entry of its own.
    confirmed: Option<u64>,
    checks: Counter,
}

impl ReadIndexWorker {
    pub(crate) fn new(core: Arc<ReplicaCore>, queue: mpsc::Receiver<PendingRead>, metrics: &MetricsRegistry) -> Self {
        let help = "leadership checks for linearizable reads; many reads share one";
        Self {
            core,
            queue,
            confirmed: None,
            checks: metrics.counter("isthmus_raft_read_checks_total", help, &[]),
        }
    }

    pub(crate) async fn run(mut self) {
        let mut leader = self.core.leader.subscribe();
        loop {
            // The replica core owns the senders of both channels, so neither closes.
            tokio::select! {
                _ = leader.changed() => {
                    // Commit a no-op right away: the new leader's catalog may be stale until then.
                    if self.core.is_leader() {
                        let _ = self.commit_noop_in_term(clock::now() + PROPOSAL_TIMEOUT).await; // the first read retries
                    }
                }
                Some(first) = self.queue.recv() => {
                    let mut readers = vec![first];
                    readers.extend(std::iter::from_fn(|| self.queue.try_recv().ok()));
                    self.serve_read_batch(readers).await;
                }
            }
        }
    }

    async fn serve_read_batch(&mut self, mut readers: Vec<PendingRead>) {
        let begun = clock::now();
        let until = begun + PROPOSAL_TIMEOUT;
        let (mut backoff, mut leader) = (new_leader_backoff(), self.core.leader.subscribe());
        loop {
            leader.mark_unchanged();
            let lead = self.core.leader_state();
            if !matches!(lead, LeaderState::Me) {
                let forwarded = readers.extract_if(.., |reader| reader.origin != RequestOrigin::Local);
                forwarded.for_each(|reader| reader.respond(Err(ProposalFailure::NotLeader)));
            }
            if readers.is_empty() {
                return;
            }
            self.checks.increment(1);
            let checked = match lead {
                LeaderState::Me => self.read_index_as_leader(until).await,
                LeaderState::Other(id, node) => self.read_index_from_leader(id, &node, until).await,
                LeaderState::NoLeader => None,
            };
            let result = match checked {
                Some(result) => result,
                None if clock::now() >= until => Err(self.core.no_leader_error(begun.elapsed())),
                None => {
                    wait_for_retry(&mut backoff, &mut leader).await;
                    continue;
                }
            };
            for reader in readers {
                reader.respond(result.clone().map_err(ProposalFailure::Error));
            }
            return;
        }
    }

    /// Confirms leadership with a quorum.
    async fn read_index_as_leader(&mut self, until: Instant) -> ReadIndexAttempt {
        if let Err(error) = self.commit_noop_in_term(until).await? {
            return Some(Err(error));
        }
        match tokio::time::timeout_at(until, self.core.raft.ensure_linearizable())
            .await
            .ok()?
        {
            Ok(log_id) => Some(Ok(Revision(log_index(log_id)))),
            Err(RaftError::Fatal(_)) => Some(Err(ProposeError::Stopped)),
            Err(RaftError::APIError(_)) => None,
        }
    }

    /// Commits a no-op in the current term, unless this process already has. `None` means retry.
    async fn commit_noop_in_term(&mut self, until: Instant) -> Option<Result<(), ProposeError>> {
        let term = self.core.metrics.borrow().current_term;
        if self.confirmed == Some(term) {
            return Some(Ok(()));
        }
        let timeout = until.saturating_duration_since(clock::now());
        // If the proposal queue is full, other entries are about to commit, so the read is retried.
        match self
            .core
            .try_propose_without_forwarding(CatalogCommand::Noop, timeout)?
            .await
        {
            Ok(Ok(_)) if self.core.metrics.borrow().current_term == term => {
                self.confirmed = Some(term);
                Some(Ok(()))
            }
            Ok(Ok(_) | Err(ProposalFailure::NotLeader)) => None,
            Ok(Err(ProposalFailure::Error(error))) => Some(Err(error)),
            Err(_) => Some(Err(ProposeError::Stopped)),
        }
    }

    /// Fetches the leader's read index and waits until it is applied locally.
    async fn read_index_from_leader(&self, id: u64, node: &NodeAddresses, until: Instant) -> ReadIndexAttempt {
        let peer = self.core.peers.peer(id, node);
        let call = self.core.peers.call(&peer, RaftMethod::ReadIndex, &());
        let response = tokio::select! {
            response = call => response,
            () = self.core.wait_for_other_leader(id) => return None,
            () = tokio::time::sleep_until(until) => return None,
        };
        match response {
            Ok(ReadIndexResponse::At(revision)) => {
                let reached = tokio::time::timeout_at(until, self.core.applied.wait_for_revision(revision)).await;
                Some(reached.ok()?.then_some(revision).ok_or(ProposeError::Stopped))
            }
            Ok(ReadIndexResponse::Failed(error)) => Some(Err(error)),
            Err(RaftCallError::Removed { .. }) => Some(Err(ProposeError::Removed)),
            Ok(ReadIndexResponse::NotLeader) | Err(_) => None,
        }
    }
}
