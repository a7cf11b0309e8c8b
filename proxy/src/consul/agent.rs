//! Registers the application's services with the registry and runs their checks. A registration succeeds only once the
//! registry has accepted it. Other changes need no registry, and wait only for a registration that is in flight.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use mesh::{
    consul::CheckStatus,
    model::Timestamp,
    runtime::{ExitPolicy, TaskSupervisor, clock, handover::carry_state},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{
    check::CheckDefinition,
    error::{ApiError, ApiResult},
    local_address::is_listening,
    registration::Registration,
    service_table::{CheckState, ServiceTable, UnlistedChecks},
    store::save_registrations,
};
use crate::{config::Config, reload::LiveConfig};

/// The resolution of TTLs and check intervals.
const TICK: Duration = Duration::from_millis(250);
/// Longer than a leader election.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(8);

/// For registrations that got 503. The maximum is the registry's default for the services of a workload.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PENDING_MAX: usize = 32;

/// A call of `agent/service/register`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RegistrationRequest {
    pub(super) registration: Registration,
    pub(super) checks: Vec<CheckDefinition>,
    pub(super) unlisted: UnlistedChecks,
}

impl RegistrationRequest {
    fn replaces(&self, other: &Self) -> bool {
        let (own, other) = (&self.registration, &other.registration);
        own.name == other.name || own.metadata.id == other.metadata.id
    }
}

/// The counterpart of a Consul agent's local state.
pub(super) struct ConsulAgent {
    pub(super) live: Arc<LiveConfig>,
    pub(super) tasks: TaskSupervisor,
    /// Locked before the state of `live`, so that changes reach it in order.
    table: Mutex<ServiceTable>,
    /// Held to change anything but the status of a check, and to save.
    writer: tokio::sync::Mutex<()>,
    /// Registrations that got 503, since most applications do not try again. Locked before `in_flight`.
    pending: Mutex<Vec<RegistrationRequest>>,
    /// The service ID of each registration that has no response yet. A deregistration cancels it by removing it.
    in_flight: Mutex<Vec<Arc<str>>>,
    has_unsaved_status: AtomicBool,
    has_failed_save: AtomicBool,
    proxy_ports: Vec<u16>,
    started: Instant,
}

impl ConsulAgent {
    pub(super) fn new(
        live: Arc<LiveConfig>,
        table: ServiceTable,
        proxy_ports: Vec<u16>,
        tasks: TaskSupervisor,
    ) -> Arc<Self> {
        live.set_checked_state(table.checked_states());
        Arc::new(Self {
            live,
            tasks,
            table: Mutex::new(table),
            writer: tokio::sync::Mutex::new(()),
            pending: Mutex::default(),
            in_flight: Mutex::default(),
            has_unsaved_status: AtomicBool::new(false),
            has_failed_save: AtomicBool::new(false),
            proxy_ports,
            started: clock::now(),
        })
    }

    /// Keeps the registrations over hot restarts, including those that are not saved yet.
    pub(super) fn carry_over(self: &Arc<Self>) {
        let (old, new) = (Arc::clone(self), Arc::clone(self));
        let export = move || (old.snapshot(), old.pending.lock().clone());
        carry_state("consul-agent", export, move |(table, pending)| {
            if let Err(error) = new.submit(|own| Ok(std::mem::replace(own, table))) {
                warn!(%error, "cannot take over the Consul registrations");
            }
            *new.pending.lock() = pending;
            new.has_unsaved_status.store(true, Ordering::Relaxed);
        });
    }

    fn now(&self) -> Timestamp {
        Timestamp(0).plus(self.started.elapsed())
    }

    pub(super) fn snapshot(&self) -> ServiceTable {
        self.table.lock().clone()
    }

    /// Applies `change` and submits the result to the registry, unless it is invalid. The caller holds `writer`.
    fn submit<T>(&self, change: impl FnOnce(&mut ServiceTable) -> ApiResult<T>) -> ApiResult<T> {
        let mut table = self.table.lock();
        let mut next = table.clone();
        let output = change(&mut next)?;
        next.validate_checks()?;
        self.live
            .set_registered_services(next.registered_services(), next.checked_states());
        *table = next;
        Ok(output)
    }

    async fn save(&self) {
        let saved = save_registrations(&self.live.current(), self.snapshot()).await;
        // The next tick saves again.
        self.has_unsaved_status.fetch_or(saved.is_err(), Ordering::Relaxed);
        if !self.has_failed_save.swap(saved.is_err(), Ordering::Relaxed)
            && let Err(error) = saved
        {
            warn!(%error, "Consul registrations could not be saved in data_dir; retrying");
        }
    }

    /// Makes a change that the registry has no reason to refuse.
    pub(super) async fn edit(&self, change: impl FnOnce(&mut ServiceTable) -> ApiResult<()>) -> ApiResult<()> {
        let _writer = self.writer.lock().await;
        self.submit(change)?;
        self.save().await;
        Ok(())
    }

