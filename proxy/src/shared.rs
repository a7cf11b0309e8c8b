//! The shared proxy for pods without a sidecar. Runs one proxy instance per pod, with the pod's own certificate, so its
//! requests are routed and identified as if from a sidecar. Each service port has its own listener, and the source
//! address identifies the calling pod. Exported endpoints that are not pods get an instance too, which only serves.

mod endpoints;
mod metrics;
mod origination;
mod plan;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    num::NonZeroUsize,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use ::metrics::{Counter, Gauge};
use futures_util::future::{BoxFuture, join_all};
use mesh::{
    admin,
    model::WorkloadId,
    net::{
        grpc,
        keyed_counter::KeyedLimiter,
        listen::{AcceptedConnection, BoundedAcceptor, listen_tcp, reset_on_close},
    },
    ops::MetricsRegistry,
    runtime::{ExitPolicy, ExponentialBackoff, Readiness, ReadinessGuard, Shutdown, TaskSupervisor},
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{info, warn};

use self::plan::FrontedEndpoint;
use crate::{
    app::{self, MemoryBudgets},
    config::Config,
    error::Error,
    outbound::OutboundProxy,
};

#[doc(hidden)]
pub use crate::compat::shared::*;

/// How long a connection waits for its pod's proxy to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long readiness waits for the initial proxies, so that one rejected by the registry does not block the rest.
const INITIAL_START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long readiness waits to learn which endpoints that are not pods it must serve.
const FIRST_PLAN_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum and maximum backoff before restarting a failed proxy.
const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Maximum pods and other endpoints; each uses about half a megabyte.
const PODS_MAX: usize = 2_000;
/// How long to wait for tasks to exit after the proxies have drained.
const JOIN_DEADLINE: Duration = Duration::from_secs(5);

/// One incarnation of a pod without a sidecar. A later pod with the same name is a different one.
#[derive(Clone, Debug)]
pub struct SidecarlessPod {
    /// The namespace and name, such as `shop/pay-0`.
    pub name: Arc<str>,
    /// The Kubernetes UID.
    pub uid: Arc<str>,
    /// Triggered when the pod starts terminating.
    pub ending: Shutdown,
    /// Triggered when the pod has terminated.
    pub gone: Shutdown,
}

/// Looks up the cluster's pods for the shared proxy.
pub trait PodLookup: Send + Sync + 'static {
    /// Returns the pod with this address, or the reason why it cannot be proxied. May wait briefly for a pod that has
    /// just started.
    fn at(&self, address: IpAddr) -> BoxFuture<'_, Result<SidecarlessPod, &'static str>>;
    /// The configuration that a sidecar of the pod would have, or `None` if the pod is gone.
    fn settings(&self, pod: &SidecarlessPod) -> Option<Config>;
    /// The pod that has this address now, even if it has a sidecar.
    fn owner(&self, _address: IpAddr) -> Option<SidecarlessPod> {
        None
    }
}

struct PodProxy {
    outbound: OutboundProxy,
    metrics: MetricsRegistry,
}

/// Watches one pod's proxy: `None` until the proxy is ready, and again after it exits.
type PodProxyReceiver = watch::Receiver<Option<Arc<PodProxy>>>;

/// A pod's entry in the table of proxies.
struct PodProxyEntry {
    name: Arc<str>,
    started: PodProxyReceiver,
}

/// The listener for one service port.
struct ServiceListener {
    /// The target, such as `pay.shop:80`. It can change while the listener runs.
    authority: watch::Sender<Arc<str>>,
    stop: Shutdown,
}

/// A proxy for many pods. Clones share the same state.
#[derive(Clone)]
pub struct SharedProxy(Arc<SharedProxyState>);

struct SharedProxyState {
    /// The configuration of the shared proxy's own pod.
    own: Config,
    /// The name of the pod that the shared proxy itself runs in.
    name: String,
    pods: Arc<dyn PodLookup>,
    /// Keyed by pod UID.
    proxies: Mutex<BTreeMap<Arc<str>, PodProxyEntry>>,
    listeners: Mutex<BTreeMap<u16, ServiceListener>>,
    /// Open connections per client, so that no client can use them all.
    connections: KeyedLimiter<IpAddr>,
    /// Keeps the process unready until the initial pods and services are known.
    initial_sync: Mutex<Option<ReadinessGuard>>,
    metrics: MetricsRegistry,
    running: Gauge,
    refused: Counter,
    /// Buffer memory budgets, shared by the proxies of all pods.
    memory_budgets: MemoryBudgets,
    tasks: TaskSupervisor,
    /// Stops the pod proxies, after the listeners.
    proxies_stop: Shutdown,
}

