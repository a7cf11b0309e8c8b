//! Measures how long endpoint changes take to reach a subscriber in another region, at a fixed rate of changes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bench::{BenchAgent, NAMESPACE, compute_quantile};
use lab::{LabRegion, LocalFederation};
use mesh::{
    model::ServiceName,
    ops::MetricsRegistry,
    runtime::{ExitPolicy, Readiness, Shutdown, TaskSupervisor, clock},
    subscribe::{Subscription, SubscriptionConfig, ViewReader, WatchInterest},
};
use parking_lot::Mutex;
use proto::registry::v1::EndpointState;
use tokio::time::{Instant, MissedTickBehavior};

use super::{SUBSCRIBED_SERVICES, WAIT_TIMEOUT, format_service_name};
use crate::{
    RegistryBenchArgs,
    load::StoreWriter,
    report::{BenchTargetBound, RegistryBenchReport},
};

/// Number of agents that stay connected and change their endpoint ten times per second.
const CHURN_AGENTS: usize = 100;
const CHURN_PER_SECOND: u64 = 1000;
/// Number of churning agents whose latency is measured. They serve services that the remote proxy subscribes to.
const PROBES: usize = CHURN_AGENTS / 10;

/// The commit times of measured endpoint changes that the other region has not yet seen, per workload, oldest first.
type UnpropagatedCommits = Arc<Mutex<BTreeMap<String, VecDeque<(u64, Instant)>>>>;

pub(super) async fn measure_churn(
    args: &RegistryBenchArgs,
    lab: &LocalFederation,
    report: &mut RegistryBenchReport,
) -> anyhow::Result<()> {
    let (home, far) = (&lab.regions[0], &lab.regions[2]);
    let identity = bench::issue_identity(home, NAMESPACE).await?;
    let channels = bench::open_channels(home.nodes[0].api, &identity, 8).await?;
    let tasks = TaskSupervisor::new(Shutdown::default());
    let (committed, done) = (UnpropagatedCommits::default(), Arc::new(AtomicU64::new(0)));
    let view = subscribe_to_services(far, &tasks).await?;
    let latencies = Arc::new(Mutex::new(Vec::new()));
    let watch = track_propagation(view, Arc::clone(&committed), Arc::clone(&latencies));
    tasks.spawn("far proxy", ExitPolicy::Ignore, watch);
    let period = Duration::from_millis(1000 * CHURN_AGENTS as u64 / CHURN_PER_SECOND);
    let end = clock::now() + Duration::from_secs(args.churn);
    for at in 0..CHURN_AGENTS {
        // Agents whose latency is measured serve the first services; the other agents are spread over all services.
        let number = if at < PROBES {
            at
        } else {
            at * (args.endpoints / CHURN_AGENTS)
        };
        let id = format!("w-{number}");
        let agent = BenchAgent::attach(
            &channels[at % channels.len()],
            bench::build_workload(id.clone(), &format_service_name(number)),
        )
        .await?;
        let (committed, done) = (Arc::clone(&committed), Arc::clone(&done));
        let probe = (at < PROBES).then_some((id, committed));
        tasks.spawn(
            "churner",
            ExitPolicy::Ignore,
            churn_endpoint(agent, probe, period, end, done),
        );
    }
    tokio::time::sleep_until(end + Duration::from_secs(2)).await;
    tasks.shutdown().trigger();
    let rate = done.load(Ordering::Relaxed) as f64 / args.churn as f64;
    let latencies = latencies.lock().clone();
    let missing: usize = committed.lock().values().map(VecDeque::len).sum();
    println!(
        "churn: {rate:.0} changes a second, {} measured, {missing} not seen",
        latencies.len()
    );
    anyhow::ensure!(
        !latencies.is_empty() && missing == 0,
        "changes did not arrive in the far region"
    );
    report.add_registry_only_metric(
        "churn: endpoint changes",
        "per second",
        &[rate],
        BenchTargetBound::AtLeast(CHURN_PER_SECOND as f64 * 0.99),
    );
    report.add_registry_only_metric(
        "churn: commit to applied far away, p50",
        "ms",
        &[compute_quantile(&latencies, 0.5)],
        BenchTargetBound::AtMost(500.0),
    );
    report.add_registry_only_metric(
        "churn: commit to applied far away, p99",
        "ms",
        &[compute_quantile(&latencies, 0.99)],
        BenchTargetBound::AtMost(500.0),
    );
    Ok(())
}