    /// Not cancel-safe: a refused registration must be undone.
    pub(super) async fn register(&self, mut request: RegistrationRequest) -> ApiResult<()> {
        let id = Arc::<str>::from(request.registration.metadata.id.as_str());
        self.in_flight.lock().push(Arc::clone(&id));
        let is_wanted = || self.in_flight.lock().iter().any(|other| Arc::ptr_eq(other, &id));
        let result = self.try_register(&mut request, is_wanted).await;
        let mut pending = self.pending.lock();
        if matches!(result, Err(ApiError::Unavailable(_))) && is_wanted() {
            pending.retain(|other| !request.replaces(other));
            if pending.len() < PENDING_MAX {
                pending.push(request);
            } else {
                warn!(?id, "not retrying a Consul registration: {PENDING_MAX} are waiting");
            }
        }
        self.in_flight.lock().retain(|other| !Arc::ptr_eq(other, &id));
        result
    }

    pub(super) async fn deregister(&self, id: &str) -> ApiResult<()> {
        self.edit(|table| {
            let mut pending = self.pending.lock();
            let mut in_flight = self.in_flight.lock();
            let count = pending.len() + in_flight.len();
            in_flight.retain(|other| &**other != id);
            pending.retain(|request| request.registration.metadata.id != id);
            match table.services.remove(id).is_some() || pending.len() + in_flight.len() < count {
                true => Ok(()),
                false => Err(ApiError::NotFound("service", id.to_owned())),
            }
        })
        .await
    }

    /// Retries the registrations that got 503 while their application listens. Never returns.
    pub(super) async fn retry_pending(&self) {
        loop {
            sleep(RETRY_INTERVAL.mul_f64(0.5 + fastrand::f64())).await;
            let requests = self.pending.lock().clone();
            for request in requests {
                let mut attempt = request.clone();
                let is_wanted = || self.pending.lock().contains(&request);
                let result = match is_listening(request.registration.address.socket).await {
                    true => Box::pin(self.try_register(&mut attempt, is_wanted)).await,
                    false => Err(ApiError::invalid("Port", "accepts no connections")),
                };
                if let Err(error) = result
                    && !matches!(error, ApiError::Unavailable(_))
                {
                    warn!(service = %request.registration.name, %error, "no longer retrying a Consul registration");
                    self.pending.lock().retain(|other| *other != request);
                }
            }
        }
    }

    /// Does nothing unless `is_wanted` holds once no other change can intervene.
    async fn try_register(&self, request: &mut RegistrationRequest, is_wanted: impl FnOnce() -> bool) -> ApiResult<()> {
        let locking = self.lock_when_ready(&mut request.registration, &mut request.checks);
        let locked = timeout(REGISTRY_TIMEOUT, locking).await;
        let (_writer, is_new) =
            locked.map_err(|_| self.lease_error().unwrap_or_else(ApiError::registry_unreachable))??;
        if !is_wanted() {
            return Ok(());
        }
        if let Some(error) = self.lease_error() {
            return Err(error);
        }
        let RegistrationRequest {
            registration,
            checks,
            unlisted,
        } = request.clone();
        let (id, service) = (registration.metadata.id.clone(), registration.to_service());
        let replaced = self.submit(|table| Ok(table.insert(registration, checks, unlisted, self.now())))?;
        if is_new {
            let error = match timeout(REGISTRY_TIMEOUT, self.live.wait_for_rejection()).await {
                // A later change may have been accepted after this one was rolled back.
                Ok(None) if self.live.current().registered.contains(&service) => None,
                Ok(Some(reason)) => Some(ApiError::refused(&reason)),
                _ => Some(ApiError::registry_unreachable()),
            };
            if let Some(error) = error {
                self.submit(|table| {
                    table.services.remove(&id);
                    table.services.extend(replaced.services);
                    Ok(())
                })?;
                return Err(error);
            }
            info!(service = %service.name, ?id, "registered through the Consul API");
        }
        self.pending.lock().retain(|other| !request.replaces(other));
        self.save().await;
        Ok(())
    }

    /// Takes `writer` once the registration can be submitted, and returns whether it is new to the registry. Waits for
    /// the registry without the lock, so that an outage does not hold up other changes.
    async fn lock_when_ready(
        &self,
        registration: &mut Registration,
        checks: &mut [CheckDefinition],
    ) -> ApiResult<(tokio::sync::MutexGuard<'_, ()>, bool)> {
        loop {
            let writer = self.writer.lock().await;
            self.prepare(registration, checks).await?;
            let is_new = !self.live.current().registered.contains(&registration.to_service());
            if !is_new || self.wait_until_attached().now_or_never().is_some() {
                return Ok((writer, is_new));
            }
            drop(writer);
            self.wait_until_attached().await;
        }
    }

    fn lease_error(&self) -> Option<ApiError> {
        self.live.lease_rejection().as_deref().map(ApiError::refused)
    }

    /// Also waits for the response to any earlier change, which could be mistaken for that to the next one.
    async fn wait_until_attached(&self) {
        while !self.live.is_attached() {
            sleep(TICK / 10).await;
        }
        self.live.wait_for_rejection().await;
    }

