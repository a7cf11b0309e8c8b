//! Monitors one replica: publishes leader changes, checks disk space, compacts the log, and stops the process if Raft
//! fails or the node is removed.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mesh::{
    model::NodeId,
    ops::MetricsRegistry,
    runtime::{Shutdown, clock},
};
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::{core::ReplicaCore, membership::JOIN_TIMEOUT, type_config::log_index};
use crate::{metrics::metric_handles, store::catalog::LEVEL};

/// Delay before a removed node stops, so that its last response can be sent and a leader that re-added it can make
/// contact.
pub(super) const REMOVAL_GRACE: Duration = Duration::from_secs(3);
/// How often disk space is checked and the gauges are updated.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Quorum counts as lost after this long without leader contact. Longer than an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

metric_handles! {
    struct ReplicaMetrics {
        is_leader: gauge("isthmus_raft_is_leader", "1 on the leader"),
        term: gauge("isthmus_raft_term", "current Raft term"),
        applied: gauge("isthmus_raft_applied_revision", "newest revision applied on this node"),
        free: gauge("isthmus_raft_disk_free_bytes", "free disk space for the data directory"),
        reserve: gauge("isthmus_raft_disk_reserve_bytes", "free disk space below which writes are refused"),
        has_quorum: gauge("isthmus_raft_has_quorum",
            "1 if a leader with a quorum was heard from in the last few seconds"),
        nodes: gauge("isthmus_raft_nodes", "nodes of the region"),
        unreachable: gauge("isthmus_raft_nodes_unreachable",
            "nodes that do not respond to this one; complete on the leader only"),
        log_bytes: gauge("isthmus_raft_log_bytes", "size of the Raft log on disk"),
        log_files: gauge("isthmus_raft_log_files", "number of Raft log files"),
    }
}

/// The task that watches a replica's leadership, health, membership and disk space.
pub(crate) struct ReplicaMonitor {
    core: Arc<ReplicaCore>,
    metrics: ReplicaMetrics,
    was_disk_full: bool,
    quorum_lost_at: Option<Instant>,
    is_quorum_loss_logged: bool,
    /// When this node learned of its removal.
    removed_at: Option<Instant>,
}

impl ReplicaMonitor {
    pub(crate) fn new(core: Arc<ReplicaCore>, metrics: &MetricsRegistry) -> Self {
        Self {
            core,
            metrics: ReplicaMetrics::new(metrics, &[]),
            was_disk_full: false,
            quorum_lost_at: None,
            is_quorum_loss_logged: false,
            removed_at: None,
        }
    }

    pub(crate) async fn run(mut self, stop: Shutdown) {
        let mut metrics = self.core.metrics.clone();
        let mut removed = self.core.peers.removed.subscribe();
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        loop {
            let go_on = tokio::select! {
                () = stop.triggered() => false,
                changed = metrics.changed() => changed.is_ok() && self.on_metrics_changed(),
                _ = async { removed.wait_for(|removed| *removed).await.is_ok() }, if self.removed_at.is_none() => {
                    self.on_removed()
                }
                _ = tick.tick() => {
                    self.refresh_status();
                    self.reserve_disk_space().await;
                    self.should_keep_running() && self.compact_log().await
                }
            };
            if !go_on {
                break;
            }
        }
        // An error means that Raft has already stopped.
        let _ = self.core.raft.shutdown().await;
        self.core.log_store.log.close().await;
        self.core.disk.close().await;
    }

    /// Handles this node's removal. It keeps running for a while, in case it is added again.
    fn on_removed(&mut self) -> bool {
        let node = self.core.id();
        if self.is_learner() {
            warn!(
                node,
                "joining took too long and was cancelled; waiting to be added again"
            );
        } else {
            error!(
                node,
                "this node was removed from the region and stops; you can delete its data directory"
            );
        }
        self.core.contacted_by_leader.store(false, Ordering::Relaxed);
        self.removed_at = Some(clock::now());
        true
    }

    /// Returns false once this node has been removed and its grace period is over.
    fn should_keep_running(&mut self) -> bool {
        let Some(removed_at) = self.removed_at else { return true };
        let node = self.core.id();
        // Only contact from a leader proves membership; other nodes may have a stale view.
        if self.core.contacted_by_leader.load(Ordering::Relaxed) && self.is_member() {
            info!(node, "this node was added again; continuing");
            self.core.peers.removed.send_replace(false);
            self.removed_at = None;
            return true;
        }
        if !self.is_learner() {
            return removed_at.elapsed() < REMOVAL_GRACE;
        }
        let is_over = removed_at.elapsed() >= JOIN_TIMEOUT;
        if is_over {
            error!(
                node,
                "this node was not added again; it stops. It needs a new token and an empty data directory"
            );
        }
        !is_over
    }

    fn is_member(&self) -> bool {
        self.core.members().membership().get_node(&self.core.id()).is_some()
    }

    /// Whether this node is a non-voting member in the membership that it knows.
    fn is_learner(&self) -> bool {
        self.is_member() && !self.core.is_voter()
    }

