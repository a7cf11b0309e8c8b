//! The registry's handle to its Raft node. Opens storage and starts Raft and its supporting tasks. Shuts the process
//! down if Raft fails or this node is removed.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use futures_util::future::join_all;
use mesh::{
    identity::{LocalIdentity, SystemRole},
    model::{NodeId, Revision},
    net::grpc::MESSAGE_BYTES_MAX,
    ops::MetricsRegistry,
    runtime::{ExitPolicy, TaskSupervisor, WallClock, clock, queue},
};
use openraft::error::{InitializeError, RaftError};
use parking_lot::Mutex;
use proto::raft::v1::raft_server::RaftServer;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use super::{
    GrpcTransport, JoinHandler, NodeAddresses, NodeStatus, RaftConfig, RaftDebugState, RaftGrpcService, RaftMethod,
    ReplicaEnv, ReplicaOpenError, ReplicaPosition,
    autopilot::Autopilot,
    batcher::ProposalBatcher,
    clock_guard::ClockGuard,
    core::{PendingRead, ReplicaCore},
    membership::{MembershipChange, MembershipError},
    monitor::ReplicaMonitor,
    network::RaftClientFactory,
    open::{ReplicaCheck, open_storage},
    peers::RaftPeers,
    pre_vote::gate_elections,
    propose::{
        CommittedProposal, PROPOSAL_TIMEOUT, PendingProposal, ProposalFailure, ProposeError, QUEUE_MAX, RequestOrigin,
    },
    read::{READERS_MAX, ReadIndexWorker},
    reports::exchange_reports,
    snapshot,
    state_machine::build_snapshot_header,
    storage::{HintFile, ReplicaStorage},
    type_config::{LogId, Raft},
};
use crate::store::{
    catalog::{CatalogCommand, CatalogPublisher, CatalogState},
    transient::{
        diversions::DiversionTable, ejections::EjectionTable, outcomes::OutcomeTable, quota::QuotaCoordinator,
    },
};

/// Handle to this node's Raft replica. Clones share the same replica.
#[derive(Clone)]
pub struct RaftReplica {
    pub(super) core: Arc<ReplicaCore>,

    tasks: TaskSupervisor,
}