impl SharedProxy {
    /// Starts the admin endpoints; there are no listeners or pods yet. `own` is the sidecar configuration of this
    /// process's pod, and `name` is that pod's name.
    ///
    /// # Errors
    /// Fails if an admin port cannot be bound.
    pub fn new(own: Config, name: String, pods: Arc<dyn PodLookup>) -> Result<Self, Error> {
        let (ready, metrics) = (Readiness::default(), MetricsRegistry::default());
        metrics.add_process_metrics();
        let admin = own.admin;
        let running_help = "pods without a sidecar that have a proxy here";
        let refused_help = "connections refused because the caller has no proxy; the log has the reason";
        let shared = Self(Arc::new(SharedProxyState {
            connections: KeyedLimiter::new(u32::try_from(own.outbound.connections_max / 4).unwrap_or(u32::MAX)),
            own,
            name,
            pods,
            proxies: Mutex::default(),
            listeners: Mutex::default(),
            initial_sync: Mutex::new(Some(ready.hold("pods and services of the cluster"))),
            running: metrics.gauge("isthmus_shared_pods", running_help, &[]),
            refused: metrics.counter("isthmus_shared_refused_total", refused_help, &[]),
            metrics,
            memory_budgets: MemoryBudgets::default(),
            tasks: TaskSupervisor::new(Shutdown::default()),
            proxies_stop: Shutdown::default(),
        }));
        let metrics_route = metrics::build_metrics_route(shared.clone());
        let readiness = admin::readiness_routes(ready);
        let pages = readiness.clone().merge(metrics_route.clone());
        for (address, routes) in [
            (admin.ready, readiness),
            (admin.metrics, metrics_route),
            (admin.pages, pages),
        ] {
            let listener = listen_tcp(address).map_err(Error::for_listener("admin"))?;
            let serving = admin::serve_admin(listener, routes, shared.0.tasks.shutdown().clone());
            shared.0.tasks.spawn("admin", ExitPolicy::StopProcess, serving);
        }
        Ok(shared)
    }

    /// Sets the listeners: each port in `calls` forwards to its service, such as `pay.shop:80`. Other listeners are
    /// closed.
    pub fn set_listeners(&self, calls: &BTreeMap<u16, Arc<str>>) {
        let mut listeners = self.0.listeners.lock();
        listeners.retain(|port, listening| match calls.get(port) {
            Some(new) => {
                listening.authority.send_replace(Arc::clone(new));
                true
            }
            None => {
                listening.stop.trigger();
                false
            }
        });
        for (port, authority) in calls {
            if listeners.contains_key(port) {
                continue;
            }
            // Bind dual-stack if possible.
            let both = listen_tcp((Ipv6Addr::UNSPECIFIED, *port).into());
            let listener = match both.or_else(|_| listen_tcp((Ipv4Addr::UNSPECIFIED, *port).into())) {
                Ok(listener) => listener,
                Err(error) => {
                    warn!(%error, %authority, "cannot listen; pods without a sidecar cannot call this service");
                    continue;
                }
            };
            let authority = watch::Sender::new(Arc::clone(authority));
            let stop = self.0.tasks.shutdown().child();
            let connections_max = self.0.own.outbound.connections_max;
            let acceptor = BoundedAcceptor::new(listener, "shared", connections_max, &self.0.metrics);
            let accepting = self.clone().accept(acceptor, authority.subscribe(), stop.clone());
            self.0.tasks.spawn("shared-listen", ExitPolicy::Ignore, accepting);
            listeners.insert(*port, ServiceListener { authority, stop });
        }
    }

    /// Starts a proxy for a pod so that it can receive mesh traffic while it runs. Idempotent.
    pub fn ensure_proxy(&self, pod: &SidecarlessPod) {
        if self.get_or_start_proxy(pod, None).is_none() {
            warn!(pod = %pod.name, "not reachable yet: limit of {PODS_MAX} pods without a sidecar reached");
        }
    }

    /// Signals that the initial pods and listeners are set. The process becomes ready once any pod's proxy has started
    /// or the registry is reachable; until then, traffic is better left on an older replica.
    pub fn finish_initial_sync(&self) {
        let Some(pending) = self.0.initial_sync.lock().take() else {
            return;
        };
        let (shared, planned) = (self.clone(), Shutdown::default());
        let serving = self.clone().serve_exported_endpoints(planned.clone());
        self.0.tasks.spawn("shared-endpoints", ExitPolicy::Ignore, serving);
        self.0.tasks.spawn("first", ExitPolicy::Ignore, async move {
            // Without the registry, the pods must still be served.
            let _ = tokio::time::timeout(FIRST_PLAN_TIMEOUT, planned.triggered()).await;
            let started = shared.0.proxy_receivers();
            let all = started.iter().map(async |proxy| {
                // The wait fails if the pod has terminated; there is then no proxy to wait for.
                let _ = proxy.clone().wait_for(Option::is_some).await;
            });
            let waited = tokio::time::timeout(INITIAL_START_TIMEOUT, join_all(all)).await;
            if waited.is_err() {
                warn!("some pods have no proxy yet; continuing without them");
            }
            let has_any = || started.iter().any(|proxy| proxy.borrow().is_some());
            while !has_any() && !shared.is_registry_reachable().await {
                tokio::time::sleep(RESTART_BACKOFF.0).await;
            }
            drop(pending);
        });
    }

