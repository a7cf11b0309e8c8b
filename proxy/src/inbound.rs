//! The inbound proxy: admits authenticated clients to this workload's services and passes their identity to the
//! application. Connections go through `listen` and `admit`, or `plain` if they come from outside the mesh; each
//! request then goes through `access` and `deliver`, and opaque TCP through `tunnel`. Makes no routing decisions.

pub(crate) mod access;
mod admit;
mod application;
mod capacity;
mod client_address;
mod client_cert;
mod concurrency;
mod connection;
mod default_endpoint;
mod deliver;
mod delivery_error;
mod fault;
mod listen;
mod liveness;
mod plain;
mod pod_port;
mod reuse_queue;
mod service_gate;
mod settings;
mod starvation;
mod terminate;
mod tls_files;
mod tunnel;
mod validate;

use std::{
    collections::{BTreeMap, HashMap},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use mesh::{
    identity::{LocalIdentity, SpiffeId},
    model::{Labels, Protocol, ServiceName},
    net::{
        dial::DialError,
        keyed_counter::KeyedLimiter,
        listen::{BoundedAcceptor, ListenError, listen_tcp as bind},
        pending_handshakes,
    },
    ops::MetricsRegistry,
    runtime::{DrainTracker, ExitPolicy, Shutdown, TaskSupervisor, WorkerPool},
    subscribe::{UsageReporter, ViewReader},
};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};

use self::{
    access::InboundAuthorizer, admit::AdmissionError, application::ApplicationPool, capacity::LoadShedder,
    client_address::ClientAddressDialer, concurrency::ConcurrencyGate, deliver::InboundRequestJob,
    fault::FaultInjector, liveness::LivenessCheck,
};
use crate::{
    http::{classes::StatusClassCounters, memory::MemoryBudget, task_pool::TaskPool},
    telemetry::ProxyTelemetry,
};
pub use client_address::client_address_rules;
pub(crate) use delivery_error::DeliveryError;
pub(crate) use pod_port::SIDECAR_ADMIN_PORTS;
pub(crate) use service_gate::{BlockedServices, ServiceBlock};
pub use settings::{ApplicationDialer, InboundConfig, InboundService, ServedPort};
pub(crate) use tunnel::{BuiltinService, TunnelClient};

#[doc(hidden)]
pub use crate::compat::inbound::*;

/// How often idle tasks and connections are released.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);

pub struct InboundDeps {
    pub identity: LocalIdentity,
    /// The catalog view, from which service exports and policies are read.
    pub views: ViewReader,
    /// Enforces per-client rate limits and reports usage to the registry.
    pub spending: Arc<UsageReporter>,
    pub metrics: MetricsRegistry,
    pub telemetry: Arc<ProxyTelemetry>,
    pub tasks: TaskSupervisor,
    pub workers: WorkerPool,
    /// Limits the memory buffered by inbound connections.
    pub(crate) memory: MemoryBudget,
    /// Signals the listener to stop accepting. Open connections finish their requests.
    pub accept: Shutdown,
    /// Tracks open connections, so that shutdown can wait for them to finish.
    pub drain: DrainTracker,
}

pub(crate) struct InboundMetrics {
    classes: StatusClassCounters,
    http2_queued: metrics::Counter,
    metrics: MetricsRegistry,
}

impl InboundMetrics {
    fn new(metrics: MetricsRegistry) -> Self {
        let help = "requests delivered to the application, by status class";
        let counter = |code| metrics.counter("isthmus_inbound_requests_total", help, &[("code", code)]);
        Self {
            classes: StatusClassCounters::new(counter),
            http2_queued: crate::http::http2::register_queued_counter(&metrics),
            metrics,
        }
    }

    /// Refused connections are rare, so the counter is looked up each time instead of being cached.
    pub(crate) fn record_denied(&self, denied: &AdmissionError) {
        let name = "isthmus_inbound_denied_total";
        let label = [("reason", denied.reason_code())];
        self.metrics.counter(name, "connections refused", &label).increment(1);
    }
}

/// State shared by all inbound connections.
pub(crate) struct InboundState {
    pub(crate) settings: InboundConfig,
    pub(crate) identity: LocalIdentity,
    pub(crate) views: ViewReader,
    pub(crate) authorizer: InboundAuthorizer,
    faults: FaultInjector,
    client_addresses: ClientAddressDialer,
    open_ports: pod_port::OpenPodPorts,
    service_gate: service_gate::ServiceGate,
    tls_files: tls_files::TlsFileCache,
    builtin: OnceLock<Box<dyn BuiltinService>>,
    pub(crate) served: ArcSwap<Vec<InboundService>>,
    /// Notifies open connections that the workload's services have changed.
    pub(crate) served_changed: watch::Sender<()>,
    pub(crate) metrics: InboundMetrics,
    pub(crate) telemetry: Arc<ProxyTelemetry>,
    pub(crate) tasks: TaskSupervisor,
    pub(crate) workers: WorkerPool,
    pub(crate) memory: MemoryBudget,
    pub(crate) capacity: LoadShedder,
    /// Adaptive concurrency limits by application port. Locked once per port and thread.
    gates: Mutex<HashMap<SocketAddr, Arc<ConcurrencyGate>>>,
    /// By application port. Locked like `gates`.
    liveness_checks: Mutex<HashMap<SocketAddr, Arc<LivenessCheck>>>,
    /// Open connections per client identity.
    pub(crate) callers: KeyedLimiter<SpiffeId>,
    pub(crate) is_draining: AtomicBool,
    pub(crate) accept: Shutdown,
    pub(crate) drain: DrainTracker,
}

