//! One test run: bootstraps the region, runs the clients and the nemesis, and checks the history.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mesh::runtime::{ExitPolicy, Shutdown, TaskSupervisor, clock};
use serde_json::json;

use super::{
    clients::{self, OperationCounts, RegisterClientTask, SharedClientState},
    history::{self, HistoryEvent, HistoryEventKind, HistoryRecorder},
    nemesis::NodeFaultInjector,
    network::BridgeNetwork,
    nodes::{self, IsthmusCommand},
    verify::{HistoryCheckResult, check_history},
};

/// The parameters of a linearizability run.
#[derive(Clone, Debug)]
pub struct LinearizabilityTestPlan {
    /// The command that starts `isthmus`.
    pub program: IsthmusCommand,
    /// How long faults are injected.
    pub span: Duration,
    /// Seeds the faults and the clients' operations.
    pub seed: u64,
    /// The directory in which the run creates its output directory.
    pub target: PathBuf,
    /// Number of concurrent clients.
    pub clients: u32,
    /// Treats local reads as linearizable, a deliberate bug that the checker must detect.
    pub stale: bool,
}

/// The result of a linearizability run.
#[derive(Clone, Debug)]
pub struct LinearizabilityOutcome {
    /// Whether no violation was found.
    pub good: bool,
    /// A human-readable summary.
    pub report: String,
    /// The directory with the history, verdict and logs.
    pub folder: PathBuf,
}

/// Runs the test. Must be called inside the namespaces that [`super::reexec_in_namespaces`] creates.
///
/// # Errors
/// Fails if the region cannot be bootstrapped or an output file cannot be written.
pub async fn run_linearizability_test(plan: &LinearizabilityTestPlan) -> Result<LinearizabilityOutcome, String> {
    let network = BridgeNetwork::new(nodes::NODES).map_err(|why| format!("cannot create network namespaces: {why}"))?;
    let folder = plan.target.join(format!("{}-{}", clock::wall().0, plan.seed));
    std::fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    // Keep the disk images in a temporary directory, since they are not needed after the run.
    let disks = tempfile::tempdir().map_err(|error| error.to_string())?;
    let (nodes, identity) = nodes::bootstrap_region(&plan.program, disks.path()).await?;
    let shared = Arc::new(SharedClientState {
        history: HistoryRecorder::new(),
        addresses: nodes.iter().map(nodes::RegistryProcess::api_address).collect(),
        restart_counters: nodes.iter().map(|node| Arc::clone(&node.restart_counter)).collect(),
        identity,
        values: AtomicU64::default(),
        min_revision: AtomicU64::default(),
        violations: parking_lot::Mutex::default(),
        counts: OperationCounts::default(),
    });
    let mut nemesis = NodeFaultInjector {
        nodes,
        network,
        shared: Arc::clone(&shared),
        random: fastrand::Rng::with_seed(plan.seed),
        faults: 0,
    };
    let tasks = TaskSupervisor::new(Shutdown::default());
    spawn_clients(plan, &shared, &tasks);
    let mut failed = nemesis.run(plan.span).await.err();
    if failed.is_none() {
        failed = nemesis.verify_convergence().await.err();
    }
    // Give in-flight operations a moment to finish; the check does not depend on them.
    tasks.shutdown().trigger();
    let _ = tasks.join(Duration::from_secs(6)).await;
    nemesis.terminate_nodes().await;
    save_logs(disks.path(), &folder);
    let (faults, events) = (nemesis.faults, shared.history.take_events());
    drop(nemesis);
    if let Some(failed) = failed {
        shared.record_violation(failed);
    }
    let checked = check_history(&events);
    let broken = shared.violations.lock().clone();
    let good = checked.bad.is_empty() && checked.undecided.is_empty() && broken.is_empty();
    let report = format_run_summary(plan, &shared.counts, &checked, &broken, faults);
    let files = [
        history::write_history(&folder.join("history.jsonl"), &events),
        std::fs::write(
            folder.join("verdict.json"),
            format_verdict_json(plan, good, &checked, &broken),
        ),
        std::fs::write(folder.join("report.txt"), &report),
        save_violating_histories(&folder, &events, &checked),
    ];
    for written in files {
        written.map_err(|error| format!("{}: {error}", folder.display()))?;
    }
    Ok(LinearizabilityOutcome { good, report, folder })
}

