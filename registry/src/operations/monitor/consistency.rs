//! Detects replicas whose catalogs diverge. The leader writes its digest to the Raft log; each node compares it with
//! its own at that revision and records any mismatch in the catalog.
//!
//! Nothing is repaired automatically, because the differing node may be the correct one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesh::{
    model::{NodeId, Timestamp},
    ops::MetricsRegistry,
    runtime::WallClock,
};
use metrics::Gauge;
use tracing::{debug, error, info};

use crate::{
    federation::LocalRegion,
    node::environment::delayed_interval,
    store::{
        catalog::{
            CatalogCommand, CatalogState, DigestCheckpoint, DivergenceFinding, DivergenceSubject, digest::SCHEME,
        },
        watch::WatchHub,
    },
};

/// Interval between the leader's checkpoints while the catalog changes. Divergence is reported within two intervals.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// Compares this node's catalog with the leader's checkpoints.
pub(crate) struct ConsistencyChecker {
    home: Arc<dyn LocalRegion>,
    hub: Arc<WatchHub>,
    node: NodeId,
    clock: WallClock,
    metrics: MetricsRegistry,
    gauges: BTreeMap<DivergenceSubject, Gauge>,
    /// The catalog loaded from disk has not been compared with a checkpoint yet.
    is_unchecked: bool,
}

impl ConsistencyChecker {
    pub(crate) fn new(
        home: Arc<dyn LocalRegion>,
        hub: Arc<WatchHub>,
        node: NodeId,
        clock: WallClock,
        metrics: &MetricsRegistry,
    ) -> Self {
        let own = DivergenceSubject::Node(node);
        Self {
            home,
            hub,
            node,
            clock,
            metrics: metrics.clone(),
            gauges: BTreeMap::from([(own.clone(), register_divergence_gauge(metrics, &own))]),
            is_unchecked: true,
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        let mut moments = self.hub.watch_versions();
        let mut tick = delayed_interval(CHECKPOINT_INTERVAL);
        loop {
            let is_tick = tokio::select! {
                biased;
                _ = tick.tick() => true,
                // Cannot fail: the checker keeps the hub alive.
                _ = moments.changed() => false,
            };
            let state = Arc::clone(&moments.borrow_and_update().state);
            self.update_gauges(&state);
            if state.region().is_none() {
                continue;
            }
            let finding = compare_with_checkpoint(&self.hub, &state, self.node, self.clock.wall());
            if let Some(command) = finding.or_else(|| is_tick.then(|| self.next_checkpoint())?) {
                self.propose(command).await;
            }
        }
    }

    async fn propose(&mut self, command: CatalogCommand) {
        match &command {
            CatalogCommand::PutFinding { finding: Some(_), .. } => {
                error!(node = %self.node, "this node's catalog differs from the leader's; see isthmus status");
            }
            CatalogCommand::PutFinding { finding: None, .. } => {
                info!(node = %self.node, "this node's catalog matches the leader's again");
            }
            _ => {}
        }
        let requests_checkpoint = matches!(command, CatalogCommand::Checkpoint(None));
        match self.home.propose(command).await {
            Ok(_) => self.is_unchecked &= !requests_checkpoint,
            // The proposal is retried on the next tick if it is still needed.
            Err(error) => debug!(%error, "cannot commit the audit entry"),
        }
    }

    /// The checkpoint command to propose, if any. The leader writes its digest after a change; a follower requests one
    /// after loading its catalog from disk.
    fn next_checkpoint(&mut self) -> Option<CatalogCommand> {
        let moment = self.hub.latest_version();
        let (state, known) = (&moment.state, moment.state.checkpoint());
        if self.home.is_leader() {
            // The leader needs no check, because its catalog is the one that others compare with.
            self.is_unchecked = false;
            let is_known = known.is_some_and(|known| known.scheme == SCHEME && known.sum == state.digest());
            let checkpoint = DigestCheckpoint {
                revision: moment.revision,
                sum: state.digest(),
                scheme: SCHEME,
            };
            return (!is_known).then_some(CatalogCommand::Checkpoint(Some(checkpoint)));
        }
        let was_compared = known.is_none_or(|known| self.hub.digest_at(known.revision).is_some());
        self.is_unchecked &= !was_compared;
        self.is_unchecked.then_some(CatalogCommand::Checkpoint(None))
    }

    /// Updates the divergence gauges: one for this node, and one for each node or peer that has diverged since startup.
    fn update_gauges(&mut self, state: &CatalogState) {
        for (subject, gauge) in &self.gauges {
            gauge.set(f64::from(u8::from(state.finding(subject).is_some())));
        }
        for (subject, _) in state.findings() {
            let new = || register_divergence_gauge(&self.metrics, subject);
            self.gauges.entry(subject.clone()).or_insert_with(new).set(1.0);
        }
    }
}

fn register_divergence_gauge(metrics: &MetricsRegistry, subject: &DivergenceSubject) -> Gauge {
    metrics.gauge(
        "isthmus_registry_diverged",
        "1 while imported services differ from the peer's, or a node's catalog differs from the leader's",
        &[("copy", &subject.to_string())],
    )
}

/// Returns the command that records or clears this node's divergence from the leader. `None` if the catalog already
/// says so or no comparison is possible.
fn compare_with_checkpoint(
    hub: &WatchHub,
    state: &CatalogState,
    node: NodeId,
    at: Timestamp,
) -> Option<CatalogCommand> {
    let checkpoint = state.checkpoint().filter(|checkpoint| checkpoint.scheme == SCHEME)?;
    let own = hub.digest_at(checkpoint.revision)?;
    let subject = DivergenceSubject::Node(node);
    let finding = match (own == checkpoint.sum, state.finding(&subject)) {
        (true, Some(_)) => None,
        (false, None) => Some(DivergenceFinding {
            revision: checkpoint.revision,
            at,
            parts: Vec::new(),
        }),
        (true, None) | (false, Some(_)) => return None,
    };
    Some(CatalogCommand::PutFinding { subject, finding })
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use futures_util::{FutureExt, future::BoxFuture};
    use mesh::{
        model::{ExportAudience, Revision},
        runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock},
    };
    use tokio::sync::watch;