impl InboundState {
    /// Returns the adaptive concurrency limit of an application port, creating it on first use.
    fn gate_for(&self, application: SocketAddr) -> Arc<ConcurrencyGate> {
        let make = || Arc::new(ConcurrencyGate::new(self.tasks.clone()));
        Arc::clone(self.gates.lock().entry(application).or_insert_with(make))
    }

    fn liveness_check_for(&self, application: SocketAddr) -> Arc<LivenessCheck> {
        let make = || LivenessCheck::new(application, self.tasks.clone());
        Arc::clone(self.liveness_checks.lock().entry(application).or_insert_with(make))
    }

    /// Connects to a TCP port of the application on behalf of a client.
    async fn connect_application(
        &self,
        origin: &access::ConnectionAttributes,
        to: SocketAddr,
    ) -> Result<TcpStream, DialError> {
        match &self.settings.application_dialer {
            Some(dialer) => dialer.0(to).await,
            None if to != origin.to => {
                let origin = access::ConnectionAttributes { to, ..origin.clone() };
                Box::pin(self.client_addresses.dial(&origin, self.settings.connect_timeout)).await
            }
            None => self.client_addresses.dial(origin, self.settings.connect_timeout).await,
        }
    }
}

/// Per-thread state of the inbound proxy.
pub(crate) struct InboundWorker {
    pub(crate) shared: Arc<InboundState>,
    /// Runs requests from multiplexed connections.
    pub(crate) task_pool: Arc<TaskPool<InboundRequestJob>>,
    /// Connection pools by application port. Locked once per connection.
    applications: Mutex<HashMap<(SocketAddr, Protocol), Arc<ApplicationPool>>>,
}

impl InboundWorker {
    fn new(shared: Arc<InboundState>) -> Arc<Self> {
        Arc::new(Self {
            task_pool: TaskPool::new("inbound-request", shared.tasks.clone()),
            shared,
            applications: Mutex::default(),
        })
    }

    /// Returns the connection pool for a port, creating it on first use.
    pub(crate) fn application_pool(&self, port: &ServedPort) -> Arc<ApplicationPool> {
        let (shared, address) = (&self.shared, port.application);
        let make = || {
            ApplicationPool::new(
                port,
                &shared.settings,
                shared.gate_for(address),
                shared.liveness_check_for(address),
                shared.tasks.clone(),
                shared.memory.clone(),
            )
        };
        let mut applications = self.applications.lock();
        Arc::clone(applications.entry((address, port.protocol)).or_insert_with(make))
    }

    /// Releases idle tasks and application connections.
    fn release_idle_resources(&self) {
        self.task_pool.shrink();
        self.applications.lock().values().for_each(|pool| pool.close_idle());
    }
}

/// With capture on, the firewall also redirects IPv6 clients here, so bind dual-stack if possible.
fn bind_listener(settings: &InboundConfig) -> Result<TcpListener, ListenError> {
    let (address, both) = (settings.listen, Ipv6Addr::UNSPECIFIED);
    if settings.capture
        && address.ip() == Ipv4Addr::UNSPECIFIED
        && let Ok(listener) = bind(SocketAddr::new(both.into(), address.port()))
    {
        return Ok(listener);
    }
    bind(address)
}

/// Handle to the inbound proxy. Clones share the same state.
#[derive(Clone)]
pub struct InboundProxy {
    shared: Arc<InboundState>,
    address: SocketAddr,
}

