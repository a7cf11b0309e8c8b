//! Starts an ingress and shuts it down: fails its health checks, waits for what is in front to notice, closes the ports
//! and finishes the requests in flight.

use std::{net::SocketAddr, sync::Arc};

use futures_util::future::BoxFuture;
use mesh::{
    admin,
    edge::{CompiledGateway, EdgePort, PortProtocol},
    model::{EndpointState, Labels},
    ops::MetricsRegistry,
    route::CredentialUser,
    runtime::{
        ExitPolicy, Readiness, Shutdown, TaskSupervisor,
        handover::{self, HANDOVER},
    },
    subscribe::{LeaseAttachment, TrafficSource, prepare_takeover},
};

use super::{
    backend_tls::apply_backend_tls,
    certificates::{CertificateStore, SecretSource},
    config::IngressConfig,
    filter::EdgeFilter,
    health::EdgeHealth,
    listeners::start_listeners,
    maintenance::persist_maintenance,
    public_endpoint::{add_public_service, report_public_endpoint},
    routes::GatewayUpdater,
    state::{EdgeState, PublishedGateway},
};
use crate::{
    agent::register::build_registration,
    app::{
        running::{JOIN_DEADLINE, ListenerShutdown},
        startup::{WorkloadRuntime, stop_if_failed},
    },
    config::DrainConfig,
    error::Error,
    http::memory::MemoryBudget,
    outbound::OutboundProxy,
    pages::{DrainSignal, ProxyAdminListeners},
    secrets::ca_history::CaSecretHistory,
};

const INDEX_PAGE: &str = "\
/ready               what the ingress waits for
/healthz             whether clients should be sent here
/why?to=pay.shop     where a request to a backend would go, and why
/outbound            endpoints, connections and gateways as this ingress sees them
/config              the settings in force
/view                everything that it routes by
/metrics             for Prometheus

POST /access-log?mode=all    log each request (off, errors, all)
POST /drain                  fail /ready and /healthz before a stop
DELETE /drain                undo that
";

/// Handle to a running ingress.
pub struct RunningIngress {
    /// The listener that serves all admin endpoints.
    pub pages: SocketAddr,
    state: Arc<EdgeState>,
    health: EdgeHealth,
    drainer: DrainSignal,
    attachment: Arc<LeaseAttachment>,
    drain: DrainConfig,
    shutdown: Shutdown,
}

/// Starts an ingress and returns once it has an identity. It opens its ports when it has its routes and certificates.
///
/// # Errors
/// Fails if an admin port is in use or the identity is permanently unavailable. Nothing is left running.
pub fn start_ingress(
    config: IngressConfig,
    secrets: Arc<dyn SecretSource>,
    stop: Shutdown,
) -> BoxFuture<'static, Result<RunningIngress, Error>> {
    // Boxed, so that the data path is compiled in this crate: an `async fn` is compiled by each crate that awaits it.
    Box::pin(async move {
        let tasks = TaskSupervisor::new(Shutdown::default());
        stop_if_failed(start_components(config, secrets, stop, &tasks).await, &tasks).await
    })
}

async fn start_components(
    config: IngressConfig,
    secrets: Arc<dyn SecretSource>,
    shutdown: Shutdown,
    tasks: &TaskSupervisor,
) -> Result<RunningIngress, Error> {
    let (metrics, health) = (MetricsRegistry::default(), EdgeHealth::default());
    metrics.add_process_metrics();
    let ready = &health.ready;
    let (loading_routes, opening_ports) = (ready.hold("routes"), ready.hold("certificates and ports"));
    let mut listeners = ProxyAdminListeners::bind(&config.proxy.admin)?;
    listeners.serve_startup_routes(ready, &metrics, &health.routes(), tasks);
    let runtime = WorkloadRuntime::start(
        &config.proxy,
        config.proxy.outbound.interest(),
        &shutdown,
        tasks,
        &metrics,
        ready,
    )
    .await?;

    runtime
        .telemetry
        .report_unrouted_as(config.selector().local_reply_service());
    let secrets = CaSecretHistory::wrap(secrets, &config.proxy.data_dir);
    let state = Arc::new(build_edge_state(&config, runtime, &health, Arc::clone(&secrets)));
    let runtime = &state.runtime;
    persist_maintenance(runtime, &config.proxy.data_dir);
    health.follow(&state, &config.proxy.workload.id);
    let open_ports = Arc::clone(&health.open_ports);
    let (protected, demand) = (Arc::clone(&state), &config.proxy.outbound.demand);
    let updater = GatewayUpdater::new(runtime.demand.clone(), demand, move |gateway| {
        protected.filter.apply_view(gateway.view());
        apply_backend_tls(&protected, gateway);
    });
    let served = Arc::clone(&state);
    tasks.spawn_until_shutdown("edge-routes", ExitPolicy::StopProcess, async move {
        updater.publish_first(&served.gateway).await;
        drop(loading_routes);
        start_listeners(&served, secrets, open_ports, opening_ports);
        updater.follow(&served.gateway).await;
    });
    let attachment = register_ingress(&config, &state, &health);
    let (pages, drainer) = (listeners.pages, health.build_drain_signal());
    let routes = runtime
        .admin_routes(INDEX_PAGE, &state.outbound)
        .merge(drainer.routes(shutdown.clone()))
        .merge(health.routes())
        .merge(admin::config_routes(config.describe()));
    listeners.serve(routes, tasks);

    let (checked, readiness) = (health.clone(), health.ready.clone());
    handover::add_takeover_conditions(move || checked.list_broken_listeners());
    prepare_takeover(&attachment, runtime.subscription.connectivity(), move || {
        readiness.pending()
    })
    .await;
    Ok(RunningIngress {
        pages,
        state,
        health,
        drainer,
        attachment,
        drain: config.proxy.drain,
        shutdown,
    })
}

