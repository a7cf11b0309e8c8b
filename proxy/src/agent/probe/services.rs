//! Continuously health-checks all services of the workload, including those added by a reload. The workload is healthy
//! when every service passes, except that among services marked `is_one_enough`, one passing is enough. A service
//! passes when all its ports do.

use std::{collections::BTreeMap, future::pending, mem, time::Duration};

use futures_util::future::join_all;
use mesh::{
    model::ServiceName,
    ops::MetricsRegistry,
    runtime::{
        ExitPolicy, TaskSupervisor, clock,
        handover::{HANDOVER, add_takeover_conditions},
    },
};
use tokio::{sync::watch, time::Instant};
use tracing::{info, warn};

use super::{
    HealthCheckDisplay, HealthCheckKind, HealthDebouncer, ProbeError, connect_to_application, run_health_check,
};
use crate::config::LocalService;

/// Check interval until the application first passes.
const STARTUP_INTERVAL: Duration = Duration::from_millis(200);

/// The health state of each service port, keyed by service name and port.
type ServiceHealthStates = BTreeMap<(ServiceName, u16), ServiceHealthState>;

#[derive(Clone, Copy, Debug, PartialEq)]
struct ServiceHealthState {
    is_healthy: bool,
    is_one_enough: bool,
    /// Unlike `is_healthy`, never assumed.
    result: CheckResult,
}

/// The debounced result of a service's checks, worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CheckResult {
    Failing,
    /// Failing, although the application responds and accepts connections. Only for a single-active service.
    Standby,
    #[default]
    Unknown,
    Passing,
}

pub(crate) type CheckResults = BTreeMap<ServiceName, CheckResult>;

/// The health of the workload and of each service at one time.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct WorkloadHealth {
    pub(crate) is_healthy: bool,
    pub(crate) services: CheckResults,
}

impl WorkloadHealth {
    fn new(states: &ServiceHealthStates) -> Self {
        let is_enough = states.values().any(|it| it.is_one_enough && it.is_healthy);
        let mut services = CheckResults::new();
        for ((name, _), state) in states {
            let worst = services.entry(name.clone()).or_insert(CheckResult::Passing);
            if !(state.is_one_enough && is_enough) {
                *worst = state.result.min(*worst);
            }
        }
        let is_healthy = is_workload_healthy(states);
        Self { is_healthy, services }
    }
}

/// Checks every service until shutdown. The first channel holds whether the workload is healthy; one without
/// services always is.
pub(crate) fn spawn_health_checks(
    mut services: watch::Receiver<Vec<LocalService>>,
    single_active: Vec<ServiceName>,
    tasks: &TaskSupervisor,
    metrics: &MetricsRegistry,
) -> (watch::Receiver<bool>, watch::Receiver<WorkloadHealth>) {
    let states = initial_health_states(&services.borrow_and_update(), &ServiceHealthStates::new());
    let (healthy, receiver) = watch::channel(is_workload_healthy(&states));
    let (health, details) = watch::channel(WorkloadHealth::new(&states));
    let checks = WorkloadHealthChecker {
        health,
        single_active,
        states: watch::Sender::new(states),
        healthy,
        metrics: metrics.clone(),
        tasks: tasks.clone(),
    };
    // A replaced process still holds connections, which it must close when their endpoint is demoted.
    let outlasts_handover = !checks.single_active.is_empty();
    let running = Box::pin(checks.run(services));
    let checking = async move {
        match outlasts_handover {
            true => running.await,
            false => HANDOVER.run_until_replaced(running).await,
        }
    };
    tasks.spawn_until_shutdown("health", ExitPolicy::StopProcess, checking);
    (receiver, details)
}

/// Makes a hot restart wait for each service that passes in the old process, even if another one fails there.
pub(crate) fn require_checks_for_takeover(health: watch::Receiver<WorkloadHealth>) {
    add_takeover_conditions(move || {
        let health = health.borrow();
        let unmet = health.services.iter().filter(|(_, it)| **it != CheckResult::Passing);
        unmet.map(|(name, _)| format!("the health check of {name}")).collect()
    });
}

fn service_health_key(service: &LocalService) -> (ServiceName, u16) {
    (service.name.clone(), service.port)
}

fn is_workload_healthy(states: &ServiceHealthStates) -> bool {
    let mut required = states.values().filter(|state| !state.is_one_enough);
    let mut optional = states.values().filter(|state| state.is_one_enough).peekable();
    required.all(|state| state.is_healthy) && (optional.peek().is_none() || optional.any(|state| state.is_healthy))
}

/// Returns the states to use until the first checks complete. Existing services keep their state. A service added to a
/// healthy workload starts healthy, so that it does not take the others out of rotation.
fn initial_health_states(services: &[LocalService], before: &ServiceHealthStates) -> ServiceHealthStates {
    let joins_healthy = !before.is_empty() && is_workload_healthy(before);
    let state = |service: &LocalService| {
        let old = before.get(&service_health_key(service));
        let was_healthy = old.map_or(joins_healthy, |old| old.is_healthy);
        let find_other_port = || {
            before
                .iter()
                .find(|((name, _), _)| *name == service.name)
                .map(|(_, it)| it)
        };
        let is_unchecked = service.health.question == HealthCheckKind::None;
        let health = ServiceHealthState {
            is_healthy: service.health.reported.unwrap_or(is_unchecked || was_healthy),
            is_one_enough: service.health.is_one_enough,
            result: match service.health.reported.or(is_unchecked.then_some(true)) {
                Some(true) => CheckResult::Passing,
                Some(false) => CheckResult::Failing,
                // A port that a reload adds does not take its service out before its first check.
                None => old.or_else(find_other_port).map(|old| old.result).unwrap_or_default(),
            },
        };
        (service_health_key(service), health)
    };
    services.iter().map(state).collect()
}