impl InboundProxy {
    /// Binds the listener and starts serving.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn new(settings: InboundConfig, served: Vec<InboundService>, deps: InboundDeps) -> Result<Self, ListenError> {
        let listener = bind_listener(&settings)?;
        // The fallback is never used: `local_addr` does not fail on a bound socket.
        let address = listener.local_addr().unwrap_or(settings.listen);
        // A whole cluster may share one gateway address, so pending handshakes have no separate per-source limit.
        let handshake_limits = pending_handshakes::HandshakeLimits {
            total_max: settings.connections_max,
            source_max: settings.connections_max,
        };
        let acceptor = BoundedAcceptor::new(listener, "inbound", settings.connections_max, &deps.metrics);
        let acceptor = acceptor.with_handshake_limits(handshake_limits);
        let authorizer = InboundAuthorizer::new(&settings, &served, &deps);
        let shared = Arc::new(InboundState {
            client_addresses: ClientAddressDialer::new(settings.pod_address),
            open_ports: pod_port::OpenPodPorts::new(),
            service_gate: service_gate::ServiceGate::default(),
            tls_files: tls_files::TlsFileCache::default(),
            builtin: OnceLock::new(),
            callers: KeyedLimiter::new(settings.connections_per_caller),
            capacity: LoadShedder::new(settings.capacity_rps),
            settings,
            authorizer,
            faults: FaultInjector::new(deps.views.clone(), Arc::clone(&deps.telemetry)),
            identity: deps.identity,
            views: deps.views,
            served: ArcSwap::from_pointee(served),
            served_changed: watch::Sender::new(()),
            metrics: InboundMetrics::new(deps.metrics),
            telemetry: deps.telemetry,
            tasks: deps.tasks,
            workers: deps.workers,
            memory: deps.memory,
            gates: Mutex::default(),
            liveness_checks: Mutex::default(),
            is_draining: AtomicBool::new(false),
            accept: deps.accept,
            drain: deps.drain,
        });
        let workers: Arc<[_]> = (0..shared.workers.count())
            .map(|_| InboundWorker::new(Arc::clone(&shared)))
            .collect();
        let task = listen::accept_inbound_connections(Arc::clone(&workers), acceptor);
        let tasks = &shared.tasks;
        tasks.spawn("inbound-listen", ExitPolicy::StopProcess, task);
        let state = Arc::clone(&shared);
        tasks.spawn_until_shutdown("inbound-access", ExitPolicy::StopProcess, async move {
            state.authorizer.watch_policies(state.views.clone()).await;
        });
        let state = Arc::clone(&shared);
        tasks.spawn_until_shutdown("inbound-faults", ExitPolicy::StopProcess, async move {
            state.faults.watch_faults().await;
        });
        let state = Arc::clone(&shared);
        tasks.spawn_until_shutdown("inbound-client-address", ExitPolicy::Ignore, async move {
            state.client_addresses.watch_rules().await;
        });
        tasks.spawn_until_shutdown("inbound-tidy", ExitPolicy::StopProcess, async move {
            loop {
                tokio::time::sleep(CLEANUP_INTERVAL).await;
                workers.iter().for_each(|worker| worker.release_idle_resources());
            }
        });
        Ok(Self { shared, address })
    }

    /// The bound listener address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the application's capacity in requests per second.
    pub(crate) fn set_capacity(&self, rps: u32) {
        self.shared.capacity.set_rate(rps);
    }

    /// Returns each served service with the highest capacity learned for one of its ports in requests per second, or 0.
    pub(crate) fn learned_capacities(&self) -> BTreeMap<ServiceName, f64> {
        let gates = self.shared.gates.lock().clone();
        let describe = |served: &InboundService| {
            let ports = served.ports.iter();
            let learned = ports.filter_map(|port| gates.get(&port.application)?.learned_capacity());
            (served.service.clone(), learned.fold(0.0, f64::max))
        };
        self.shared.served.load().iter().map(describe).collect()
    }

    /// Replaces the served services. Called when the registry assigns endpoint IDs and on reload.
    pub fn set_services(&self, served: Vec<InboundService>) {
        self.shared.authorizer.set_services(&served, &self.shared.views.load());
        self.shared.served.store(Arc::new(served));
        self.shared.served_changed.send_replace(());
    }

    /// Replaces the services that get no connections.
    pub(crate) fn set_blocked_services(&self, blocked: BlockedServices) {
        self.shared.service_gate.set(blocked);
    }

    /// Serves one of the workload's TCP services in the proxy itself. Only the first call has an effect.
    pub(crate) fn set_builtin_service(&self, service: Box<dyn BuiltinService>) {
        self.shared.builtin.get_or_init(|| service);
    }

    /// Replaces the ports that clients may reach by the pod's address although no service has them.
    pub(crate) fn set_open_ports(&self, ports: proto::registry::v1::OpenPorts) {
        self.shared.open_ports.set(ports);
    }

    /// Replaces the labels that policy selectors match.
    pub(crate) fn set_labels(&self, labels: Labels) {
        self.shared.authorizer.set_labels(labels);
    }

    /// Closes each HTTP/1 connection after its next response. Clients without a sidecar do not learn about the drain
    /// from the registry; this makes them reconnect elsewhere before the application stops.
    pub(crate) fn set_draining(&self, is_draining: bool) {
        self.shared.is_draining.store(is_draining, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn assume_starved(&self, application: SocketAddr, is_starved: bool) {
        self.shared.gate_for(application).assume_starved(is_starved);
    }

    #[cfg(test)]
    pub(crate) fn assume_single_worker(&self, application: SocketAddr) {
        let gate = ConcurrencyGate::for_single_worker(self.shared.tasks.clone());
        self.shared.gates.lock().insert(application, Arc::new(gate));
    }

    #[cfg(test)]
    pub(crate) fn can_check_liveness(&self, application: SocketAddr) -> bool {
        self.shared.liveness_check_for(application).is_calibrated()
    }
}