    async fn is_registry_reachable(&self) -> bool {
        let addresses = self.0.own.registry.iter();
        let reached = addresses.map(|address| grpc::check_tcp_reachable(address, RESTART_BACKOFF.0));
        join_all(reached).await.iter().any(Result::is_ok)
    }

    async fn accept(self, mut acceptor: BoundedAcceptor, authority: watch::Receiver<Arc<str>>, stop: Shutdown) {
        while let Some(accepted) = stop.run_until_triggered(acceptor.accept()).await {
            let authority = Arc::clone(&authority.borrow());
            let dispatch = self.clone().dispatch_connection(accepted, authority);
            self.0.tasks.spawn("shared-client", ExitPolicy::Ignore, dispatch);
        }
    }

    /// Hands a connection to the proxy of its source pod.
    async fn dispatch_connection(self, accepted: AcceptedConnection, authority: Arc<str>) {
        let caller = accepted.peer.ip().to_canonical();
        let found = async {
            let permit = self.0.connections.try_acquire(caller);
            let permit = permit.ok_or("it has too many connections open")?;
            let proxy = self.get_or_start_proxy(&self.0.pods.at(caller).await?, None);
            let mut proxy = proxy.ok_or("too many pods without a sidecar have a proxy already")?;
            let started = tokio::time::timeout(START_TIMEOUT, proxy.wait_for(Option::is_some)).await;
            let proxy = started.ok().and_then(|proxy| proxy.ok()?.clone());
            let proxy = proxy.ok_or("its pod has no certificate yet; see earlier log lines for the cause")?;
            Ok::<_, &str>((permit, proxy))
        };
        match found.await {
            Ok((permit, proxy)) => proxy.outbound.serve_accepted(accepted, permit, authority),
            Err(reason) => {
                self.0.refused.increment(1);
                info!(%caller, %authority, "connection refused: {reason}");
                reset_on_close(&accepted.stream);
            }
        }
    }

    /// Returns a pod's proxy, starting it if needed. Returns `None` at `PODS_MAX`. With an `endpoint`, `pod` only names it.
    fn get_or_start_proxy(&self, pod: &SidecarlessPod, endpoint: Option<&FrontedEndpoint>) -> Option<PodProxyReceiver> {
        let mut proxies = self.0.proxies.lock();
        // Replace an entry whose task has died.
        let entry = proxies.get(&pod.uid);
        if let Some(entry) = entry.filter(|entry| entry.started.has_changed().is_ok()) {
            return Some(entry.started.clone());
        }
        if proxies.len() >= PODS_MAX {
            return None;
        }
        let (sender, started) = watch::channel(None);
        let entry = PodProxyEntry {
            name: Arc::clone(&pod.name),
            started: started.clone(),
        };
        proxies.insert(Arc::clone(&pod.uid), entry);
        self.0.running.set(proxies.len() as f64);
        let supervisor = self.clone().supervise_proxy(pod.clone(), endpoint.cloned(), sender);
        self.0.tasks.spawn("shared-pod", ExitPolicy::Ignore, supervisor);
        Some(started)
    }

    /// Runs a pod's proxy, restarting it on failure, until the pod terminates or the process shuts down.
    async fn supervise_proxy(
        self,
        pod: SidecarlessPod,
        endpoint: Option<FrontedEndpoint>,
        sender: watch::Sender<Option<Arc<PodProxy>>>,
    ) {
        let stop = &self.0.proxies_stop;
        let is_over = || stop.is_triggered() || pod.gone.is_triggered();
        let mut backoff = ExponentialBackoff::new(RESTART_BACKOFF.0, RESTART_BACKOFF.1);
        while !is_over() {
            let config = match &endpoint {
                Some(endpoint) => self.0.endpoint_config(&pod, endpoint),
                None => self.0.pod_config(&pod),
            };
            let Some(config) = config else { break };
            let ended = self.run_pod_proxy(&pod, config, &sender).await;
            if sender.send_replace(None).is_some() {
                backoff.reset();
            }
            if let (Err(error), false) = (ended, is_over()) {
                warn!(error = &error as &dyn std::error::Error, pod = %pod.name, "pod proxy exited; restarting it");
                tokio::select! {
                    () = tokio::time::sleep(backoff.next_wait()) => {}
                    () = stop.triggered() => {}
                    () = pod.gone.triggered() => {}
                }
            }
        }
        // Keep the certificates of live pods, so that they can be reused after a container restart.
        if pod.gone.is_triggered() {
            // The directory may not exist if no certificate was issued.
            let _ = tokio::fs::remove_dir_all(self.0.pod_data_dir(&pod)).await;
        }
        let mut proxies = self.0.proxies.lock();
        proxies.remove(&pod.uid);
        self.0.running.set(proxies.len() as f64);
    }

