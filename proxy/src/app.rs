//! Starts a proxy and wires its components together. If one fails to start, those already started are stopped.

pub(crate) mod running;
pub(crate) mod startup;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use mesh::{
    dns,
    net::own_address::AddressMonitor,
    ops::MetricsRegistry,
    route::CredentialUser,
    runtime::{ExitPolicy, Readiness, Shutdown, TaskSupervisor},
    subscribe::{EndpointIds, TrafficSource, attach, prepare_takeover},
};
use tokio::sync::watch;

pub use self::running::{ProxyExit, Running};
use self::{
    running::ListenerShutdown,
    startup::{WorkloadRuntime, stop_if_failed},
};
use crate::{
    addresses::Addresses,
    agent::{capture, probe, register},
    config::Config,
    consul::ConsulServer,
    error::Error,
    http::memory::MemoryBudget,
    inbound::{self, InboundProxy},
    outbound::{
        self, OutboundProxy,
        egress::pod_address::{PodAddressDialer, PodAddressLookup, RegistryPodSource},
    },
    pages::{self, DrainSignal, ProxyAdminListeners},
    reload::{self, LiveConfig, pod_state::PodStateTracker, service_selector},
    secrets::{
        ca_history::CaSecretHistory,
        source::{SecretDirectory, SecretSource},
    },
    telemetry::ProxyTelemetry,
};

/// Buffer memory budgets for each direction, shared by all proxies in a process.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryBudgets {
    inbound: MemoryBudget,
    outbound: MemoryBudget,
}

/// Starts a proxy and returns once it is running. The first start ever needs the registry; meanwhile the admin
/// endpoints show what is pending.
///
/// # Errors
/// Fails if a port is in use or a certificate is permanently unavailable. Nothing is left running.
pub async fn start(config: Config, stop: Shutdown) -> Result<Running, Error> {
    let secrets = SecretDirectory::new(config.data_dir.join("certificates"));
    Box::pin(start_with_secrets(config, Arc::new(secrets), stop)).await
}

/// Like [`start`], with another source of Secrets than `<data_dir>/certificates`.
#[doc(hidden)]
pub async fn start_with_secrets(
    config: Config,
    secrets: Arc<dyn SecretSource>,
    stop: Shutdown,
) -> Result<Running, Error> {
    let secrets = CaSecretHistory::wrap(secrets, &config.data_dir);
    let running = start_with_budgets(config, Some(secrets), stop, MemoryBudgets::default()).await?;
    running.metrics.add_process_metrics();
    Ok(running)
}

/// Starts a proxy that shares memory budgets with others in the same process.
pub(crate) fn start_with_budgets(
    config: Config,
    secrets: Option<Arc<dyn SecretSource>>,
    stop: Shutdown,
    budgets: MemoryBudgets,
) -> BoxFuture<'static, Result<Running, Error>> {
    // Boxed, so that the data path is compiled in this crate: an `async fn` is compiled by each crate that awaits it.
    Box::pin(async move {
        let tasks = TaskSupervisor::new(Shutdown::default());
        stop_if_failed(
            start_components(config, secrets, stop, tasks.clone(), budgets).await,
            &tasks,
        )
        .await
    })
}

fn build_traffic_source(telemetry: &Arc<ProxyTelemetry>, inbound: &InboundProxy) -> TrafficSource {
    let (for_traffic, for_load, inbound) = (Arc::clone(telemetry), Arc::clone(telemetry), inbound.clone());
    TrafficSource::new(move || for_traffic.take_traffic_report())
        .with_load(move || for_load.take_load_report(&inbound.learned_capacities()))
}

