//! Outbound traffic: accepts the application's requests, decides where each goes, and forwards it over mutual TLS.
//!
//! Each folder uses only those after it: `accept` resolves a destination, `dispatch` follows its rules,
//! `egress` serves hosts outside the mesh and single pods,
//! `routing` forwards to mesh services, `policy` holds the traffic policies, and `upstream` talks to endpoints. Requests use prepared
//! routes and never call the registry. The first request to a service subscribes to its endpoints and waits briefly for them,
//! and so does the first connection to an unknown address in Kubernetes for the pod that has it.

mod accept;
pub(crate) mod dispatch;
pub(crate) mod egress;
mod inspector;
pub(crate) mod local_reply;
mod maintenance;
mod policy;
mod pool_metrics;
pub(crate) mod routing;
mod settings;
#[cfg(test)]
mod tests;
pub(crate) mod upstream;

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use arc_swap::ArcSwap;
use mesh::identity::TrustDomain;
use mesh::{
    identity::LocalIdentity,
    model::{Labels, Namespace, PodAddresses, ServiceName},
    net::listen::{AcceptedConnection, BoundedAcceptor, ListenError, listen_tcp as bind},
    ops::MetricsRegistry,
    route::{CredentialUser, LiveClient, RouteExplanation, RouteSource, SampleRequest},
    runtime::{DrainTracker, ExitPolicy, Shutdown, TaskSupervisor, WorkerPool, clock},
    subscribe::{EndpointLoader, UsageReporter, demand::EndpointsNotLoaded},
};
use serde_json::{Value, json};

use self::{
    accept::{downstream::OutboundListenerWorker, listener},
    egress::{connect::EgressState, pod_address::PodAddressDialer, pods::PodDirectory},
    policy::quota::{self, TenantLimiter},
    routing::{
        builder::RouteBuilder,
        route,
        route_table::RouteManager,
        state::{OutboundMetrics, OutboundState, OutboundWorker},
    },
    upstream::{
        client_credentials::ClientCredentials,
        dial::{TrackedGateway, UpstreamDialer},
        endpoint::RouteEndpoint,
        health::{EjectionCounters, HealthTracker},
        pool_context::ConnectionPoolContext,
    },
};
use crate::{
    http::{keepalive::KeepAliveConfig, memory::MemoryBudget, task_pool::TaskPool},
    secrets::source::SecretSource,
    telemetry::ProxyTelemetry,
};

pub use egress::gateway::server::EgressGatewayConfig;
pub use routing::builder::RouteLookupError;
pub use settings::{OutboundConfig, UpstreamListenerConfig};
pub(crate) use upstream::direct::{DirectTlsConfigs, DirectUpstream};

#[doc(hidden)]
pub use crate::compat::outbound::*;

pub struct OutboundDeps {
    /// Subscribes to services on demand, as the application calls them.
    pub demand: EndpointLoader,
    pub identity: LocalIdentity,
    /// This workload's locality, cluster and labels.
    pub source: RouteSource,
    /// The default namespace for short names. Its tenant is charged for requests.
    pub namespace: Namespace,
    /// Reports tenant usage to the registry and receives rate caps.
    pub spending: Arc<UsageReporter>,
    pub metrics: MetricsRegistry,
    /// The virtual addresses that DNS returns for individual pods in other clusters.
    pub pods: PodAddresses,
    /// Connects to pods that the view does not know. `None` outside Kubernetes.
    pub(crate) pod_dialer: Option<PodAddressDialer>,
    /// Delivers the Secrets that DestinationRules name.
    pub(crate) secrets: Option<(Arc<dyn SecretSource>, CredentialUser)>,
    pub telemetry: Arc<ProxyTelemetry>,
    pub tasks: TaskSupervisor,
    pub workers: WorkerPool,
    /// Limits the memory buffered by outbound connections.
    pub(crate) memory: MemoryBudget,
    /// Signals the listeners to stop accepting. Open connections finish their requests.
    pub accept: Shutdown,
    /// Tracks open connections, so that shutdown can wait for them to finish.
    pub drain: DrainTracker,
}

/// Handle to the outbound proxy. Clones share the same state.
#[derive(Clone)]
pub struct OutboundProxy {
    shared: Arc<OutboundState>,
    workers: Arc<[Arc<OutboundListenerWorker>]>,
    address: SocketAddr,
    upstreams: Arc<[(SocketAddr, ServiceName, u16)]>,
}