    use super::*;
    use crate::store::{
        catalog::{
            CommandReply,
            testing::{TestCatalog, build_workload_lease, export_command, init_command, parse_id},
        },
        raft::propose,
        transient::quota::QuotaCoordinator,
        watch::{CatalogPublisher, PublishedEntry},
    };

    /// A fake Raft group of three nodes that apply the same log.
    struct FakeRaftGroup {
        nodes: Mutex<Vec<(TestCatalog, Arc<WatchHub>)>>,
        leader: Mutex<usize>,
    }

    impl FakeRaftGroup {
        fn new() -> Arc<Self> {
            let node = |_| {
                let world = TestCatalog {
                    state: CatalogState::default(),
                    revision: 0,
                    at: 0,
                };
                (world, WatchHub::new(&MetricsRegistry::default()))
            };
            let group = Arc::new(Self {
                nodes: Mutex::new((0..3).map(node).collect()),
                leader: Mutex::new(0),
            });
            group.commit(init_command("eu", 7));
            group
        }

        fn commit(&self, command: CatalogCommand) -> CommandReply {
            let mut reply = None;
            for (world, hub) in self.nodes.lock().unwrap().iter_mut() {
                let mut applied = world.apply(vec![command.clone()]);
                reply = Some(applied.replies.remove(0));
                publish_state(world, hub, applied.changes, false);
            }
            reply.unwrap()
        }

        fn hub(&self, node: usize) -> Arc<WatchHub> {
            Arc::clone(&self.nodes.lock().unwrap()[node].1)
        }

        fn corrupt_replica(&self, node: usize) {
            let mut nodes = self.nodes.lock().unwrap();
            let (world, hub) = &mut nodes[node];
            world.state.corrupt_endpoint("pay.shop", "ep-w1-pay-shop");
            publish_state(world, hub, Vec::new(), true);
        }