async fn start_components(
    mut config: Config,
    secrets: Option<Arc<dyn SecretSource>>,
    shutdown: Shutdown,
    tasks: TaskSupervisor,
    budgets: MemoryBudgets,
) -> Result<Running, Error> {
    let (metrics, ready) = (MetricsRegistry::default(), Readiness::default());
    // Held until the capture monitors have taken their own holds.
    let unmonitored = config.capture_required.then(|| ready.hold("listeners"));
    let mut pages = ProxyAdminListeners::bind(&config.admin)?;
    let application = probe::build_probe_routes(config.workload.asked.clone(), tasks.clone());
    pages.serve_startup_routes(&ready, &metrics, &application, &tasks);

    let mut interest = config.outbound.interest();
    // An egress gateway applies the rules of its clients' namespaces.
    if interest.names && config.egress_gateway.is_none() {
        interest.sidecar_namespace = Some(config.workload.namespace.clone());
    }
    let runtime = WorkloadRuntime::start(&config, interest, &shutdown, &tasks, &metrics, &ready).await?;
    let (workload, views, telemetry) = (&config.workload, runtime.views.clone(), Arc::clone(&runtime.telemetry));
    runtime.serve_rate_limits(&config)?;
    let (inbound_side, outbound_side) = (ListenerShutdown::new(&tasks), ListenerShutdown::new(&tasks));
    let deps = inbound::InboundDeps {
        identity: runtime.identity.clone(),
        views: views.clone(),
        spending: Arc::clone(&runtime.usage),
        metrics: metrics.clone(),
        telemetry: Arc::clone(&telemetry),
        tasks: tasks.clone(),
        workers: runtime.workers.clone(),
        memory: budgets.inbound,
        accept: inbound_side.accept.clone(),
        drain: inbound_side.drain.clone(),
    };
    let served = register::build_inbound_services(&config.services, &EndpointIds::new());
    let pod_tracker = PodStateTracker::load(&config);
    let labels: mesh::model::Labels = pod_tracker.pod().workload_labels(&config).into_iter().collect();
    let inbound_config = inbound::InboundConfig {
        labels: labels.clone(),
        ..config.inbound.clone()
    };
    let inbound = InboundProxy::new(inbound_config, served, deps).map_err(Error::for_listener("inbound"))?;
    let unchecked = config.single_active_services().into_iter();
    inbound.set_blocked_services(unchecked.map(|name| (name, inbound::ServiceBlock::Inactive)).collect());
    let is_captured_pod = workload.pod.is_some() && config.outbound.capture;
    let pod_dialer = workload.address.filter(|_| is_captured_pod).map(|own_address| {
        let source = RegistryPodSource::new(runtime.nodes.clone(), runtime.identity.clone(), config.cluster.clone());
        let lookup = PodAddressLookup::spawn(source.clone(), runtime.subscription.connectivity(), &tasks, &metrics);
        let networks = Arc::clone(&lookup.networks).follow(source, config.data_dir.join("pod-networks"));
        tasks.spawn_until_shutdown("pod-networks", ExitPolicy::StopProcess, networks);
        PodAddressDialer {
            lookup,
            own_address,
            inbound_port: inbound.address().port(),
        }
    });
    let user = match config.egress_gateway {
        Some(_) => CredentialUser::Gateway,
        None => CredentialUser::Sidecar,
    };
    let deps = outbound::OutboundDeps {
        secrets: secrets.map(|source| (source, user)),
        pod_dialer,
        ..runtime.outbound_deps(&config, labels, budgets.outbound, &outbound_side)
    };
    let outbound = match &config.egress_gateway {
        None => OutboundProxy::new(config.outbound.clone(), deps).map_err(Error::for_listener("outbound"))?,
        Some(gateway) => {
            let outbound = OutboundProxy::without_listeners(config.outbound.clone(), deps);
            outbound.serve_as_egress_gateway(gateway.clone(), &inbound);
            outbound
        }
    };

    let (pod_states, pod_reports) = watch::channel(Default::default());
    let (pod_sender, reported_pod) = watch::channel(pod_tracker.pod());
    tasks.spawn_until_shutdown(
        "pod-state",
        ExitPolicy::Ignore,
        pod_tracker.run(pod_reports, pod_sender),
    );
    let attach = attach::AttachConfig {
        pod_states: workload.pod.is_some().then_some(pod_states),
        ..runtime.attach_config(build_traffic_source(&telemetry, &inbound))
    };
    let consul = Box::pin(ConsulServer::bind(&mut config, runtime.consul_deps(&outbound))).await?;
    let address_monitor = register::start_address_monitor(&config, &runtime.nodes).await;
    let own_address = address_monitor.as_ref().map(AddressMonitor::current);
    let mut registration = register::build_registration(&config, inbound.address());
    register::apply_own_address(&mut registration, own_address);
    let attachment = Arc::new(runtime.register(attach, registration));
    let (services, checked) = watch::channel(config.services.clone());
    let (healthy, health) = probe::spawn_health_checks(checked, config.single_active_services(), &tasks, &metrics);
    let (draining, drains) = watch::channel(false);

    let dns = match config.dns_listen {
        None => None,
        Some(listen) => {
            let (pods, demand) = (runtime.pods.clone(), runtime.demand.clone());
            let pods = match config.identity.pod {
                Some(_) => pods.in_pod(dns::detect_ip_families()),
                None => pods,
            };
            let settings = dns::DnsConfig {
                pods: config.outbound.capture.then_some(pods),
                captured: config.outbound.capture.then(|| outbound.client()),
                consul: consul.as_ref().map(|consul| consul.directory.clone()),
                ..config.dns.clone()
            };
            let serving = dns::start_dns_server(settings, listen, demand, config.locality(), &tasks, &metrics);
            Some(serving.await?.address)
        }
    };
    let drained = inbound.clone();
    let drainer = DrainSignal::new(ready.clone(), move |is_draining| {
        draining.send_replace(is_draining);
        drained.set_draining(is_draining);
    });
    let targets = reload::ReloadTargets {
        services,
        attachment: Arc::clone(&attachment),
        inbound: inbound.clone(),
        outbound: outbound.clone(),
        telemetry: Arc::clone(&telemetry),
        views: views.clone(),
    };
    let settings = LiveConfig::new(config, own_address, targets);
    if let Some(monitor) = address_monitor {
        let following = Arc::clone(&settings).follow_address(monitor);
        tasks.spawn_until_shutdown("own-address", ExitPolicy::StopProcess, following);
    }
    let addresses = Addresses {
        outbound: outbound.address(),
        inbound: inbound.address(),
        dns,
        ready: pages.ready,
        metrics: pages.metrics,
        pages: pages.pages,
    };
    // Before the first state report, which must count the restored checks.
    let consul = consul.map(|consul| consul.serve(&settings, &addresses));
    let reported = Arc::clone(&settings);
    let report = move |state, results| reported.set_local_state(state, results);
    register::spawn_state_reporter(report, health.clone(), drains, shutdown.clone(), &tasks);
    tasks.spawn_until_shutdown("roles", ExitPolicy::StopProcess, Arc::clone(&settings).follow_roles());
    let followed = Arc::clone(&settings);
    let registration = async move { followed.watch_registration().await };
    tasks.spawn_until_shutdown("endpoint-ids", ExitPolicy::StopProcess, registration);
    let selection = service_selector::sync_selected_services(Arc::clone(&settings), views, reported_pod);
    tasks.spawn_until_shutdown("selected-services", ExitPolicy::Ignore, selection);
    let reported = Arc::clone(&settings);
    let report = move |direction, is_lost| reported.set_capture_lost(direction, is_lost);
    capture::spawn_capture_monitors(&settings.current(), &addresses, &ready, &metrics, &tasks, &report);
    drop(unmonitored);
    let reload = pages::ReloadHandler::default();
    let routes = runtime
        .admin_routes(pages::INDEX_PAGE, &outbound)
        .merge(drainer.routes(shutdown.clone()))
        .merge(pages::build_config_route(Arc::clone(&settings)))
        .merge(pages::build_reload_route(Arc::clone(&reload), Arc::clone(&settings)));
    pages.serve(routes, &tasks);

    probe::require_checks_for_takeover(health);
    let (readiness, health) = (ready.clone(), healthy.clone());
    let pending = move || {
        let unhealthy = (!*health.borrow()).then_some("the application's health checks");
        readiness.pending().into_iter().chain(unhealthy).collect()
    };
    prepare_takeover(&attachment, runtime.subscription.connectivity(), pending).await;
    Ok(Running {
        addresses,
        consul,
        ready,
        healthy,
        metrics,
        settings,
        reload,
        shutdown,
        tasks,
        attachment,
        subscription: runtime.subscription,
        drainer,
        outbound,
        inbound_side,
        outbound_side,
    })
}

#[cfg(test)]
mod tests;