impl OutboundProxy {
    /// Binds the listeners and starts serving.
    ///
    /// # Errors
    /// Fails if an address cannot be bound.
    pub fn new(settings: OutboundConfig, deps: OutboundDeps) -> Result<Self, ListenError> {
        let acceptor = |address, name| -> Result<(BoundedAcceptor, SocketAddr), ListenError> {
            let listener = bind(address)?;
            // The fallback is never used: `local_addr` does not fail on a bound socket.
            let bound = listener.local_addr().unwrap_or(address);
            let acceptor = BoundedAcceptor::new(listener, name, settings.connections_max, &deps.metrics);
            Ok((acceptor, bound))
        };
        let (http, address) = acceptor(settings.listen, "outbound-http")?;
        let mut listeners = vec![(http, None)];
        if settings.capture && address.ip() == Ipv4Addr::LOCALHOST {
            // The firewall redirects IPv6 connections to the same port on `::1`.
            match acceptor((Ipv6Addr::LOCALHOST, address.port()).into(), "outbound-http6") {
                Ok((http, _)) => listeners.push((http, None)),
                // The process that holds the port would receive the application's connections.
                Err(error) if error.is_address_in_use() => return Err(error),
                Err(_) => tracing::info!("cannot listen on ::1, so IPv6 is taken to be disabled"),
            }
        }
        let mut upstreams = Vec::new();
        for upstream in &settings.upstreams {
            let (acceptor, bound) = acceptor(upstream.listen, "outbound-tcp")?;
            upstreams.push((bound, upstream.service.clone(), upstream.port));
            listeners.push((acceptor, Some(upstream_authority(upstream))));
        }
        let mut proxy = Self::without_listeners(settings, deps);
        (proxy.address, proxy.upstreams) = (address, upstreams.into());
        let tasks = &proxy.shared.tasks;
        for (acceptor, upstream) in listeners {
            let task = listener::accept_outbound_connections(Arc::clone(&proxy.workers), acceptor, upstream);
            tasks.spawn("outbound-listen", ExitPolicy::StopProcess, task);
        }
        Ok(proxy)
    }

    /// Starts the forwarding path alone, for a workload without an application. No local process can call as it.
    pub(crate) fn without_listeners(settings: OutboundConfig, mut deps: OutboundDeps) -> Self {
        let address = settings.listen;
        let (mut pods, pod_dialer) = (PodDirectory::new(deps.pods.clone()), deps.pod_dialer.take());
        pods.has_endpoint_addresses = settings.consul_names;
        let pod_trust_domain = pod_dialer.is_some().then(|| deps.identity.trust_domain());
        let shared = Arc::new(build_outbound_state(settings, deps, pod_trust_domain));
        let egress = Arc::new(EgressState::new(Arc::clone(&shared), pods, pod_dialer));
        pool_metrics::register_pool_metrics(&shared);
        // Apply tenant limits before the first request arrives.
        maintenance::apply_latest_view(&egress);
        let workers: Arc<[_]> = (0..shared.workers.count())
            .map(|at| {
                Arc::new(OutboundListenerWorker {
                    local: OutboundWorker::new(Arc::clone(&shared), at),
                    egress: Arc::clone(&egress),
                    task_pool: TaskPool::new("outbound-request", shared.tasks.clone()),
                })
            })
            .collect();
        let tasks = &shared.tasks;
        shared
            .telemetry
            .dialer
            .set_connector(accept::own_clients::OwnClientConnector(Arc::downgrade(
                &workers[0].local,
            )));
        let maintenance = maintenance::run_maintenance(egress, Arc::clone(&workers));
        tasks.spawn("outbound-steward", ExitPolicy::StopProcess, maintenance);
        let (state, started) = (Arc::clone(&shared), shared.health.started);
        tasks.spawn("outbound-meter", ExitPolicy::StopProcess, async move {
            quota::apply_rate_caps(&state.tenant_limiter, started, state.tasks.shutdown()).await;
        });
        Self {
            workers,
            shared,
            address,
            upstreams: Arc::default(),
        }
    }

    /// The forwarding state of the worker thread with this index.
    pub(crate) fn worker(&self, at: usize) -> &Arc<OutboundWorker> {
        &self.workers[at].local
    }

