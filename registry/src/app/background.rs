//! Starts a node's background tasks.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use mesh::{
    ops::MetricsRegistry,
    runtime::{
        ExitPolicy::{Ignore, StopProcess},
        Readiness,
    },
};
use tokio::sync::mpsc;

use crate::{
    api::peer_messages,
    federation::PeerSideMessage,
    node::{
        context::NodeContext,
        lifecycle::{self, CaRotationTask, CertificateRenewalTask},
    },
    operations::{
        drill, health,
        monitor::{
            consistency::ConsistencyChecker, foreign_bundles::poll_foreign_bundles, gauges::update_gauges, legacy_gaps,
            oidc_keys::poll_oidc_keys, peer_traffic, pod_watch, quorum, revocation_gaps, saving, workload_entries,
        },
        rollout,
    },
    store::{catalog::CatalogCommand, raft::RaftReplica},
};

/// Spawns the tasks that run for the node's lifetime.
pub(super) fn spawn_background_tasks(
    context: &Arc<NodeContext>,
    ready: &Readiness,
    metrics: &MetricsRegistry,
    words: mpsc::Receiver<PeerSideMessage>,
) {
    let (tasks, node) = (&context.tasks, || Arc::clone(context));
    // These tasks do not watch for shutdown themselves, so they are dropped when it starts.
    let spawn = |name, on_exit, work: BoxFuture<'static, ()>| tasks.spawn_until_shutdown(name, on_exit, work);
    let (home, hub) = (context.local_region(), Arc::clone(&context.hub));
    let checker = ConsistencyChecker::new(home, hub, context.node, context.clock(), metrics);
    spawn("audit", StopProcess, checker.run().boxed());
    let recorder = node();
    let recording = async move { recorder.events.watch_catalog(&recorder.hub).await };
    spawn("events", StopProcess, recording.boxed());
    CaRotationTask::start(context);
    spawn("rollout", StopProcess, rollout::run_rollouts(node()).boxed());
    spawn("drills", StopProcess, drill::run_unfinished_drills(node()).boxed());
    spawn("drill-upkeep", StopProcess, drill::run_upkeep(node()).boxed());
    tasks.spawn("objectives", Ignore, saving::track_objectives(node(), metrics.clone()));
    let assessing = health::monitor_services(node(), metrics.clone());
    spawn("health", StopProcess, assessing.boxed());
    saving::start_history_saving(context);
    spawn("legacy-gaps", StopProcess, legacy_gaps::monitor_gaps(node()).boxed());
    spawn("expiry", StopProcess, crate::api::expire_objects(node()).boxed());
    let entries = workload_entries::reconcile_workload_entries(node());
    spawn("workload-entries", StopProcess, entries.boxed());
    spawn("pod-watch", Ignore, pod_watch::monitor_pod_watch(node()).boxed());
    spawn(
        "quorum",
        StopProcess,
        quorum::monitor_quorum(node(), ready.clone()).boxed(),
    );
    let monitoring = revocation_gaps::monitor_outdated_verifiers(node());
    spawn("outdated-verifiers", StopProcess, monitoring.boxed());
    mesh::renew::hold_readiness_while_expired(context.identity.clone(), ready.clone(), tasks);
    spawn("foreign-bundles", StopProcess, poll_foreign_bundles(node()).boxed());
    spawn("oidc-keys", StopProcess, poll_oidc_keys(node()).boxed());
    spawn("renewal", StopProcess, CertificateRenewalTask::run(node()).boxed());
    spawn("history", StopProcess, Arc::clone(&context.history).run().boxed());
    spawn("announce", Ignore, lifecycle::announce_addresses(node()).boxed());
    spawn("gauges", StopProcess, update_gauges(node(), metrics.clone()).boxed());
    let quotas = context.replica.quota_coordinator().clone();
    let quotas = quotas.run(context.replica.clone(), tasks.shutdown().clone());
    tasks.spawn("quotas", StopProcess, quotas);
    let pending = ready.hold("a leader, a vote and the region's catalog");
    let first_read = wait_until_serving(node()).map(move |()| drop(pending));
    let replica = context.replica.clone();
    let first_read = first_read.then(move |()| record_start(replica));
    let sharing = node();
    let sharing = async move { sharing.replica.broadcast_outcomes().await };
    spawn("outcomes", StopProcess, sharing.boxed());
    spawn("first-read", Ignore, first_read.boxed());
    spawn("visits", StopProcess, peer_traffic::send_peer_reports(node()).boxed());
    let listening = peer_messages::handle_peer_messages(node(), words);
    spawn("peers", StopProcess, listening.boxed());
    metrics.add_process_metrics();
    spawn("metrics-upkeep", Ignore, metrics.clone().run_upkeep().boxed());
}

/// Commits an entry, so that even an idle region recognizes a copy of this node's disk from before this start.
async fn record_start(replica: RaftReplica) {
    if replica.nodes().len() > 1 {
        let _ = replica.propose(CatalogCommand::Noop).await; // any later entry has the same effect
    }
}

/// Waits until this node is a voter and has completed a linearizable read of an initialized catalog.
async fn wait_until_serving(context: Arc<NodeContext>) {
    let mut tick = tokio::time::interval(Duration::from_millis(100));
    loop {
        tick.tick().await;
        let replica = &context.replica;
        if replica.linearize().await.is_ok() && replica.is_voter() && replica.state().region().is_some() {
            return;
        }
    }
}
