//! Gateway startup and shutdown: binds the listeners and wires all components together.

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use mesh::{
    admin,
    identity::{LocalIdentity, system},
    model::{EndpointState, Namespace, ServiceAccount},
    net::{
        copy::RelayPool,
        keyed_counter::KeyedLimiter,
        listen::{BoundedAcceptor, ListenError, listen_tcp},
        nodes::RegistryNodes,
    },
    ops::MetricsRegistry,
    renew::{ObtainIdentityOptions, TokenFileError, obtain_identity},
    runtime::{
        DrainTracker, ExitPolicy, Readiness, Shutdown, TaskError, TaskSupervisor,
        handover::{self, HANDOVER},
    },
    subscribe::{
        LeaseAttachment, LeaseHolder, Subscription, SubscriptionConfig, ViewReader, WatchInterest,
        attach::AttachConfig, prepare_takeover,
    },
    telemetry::EnvLookup,
};
use proto::registry::v1 as pb;
use thiserror::Error;
use tokio::net::TcpListener;
use tracing::{info, warn};

use crate::{
    accept, advertise::AdvertisedAddress, config::Config, load::OpenTunnelTracker, metrics::GatewayMetrics,
    report::spawn_access_log, state::GatewayState,
};

/// Minimum interval between writes of the view cache, which is only needed to start while the registry is down.
const VIEW_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for tasks to exit after the last tunnel is closed.
const JOIN_DEADLINE: Duration = Duration::from_secs(2);

