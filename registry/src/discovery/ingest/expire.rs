//! Expires leases: those of this node's streams, those orphaned by its restart and, on the leader, those of unreachable
//! nodes. Each expiry is proposed after its timeout, and the catalog may still apply mass-loss protection. The leader
//! also proposes sweeps.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt, stream};
use mesh::{
    model::{NodeId, Revision, Timestamp},
    runtime::{Shutdown, clock},
};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::{
    clock_jump::{ClockJumpDetector, ClockReading},
    lease::{LeaseEpoch, LeaseWithNode, LocalLeases, OrphanedLeases},
};
use crate::{
    error::RegistryApiError,
    metrics::RegistryMetrics,
    node::{context::ApiResult, environment::delayed_interval},
    store::{
        catalog::{CatalogCommand, CatalogState, HELD_LEASE_LEVEL, LeaseHolderId},
        raft::{NodeStatus, QuorumState, RaftReplica, propose},
    },
};

/// Interval between scans of the whole catalog.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between unconditional sweeps, which remove things like unserved definitions.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// A shorter gap between two ticks is never a stall.
const STALL_MIN: Duration = Duration::from_secs(2);
/// Maximum concurrent expiry proposals. They are batched into log entries.
const PROPOSALS_MAX: usize = 64;

/// Timeouts for lease expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimeouts {
    /// A lease expires after this long without a heartbeat.
    pub ttl: Duration,
    /// Added to the TTL if the stream's node is gone, so that agents can reattach elsewhere.
    pub grace: Duration,
}

/// The node components that lease expiry depends on.
pub struct LeaseExpiryDeps {
    pub replica: RaftReplica,
    /// This node's ID.
    pub node: NodeId,
    /// The leases whose streams are on this node.
    pub leases: LocalLeases,
    pub times: LeaseTimeouts,
    pub stop: Shutdown,
}

/// Expires leases and sweeps the catalog until shutdown.
pub async fn run_lease_expiry(deps: LeaseExpiryDeps, metrics: RegistryMetrics) {
    let ttl = deps.times.ttl;
    let mut tick = delayed_interval((ttl / 20).clamp(Duration::from_millis(50), SCAN_INTERVAL));
    let mut task = LeaseExpiryTask {
        deps,
        metrics,
        orphans: OrphanedLeases::default(),
        clock_jumps: ClockJumpDetector::default(),
        last_sweep: clock::now(),
    };
    let (mut last_scan, mut last_tick) = (clock::now(), clock::now());
    while task.deps.stop.run_until_triggered(tick.tick()).await.is_some() {
        let now = clock::now();
        if now - std::mem::replace(&mut last_tick, now) > (ttl / 3).max(STALL_MIN) {
            // This node stalled, and may not have read the heartbeats that were sent.
            task.deps.leases.mark_overloaded(now.into_std());
        }
        if task.deps.replica.quorum_state() != QuorumState::Member {
            // Agents cannot attach here, so their time starts when this node has a quorum again.
            task.deps.leases.forget_all();
            task.orphans = OrphanedLeases::default();
            continue;
        }
        let is_silent = task.deps.leases.lock().check_unreachable(ttl, now.into_std());
        let mut due = task.deps.leases.lock().take_expired(ttl, now.into_std());
        if now.saturating_duration_since(last_scan) >= SCAN_INTERVAL {
            last_scan = now;
            task.read_clock();
            due.extend(task.take_expired_orphans());
            task.deps
                .leases
                .lost_clients
                .prune(&task.deps.replica.state(), now.into_std());
            task.sweep().await;
        }
        let is_unreachable = is_silent || task.clock_jumps.has_jumped_within(ttl, now.into_std());
        let expiries = stream::iter(due).map(|term| task.expire_lease(term, is_unreachable));
        expiries.buffer_unordered(PROPOSALS_MAX).collect::<()>().await;
        task.metrics.leases_held.set(task.deps.leases.lock().len() as f64);
    }
}

struct LeaseExpiryTask {
    deps: LeaseExpiryDeps,
    metrics: RegistryMetrics,
    orphans: OrphanedLeases,
    clock_jumps: ClockJumpDetector,
    last_sweep: Instant,
}

impl LeaseExpiryTask {
    fn read_clock(&mut self) {
        let replica = &self.deps.replica;
        let state = replica.state();
        let own = list_verified_leases(&state).filter(|it| it.holder == self.deps.node);
        let latest_epoch = own.map(|it| it.lease.epoch).max();
        self.clock_jumps.observe(ClockReading {
            wall: replica.clock().wall(),
            at: clock::now().into_std(),
            latest_epoch: latest_epoch.unwrap_or(0),
        });
    }