        fn diverged_nodes(&self) -> Vec<String> {
            let state = self.hub(1).state();
            state.findings().map(|(subject, _)| subject.to_string()).collect()
        }

        /// Waits until exactly these replicas are reported as diverged. Needs a paused clock.
        async fn wait_for_findings(&self, differing: &[&str]) {
            let began = clock::now();
            while self.diverged_nodes() != differing {
                assert!(began.elapsed() < Duration::from_secs(5), "{:?}", self.diverged_nodes());
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    fn publish_state(
        world: &TestCatalog,
        hub: &WatchHub,
        changes: Vec<crate::store::catalog::ResourceChange>,
        reset: bool,
    ) {
        hub.publish(PublishedEntry {
            state: Arc::new(world.state.clone()),
            revision: Revision(world.revision),
            at: Timestamp(world.at),
            changes,
            reset,
        });
    }

    struct FakeGroupMember(Arc<FakeRaftGroup>, usize);

    impl LocalRegion for FakeGroupMember {
        fn propose(&self, command: CatalogCommand) -> BoxFuture<'_, Result<CommandReply, propose::ProposeError>> {
            async move { Ok(self.0.commit(command)) }.boxed()
        }
        fn catch_up(&self) -> BoxFuture<'_, Result<(), propose::ProposeError>> {
            async { Ok(()) }.boxed()
        }
        fn is_leader(&self) -> bool {
            *self.0.leader.lock().unwrap() == self.1
        }
        fn leader_changed(&self) -> watch::Receiver<Option<NodeId>> {
            watch::channel(None).1
        }
        fn addresses(&self) -> Vec<String> {
            Vec::new()
        }
        fn leader_address(&self) -> Option<String> {
            None
        }
        fn desk(&self) -> &QuotaCoordinator {
            unreachable!("these tests do not use quotas")
        }
    }

    fn spawn_checker(group: &Arc<FakeRaftGroup>, node: usize, tasks: &TaskSupervisor) {
        let home = Arc::new(FakeGroupMember(Arc::clone(group), node));
        let number = NodeId(node as u64 + 1);
        let checker = ConsistencyChecker::new(
            home,
            group.hub(node),
            number,
            WallClock::system(),
            &MetricsRegistry::default(),
        );
        tasks.spawn("audit", ExitPolicy::Ignore, checker.run());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_differs_is_reported_within_five_seconds() {
        let (group, tasks) = (FakeRaftGroup::new(), TaskSupervisor::new(Shutdown::default()));
        (0..3).for_each(|node| spawn_checker(&group, node, &tasks));
        group.commit(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
            "w1",
            &["pay.shop"],
        ))));
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(group.diverged_nodes(), Vec::<String>::new());
        let quiet = group.hub(0).latest_version().revision;
        tokio::time::sleep(Duration::from_secs(600)).await;
        assert_eq!(
            group.hub(0).latest_version().revision,
            quiet,
            "an idle catalog gets no checkpoints"
        );
        group.corrupt_replica(2);
        group.commit(export_command("pay.shop", ExportAudience::Everybody));
        group.wait_for_findings(&["node/3"]).await;
        // Once the corrupt node leads, the others appear diverged.
        *group.leader.lock().unwrap() = 2;
        group.commit(CatalogCommand::RemoveExport(parse_id("pay.shop")));
        group.wait_for_findings(&["node/1", "node/2"]).await;
        tasks.shutdown().trigger();
    }

    #[tokio::test(start_paused = true)]
    async fn restarted_node_is_checked_even_when_idle() {
        let (group, tasks) = (FakeRaftGroup::new(), TaskSupervisor::new(Shutdown::default()));
        group.commit(CatalogCommand::AttachWorkload(Arc::new(build_workload_lease(
            "w1",
            &["pay.shop"],
        ))));
        (0..2).for_each(|node| spawn_checker(&group, node, &tasks));
        tokio::time::sleep(Duration::from_secs(10)).await;
        group.corrupt_replica(2);
        spawn_checker(&group, 2, &tasks);
        group.wait_for_findings(&["node/3"]).await;
        tasks.shutdown().trigger();
    }
}