/// An error that prevents the gateway from starting or makes it exit.
#[derive(Debug, Error)]
pub enum Error {
    /// An address cannot be bound.
    #[error("gateway cannot listen")]
    Listen(#[from] ListenError),
    /// A bound socket failed.
    #[error("gateway listener failed")]
    Socket(#[source] io::Error),
    /// The token file cannot be read.
    #[error(transparent)]
    TokenFile(#[from] TokenFileError),
    /// The data directory cannot be created.
    #[error("cannot create data_dir {path}")]
    DataDir { path: PathBuf, source: io::Error },
    /// No certificate could be obtained.
    #[error("gateway cannot get a certificate")]
    Identity(#[from] mesh::renew::ObtainIdentityError),
    /// The registry subscription ended before it delivered the first catalog view.
    #[error("gateway lost its registry connection before it received the first view")]
    Subscription,
    /// A critical task exited unexpectedly.
    #[error("gateway ended")]
    Task(#[from] TaskError),
}

/// Handle to a running gateway.
pub struct Running {
    /// The bound listener addresses.
    pub addresses: Addresses,
    /// Readiness state, including the conditions still pending.
    pub ready: Readiness,
    data_path: RunningDataPlane,
    attachment: Arc<LeaseAttachment>,
}

impl Running {
    /// Waits for the shutdown signal, then notifies the registry, closes the listener and drains open tunnels until the
    /// deadline. Fails if a critical task exited unexpectedly.
    pub async fn finish(mut self) -> Result<(), Error> {
        let attachment = self.attachment;
        self.data_path.wait_for_end().await;
        if HANDOVER.replaced.is_triggered() {
            return self.data_path.finish_replaced().await;
        }

        self.data_path.linger_if_last(&attachment).await;
        let on_drain_start = async || attachment.set_state(EndpointState::Draining);
        self.data_path.finish(on_drain_start, || attachment.detach()).await
    }
}

/// Runs a gateway until `stop` is triggered and its tunnels have closed.
pub async fn run(config: Config, stop: Shutdown) -> Result<(), Error> {
    run_with_environment(config, |_| None, stop).await
}

/// Like [`run`], with the `OTEL_*` variables that `variable` looks up.
#[doc(hidden)]
pub async fn run_with_environment(config: Config, variable: EnvLookup, stop: Shutdown) -> Result<(), Error> {
    tokio::select! {
        // Startup can wait for the registry indefinitely, so it must be cancelable.
        () = stop.triggered() => return Ok(()),
        running = start_with_environment(config, variable, stop.clone()) => running?,
    }
    .finish()
    .await
}

/// Starts a gateway. Loads its identity and view from disk if they are valid, and otherwise waits indefinitely for the
/// registry; then accepts clients and registers. Until then connections are refused and `/ready` lists what is pending.
/// Call [`Running::finish`] to shut it down.
pub fn start(config: Config, stop: Shutdown) -> BoxFuture<'static, Result<Running, Error>> {
    start_with_environment(config, |_| None, stop)
}

#[doc(hidden)]
pub fn start_with_environment(
    config: Config,
    variable: EnvLookup,
    stop: Shutdown,
) -> BoxFuture<'static, Result<Running, Error>> {
    // Boxed, so that the data path is compiled in this crate: an `async fn` is compiled by each crate that awaits it.
    Box::pin(start_gateway(config, variable, stop))
}

async fn start_gateway(config: Config, variable: EnvLookup, stop: Shutdown) -> Result<Running, Error> {
    // Trial bind, to report a port conflict before waiting for the registry.
    if !handover::has_inherited_sockets() {
        drop(listen_tcp(config.listen)?);
    }
    let data_dir = |source| Error::DataDir {
        path: config.data_dir.clone(),
        source,
    };
    tokio::fs::create_dir_all(&config.data_dir).await.map_err(data_dir)?;
    let runtime = GatewayRuntime::new(stop);
    let (tasks, metrics) = (&runtime.tasks, &runtime.metrics);
    let admin = runtime.start_admin(&config)?;
    let waiting = runtime.ready.hold("identity");
    let nodes = RegistryNodes::persisted_in(config.data_dir.join("nodes"), config.registry.clone());
    let identity = obtain_identity(build_identity_options(&config, &nodes).await?, tasks, metrics).await?;
    drop(waiting);
    let mut settings = SubscriptionConfig::new(
        nodes.clone(),
        format!("gateway {}", config.id),
        WatchInterest::exported_by(config.cluster.clone()),
        Some(config.data_dir.join("view")),
    );
    settings.cache_interval = VIEW_SAVE_INTERVAL;
    let subscription = Subscription::spawn(settings, identity.clone(), tasks, metrics, &runtime.ready);
    let views = subscription.views();
    let from_disk = views.load().region().is_some();
    // Without a view, every client would be refused as `NotExported`.
    let first_view = views.wait_for(|view| view.region().is_some());
    if tasks.shutdown().run_until_triggered(first_view).await != Some(true) {
        tasks.shutdown().trigger();
        tasks.join(JOIN_DEADLINE).await?;
        return Err(Error::Subscription);
    }
    let data_path = RunningDataPlane::start(&config, admin, views, identity.clone(), variable, runtime.clone())?;
    // With a cached view the gateway can serve while the registry is down, so registration does not gate readiness.
    let ready = if from_disk {
        Readiness::default()
    } else {
        runtime.ready.clone()
    };
    let mut gateway = pb::Gateway {
        id: config.id.to_string(),
        region: config.region.to_string(),
        cluster: config.cluster.to_string(),
        address: config.advertise.clone(),
        state: pb::EndpointState::from(EndpointState::Ready).into(),
        spiffe_id: identity.id().to_string(),
    };
    let advertised = AdvertisedAddress::start(&config, &nodes, &mut gateway).await;
    let holder = LeaseHolder::Gateway(gateway.clone());
    let attachment = LeaseAttachment::spawn(AttachConfig::new(nodes), holder, identity, tasks, metrics, &ready);
    let attachment = Arc::new(attachment);
    if let Some(advertised) = advertised {
        let following = advertised.follow(gateway, Arc::clone(&attachment), runtime.stop.clone());
        tasks.spawn_until_shutdown("own-address", ExitPolicy::Ignore, following);
    }

    let readiness = runtime.ready.clone();
    prepare_takeover(&attachment, subscription.connectivity(), move || readiness.pending()).await;
    let addresses = data_path.addresses;
    info!(tunnels = %addresses.tunnels, "gateway started");
    Ok(Running {
        addresses,
        ready,
        data_path,
        attachment,
    })
}

/// Builds the certificate request settings: the expected identity and the credentials that prove it.
async fn build_identity_options(config: &Config, nodes: &RegistryNodes) -> Result<ObtainIdentityOptions, Error> {
    let mut settings = config.identity.obtain_options(nodes.clone()).await?;
    let namespace = Namespace::parse(system::NAMESPACE).ok();
    settings.expected = namespace.zip(ServiceAccount::parse(system::SystemRole::Gateway.as_str()).ok());
    Ok(settings)
}

/// The bound listener addresses, with port 0 resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The address that other clusters' proxies connect to.
    pub tunnels: SocketAddr,
    /// The address that serves `/ready`.
    pub ready: SocketAddr,
    /// The address that serves `/metrics`.
    pub metrics: SocketAddr,
    /// The address that serves all admin endpoints.
    pub pages: SocketAddr,
}

/// The admin listeners, which are bound first during startup.
pub(crate) struct AdminListeners {
    ready: SocketAddr,
    metrics: SocketAddr,
    /// The listener for all admin endpoints. Served once the first catalog view is available.
    pages: TcpListener,
}

/// Process-wide facilities: tasks, metrics, readiness and the shutdown signal.
#[derive(Clone)]
pub(crate) struct GatewayRuntime {
    /// Supervises all of the gateway's tasks. They are stopped last, after the tunnels have drained.
    pub(crate) tasks: TaskSupervisor,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) ready: Readiness,
    /// The graceful shutdown signal.
    pub(crate) stop: Shutdown,
}

impl GatewayRuntime {
    pub(crate) fn new(stop: Shutdown) -> Self {
        let runtime = Self {
            tasks: TaskSupervisor::new(Shutdown::default()),
            metrics: MetricsRegistry::default(),
            ready: Readiness::default(),
            stop,
        };
        runtime.metrics.add_process_metrics();
        runtime.spawn("metrics-upkeep", runtime.metrics.clone().run_upkeep());
        runtime
    }