/// Spawns the clients, which run until `tasks` is stopped.
fn spawn_clients(plan: &LinearizabilityTestPlan, shared: &Arc<SharedClientState>, tasks: &TaskSupervisor) {
    let until = |stop: Shutdown, work: std::pin::Pin<Box<dyn Future<Output = ()> + Send>>| async move {
        stop.run_until_triggered(work).await;
    };
    for id in 0..plan.clients {
        let nodes = shared.addresses.len();
        let worker = RegisterClientTask {
            shared: Arc::clone(shared),
            id,
            // Half of the clients stay with one node, even while it is faulty.
            pinned_node: (id % 2 == 0).then_some((id as usize / 2) % nodes),
            random: fastrand::Rng::with_seed(plan.seed ^ (u64::from(id) << 32)),
            pause: Duration::from_millis(40),
            stale: plan.stale,
        };
        tasks.spawn(
            "client",
            ExitPolicy::Ignore,
            until(tasks.shutdown().clone(), Box::pin(worker.run())),
        );
    }
    for node in 0..shared.addresses.len() {
        let random = fastrand::Rng::with_seed(plan.seed ^ 0xfeed ^ node as u64);
        let reader = clients::check_local_reads(Arc::clone(shared), node, random);
        tasks.spawn(
            "reader",
            ExitPolicy::Ignore,
            until(tasks.shutdown().clone(), Box::pin(reader)),
        );
    }
    let tidy = clients::remove_old_registers(Arc::clone(shared));
    tasks.spawn(
        "tidy",
        ExitPolicy::Ignore,
        until(tasks.shutdown().clone(), Box::pin(tidy)),
    );
}

fn format_run_summary(
    plan: &LinearizabilityTestPlan,
    counts: &OperationCounts,
    checked: &HistoryCheckResult,
    broken: &[String],
    faults: u64,
) -> String {
    let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
    let mut text = format!(
        "seed {}, {:?}: {faults} faults, {} writes ({} refused, {} of unknown outcome), {} linearizable reads, {} local reads; \
         {} registers with {} operations judged\n",
        plan.seed,
        plan.span,
        count(&counts.writes),
        count(&counts.refused),
        count(&counts.unknown),
        count(&counts.reads),
        count(&counts.locals),
        checked.registers,
        checked.operations,
    );
    // Writing to a string cannot fail.
    for found in broken {
        let _ = writeln!(text, "BROKEN: {found}");
    }
    for key in &checked.undecided {
        let _ = writeln!(text, "UNDECIDED: register {key}: the search was given up");
    }
    for (key, operations) in &checked.bad {
        let _ = writeln!(
            text,
            "NOT LINEARIZABLE: register {key}; the shortest violating prefix, times in us:"
        );
        for one in operations {
            let returned = one.returned.map_or_else(|| "?".to_owned(), |at| at.to_string());
            let _ = writeln!(
                text,
                "  {} .. {returned}  client {} {:?}",
                one.called, one.client, one.act
            );
        }
    }
    if checked.bad.is_empty() && checked.undecided.is_empty() && broken.is_empty() {
        text.push_str("0 violations\n");
    }
    text
}

fn format_verdict_json(
    plan: &LinearizabilityTestPlan,
    good: bool,
    checked: &HistoryCheckResult,
    broken: &[String],
) -> String {
    let bad: Vec<_> = checked.bad.iter().map(|(key, _)| key).collect();
    json!({"seed": plan.seed, "seconds": plan.span.as_secs(), "good": good, "bad": bad, "undecided": checked.undecided,
           "broken": broken, "registers": checked.registers, "operations": checked.operations})
    .to_string()
}

fn save_violating_histories(
    folder: &Path,
    events: &[HistoryEvent],
    checked: &HistoryCheckResult,
) -> std::io::Result<()> {
    for (key, _) in &checked.bad {
        let own = |event: &&HistoryEvent| event.key == *key || matches!(event.kind, HistoryEventKind::Note { .. });
        let own: Vec<_> = events.iter().filter(own).cloned().collect();
        history::write_history(&folder.join(format!("bad-{key}.jsonl")), &own)?;
    }
    Ok(())
}

/// Copies the nodes' logs, which are stored next to the disk images, to the output directory.
fn save_logs(disks: &Path, folder: &Path) {
    for number in 1..=nodes::NODES {
        let log = disks.join(format!("node-{number}.log"));
        // Best effort: a missing log is not an error.
        let _ = std::fs::copy(log, folder.join(format!("node-{number}.log")));
    }
}