    pub(crate) fn dispatcher(&self, at: usize) -> dispatch::Dispatcher<'_> {
        self.workers[at].dispatcher()
    }

    /// Serves a connection accepted elsewhere, sending all its traffic to `authority`. `permit` is held until it
    /// closes.
    pub(crate) fn serve_accepted(
        &self,
        accepted: AcceptedConnection,
        permit: impl Send + 'static,
        authority: Arc<str>,
    ) {
        listener::dispatch_connection(
            &self.workers,
            accepted.stream,
            (accepted.slot, permit),
            Some(authority),
            None,
        );
    }

    /// Serves a connection accepted elsewhere as if the application had opened it to `original`.
    pub(crate) fn serve_as_captured(&self, accepted: AcceptedConnection, original: SocketAddr) {
        listener::dispatch_connection(&self.workers, accepted.stream, accepted.slot, None, Some(original));
    }

    /// Makes `inbound` serve the egress gateway's service, whose connections leave through this proxy.
    pub(crate) fn serve_as_egress_gateway(&self, config: EgressGatewayConfig, inbound: &crate::inbound::InboundProxy) {
        let service = egress::gateway::server::EgressGatewayService::new(config, Arc::clone(&self.workers[0].egress));
        inbound.set_builtin_service(Box::new(service));
    }

    /// Keeps a service's endpoints in the view although the application does not call it.
    pub(crate) async fn load_endpoints(&self, service: &ServiceName) {
        // They remain requested after a timeout.
        let _ = self.shared.demand.ensure_loaded(service).await;
    }

    /// Whether the active endpoint of a single-active service accepts a connection. `None` if there is no route to it.
    /// Needs a timeout.
    pub(crate) async fn probe_active_endpoint(&self, service: &ServiceName, port: u16) -> Option<bool> {
        let slot = self.workers[0].local.find_route(&format!("{service}:{port}")).await;
        let route = slot.ok()?.load();
        let endpoint = route.balancer.all_endpoints().next()?;
        Some(routing::tunnel::probe_tunnel(&self.shared, &route, endpoint).await)
    }

    /// Replaces the configuration. Only values that are read per request take effect.
    pub(crate) fn set_config(&self, settings: OutboundConfig) {
        self.shared.settings.store(Arc::new(settings));
    }

    /// Replaces the labels by which rules select this workload as a client.
    pub(crate) fn set_labels(&self, labels: Labels) {
        if self.shared.routes.builder.client.set_labels(labels) {
            self.shared.labels_changed.notify_one();
        }
    }

    /// Applies an ingress's BackendTLSPolicies to all later requests.
    pub(crate) fn set_backend_tls(
        &self,
        gateway: &Arc<mesh::edge::CompiledGateway>,
        certificate: Arc<dyn rustls::client::ResolvesClientCert>,
    ) {
        if self.shared.routes.builder.backend_tls.update(gateway, certificate) {
            self.shared.routes.refresh(true);
            // The background task must learn whether a rebuilt route is time dependent.
            self.shared.health.wake.notify_one();
        }
    }

    /// The workload as a client. Follows [`Self::set_labels`].
    pub(crate) fn client(&self) -> LiveClient {
        self.shared.routes.builder.client.clone()
    }

    /// The bound address of the HTTP listener.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The bound address of each `[[upstream]]` listener, with its target service and port.
    #[must_use]
    pub fn upstreams(&self) -> Vec<(SocketAddr, ServiceName, u16)> {
        self.upstreams.to_vec()
    }

    /// Explains how `GET /` to `authority` would be routed, using this proxy's own health data.
    ///
    /// # Errors
    /// Fails if the authority is unknown or the service's endpoints are not loaded.
    pub fn explain(&self, authority: &str) -> Result<RouteExplanation, RouteLookupError> {
        let request = SampleRequest::new(authority, "", "", []);
        self.explain_request(authority, &request.expect("the default request is valid"))
    }

    /// Explains how an arbitrary request would be routed.
    ///
    /// # Errors
    /// See [`Self::explain`].
    pub fn explain_request(
        &self,
        authority: &str,
        request: &SampleRequest,
    ) -> Result<RouteExplanation, RouteLookupError> {
        self.shared.routes.explain(authority, &request.routing_attributes())
    }

    /// Subscribes to a service's endpoints and waits for them, as a request would.
    ///
    /// # Errors
    /// Fails if they do not arrive in time.
    pub async fn fetch(&self, service: &ServiceName) -> Result<(), EndpointsNotLoaded> {
        self.shared.demand.ensure_loaded(service).await
    }

    /// Returns the state for the admin endpoint: routes with their endpoints, load and connections, and gateways.
    #[must_use]
    pub fn status(&self) -> Value {
        let mut routes: Vec<_> = self.shared.routes.all_route_handles();
        routes.sort_by_key(|slot| slot.load().label.clone());
        let routes: Vec<_> = routes.iter().map(|slot| route_status(slot)).collect();
        let gateways: Vec<_> = self.shared.routes.gateways().iter().map(gateway_status).collect();
        json!({ "routes": routes, "gateways": gateways })
    }
}

fn gateway_status(gateway: &TrackedGateway) -> Value {
    json!({
        "gateway": gateway.gateway.id,
        "cluster": gateway.gateway.cluster,
        "address": gateway.gateway.address,
        "ejected": gateway.stats.is_ejected(),
        "connections": gateway.connections(),
    })
}