impl RaftReplica {
    /// Opens the data directory and starts the replica, which idles until the node is initialized or added to a region.
    /// It runs until `tasks` shuts down; a storage failure or the node's removal triggers that shutdown.
    pub async fn open(
        settings: RaftConfig,
        identity: LocalIdentity,
        publish: Arc<dyn CatalogPublisher>,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Result<Self, ReplicaOpenError> {
        let env = ReplicaEnv {
            storage: ReplicaStorage::directory(settings.data_dir.clone()),
            transport: Arc::new(GrpcTransport::new(identity, tasks.clone())),
            clock: WallClock::system(),
        };
        Self::open_with(env, settings, publish, metrics, tasks).await
    }

    /// Like [`Self::open`], but with custom storage, transport and clock.
    pub async fn open_with(
        env: ReplicaEnv,
        settings: RaftConfig,
        publish: Arc<dyn CatalogPublisher>,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Result<Self, ReplicaOpenError> {
        Self::open_checked(env, settings, ReplicaCheck::Readable, publish, metrics, tasks).await
    }

    pub(crate) async fn open_checked(
        env: ReplicaEnv,
        settings: RaftConfig,
        check: ReplicaCheck,
        publish: Arc<dyn CatalogPublisher>,
        metrics: &MetricsRegistry,
        tasks: &TaskSupervisor,
    ) -> Result<Self, ReplicaOpenError> {
        let id = settings.node_id.0;
        let (disk, log, machine, applied) =
            open_storage(env.storage, &settings, check, publish, metrics, tasks).await?;
        let (usage, log_store) = (Arc::clone(&log.usage), log.clone());
        let open_hint = |name| {
            HintFile::open(&*disk.files, name).map_err(|error| ReplicaOpenError::database(&settings.data_dir, &error))
        };
        let (held_file, clock_file) = (open_hint("members-held")?, open_hint("clock")?);

        let peers = Arc::new(RaftPeers::new(id, env.transport, applied.clone()));
        peers.witness.lock().held = held_file.read().unwrap_or_default();
        if log.last().is_some() {
            peers.witness.lock().begin_probation(false);
        }

        let config = settings.to_openraft_config().map_err(ReplicaOpenError::Raft)?;
        let network = RaftClientFactory {
            peers: Arc::clone(&peers),
            flush_tracker: Arc::clone(&disk.flushes),
        };
        let raft = Raft::new(id, config, network, log, machine).await;
        let raft = raft.map_err(|error| ReplicaOpenError::database(&settings.data_dir, &error))?;
        let (proposals, proposal_queue) = queue::bounded_queue(metrics, "propose", QUEUE_MAX);
        let (reads, read_queue) = queue::bounded_queue(metrics, "read", READERS_MAX);

        let core = Arc::new(ReplicaCore {
            metrics: raft.metrics(),
            settings,
            clock_guard: ClockGuard::new(env.clock.clone(), clock_file),
            clock: env.clock,
            raft,
            disk,
            log: usage,
            log_store,
            reserve_bytes_used: Default::default(),
            applied,
            peers,
            proposals,
            reads,
            leader: watch::Sender::new(None),
            freshness: Mutex::default(),
            contacted_by_leader: AtomicBool::default(),
            change: tokio::sync::Mutex::default(),
            leaving: AtomicBool::default(),
            leader_since: Mutex::new(clock::now()),
            leader_heard_at: Mutex::default(),
            refused_term: Mutex::default(),
            quorum: watch::Sender::default(),
            quotas: QuotaCoordinator::new(metrics),
            ejected: EjectionTable::default(),
            diverted: DiversionTable::default(),
            outcomes: OutcomeTable::default(),
        });

        let reports = exchange_reports(Arc::clone(&core), held_file);
        tasks.spawn_until_shutdown("raft-reports", ExitPolicy::StopProcess, reports);
        let owner = Arc::clone(&core);
        let watching = async move { owner.clock_guard.watch().await };
        tasks.spawn_until_shutdown("clock", ExitPolicy::StopProcess, watching);
        let stop = || tasks.shutdown().clone();
        let batcher = ProposalBatcher::new(Arc::clone(&core), proposal_queue, metrics);
        tasks.spawn_until_shutdown("raft-propose", ExitPolicy::StopProcess, batcher.run());
        tasks.spawn_until_shutdown(
            "raft-pre-vote",
            ExitPolicy::StopProcess,
            gate_elections(Arc::clone(&core)),
        );
        let checker = ReadIndexWorker::new(Arc::clone(&core), read_queue, metrics);
        tasks.spawn_until_shutdown("raft-read", ExitPolicy::StopProcess, checker.run());
        tasks.spawn(
            "raft-steward",
            ExitPolicy::StopProcess,
            Autopilot::run(Arc::clone(&core), stop()),
        );
        let keeper = ReplicaMonitor::new(Arc::clone(&core), metrics);
        tasks.spawn("raft", ExitPolicy::StopProcess, keeper.run(stop()));
        let tasks = tasks.clone();
        Ok(Self { core, tasks })
    }

    /// Asks the other members about this one, before it listens. Returns the damage if they should replace it.
    pub(crate) async fn compare_with_members(&self) -> Option<ReplicaOpenError> {
        Box::pin(self.core.compare_with_members()).await
    }

    pub(crate) fn clock_guard(&self) -> &ClockGuard {
        &self.core.clock_guard
    }

    /// The gRPC service for other nodes. Its listener must not require client certificates, because `Join` callers have
    /// none.
    #[must_use]
    pub fn service(&self, identity: LocalIdentity, admit: Arc<dyn JoinHandler>) -> RaftServer<RaftGrpcService> {
        let core = Arc::clone(&self.core);
        RaftServer::new(RaftGrpcService { core, identity, admit })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Handles a request from another node. `role` comes from the caller's certificate.
    ///
    /// # Errors
    /// Rejects unauthorized callers and requests for another node or incarnation, without side effects.
    pub async fn handle_request(
        &self,
        method: RaftMethod,
        role: Option<SystemRole>,
        request: &[u8],
    ) -> Result<Bytes, Status> {
        self.core.handle_rpc(method, role, request).await
    }

    /// Commits a command through the current leader. Each error variant documents whether the command may have taken
    /// effect.
    pub async fn propose(&self, command: CatalogCommand) -> Result<CommittedProposal, ProposeError> {
        if *self.core.peers.removed.borrow() {
            return Err(ProposeError::Removed);
        }
        let (needs, level) = (command.level(), self.core.applied.load().state.level());
        if needs > level {
            return Err(ProposeError::Level { needs, level });
        }
        let (proposal, receiver) = PendingProposal::new(command, RequestOrigin::Local, PROPOSAL_TIMEOUT)?;
        let queued = self.core.proposals.try_send(proposal);
        queued.map_err(|error| map_enqueue_error(error, QUEUE_MAX))?;
        let begun = clock::now();
        match self.await_result(receiver).await {
            // The proposal was already queued, so it may have been written.
            Err(ProposeError::Stopped) => Err(ProposeError::Unknown {
                waited: begun.elapsed(),
            }),
            settled => settled,
        }
    }

    /// Waits until this node has applied every write acknowledged before the call, so that [`Self::state`] is
    /// linearizable. Fails if no leader can confirm a quorum.
    pub async fn linearize(&self) -> Result<Revision, ProposeError> {
        if *self.core.peers.removed.borrow() {
            return Err(ProposeError::Removed);
        }
        let (reply, receiver) = oneshot::channel();
        let origin = RequestOrigin::Local;
        let offered = self.core.reads.try_send(PendingRead { origin, reply });
        offered.map_err(|error| map_enqueue_error(error, READERS_MAX))?;
        self.await_result(receiver).await
    }

    async fn await_result<T>(
        &self,
        receiver: oneshot::Receiver<Result<T, ProposalFailure>>,
    ) -> Result<T, ProposeError> {
        match receiver.await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(ProposalFailure::Error(error))) => Err(error),
            // Should not happen, since only forwarded requests get `NotLeader`. Report it as "no leader".
            Ok(Err(ProposalFailure::NotLeader)) => Err(self.core.no_leader_error(PROPOSAL_TIMEOUT)),
            Err(_) => Err(ProposeError::Stopped),
        }
    }

    /// The catalog state applied on this node.
    #[must_use]
    pub fn state(&self) -> Arc<CatalogState> {
        Arc::clone(&self.core.applied.load().state)
    }

    #[must_use]
    pub fn position(&self) -> ReplicaPosition {
        self.core.position()
    }

    /// Whether free disk space is above the configured reserve, so that files other than Raft's may be written.
    pub(crate) fn has_disk_space(&self) -> bool {
        self.core.check_disk_space().is_ok()
    }

    #[must_use]
    pub fn clock(&self) -> WallClock {
        self.core.clock.clone()
    }

    #[must_use]
    pub fn raft_debug_state(&self) -> RaftDebugState {
        let metrics = self.core.metrics.borrow();
        let leader = metrics.vote.leader_id();
        RaftDebugState {
            vote: (leader.term, leader.node_id, metrics.vote.is_committed()),
            leads: metrics.state.is_leader(),
            last: metrics.last_log_index,
            applied: metrics
                .last_applied
                .map(|LogId { leader_id, index }| (leader_id.term, leader_id.node_id, index)),
            purged: metrics.purged.map(|last| last.index),
            snapshot: metrics.snapshot.map(|last| last.index),
        }
    }

    /// Watches the ID of the current leader.
    #[must_use]
    pub fn leader_changed(&self) -> watch::Receiver<Option<NodeId>> {
        self.core.leader.subscribe()
    }

    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.core.is_voter()
    }