    /// Serves the readiness and metrics endpoints, which must work while the gateway waits for the registry.
    pub(crate) fn start_admin(&self, config: &Config) -> Result<AdminListeners, Error> {
        let open = |name, address, routes| {
            let listener = listen_tcp(address)?;
            let address = listener.local_addr().map_err(Error::Socket)?;
            self.spawn(
                name,
                admin::serve_admin(listener, routes, self.tasks.shutdown().clone()),
            );
            Ok::<_, Error>(address)
        };
        let ready = admin::readiness_routes(self.ready.clone());
        let metrics = admin::metrics_routes(self.metrics.clone());
        Ok(AdminListeners {
            ready: open("admin-ready", config.admin.ready, ready)?,
            metrics: open("admin-metrics", config.admin.metrics, metrics)?,
            pages: listen_tcp(config.admin.pages)?,
        })
    }

    /// Spawns a critical task that runs until the end of shutdown.
    fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_until_shutdown(name, ExitPolicy::StopProcess, task);
    }
}

/// Handle to the running tunnel listener and its relays.
pub(crate) struct RunningDataPlane {
    pub(crate) addresses: Addresses,
    runtime: GatewayRuntime,
    gateway: Arc<GatewayState>,
    /// How long tunnels may continue once the listener is closed.
    deadline: Duration,
}

