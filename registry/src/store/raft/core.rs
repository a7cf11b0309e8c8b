//! State shared by a replica's tasks: the Raft instance, leadership and the applied catalog.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use mesh::{
    model::{NodeId, Revision},
    runtime::{ExponentialBackoff, WallClock, clock, queue},
};

use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::{
    NodeAddresses, QuorumState, RaftConfig, ReplicaPosition,
    applied::AppliedStateReader,
    clock_guard::ClockGuard,
    disk::ReplicaDisk,
    log::{LogStore, LogUsage},
    peers::RaftPeers,
    propose::{PendingProposal, ProposalFailure, ProposalReceiver, ProposeError, RequestOrigin},
    type_config::{Membership, Raft, RaftMetrics},
};
use crate::store::{
    catalog::CatalogCommand,
    transient::{
        diversions::DiversionTable, ejections::EjectionTable, outcomes::OutcomeTable, quota::QuotaCoordinator,
    },
};

/// State shared by all tasks of one Raft replica.
pub(crate) struct ReplicaCore {
    pub(crate) settings: RaftConfig,
    pub(crate) clock: WallClock,
    pub(crate) clock_guard: ClockGuard,
    pub(crate) raft: Raft,
    pub(crate) metrics: watch::Receiver<RaftMetrics>,
    pub(crate) disk: ReplicaDisk,
    /// Size and layout of the log files.
    pub(crate) log: Arc<LogUsage>,
    pub(crate) log_store: LogStore,
    /// The size of the entries that this follower was sent since its disk became full.
    pub(crate) reserve_bytes_used: AtomicUsize,
    pub(crate) applied: AppliedStateReader,
    pub(crate) peers: Arc<RaftPeers>,
    pub(crate) proposals: queue::QueueSender<PendingProposal>,
    pub(crate) reads: queue::QueueSender<PendingRead>,
    pub(crate) leader: watch::Sender<Option<NodeId>>,
    pub(crate) freshness: Mutex<FollowerFreshness>,

    pub(crate) contacted_by_leader: AtomicBool,
    /// Serializes membership changes. Not held while a new node catches up.
    pub(crate) change: tokio::sync::Mutex<()>,
    /// A leadership transfer is in progress, so no new writes are accepted.
    pub(crate) leaving: AtomicBool,
    /// When this node last saw the leader change.
    pub(crate) leader_since: Mutex<Instant>,
    /// When the last append of a current leader arrived.
    pub(crate) leader_heard_at: Mutex<Option<Instant>>,
    /// The term whose leader a majority cannot reach.
    pub(crate) refused_term: Mutex<Option<u64>>,
    pub(crate) quorum: watch::Sender<QuorumState>,
    pub(crate) quotas: QuotaCoordinator,
    /// Outlier ejections reported by this node's proxies.
    pub(crate) ejected: EjectionTable,
    /// Diversions reported by the proxies of all nodes.
    pub(crate) diverted: DiversionTable,
    pub(crate) outcomes: OutcomeTable,
}

/// The current leader, as far as this node knows.
pub(crate) enum LeaderState {
    Me,
    Other(u64, NodeAddresses),
    /// There is no leader, or this node leads without a responding quorum.
    NoLeader,
}

impl ReplicaCore {
    pub(crate) fn id(&self) -> u64 {
        self.settings.node_id.0
    }

