//! The parts that every workload starts first, whether it has an application or is an ingress: identity, registry
//! subscription, worker threads and telemetry.

use std::sync::Arc;

use axum::{Router, routing::get};
use mesh::{
    admin,
    identity::LocalIdentity,
    model::{Labels, PodAddresses},
    net::nodes::RegistryNodes,
    ops::MetricsRegistry,
    renew::ObtainIdentityError,
    route::{ClientAttributes, RouteSource},
    runtime::{ExitPolicy, Readiness, Shutdown, TaskSupervisor, WorkerPool},
    subscribe::{
        EndpointLoader, LeaseAttachment, LeaseHolder, Subscription, SubscriptionConfig, TrafficSource, UsageReporter,
        ViewReader, WatchInterest, attach::AttachConfig,
    },
};

use super::running::{JOIN_DEADLINE, ListenerShutdown};
use crate::{
    config::Config,
    consul::ConsulDeps,
    error::Error,
    http::memory::MemoryBudget,
    outbound::{OutboundDeps, OutboundProxy, egress::pods::load_pod_addresses},
    pages,
    rate_limit_service::{self, RateLimitService},
    spiffe::{SpiffeDeps, start_spiffe},
    telemetry::{ProxyTelemetry, WorkloadLabels},
};

/// A workload's connection to the mesh, before any listener is open.
pub(crate) struct WorkloadRuntime {
    pub(crate) tasks: TaskSupervisor,
    pub(crate) metrics: MetricsRegistry,
    pub(crate) ready: Readiness,
    pub(crate) nodes: RegistryNodes,
    pub(crate) identity: LocalIdentity,
    pub(crate) subscription: Subscription,
    pub(crate) views: ViewReader,
    pub(crate) demand: EndpointLoader,
    pub(crate) workers: WorkerPool,
    pub(crate) telemetry: Arc<ProxyTelemetry>,
    pub(crate) pods: PodAddresses,
    pub(crate) usage: Arc<UsageReporter>,
}

impl WorkloadRuntime {
    /// Obtains the identity, unless `shutdown` comes first, and starts the rest.
    pub(crate) async fn start(
        config: &Config,
        interest: WatchInterest,
        shutdown: &Shutdown,
        tasks: &TaskSupervisor,
        metrics: &MetricsRegistry,
        ready: &Readiness,
    ) -> Result<Self, Error> {
        tasks.spawn_until_shutdown("metrics", ExitPolicy::StopProcess, metrics.clone().run_upkeep());
        let waiting = ready.hold("identity");
        let nodes = RegistryNodes::persisted_in(config.data_dir.join("nodes"), config.registry.clone());
        let mut obtain = config.identity.obtain_options(nodes.clone()).await?;
        let workload = &config.workload;
        obtain.expected = Some((workload.namespace.clone(), workload.service_account.clone()));
        obtain.workload = Some(workload.id.clone());
        let identity = tokio::select! {
            identity = mesh::renew::obtain_identity(obtain, tasks, metrics) => identity?,
            // Waiting for the registry must not block shutdown.
            () = shutdown.triggered() => return Err(ObtainIdentityError::Stopped.into()),
        };

        let subscribe = SubscriptionConfig::new(
            nodes.clone(),
            format!("proxy/{}", workload.id),
            interest,
            Some(config.data_dir.join("view")),
        );
        let subscription = Subscription::spawn(subscribe, identity.clone(), tasks, metrics, ready);
        let deps = SpiffeDeps {
            identity: &identity,
            nodes: &nodes,
            data_dir: &config.data_dir,
            tasks,
            metrics,
            ready,
        };
        start_spiffe(&config.spiffe, &deps)?;
        drop(waiting);
        let own = WorkloadLabels::new(&identity.id(), &config.region, |key| {
            workload.labels.get(key).map(String::as_str)
        });
        let usage = Arc::new(UsageReporter::default());
        tasks.spawn_until_shutdown("rate-limits", ExitPolicy::StopProcess, {
            let (usage, nodes, identity) = (Arc::clone(&usage), nodes.clone(), identity.clone());
            let replica = workload.id.to_string();
            async move { usage.limit_client.run(nodes, identity, replica).await }
        });
        Ok(Self {
            views: subscription.views(),
            demand: subscription.endpoint_loader(config.outbound.demand, config.outbound.pinned(), metrics),
            workers: WorkerPool::start(config.threads, tasks).map_err(Error::Threads)?,
            telemetry: ProxyTelemetry::new(
                own,
                &workload.id,
                config.telemetry.clone(),
                config.outbound.demand.services_max,
                metrics,
                tasks,
            ),
            pods: load_pod_addresses(config.cluster.clone(), &config.data_dir),
            usage,
            tasks: tasks.clone(),
            metrics: metrics.clone(),
            ready: ready.clone(),
            nodes,
            identity,
            subscription,
        })
    }