impl RunningDataPlane {
    /// Starts serving tunnels, routed by `views`, and the admin endpoints.
    pub(crate) fn start(
        config: &Config,
        admin: AdminListeners,
        views: ViewReader,
        identity: LocalIdentity,
        variable: EnvLookup,
        runtime: GatewayRuntime,
    ) -> Result<Self, Error> {
        let tunnels = listen_tcp(config.listen)?;
        let addresses = Addresses {
            tunnels: tunnels.local_addr().map_err(Error::Socket)?,
            ready: admin.ready,
            metrics: admin.metrics,
            pages: admin.pages.local_addr().map_err(Error::Socket)?,
        };
        let task_shutdown = runtime.tasks.shutdown();
        let routes = admin::readiness_routes(runtime.ready.clone())
            .merge(admin::metrics_routes(runtime.metrics.clone()))
            .merge(admin::view_routes(views.clone()))
            .merge(admin::config_routes(format_redacted_config(config)));
        runtime.spawn(
            "admin-pages",
            admin::serve_admin(admin.pages, routes, task_shutdown.clone()),
        );
        let limits = config.limits;
        let relays = RelayPool::new(config.relay_timeouts(), limits.pipes);
        let beating = relays.clone();
        runtime.spawn("beat", async move { beating.run_timer().await });
        let gateway = Arc::new(GatewayState {
            log: spawn_access_log(config, variable, views.clone(), &runtime.metrics, &runtime.tasks),
            views,
            identity,
            loads: OpenTunnelTracker::new(limits.connections_per_service, &runtime.metrics),
            metrics: GatewayMetrics::new(&runtime.metrics),
            relays,
            sources: KeyedLimiter::new(limits.connections_per_source),
            drain: DrainTracker::default(),
            stop: Shutdown::default(),
            cut: Shutdown::default(),
            config: config.clone(),
        });
        let acceptor = BoundedAcceptor::new(tunnels, "tunnels", limits.connections, &runtime.metrics)
            .with_handshake_limits(limits.handshake_limits());
        runtime.spawn(
            "accept",
            accept::run(acceptor, Arc::clone(&gateway), runtime.tasks.clone()),
        );
        Ok(Self {
            addresses,
            runtime,
            gateway,
            deadline: config.timeouts.drain,
        })
    }

    async fn wait_for_end(&self) {
        tokio::select! {
            () = self.runtime.stop.triggered() => {}
            // A critical task failed: shut down gracefully so that tunnels can finish.
            () = self.runtime.tasks.shutdown().triggered() => self.runtime.stop.trigger(),
            () = HANDOVER.replaced.triggered() => {}
        }
    }

    /// Drains with the port open if clients have no other gateway. Otherwise a closed port moves them sooner.
    async fn linger_if_last(&mut self, attachment: &LeaseAttachment) {
        let (config, view) = (&self.gateway.config, self.gateway.views.load());
        let has_other = view
            .gateways_into(&config.cluster)
            .any(|it| it.id != config.id && it.state == EndpointState::Ready);
        if HANDOVER.is_enabled() && !has_other && !self.runtime.tasks.shutdown().is_triggered() {
            attachment.set_state(EndpointState::Serving);
            let _draining = self.runtime.ready.hold("drain");
            self.deadline = handover::linger(&[&self.gateway.drain], self.deadline).await;
        }
    }

    async fn finish_replaced(self) -> Result<(), Error> {
        let GatewayRuntime { tasks, stop, .. } = &self.runtime;
        handover::finish_replaced(&[&self.gateway.drain], tasks, stop, self.deadline).await;
        self.gateway.cut.trigger();
        self.gateway.relays.abort_all();
        Ok(tasks.join(JOIN_DEADLINE).await?)
    }

    /// Waits for shutdown or a critical task failure, then drains. Calls `on_drain_start` before the drain and
    /// `on_drain_end` after it.
    pub(crate) async fn finish(
        self,
        on_drain_start: impl AsyncFnOnce(),
        on_drain_end: impl AsyncFnOnce(),
    ) -> Result<(), Error> {
        self.wait_for_end().await;
        self.gateway.stop.trigger();
        let _draining = self.runtime.ready.hold("drain");
        on_drain_start().await;
        let (drain, deadline) = (&self.gateway.drain, self.deadline);
        info!(tunnels = drain.count(), ?deadline, "draining");
        let left = drain.finish(deadline).await;
        if left > 0 {
            warn!(tunnels = left, "drain deadline reached: open connections closed");
        }
        self.gateway.cut.trigger();
        self.gateway.relays.abort_all();
        on_drain_end().await;
        self.runtime.tasks.shutdown().trigger();
        self.runtime.tasks.join(JOIN_DEADLINE).await.map_err(Error::Task)
    }
}

/// Formats the configuration for `/config`, with the token redacted.
fn format_redacted_config(config: &Config) -> String {
    let mut config = config.clone();
    config.identity = config.identity.redacted();
    format!("{config:#?}\n")
}