    fn take_expired_orphans(&mut self) -> Vec<LeaseEpoch> {
        let (replica, times) = (&self.deps.replica, self.deps.times);
        if replica.position().leader.is_none()
            || replica.position().is_leader && !replica.has_disk_space()
            || replica.state().holds_snapshot_leases()
        {
            // No agent can attach without a leader that takes writes, so that time does not count.
            self.orphans = OrphanedLeases::default();
            return Vec::new();
        }
        // Only the leader knows which nodes are reachable, so only it expires the leases of other nodes.
        let is_leader = replica.position().is_leader;
        let present = is_leader.then(|| possibly_live_nodes(&replica.nodes()));
        let held = self.deps.leases.lock();
        let orphan = |known: &LeaseWithNode| {
            if known.holder == self.deps.node {
                !held.contains(&known.lease.lessee)
            } else {
                present.as_ref().is_some_and(|present| !present.contains(&known.holder))
            }
        };
        let (state, now) = (replica.state(), clock::now().into_std());
        let timeout = held.allow_for_overload(times.ttl + times.grace, now);
        self.orphans
            .take_expired(list_verified_leases(&state), orphan, timeout, now)
    }

    async fn expire_lease(&self, term: LeaseEpoch, is_unreachable: bool) {
        let LeaseEpoch { lessee, epoch } = term.clone();
        let before = self.deps.replica.state();
        if before.lease(&lessee).is_some_and(|held| held.epoch > epoch) {
            // The agent has moved to another node.
            return self.deps.leases.forget(&term);
        }

        let command = match is_unreachable && before.level() >= HELD_LEASE_LEVEL {
            true => CatalogCommand::HoldLease { lessee, epoch },
            false => CatalogCommand::Lapse { lessee, epoch },
        };
        match self.propose(command).await {
            Ok(revision) => {
                self.deps.leases.forget(&term);
                self.metrics.lapses.increment(1);
                let state = self.deps.replica.state();
                let held_back = state.lease(&term.lessee).is_some_and(|held| held.epoch == term.epoch);
                if held_back {
                    self.metrics.lapses_held_back.increment(1);
                }
                let lost = &self.deps.leases.lost_clients;
                lost.record_expiry(&before, &term.lessee, clock::now().into_std());
                info!(lessee = ?term.lessee, epoch = term.epoch, %revision, held_back, "lease lapsed");
            }
            // Retried later; the endpoint stays until then.
            Err(error @ RegistryApiError::Propose(propose::ProposeError::NoLeader { .. })) => {
                // The loss of quorum is logged once; each lease would repeat it every few seconds.
                debug!(lessee = ?term.lessee, %error, "cannot commit an expired lease");
            }
            Err(error) => warn!(lessee = ?term.lessee, %error, "cannot commit an expired lease"),
        }
    }

    async fn sweep(&mut self) {
        let (replica, now) = (&self.deps.replica, clock::now());
        let overdue = now.saturating_duration_since(self.last_sweep) >= SWEEP_INTERVAL;
        if !replica.position().is_leader || !(overdue || sweep_is_due(&replica.state(), replica.clock().wall())) {
            return;
        }
        if !replica.clock_guard().is_steady() {
            return;
        }
        self.last_sweep = now;
        if let Err(error) = self.propose(CatalogCommand::Sweep).await {
            warn!(%error, "cannot commit expired leases");
        }
    }

    async fn propose(&self, command: CatalogCommand) -> ApiResult<Revision> {
        let committed = self.deps.replica.propose(command).await?;
        committed.reply.into_result()?;
        Ok(committed.revision)
    }
}

/// Nodes that may still hold streams: all that are not known to be unreachable.
fn possibly_live_nodes(nodes: &[NodeStatus]) -> BTreeSet<NodeId> {
    let live = nodes.iter().filter(|node| node.reachable != Some(false));
    live.map(|node| node.id).collect()
}

/// All leases except unverified ones, which wait for their agent or an operator.
fn list_verified_leases(state: &CatalogState) -> impl Iterator<Item = LeaseWithNode> {
    let assign = |lessee, epoch, holder| LeaseWithNode {
        lease: LeaseEpoch { lessee, epoch },
        holder,
    };
    let workloads = state.workloads().filter(|(_, hold)| !hold.unverified);
    let workloads =
        workloads.map(move |(id, it)| assign(LeaseHolderId::Workload(id.clone()), it.epoch, it.lease.holder));
    let gateways = state.gateway_leases().filter(|(_, hold)| !hold.unverified);
    let gateways = gateways.map(move |(id, it)| assign(LeaseHolderId::Gateway(id.clone()), it.epoch, it.lease.holder));
    workloads.chain(gateways)
}

/// Whether an expired failover drill or join token is still stored, or a lapse notice has just become due.
fn sweep_is_due(state: &CatalogState, now: Timestamp) -> bool {
    state.drills().any(|drill| !drill.order.is_active(now))
        || state.tokens().any(|token| token.expires_at <= now)
        || state.due_lapses(now).any(|(_, at)| now.since(*at) < SWEEP_INTERVAL)
}