    /// What the outbound proxy needs in order to call as this workload, which has `labels`.
    pub(crate) fn outbound_deps(
        &self,
        config: &Config,
        labels: Labels,
        memory: MemoryBudget,
        side: &ListenerShutdown,
    ) -> OutboundDeps {
        let namespace = &config.workload.namespace;
        OutboundDeps {
            pod_dialer: None,
            secrets: None,
            pods: self.pods.clone(),
            demand: self.demand.clone(),
            identity: self.identity.clone(),
            source: RouteSource {
                locality: config.locality(),
                cluster: config.cluster.clone(),
                client: ClientAttributes {
                    namespace: Some(namespace.clone()),
                    labels,
                },
            },
            namespace: namespace.clone(),
            spending: Arc::clone(&self.usage),
            metrics: self.metrics.clone(),
            telemetry: Arc::clone(&self.telemetry),
            tasks: self.tasks.clone(),
            workers: self.workers.clone(),
            memory,
            accept: side.accept.clone(),
            drain: side.drain.clone(),
        }
    }

    /// Starts Envoy's rate limit service, if it is configured.
    pub(crate) fn serve_rate_limits(&self, config: &Config) -> Result<(), Error> {
        let Some(listen) = config.rate_limit_listen else {
            return Ok(());
        };
        let service = RateLimitService::new(
            config.workload.namespace.clone(),
            Arc::clone(&self.usage),
            &self.metrics,
        );
        rate_limit_service::start_server(listen, service, self.views.clone(), &self.tasks, &self.metrics)
            .map_err(Error::for_listener("rate_limit_service"))
    }

    pub(crate) fn consul_deps(&self, outbound: &OutboundProxy) -> ConsulDeps {
        ConsulDeps {
            outbound: outbound.clone(),
            demand: self.demand.clone(),
            contact: self.subscription.connectivity(),
            pods: self.pods.clone(),
            tasks: self.tasks.clone(),
            metrics: self.metrics.clone(),
        }
    }

    /// The admin endpoints that a proxy and an ingress have in common.
    pub(crate) fn admin_routes(&self, index: &'static str, outbound: &OutboundProxy) -> Router {
        Router::new()
            .route("/", get(index))
            .merge(admin::readiness_routes(self.ready.clone()))
            .merge(admin::metrics_routes(self.metrics.clone()))
            .merge(admin::view_routes(self.views.clone()))
            .merge(pages::build_access_log_route(Arc::clone(&self.telemetry)))
            .merge(pages::build_outbound_routes(outbound.clone()))
    }

    /// What the workload's lease reports: its usage, its taps and `traffic`.
    pub(crate) fn attach_config(&self, traffic: TrafficSource) -> AttachConfig {
        AttachConfig {
            spending: Some(Arc::clone(&self.usage)),
            measured: Some(traffic.with_drills(self.views.clone())),
            tapped: Arc::clone(&self.telemetry.tapped),
            ..AttachConfig::new(self.nodes.clone())
        }
    }

    /// Registers the workload and keeps its lease.
    pub(crate) fn register(&self, attach: AttachConfig, holder: LeaseHolder) -> LeaseAttachment {
        // After a restart with a cached catalog view, readiness does not wait for registration: other proxies still
        // know this workload's endpoints.
        let registered = match self.views.load().region() {
            Some(_) => Readiness::default(),
            None => self.ready.clone(),
        };
        let identity = self.identity.clone();
        LeaseAttachment::spawn(attach, holder, identity, &self.tasks, &self.metrics, &registered)
    }
}

/// Stops `tasks` if the start failed, so that nothing is left running.
pub(crate) async fn stop_if_failed<T>(started: Result<T, Error>, tasks: &TaskSupervisor) -> Result<T, Error> {
    if started.is_err() {
        tasks.shutdown().trigger();
        // The startup error is more useful than any task error.
        let _ = tasks.join(JOIN_DEADLINE).await;
    }
    started
}