/// Changes one endpoint at a fixed rate, catching up after slow replies.
async fn churn_endpoint(
    mut agent: BenchAgent,
    probe: Option<(String, UnpropagatedCommits)>,
    period: Duration,
    end: Instant,
    done: Arc<AtomicU64>,
) {
    tokio::time::sleep(period.mul_f64(fastrand::f64())).await;
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut number = 0_u64;
    while clock::now() < end {
        tick.tick().await;
        number += 1;
        let states = [EndpointState::Ready, EndpointState::Draining];
        let changed = match &probe {
            Some(_) => agent.write(&format!("{number}")).await,
            None => agent.set_state(states[usize::from(number % 2 == 1)]).await,
        };
        if changed.is_err() {
            return; // the failure shows in the report as a change rate that is too low
        }
        done.fetch_add(1, Ordering::Relaxed);
        if let Some((id, committed)) = &probe {
            let mut committed = committed.lock();
            committed
                .entry(id.clone())
                .or_default()
                .push_back((number, clock::now()));
        }
    }
}

/// Subscribes, as a proxy would, to the services whose propagation latency is measured.
async fn subscribe_to_services(region: &LabRegion, tasks: &TaskSupervisor) -> anyhow::Result<ViewReader> {
    let interest = WatchInterest {
        services: (0..SUBSCRIBED_SERVICES)
            .map(|at| ServiceName::parse(&format!("{}.{NAMESPACE}", format_service_name(at))))
            .collect::<Result<_, _>>()?,
        ..WatchInterest::default()
    };
    let settings = SubscriptionConfig::new(
        vec![region.nodes[0].api.to_string()],
        "bench".to_owned(),
        interest,
        None,
    );
    let ready = Readiness::default();
    let identity = bench::issue_identity(region, NAMESPACE).await?;
    let subscription = Subscription::spawn(settings, identity, tasks, &MetricsRegistry::default(), &ready);
    tokio::time::timeout(WAIT_TIMEOUT, ready.wait()).await?;
    Ok(subscription.views())
}

/// Records when each committed change, or a newer one, first appeared in the other region's catalog view.
async fn track_propagation(mut views: ViewReader, committed: UnpropagatedCommits, latencies: Arc<Mutex<Vec<f64>>>) {
    let names: Vec<_> = (0..SUBSCRIBED_SERVICES)
        .filter_map(|at| ServiceName::parse(&format!("{}.{NAMESPACE}", format_service_name(at))).ok())
        .collect();
    let mut seen: BTreeMap<String, (u64, Instant)> = BTreeMap::new();
    loop {
        let (view, now) = (views.load(), clock::now());
        for (at, name) in names.iter().enumerate() {
            let endpoints = view
                .service(name)
                .into_iter()
                .flat_map(|(_, entry)| entry.endpoints.values());
            let numbers = endpoints.filter_map(|endpoint| endpoint.labels.get("value")?.parse::<u64>().ok());
            if let Some(number) = numbers.max() {
                let newest = seen.entry(format!("w-{at}")).or_insert((0, now));
                if newest.0 < number {
                    *newest = (number, now);
                }
            }
        }
        record_latencies(&seen, &committed, &latencies);
        // A change that is seen before its commit is acknowledged is matched in the next iteration.
        if let Ok(Err(_)) = tokio::time::timeout(Duration::from_millis(100), views.changed()).await {
            return;
        }
    }
}

fn record_latencies(
    seen: &BTreeMap<String, (u64, Instant)>,
    committed: &UnpropagatedCommits,
    latencies: &Mutex<Vec<f64>>,
) {
    let mut committed = committed.lock();
    let mut latencies = latencies.lock();
    for (id, (number, at)) in seen {
        let Some(open) = committed.get_mut(id) else { continue };
        while let Some((_, began)) = open.front().filter(|(open, _)| open <= number) {
            latencies.push(at.saturating_duration_since(*began).as_secs_f64() * 1e3);
            open.pop_front();
        }
    }
}