    /// Transfers leadership to another voter before a graceful shutdown, so writes need not wait for an election. Takes
    /// at most 3 s with default timers. Returns false if no voter took over.
    pub async fn transfer_leadership(&self) -> bool {
        self.core.transfer_leadership().await
    }

    /// All members of the group.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeStatus> {
        self.core.nodes()
    }

    /// Like [`Self::nodes`], but probes members of unknown reachability for up to 2 s.
    pub async fn probe_nodes(&self) -> Vec<NodeStatus> {
        let asked = self.nodes().into_iter().map(|mut status| async move {
            if status.reachable.is_none() {
                status.reachable = Some(self.is_running(status.id, &status.node).await);
            }
            status
        });
        join_all(asked).await
    }

    /// The API `host:port` of every voter.
    #[must_use]
    pub fn api_addresses(&self) -> Vec<String> {
        let members = self.core.members();
        let voters = members.voter_ids().filter_map(|id| members.membership().get_node(&id));
        voters.map(|node| node.api_address.clone()).collect()
    }

    /// Whether this node belongs to a Raft group, according to its stored state. Fails if Raft has stopped.
    pub async fn is_initialised(&self) -> Result<bool, ProposeError> {
        let initialised = self.core.raft.is_initialized().await;
        initialised.map_err(|_| ProposeError::Stopped)
    }

    /// Creates a Raft group with this node as the only voter. Fails if the node already belongs to one.
    pub async fn initialise(&self, node: NodeAddresses) -> Result<(), MembershipError> {
        let id = self.core.id();
        let initialised = self.core.raft.initialize(BTreeMap::from([(id, node)])).await;
        initialised.map_err(|error| match error {
            RaftError::APIError(InitializeError::NotAllowed(_) | InitializeError::NotInMembers(_)) => {
                MembershipError::Initialised { node: id }
            }
            RaftError::Fatal(_) => MembershipError::Unavailable(ProposeError::Stopped),
        })
    }

    /// Adds a running node with an empty data directory. It becomes a voter once it has caught up. Idempotent.
    pub async fn add_node(&self, id: NodeId, node: NodeAddresses) -> Result<(), MembershipError> {
        let change = MembershipChange::Add { id: id.0, node };
        self.core.submit_membership_change(&change).await
    }

    /// Whether a node with this ID responds at that address. It need not be a member.
    pub(crate) async fn is_running(&self, id: NodeId, node: &NodeAddresses) -> bool {
        self.core.fetch_feature_level(id.0, node).await.is_some()
    }

    /// Removes a node, which shuts down when it learns of its removal. Fails if no reachable majority would remain.
    pub async fn remove_node(&self, id: NodeId) -> Result<(), MembershipError> {
        let change = MembershipChange::Remove { id: id.0 };
        self.core.submit_membership_change(&change).await
    }

    /// Updates this node's addresses and zone in the membership. Works even if the leader cannot reach the old address.
    /// Idempotent.
    pub async fn announce_address(&self, node: NodeAddresses) -> Result<(), MembershipError> {
        self.core.announce_address(node).await
    }

    /// Completes when this node is removed from the region. Process shutdown follows shortly.
    pub async fn removed(&self) {
        let mut removed = self.core.peers.removed.subscribe();
        if removed.wait_for(|removed| *removed).await.is_err() {
            std::future::pending::<()>().await; // the replica stopped without being removed, which is handled elsewhere
        }
    }

    /// Streams a snapshot of the catalog at one revision, without blocking writes. [`super::restore_snapshot`]
    /// rejects a truncated snapshot.
    #[must_use]
    pub fn snapshot(&self) -> mpsc::Receiver<Bytes> {
        let (chunks, receiver) = mpsc::channel(4);
        let local = self.core.applied.load();
        let header = build_snapshot_header(&local.state, local.last, local.at, &local.membership);
        // The task ends when the receiver is dropped.
        self.tasks.spawn("snapshot-save", ExitPolicy::Ignore, async move {
            for part in snapshot::encode_snapshot(&header, &local.state) {
                // Only the snapshot's header can fail to encode; the stream then ends.
                let Ok(part) = part else { return };
                if chunks.send(part.into()).await.is_err() {
                    return;
                }
            }
        });
        receiver
    }
}

fn map_enqueue_error(error: queue::EnqueueError, bound: usize) -> ProposeError {
    match error {
        queue::EnqueueError::Full => ProposeError::Full { bound },
        queue::EnqueueError::Closed => ProposeError::Stopped,
    }
}

#[cfg(test)]
impl RaftReplica {
    pub(crate) fn core(&self) -> &ReplicaCore {
        &self.core
    }

    /// Overrides the measured free disk space. `None` removes the override.
    pub(crate) fn override_free_space(&self, free_mib: Option<u64>) {
        self.core.disk.override_free_space(free_mib);
    }
}
