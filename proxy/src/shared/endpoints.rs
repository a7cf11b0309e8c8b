//! Serves the exported endpoints that are not pods, such as WorkloadEntries. Each gets a proxy instance that can reach
//! only its address and ports. The catalog says which there are, and `plan` which of them may be served.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    hash::{DefaultHasher, Hash, Hasher},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use mesh::{
    net::nodes::RegistryNodes,
    ops::MetricsRegistry,
    runtime::{ExitPolicy, ExponentialBackoff, Readiness, Shutdown, TaskSupervisor, clock},
    subscribe::{Subscription, SubscriptionConfig, WatchInterest},
};
use tokio::time::Instant;
use tracing::warn;

use super::{
    JOIN_DEADLINE, PODS_MAX, RESTART_BACKOFF, SharedProxy, SharedProxyState, SidecarlessPod,
    origination::build_tls_dialer,
    plan::{FrontedEndpoint, FrontingPlan, plan_fronting},
};
use crate::{
    config::{Config, LocalService},
    error::Error,
};

/// The least and the most time between two plans. Pods can take an address without any change of the catalog.
const PLAN_INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// The highest weight that an account may register without a grant.
const WEIGHT_MAX: u32 = 100;

/// The proxy instances of endpoints that are not pods.
#[derive(Default)]
struct EndpointInstances {
    /// By name.
    running: BTreeMap<Arc<str>, SidecarlessPod>,
    /// Those that are draining, with the time at which they stop.
    leaving: Vec<(Instant, SidecarlessPod)>,
}

impl SharedProxy {
    /// Serves the endpoints until shutdown. Triggers `planned` once the first ones are started, or cannot be known.
    pub(super) async fn serve_exported_endpoints(self, planned: Shutdown) {
        let mut backoff = ExponentialBackoff::new(RESTART_BACKOFF.0, RESTART_BACKOFF.1);
        let (stop, mut instances) = (&self.0.proxies_stop, EndpointInstances::default());
        while !stop.is_triggered() {
            // These tasks are apart from the process's, which must go on with a registry that refuses the watch.
            let tasks = TaskSupervisor::new(Shutdown::default());
            tokio::select! {
                Err(error) = Box::pin(self.follow_catalog(&tasks, &mut instances, &planned)) => warn!(
                    error = &error as &dyn std::error::Error,
                    "cannot watch the catalog; other clusters reach only pods until the registry is upgraded"
                ),
                () = tasks.shutdown().triggered() => warn!("the watch of the catalog ended; restarting it"),
                () = stop.triggered() => {}
            }
            planned.trigger();
            tasks.shutdown().trigger();
            // The supervisor has logged a task that failed.
            let _ = tasks.join(JOIN_DEADLINE).await;
            stop.run_until_triggered(tokio::time::sleep(backoff.next_wait())).await;
        }
    }

    async fn follow_catalog(
        &self,
        tasks: &TaskSupervisor,
        instances: &mut EndpointInstances,
        planned: &Shutdown,
    ) -> Result<Infallible, Error> {
        let (own, metrics) = (&self.0.own, &self.0.metrics);
        let nodes = RegistryNodes::persisted_in(own.data_dir.join("nodes"), own.registry.clone());
        let obtain = own.identity.obtain_options(nodes.clone()).await?;
        // The pods' proxies already show the state of the registry and of certificates.
        let unexported = MetricsRegistry::default();
        let identity = mesh::renew::obtain_identity(obtain, tasks, &unexported).await?;
        let (name, cache) = (format!("shared-proxy/{}", self.0.name), own.data_dir.join("view"));
        let config = SubscriptionConfig::new(nodes, name, WatchInterest::on_demand(BTreeSet::new()), Some(cache));
        let subscription = Subscription::spawn(config, identity, tasks, &unexported, &Readiness::default());
        tasks.spawn_until_shutdown("metrics", ExitPolicy::Ignore, unexported.run_upkeep());
        let help = "exported endpoints without a proxy that other clusters cannot reach; the log has the reason";
        let refused_gauge = metrics.gauge("isthmus_shared_unreachable_endpoints", help, &[]);
        let (mut views, mut last) = (subscription.views(), FrontingPlan::default());
        loop {
            let view = views.load();
            let mut plan = plan_fronting(&view, &own.cluster, |address| Some(self.0.pods.owner(address)?.name));
            if plan.services != last.services {
                subscription.set_interest(WatchInterest::on_demand(plan.services.clone()));
            }
            self.apply_plan(&mut plan, instances);
            for ((service, address), reason) in plan.refused.iter().filter(|it| !last.refused.contains_key(it.0)) {
                warn!(%service, %address, "other clusters cannot reach this endpoint: {reason}");
            }
            refused_gauge.set(plan.refused.len() as f64);
            if view.region().is_some() && plan.services.iter().all(|name| view.holds_endpoints_of(name)) {
                planned.trigger();
            }
            last = plan;
            tokio::time::sleep(PLAN_INTERVAL.0).await;
            // A timeout is as good as a change.
            let _ = tokio::time::timeout(PLAN_INTERVAL.1, views.changed()).await;
        }
    }