    async fn run_pod_proxy(
        &self,
        pod: &SidecarlessPod,
        config: Config,
        sender: &watch::Sender<Option<Arc<PodProxy>>>,
    ) -> Result<(), Error> {
        let stop = self.0.proxies_stop.child();
        let mut starting = app::start_with_budgets(config, None, stop.clone(), self.0.memory_budgets.clone());
        let running = tokio::select! {
            started = &mut starting => started?,
            () = pod.gone.triggered() => {
                stop.trigger();
                starting.await?
            }
        };
        let proxy = Arc::new(PodProxy {
            outbound: running.outbound().clone(),
            metrics: running.metrics.clone(),
        });
        let (ready, drainer) = (running.ready.clone(), running.drainer.clone());
        let lifecycle = async {
            ready.wait().await;
            info!(pod = %pod.name, "started a proxy for a pod without a sidecar");
            sender.send_replace(Some(proxy));
            pod.ending.triggered().await;
            // A terminating pod may still finish its work and make requests.
            drainer.set(true);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            ended = running.finish_or_exit_early(&pod.gone) => ended,
            () = lifecycle => Ok(()),
        }
    }

    /// Waits for shutdown, gives clients time to move elsewhere, then drains all proxies.
    ///
    /// # Errors
    /// Fails if a critical task exited unexpectedly.
    pub async fn finish(self, stop: &Shutdown) -> Result<(), Error> {
        tokio::select! {
            () = stop.triggered() => tokio::time::sleep(self.0.own.drain.delay).await,
            () = self.0.tasks.shutdown().triggered() => {}
        }
        for listening in self.0.listeners.lock().values() {
            listening.stop.trigger();
        }
        self.0.proxies_stop.trigger();
        for mut proxy in self.0.proxy_receivers() {
            // Fails if the task has already exited, which is fine.
            let _ = proxy.wait_for(Option::is_none).await;
        }
        self.0.tasks.shutdown().trigger();
        Ok(self.0.tasks.join(JOIN_DEADLINE).await?)
    }
}

impl SharedProxyState {
    fn proxy_receivers(&self) -> Vec<PodProxyReceiver> {
        let proxies = self.proxies.lock();
        proxies.values().map(|entry| entry.started.clone()).collect()
    }

    /// The workload ID under which this process registers a pod.
    fn workload_id(&self, pod: &SidecarlessPod) -> WorkloadId {
        let (namespace, name) = pod.name.split_once('/').unwrap_or_default();
        let namespace = namespace.parse().ok();
        let namespace = namespace.as_ref().unwrap_or(&self.own.workload.namespace);
        let name = format!("{name}/{}/{}", self.name, pod.uid);
        WorkloadId::for_pod(&self.own.cluster, namespace, &name)
    }

    fn pod_data_dir(&self, pod: &SidecarlessPod) -> PathBuf {
        self.own.data_dir.join(self.workload_id(pod).as_str())
    }

    /// Adapts a pod's sidecar configuration for running in this process.
    fn pod_config(&self, pod: &SidecarlessPod) -> Option<Config> {
        let mut config = self.pods.settings(pod)?;
        let (_, name) = pod.name.split_once('/').unwrap_or_default();
        config.workload.add_deployment_label(name);
        config.workload.pod = Some(name.to_owned());
        Some(self.adapt_config(pod, config))
    }

    /// Moves a proxy from the application's address, which is `workload.address`, into this process.
    fn adapt_config(&self, pod: &SidecarlessPod, mut config: Config) -> Config {
        config.application = config.workload.address;
        config.workload.address = self.own.workload.address;
        config.workload.id = self.workload_id(pod);
        config.data_dir = self.pod_data_dir(pod);
        config.identity.directory = config.data_dir.join("identity");
        if let Some(own) = &mut config.identity.pod {
            own.stands_for = Some(pod.name.to_string());
        }
        config.rate_limit_listen = None;
        config.threads.count = NonZeroUsize::MIN;
        config.dns_listen = None;
        config.consul = None;
        // Use ephemeral loopback ports, since no client needs a fixed port for a pod proxy's own listeners.
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        config.admin = admin::AdminListenConfig {
            ready: loopback,
            metrics: loopback,
            pages: loopback,
        };
        config.outbound.listen = loopback;
        config.inbound.listen.set_port(0);
        config
    }
}