    /// Resolves the addresses of a registration, and checks that the workload can take it.
    async fn prepare(&self, registration: &mut Registration, checks: &mut [CheckDefinition]) -> ApiResult<()> {
        let config = self.live.current();
        registration
            .address
            .resolve("Address", &config, &self.proxy_ports)
            .await?;
        registration.assign_port(checks, &config)?;
        let mut table = self.snapshot();
        let replaced = table.insert(
            registration.clone(),
            checks.to_vec(),
            UnlistedChecks::Remove,
            self.now(),
        );
        table.validate_checks()?;
        require_room_for_metadata(&table, &config)?;
        for check in checks {
            self.resolve_check(check).await?;
        }
        // An application that restarts may come back with another ID and port.
        for (id, other) in replaced.services {
            let address = other.registration.address.socket;
            if id != registration.metadata.id && address != registration.address.socket && is_listening(address).await {
                let (name, fix) = (&registration.name, "deregister it, or give each instance its own proxy");
                return Err(ApiError::Conflict(format!(
                    "this workload already serves {name} as {id:?}; {fix}"
                )));
            }
        }
        Ok(())
    }

    async fn resolve_check(&self, check: &mut CheckDefinition) -> ApiResult<()> {
        let Some((_, address)) = &mut check.probe else {
            return Ok(());
        };
        address.resolve("Check", &self.live.current(), &self.proxy_ports).await
    }

    pub(super) async fn add_check(&self, service: &str, mut check: CheckDefinition) -> ApiResult<()> {
        self.resolve_check(&mut check).await?;
        self.edit(|table| {
            table.remove_check(&check.id);
            table
                .service_mut(service)?
                .checks
                .push(CheckState::new(check, self.now()));
            Ok(())
        })
        .await
    }

    pub(super) fn update_ttl(&self, id: &str, status: CheckStatus, output: &str) -> ApiResult<()> {
        self.update_checks(|table| {
            let check = table.check_mut(id)?;
            if check.definition.probe.is_some() {
                return Err(ApiError::invalid(id, "is not a TTL check"));
            }
            check.record(status, output, self.now());
            Ok(())
        })
    }

    /// Runs `change`, which may only record results, and reports the statuses that it changed.
    fn update_checks<T>(&self, change: impl FnOnce(&mut ServiceTable) -> T) -> T {
        let mut table = self.table.lock();
        let before: Vec<_> = table.checks().map(|check| check.status).collect();
        let output = change(&mut table);
        for (check, _) in table
            .checks()
            .zip(before)
            .filter(|(check, before)| check.status != *before)
        {
            self.has_unsaved_status.store(true, Ordering::Relaxed);
            info!(check = ?check.definition.id, status = ?check.status, output = ?check.output, "check changed");
        }
        self.live.set_checked_state(table.checked_states());
        output
    }

    /// Runs the checks. Never returns.
    pub(super) async fn run(self: &Arc<Self>) {
        let mut resubmit_at = clock::now();
        loop {
            sleep(TICK).await;
            for check in self.update_checks(|table| table.advance(self.now())) {
                let probe = Arc::clone(self).probe(check);
                self.tasks
                    .spawn_until_shutdown("consul-check", ExitPolicy::Ignore, probe);
            }
            let Ok(_writer) = self.writer.try_lock() else { continue };
            let expired = self.table.lock().find_expired(self.now());
            // A deregistration is rolled back if the registry refuses another change that was sent with it.
            if expired.is_some() || clock::now() >= resubmit_at {
                resubmit_at = clock::now() + REGISTRY_TIMEOUT;
                let removed = self.submit(|table| Ok(expired.as_ref().and_then(|id| table.services.remove(id))));
                if let Ok(Some(service)) = removed {
                    warn!(service = %service.registration.name, "deregistered after DeregisterCriticalServiceAfter");
                }
            }
            if self.has_unsaved_status.swap(false, Ordering::Relaxed) || expired.is_some() {
                self.save().await;
            }
        }
    }

    async fn probe(self: Arc<Self>, definition: CheckDefinition) {
        let Some((status, output)) = definition.run(&self.tasks).await else {
            return;
        };
        self.update_checks(|table| {
            if let Ok(check) = table.check_mut(&definition.id)
                && check.definition == definition
            {
                if status == CheckStatus::Critical && check.output != output {
                    warn!(check = ?definition.id, "check failed: {output}");
                }
                check.record(status, &output, self.now());
            }
        });
    }
}

fn require_room_for_metadata(table: &ServiceTable, config: &Config) -> ApiResult<()> {
    let mut next = config.clone();
    next.registered = table.registered_services();
    let (_, omitted) = next.consul_labels();
    match next.registered.iter().any(|service| omitted.contains(&service.name)) {
        true => Err(ApiError::invalid(
            "Tags and Meta",
            "are too large; all services of a workload share 8 KiB",
        )),
        false => Ok(()),
    }
}