fn build_edge_state(
    config: &IngressConfig,
    runtime: WorkloadRuntime,
    health: &EdgeHealth,
    secrets: Arc<dyn SecretSource>,
) -> EdgeState {
    let (proxy, clients) = (&config.proxy, ListenerShutdown::new(&runtime.tasks));
    let labels: Labels = proxy.workload.labels.clone().into_iter().collect();
    let mut deps = runtime.outbound_deps(proxy, labels.clone(), MemoryBudget::default(), &clients);
    deps.secrets = Some((secrets, CredentialUser::Gateway));
    let gateway = config.edge.gateway.as_deref();
    EdgeState {
        filter: EdgeFilter::new(&proxy.workload.namespace, &labels, gateway, &runtime),
        is_draining: Arc::clone(&health.is_draining),
        route_grace: proxy.drain.deadline,
        config: config.edge.clone(),
        gateway: PublishedGateway::new(Arc::new(CompiledGateway::new(config.selector()))),
        certificates: CertificateStore::default(),
        outbound: OutboundProxy::without_listeners(proxy.outbound.clone(), deps),
        runtime,
        memory: MemoryBudget::default(),
        clients,
    }
}

/// Registers a workload whose only service is that for public DNS. Its lease carries traffic reports, taps and rate limits.
fn register_ingress(config: &IngressConfig, state: &Arc<EdgeState>, health: &EdgeHealth) -> Arc<LeaseAttachment> {
    let (runtime, mut registered) = (&state.runtime, config.proxy.clone());
    for (key, value) in config.selector().registration_labels() {
        registered.workload.labels.insert(key.to_owned(), value.to_owned());
    }
    // Sidecars would take a registered pod for one with a sidecar, and call its inbound port.
    registered.workload.pod = None;
    let telemetry = Arc::clone(&runtime.telemetry);
    let attach = runtime.attach_config(TrafficSource::new(move || telemetry.take_traffic_report()));
    let mut registration = build_registration(&registered, registered.inbound.listen);
    let Some(service) = config.public_service() else {
        let attachment = runtime.register(attach, registration);
        attachment.set_state(EndpointState::Ready);
        return Arc::new(attachment);
    };

    add_public_service(&mut registration, &service);
    let attachment = Arc::new(runtime.register(attach, registration.clone()));
    let reporting = report_public_endpoint(registration, Arc::clone(&attachment), Arc::clone(state), health.clone());
    runtime
        .tasks
        .spawn_until_shutdown("public-endpoint", ExitPolicy::StopProcess, reporting);
    attachment
}

impl RunningIngress {
    /// Readiness state, including the conditions still pending.
    #[must_use]
    pub fn ready(&self) -> &Readiness {
        &self.health.ready
    }

    /// Where clients connect: one URL for each of the Gateway's ports.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        let format_url = |port: &EdgePort| {
            let scheme = match port.protocol {
                PortProtocol::Http => "http",
                PortProtocol::Tls if port.listeners().any(|listener| listener.protocol.is_http()) => "https",
                PortProtocol::Tls => "tls",
                PortProtocol::Tcp => "tcp",
            };
            format!("{scheme}://{}", self.state.config.listen_address(port.number))
        };
        let gateway = self.state.gateway.load();
        gateway.ports().map(format_url).collect()
    }

    /// Waits for shutdown or a critical task failure, then drains and deregisters.
    ///
    /// # Errors
    /// Fails if a critical task exited unexpectedly.
    pub async fn finish(&self) -> Result<(), Error> {
        let tasks = &self.state.runtime.tasks;
        let (drains, mut deadline) = ([&self.state.clients.drain], self.drain.deadline);
        let is_requested = tokio::select! {
            () = self.shutdown.triggered() => true,
            () = tasks.shutdown().triggered() => false,
            () = HANDOVER.replaced.triggered() => {
                handover::finish_replaced(&drains, tasks, &self.shutdown, deadline).await;
                return Ok(tasks.join(handover::limit_exit_wait(JOIN_DEADLINE)).await?);
            }
        };

        let was_ready = self.health.ready.pending().is_empty();
        self.drainer.set(true);
        if is_requested && was_ready {
            tokio::time::sleep(self.drain.delay).await;
        }
        if is_requested {
            deadline = handover::linger(&drains, deadline).await;
        }

        self.state.clients.close(deadline).await;
        self.attachment.detach().await;
        tasks.shutdown().trigger();
        Ok(tasks.join(handover::limit_exit_wait(JOIN_DEADLINE)).await?)
    }
}