    pub(crate) fn leader_state(&self) -> LeaderState {
        let metrics = self.metrics.borrow();
        let can_lead = metrics.state.is_leader() && !self.leaving.load(Ordering::Acquire);
        match metrics.current_leader {
            Some(leader) if leader != self.id() => {
                let node = metrics.membership_config.membership().get_node(&leader);
                node.map_or(LeaderState::NoLeader, |node| LeaderState::Other(leader, node.clone()))
            }
            Some(_) if can_lead && !self.has_lost_quorum(&metrics) => LeaderState::Me,
            _ => LeaderState::NoLeader,
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        matches!(self.leader_state(), LeaderState::Me)
    }

    /// The newest membership in this node's log, which may not be committed yet.
    pub(crate) fn members(&self) -> Arc<Membership> {
        Arc::clone(&self.metrics.borrow().membership_config)
    }

    /// Whether this leader has had no quorum for two election timeouts. Its new entries would only be dropped by the
    /// next leader.
    fn has_lost_quorum(&self, metrics: &RaftMetrics) -> bool {
        let silent = metrics.millis_since_quorum_ack.map(Duration::from_millis);
        silent.is_some_and(|silent| silent > self.settings.election_max * 2)
    }

    /// Waits until a node other than `id` is the leader.
    pub(crate) async fn wait_for_other_leader(&self, id: u64) {
        let mut metrics = self.metrics.clone();
        let other = |metrics: &RaftMetrics| metrics.current_leader.is_some_and(|leader| leader != id);
        if metrics.wait_for(other).await.is_err() {
            // Raft has stopped; the shutdown that follows cancels this wait.
            std::future::pending::<()>().await;
        }
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.members().voter_ids().any(|voter| voter == self.id())
    }

    /// How many voters make a quorum.
    pub(crate) fn quorum_size(&self) -> usize {
        self.members().voter_ids().count() / 2 + 1
    }

    pub(crate) fn no_leader_error(&self, waited: Duration) -> ProposeError {
        let majority = self.quorum_size();
        ProposeError::NoLeader { waited, majority }
    }

    /// Queues a proposal that is not forwarded if this node loses leadership. Returns `None` if the queue is full.
    pub(super) fn try_propose_without_forwarding(
        &self,
        command: CatalogCommand,
        timeout: Duration,
    ) -> Option<ProposalReceiver> {
        let (proposal, receiver) = PendingProposal::new(command, RequestOrigin::Follower, timeout).ok()?;
        self.proposals.try_send(proposal).ok().map(|()| receiver)
    }

    /// Fails if free disk space is below the reserve.
    pub(crate) fn check_disk_space(&self) -> Result<(), ProposeError> {
        let (free_mib, reserve_mib) = (self.disk.free_mib(), self.settings.disk_reserve_mib);
        let free_mib = if self.log.has_disk_space() { free_mib } else { 0 };
        if free_mib >= reserve_mib {
            return Ok(());
        }
        Err(ProposeError::DiskFull {
            node: self.id(),
            free_mib,
            reserve_mib,
        })
    }

    pub(crate) fn position(&self) -> ReplicaPosition {
        let revision = self.applied.load().revision();
        let metrics = self.metrics.borrow();
        let is_leader = metrics.current_leader == Some(self.id()) && metrics.state.is_leader();
        let age = if is_leader {
            let alone = metrics.membership_config.voter_ids().count() == 1;
            let quorum = metrics.millis_since_quorum_ack.map(Duration::from_millis);
            quorum.or(alone.then_some(Duration::ZERO))
        } else {
            self.freshness.lock().age(revision)
        };
        ReplicaPosition {
            revision,
            age,
            is_leader,
            leader: metrics.current_leader.map(NodeId),
            term: metrics.current_term,
        }
    }
}

/// The backoff between attempts while there is no leader.
pub(super) fn new_leader_backoff() -> ExponentialBackoff {
    ExponentialBackoff::new(Duration::from_millis(20), Duration::from_millis(300))
}

/// Waits for the next backoff delay, or until the leader changes.
pub(super) async fn wait_for_retry(backoff: &mut ExponentialBackoff, leader: &mut watch::Receiver<Option<NodeId>>) {
    tokio::select! {
        _ = leader.changed() => {} // the channel closes only at shutdown, which also ends the caller's task
        () = tokio::time::sleep(backoff.next_wait()) => {}
    }
}

/// Tracks a follower's staleness: when it last had applied everything that the leader had committed.
#[derive(Default)]
pub(crate) struct FollowerFreshness {
    /// The oldest leader commit index not yet applied, and when it was received.
    pending: Option<(Instant, Revision)>,
    caught_up_at: Option<Instant>,
}

impl FollowerFreshness {
    /// Records the leader's commit index.
    pub(crate) fn record_leader_commit(&mut self, committed: Revision, applied: Revision) {
        let now = clock::now();
        self.resolve_pending(applied);
        if committed <= applied {
            self.caught_up_at = Some(now);
        } else if self.pending.is_none() {
            self.pending = Some((now, committed));
        }
    }

    fn age(&mut self, applied: Revision) -> Option<Duration> {
        self.resolve_pending(applied);
        self.caught_up_at.map(|at| at.elapsed())
    }

    fn resolve_pending(&mut self, applied: Revision) {
        if let Some((at, _)) = self.pending.filter(|(_, committed)| *committed <= applied) {
            self.caught_up_at = self.caught_up_at.max(Some(at));
            self.pending = None;
        }
    }
}

/// A read waiting for a leadership check.
pub(crate) struct PendingRead {
    pub(crate) origin: RequestOrigin,
    pub(crate) reply: oneshot::Sender<Result<Revision, ProposalFailure>>,
}

impl PendingRead {
    pub(super) fn respond(self, result: Result<Revision, ProposalFailure>) {
        let _ = self.reply.send(result); // fails only if the reader has stopped waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn age_counts_from_last_applied_leader_commit() {
        let mut fresh = FollowerFreshness::default();
        assert_eq!(fresh.age(Revision(0)), None, "never heard");
        fresh.record_leader_commit(Revision(5), Revision(3));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(fresh.age(Revision(3)), None, "behind");
        fresh.record_leader_commit(Revision(9), Revision(3));
        assert_eq!(
            fresh.age(Revision(5)),
            Some(Duration::from_secs(1)),
            "the first commit index is applied"
        );
        fresh.record_leader_commit(Revision(9), Revision(9));
        assert_eq!(fresh.age(Revision(9)), Some(Duration::ZERO));
    }
}