async fn is_listening(service: &LocalService) -> bool {
    let connected = tokio::time::timeout(service.health.timeout, connect_to_application(service.app)).await;
    matches!(connected, Ok(Ok(_)))
}

struct WorkloadHealthChecker {
    states: watch::Sender<ServiceHealthStates>,
    healthy: watch::Sender<bool>,
    health: watch::Sender<WorkloadHealth>,
    single_active: Vec<ServiceName>,
    metrics: MetricsRegistry,
    tasks: TaskSupervisor,
}

impl WorkloadHealthChecker {
    async fn run(self, mut services: watch::Receiver<Vec<LocalService>>) {
        loop {
            let current = services.borrow_and_update().clone();
            self.update_states(|states| *states = initial_health_states(&current, states));
            for service in &current {
                if let Some(is_healthy) = service.health.reported {
                    self.health_gauge(service).set(f64::from(u8::from(is_healthy)));
                }
            }
            let has_check = |service: &&LocalService| service.health.question != HealthCheckKind::None;
            let checked = current.iter().filter(has_check);
            let checks = async {
                join_all(checked.map(|service| self.monitor_service(service))).await;
                // Reached only if no service has a check.
                pending::<()>().await;
            };
            tokio::select! {
                Ok(()) = services.changed() => {}
                () = checks => {}
            }
        }
    }

    fn update_states(&self, change: impl FnOnce(&mut ServiceHealthStates)) {
        self.states.send_modify(change);
        let now = WorkloadHealth::new(&self.states.borrow());
        self.healthy
            .send_if_modified(|it| mem::replace(it, now.is_healthy) != *it);
        self.health.send_if_modified(|it| mem::replace(it, now) != *it);
    }

    fn health_gauge(&self, service: &LocalService) -> metrics::Gauge {
        self.metrics.gauge(
            "isthmus_app_healthy",
            "1 while the application's health check succeeds",
            &[("service", &format!("{}:{}", service.name, service.port))],
        )
    }

    async fn monitor_service(&self, service: &LocalService) {
        let state = self.states.borrow().get(&service_health_key(service)).copied();
        let was_healthy = state.is_some_and(|state| state.is_healthy);
        let gauge = self.health_gauge(service);
        gauge.set(f64::from(u8::from(was_healthy)));
        let mut streak = HealthDebouncer::new(&service.health);
        streak.is_healthy = was_healthy.then_some(true);
        let check = HealthCheckDisplay(&service.health.question, service.app);
        let mut reason = String::new();
        let mut has_started = was_healthy;
        let mut verdict = state.map(|state| state.result).unwrap_or_default();
        let is_single_active = self.single_active.contains(&service.name);
        let consequence = match service.protocol.is_http() {
            _ if service.publishes_not_ready => "the service stays published (publish_not_ready)",
            _ if is_single_active => "this endpoint is a standby until the check succeeds",
            true => "until the check succeeds, requests come here only if no other endpoint is usable",
            false => "this endpoint gets no new connections until the check succeeds",
        };
        loop {
            let due = clock::now() + service.health.interval;
            // Before the check, so that an application that starts in between does not count as a standby.
            let is_listening = is_single_active && streak.is_healthy == Some(false) && is_listening(service).await;
            let result = if has_started {
                run_health_check(&service.health, service.app, &self.tasks).await
            } else {
                self.check_during_startup(due, service).await
            };
            has_started |= result.is_ok() || is_listening;
            let changed = streak.record(result.is_ok());
            let before = verdict;
            verdict = match (&result, streak.is_healthy) {
                (Ok(()), Some(true)) => CheckResult::Passing,
                (Err(error), Some(false)) if is_listening && error.is_response() => CheckResult::Standby,
                (Err(_), Some(false)) => CheckResult::Failing,
                _ => before,
            };
            if changed || verdict != before {
                gauge.set(f64::from(u8::from(result.is_ok())));
                self.update_states(|states| {
                    if let Some(health) = states.get_mut(&service_health_key(service)) {
                        (health.is_healthy, health.result) = (result.is_ok(), verdict);
                    }
                });
            }
            match result {
                Ok(()) if changed => {
                    info!(service = %service.name, port = service.port, "health check succeeded: {check}");
                }
                // Log again if the cause changes, for example from connection refused to 503.
                Err(error) if changed || streak.is_healthy == Some(false) && reason != error.to_string() => {
                    reason = error.to_string();
                    warn!(
                        service = %service.name,
                        port = service.port,
                        "health check failed: {check}: {reason}; {consequence}"
                    );
                }
                Ok(()) | Err(_) => {}
            }
            tokio::time::sleep_until(due).await;
        }
    }

    /// Checks a starting application every `STARTUP_INTERVAL` until it passes or `due` is reached. All failures in this
    /// period count as a single failed check.
    async fn check_during_startup(&self, due: Instant, service: &LocalService) -> Result<(), ProbeError> {
        loop {
            let result = run_health_check(&service.health, service.app, &self.tasks).await;
            if result.is_ok() || clock::now() + STARTUP_INTERVAL >= due {
                return result;
            }
            tokio::time::sleep(STARTUP_INTERVAL).await;
        }
    }
}