    /// Handles a change in Raft's metrics. Returns false if the node must stop.
    fn on_metrics_changed(&self) -> bool {
        let (node, metrics) = (self.core.id(), self.core.metrics.borrow().clone());
        if let Err(fatal) = &metrics.running_state {
            error!(
                node,
                error = %fatal,
                "Raft failed; this node stops. Keep its data directory, fix the cause (for example a full disk) and start it again"
            );
            return false;
        }
        let leader = metrics.current_leader.map(NodeId);

        self.core.leader.send_if_modified(|known| {
            let changed = *known != leader;
            if changed {
                *self.core.leader_since.lock() = clock::now();
                info!(node, term = metrics.current_term, leader = ?leader, "leader changed");
            }
            *known = leader;
            changed
        });
        let local = self.core.applied.load();
        if local.state.level() > LEVEL {
            error!(
                node,
                level = local.state.level(),
                known = LEVEL,
                "this binary is older than its region; stopping. Use the version that the other nodes run"
            );
            return false;
        }
        let members = local.membership.membership();
        if local.membership.log_id().is_some() {
            let newest = metrics.membership_config.membership();
            self.core.peers.retain(|peer| newest.get_node(&peer).is_some());
            let is_newest = metrics.membership_config.log_id() == local.membership.log_id();
            // Missing from the membership means removal only for a former member: a learner that is catching up also
            // applies memberships from before it was added.
            let belonged = self.core.peers.membership_history.has_been_member(&local.membership);
            let was_member = belonged || metrics.vote.leader_id().voted_for() == Some(node);
            if is_newest && members.get_node(&node).is_none() && was_member {
                self.core.peers.removed.send_replace(true);
            }
        }
        true
    }

    /// Preallocates space for the next writes, so that a filling disk is noticed before a write fails.
    async fn reserve_disk_space(&self) {
        self.core.disk.reserve_space().await;
        if !self.core.log.has_disk_space() {
            // If the queue has stopped, so has Raft.
            let _ = self.core.log_store.log.submit(|log| log.preallocate()).await;
        }
    }

    /// Keeps the log within its size limit by triggering a snapshot and then a purge. Returns false if Raft has
    /// stopped.
    async fn compact_log(&self) -> bool {
        let (log, bound) = (&self.core.log, self.core.settings.log_mib << 20);
        let [snapshot, purged, applied] = {
            let metrics = self.core.metrics.borrow();
            [metrics.snapshot, metrics.purged, metrics.last_applied].map(log_index)
        };
        let trigger = self.core.raft.trigger();
        let is_due = applied > snapshot && log.bytes_after(snapshot) > bound / 2;
        if is_due && trigger.snapshot().await.is_err() {
            return false;
        }
        let upto = log.purge_index_for_size(bound / 2).map(|upto| upto.min(snapshot));
        match upto.filter(|upto| *upto > purged) {
            Some(upto) => trigger.purge_log(upto).await.is_ok(),
            None => true,
        }
    }

    /// Logs once when the quorum has been lost for longer than an election, and once when it returns.
    fn log_quorum_change(&mut self, has_quorum: bool) {
        if has_quorum {
            if let Some(since) = self.quorum_lost_at.take().filter(|_| self.is_quorum_loss_logged) {
                let seconds = since.elapsed().as_secs();
                info!(seconds, "quorum is back; changes are accepted again");
            }
            self.is_quorum_loss_logged = false;
            return;
        }
        let since = *self.quorum_lost_at.get_or_insert_with(clock::now);
        if self.is_quorum_loss_logged || since.elapsed() < QUORUM_TIMEOUT || !self.core.is_voter() {
            return;
        }
        self.is_quorum_loss_logged = true;
        let voters: Vec<u64> = self.core.members().voter_ids().collect();
        let last_response = |id| self.core.peers.time_since_response(id);
        let is_silent = |&id: &u64| id != self.core.id() && last_response(id).is_none_or(|age| age > QUORUM_TIMEOUT);
        let silent: Vec<u64> = voters.iter().copied().filter(is_silent).collect();
        warn!(
            silent_nodes = ?silent,
            "quorum lost: {} of {} registry nodes respond, {} are needed; nothing can be changed, but traffic and \
             DNS continue. Start the unreachable nodes; run isthmus doctor to find other problems",
            voters.len() - silent.len(),
            voters.len(),
            self.core.quorum_size()
        );
    }

    fn refresh_status(&mut self) {
        self.core.disk.refresh_free_space();
        let position = self.core.position();
        self.metrics.is_leader.set(f64::from(u8::from(position.is_leader)));
        self.metrics.term.set(position.term as f64);
        self.metrics.applied.set(position.revision.0 as f64);
        self.metrics.free.set((self.core.disk.free_mib() << 20) as f64);
        let reserve_bytes = self.core.settings.disk_reserve_mib << 20;
        self.metrics.reserve.set(reserve_bytes as f64);
        let age = position.leader.and(position.age);
        let has_quorum = age.is_some_and(|age| age < QUORUM_TIMEOUT);
        self.metrics.has_quorum.set(f64::from(u8::from(has_quorum)));
        self.log_quorum_change(has_quorum);
        let nodes = self.core.nodes();
        self.metrics.nodes.set(nodes.len() as f64);
        let unreachable = nodes.iter().filter(|node| node.reachable == Some(false)).count();
        self.metrics.unreachable.set(unreachable as f64);
        self.metrics.log_bytes.set(self.core.log.bytes() as f64);
        self.metrics.log_files.set(self.core.log.segment_count() as f64);
        match self.core.check_disk_space() {
            Err(full) if !self.was_disk_full => warn!(%full, "disk almost full: refusing writes, reads continue"),
            Ok(()) if self.was_disk_full => info!("disk has space again: accepting writes"),
            _ => {}
        }
        self.was_disk_full = self.core.check_disk_space().is_err();
    }
}