fn route_status(slot: &route::SharedRouteHandle) -> Value {
    let route = slot.load();
    let endpoints: Vec<_> = route
        .balancer
        .all_endpoints()
        .map(|endpoint| endpoint_status(endpoint))
        .collect();
    json!({
        "target": route.label,
        "region": route.target.region,
        "service": route.target.service,
        "port": route.target.port,
        "level": route.level,
        "requests": slot.total_requests(),
        "endpoints": endpoints,
    })
}

fn endpoint_status(endpoint: &RouteEndpoint) -> Value {
    let upstream = &endpoint.upstream;
    let loads = endpoint.pools.iter().map(|pool| pool.connections_and_requests());
    let (connections, requests) = loads.fold((0, 0), |sum, load| (sum.0 + load.0, sum.1 + load.1));
    json!({
        "endpoint": upstream.endpoint.id,
        "region": upstream.endpoint.locality.region,
        "ejected": upstream.stats.is_ejected(),
        "in_flight": upstream.stats.load.in_flight(),
        "latency_us": upstream.stats.load.latency_us().round(),
        "connections": connections,
        "streams": requests,
    })
}

/// The authority (`service:port`) to which an `[[upstream]]` listener forwards its connections.
fn upstream_authority(upstream: &UpstreamListenerConfig) -> Arc<str> {
    let (service, port) = (&upstream.service, upstream.port);
    match &upstream.region {
        Some(region) => format!("{service}.svc.{region}.region.isthmus:{port}").into(),
        None => format!("{service}:{port}").into(),
    }
}

fn build_outbound_state(
    settings: OutboundConfig,
    deps: OutboundDeps,
    pod_trust_domain: Option<TrustDomain>,
) -> OutboundState {
    let views = deps.demand.views().clone();
    let health = Arc::new(HealthTracker {
        limits: settings.eject,
        pace: settings.pace,
        started: clock::now(),
        wake: tokio::sync::Notify::new(),
        sampled: tokio::sync::Notify::new(),
        ejections: EjectionCounters::new(&deps.metrics),
    });
    let builder = RouteBuilder {
        pod_trust_domain,
        locality: deps.source.locality,
        cluster: deps.source.cluster,
        client: deps.source.client.into(),
        namespace: deps.namespace,
        failover: settings.failover.clone(),
        endpoints_max: settings.endpoints_max,
        seed: fastrand::u64(..),
        threads: deps.workers.count(),
        retry_ratio: settings.retry_ratio,
        backend_tls: upstream::backend_tls::BackendTlsTable::default(),
        tier_metrics: upstream::tier_metrics::TierMetricsTable::new(&deps.metrics),
        health: Arc::clone(&health),
        metrics: deps.metrics.clone(),
        telemetry: Arc::clone(&deps.telemetry),
    };
    let credentials = deps.secrets.map(|(source, user)| ClientCredentials {
        source,
        user,
        client: builder.client.clone(),
        views: views.clone(),
        tasks: deps.tasks.clone(),
        watches: parking_lot::Mutex::default(),
    });
    let pool = ConnectionPoolContext {
        dialer: UpstreamDialer {
            identity: deps.identity.clone(),
            views: views.clone(),
            timeout: settings.connect_timeout,
            health: Arc::clone(&health),
            records_failures: true,
            direct_tls: Arc::new(DirectTlsConfigs::new(deps.identity, credentials)),
        },
        connections: upstream::open_connections::OpenConnections::default(),
        tasks: deps.tasks.clone(),
        memory: deps.memory,
        keepalive: KeepAliveConfig {
            idle_timeout: settings.silence,
            ping_timeout: settings.silence.mul_f64(1.5),
            close_timeout: settings.silence_max,
        },
        idle: settings.pool_idle,
        age: settings.pool_age,
        connections_max: settings.pool_connections_max,
        draining_max: settings.pool_draining_max,
        requests_per_connection: settings.pool_streams,
    };
    OutboundState {
        routes: RouteManager::new(views.clone(), builder),
        telemetry: deps.telemetry,
        applied_view: ArcSwap::default(),
        mirror_permits: Arc::new(tokio::sync::Semaphore::new(dispatch::mirror::IN_FLIGHT_MAX)),
        labels_changed: tokio::sync::Notify::new(),
        refusal_warned_at: parking_lot::Mutex::default(),
        pool: Arc::new(pool),
        tenant_limiter: TenantLimiter::new(Arc::clone(&deps.spending)),
        usage: deps.spending,
        metrics: OutboundMetrics::new(deps.metrics),
        views,
        demand: deps.demand,
        health,
        settings: Arc::new(ArcSwap::from_pointee(settings)),
        tasks: deps.tasks,
        workers: deps.workers,
        accept: deps.accept,
        drain: deps.drain,
    }
}