    /// Starts and stops instances. Adds the endpoints for which there is no room to `plan.refused`.
    fn apply_plan(&self, plan: &mut FrontingPlan, instances: &mut EndpointInstances) {
        for pod in plan.pods.iter().filter_map(|address| self.0.pods.owner(*address)) {
            let is_running = self.0.proxies.lock().contains_key(&pod.uid);
            if !is_running && !pod.ending.is_triggered() && self.0.pods.settings(&pod).is_some() {
                self.get_or_start_proxy(&pod, None);
            }
        }
        let mut before = std::mem::take(&mut instances.running);
        for fronted in &plan.endpoints {
            let named = name_instance(fronted);
            let instance = before.remove(&named.name).unwrap_or(named);
            // Half of the table stays free for pods.
            let has_room = instances.running.len() < PODS_MAX / 2;
            if has_room && self.get_or_start_proxy(&instance, Some(fronted)).is_some() {
                instances.running.entry(Arc::clone(&instance.name)).or_insert(instance);
            } else {
                let key = (fronted.endpoint.service.clone(), fronted.endpoint.address);
                plan.refused.insert(key, "the shared proxy serves too many endpoints");
                before.insert(Arc::clone(&instance.name), instance);
            }
        }
        let now = clock::now();
        for instance in before.into_values() {
            instance.ending.trigger();
            instances.leaving.push((now + self.0.own.drain.delay, instance));
        }
        for (_, instance) in instances.leaving.extract_if(.., |(due, _)| *due <= now) {
            instance.gone.trigger();
        }
    }
}

/// Names an instance `NAMESPACE/SERVICE@ADDRESS@VERSION`, as the registry expects. Any change of its configuration gives
/// a new name, so the new instance starts while the old one drains.
fn name_instance(FrontedEndpoint { endpoint, ports }: &FrontedEndpoint) -> SidecarlessPod {
    let mut hasher = DefaultHasher::new();
    (
        &endpoint.id,
        &endpoint.labels,
        &endpoint.locality.zone,
        endpoint.weight,
        ports,
    )
        .hash(&mut hasher);
    let (service, version) = (&endpoint.service, format!("{:016x}", hasher.finish()));
    SidecarlessPod {
        name: format!(
            "{}/{}@{}@{version}",
            service.namespace(),
            service.name(),
            endpoint.address
        )
        .into(),
        uid: version.into(),
        ending: Shutdown::default(),
        gone: Shutdown::default(),
    }
}

impl SharedProxyState {
    /// The configuration of a proxy that serves one endpoint, under the account that is named after its service.
    pub(super) fn endpoint_config(&self, instance: &SidecarlessPod, fronted: &FrontedEndpoint) -> Option<Config> {
        let (endpoint, mut config) = (&fronted.endpoint, self.own.clone());
        let workload = &mut config.workload;
        workload.namespace = endpoint.service.namespace().clone();
        workload.service_account = endpoint.service.name().parse().ok()?;
        (workload.pod, workload.address) = (None, Some(endpoint.address));
        workload.labels = (&endpoint.labels).into();
        workload.weight = (workload.weight * endpoint.weight / 100).clamp(1, WEIGHT_MAX);
        config.zone = endpoint.locality.zone.clone();
        config.inbound.application_dialer = build_tls_dialer(fronted, &config.inbound, &self.tasks);
        let services = fronted.ports.iter().map(|(port, application)| {
            let (name, app) = (
                endpoint.service.clone(),
                SocketAddr::new(endpoint.address, *application),
            );
            // No health check: as without the shared proxy, clients eject an endpoint that fails.
            LocalService::new(name, port.number, port.name.clone(), port.protocol, app)
        });
        config.services = services.collect();
        Some(self.adapt_config(instance, config))
    }
}
