//! State of the forwarding path: what all worker threads share, and what each one caches for itself.

use std::{collections::HashMap, hash::Hash, sync::Arc};

use arc_swap::ArcSwap;
use foldhash::fast::RandomState;
use mesh::{
    model::{Protocol, View},
    ops::MetricsRegistry,
    route::{RouteTarget, TargetError, eject::MonotonicTime, matcher},
    runtime::{DrainTracker, Shutdown, TaskSupervisor, WorkerPool},
    subscribe::{EndpointLoader, UsageReporter, ViewReader, demand::EndpointsNotLoaded},
};
use metrics::Counter;
use parking_lot::Mutex;

use super::{builder::RouteLookupError, route::SharedRouteHandle, route_table::RouteManager};
use crate::{
    outbound::{
        local_reply::OutboundError,
        policy::{quota::TenantLimiter, retry_metrics::RetryCounters},
        settings::OutboundConfig,
        upstream::{health::HealthTracker, pool_context::ConnectionPoolContext, request::UpstreamClient},
    },
    telemetry::ProxyTelemetry,
};

/// Maximum entries in a per-thread route cache. A full cache is cleared.
const CACHED_ROUTES_MAX: usize = 1_024;

/// One worker thread's cache of routes. The lock is never contended, because only that thread takes it.
type WorkerRouteCache<K> = Mutex<HashMap<K, Arc<SharedRouteHandle>, RandomState>>;

fn cache_route<K: Eq + Hash>(
    cache: &WorkerRouteCache<K>,
    key: K,
    slot: Arc<SharedRouteHandle>,
) -> Arc<SharedRouteHandle> {
    let mut cache = cache.lock();
    if cache.len() >= CACHED_ROUTES_MAX {
        cache.clear();
    }
    cache.insert(key, Arc::clone(&slot));
    slot
}

/// Outbound metrics that are not specific to a service.
pub(crate) struct OutboundMetrics {
    pub(crate) metrics: MetricsRegistry,
    pub(crate) retries: RetryCounters,
    pub(crate) outside: Counter,
    pub(crate) hedges: Counter,
    pub(crate) mirrors_sent: Counter,
    pub(crate) mirrors_skipped: Counter,
}

impl OutboundMetrics {
    pub(crate) fn new(metrics: MetricsRegistry) -> Self {
        let outside = "requests and tunnels to hosts outside the mesh";
        let hedges = "hedged reads: sent to a second endpoint because the first was slow";
        let help = "requests mirrored by route rules";
        let mirrored = |outcome| metrics.counter("isthmus_outbound_mirrored_total", help, &[("outcome", outcome)]);
        Self {
            mirrors_sent: mirrored("sent"),
            mirrors_skipped: mirrored("left-out"),
            retries: RetryCounters::new(&metrics),
            outside: metrics.counter("isthmus_outbound_outside_total", outside, &[]),
            hedges: metrics.counter("isthmus_outbound_hedges_total", hedges, &[]),
            metrics,
        }
    }
}

/// State shared by all outbound connections.
pub(crate) struct OutboundState {
    pub(crate) settings: Arc<ArcSwap<OutboundConfig>>,
    pub(crate) views: ViewReader,
    pub(crate) applied_view: ArcSwap<View>,
    pub(crate) demand: EndpointLoader,
    pub(crate) routes: RouteManager,
    pub(crate) health: Arc<HealthTracker>,
    pub(crate) pool: Arc<ConnectionPoolContext>,
    pub(crate) tenant_limiter: TenantLimiter,
    pub(crate) usage: Arc<UsageReporter>,
    pub(crate) metrics: OutboundMetrics,
    pub(crate) telemetry: Arc<ProxyTelemetry>,
    pub(crate) mirror_permits: Arc<tokio::sync::Semaphore>,
    /// Tells the background task that the workload's labels have changed.
    pub(crate) labels_changed: tokio::sync::Notify,
    /// When a refused connection was last logged as a warning.
    pub(crate) refusal_warned_at: Mutex<Option<MonotonicTime>>,
    pub(crate) tasks: TaskSupervisor,
    pub(crate) workers: WorkerPool,
    pub(crate) accept: Shutdown,
    pub(crate) drain: DrainTracker,
}

impl OutboundState {
    /// Counts a local reply and returns its headers and body. They are rare, so the counter is not cached.
    pub(crate) fn build_local_reply(&self, refusal: &OutboundError, is_grpc: bool) -> (http::response::Parts, String) {
        let label = [("reason", refusal.reason().code())];
        let name = "isthmus_outbound_refused_total";
        let help = "requests that the proxy refused or could not forward";
        self.metrics.metrics.counter(name, help, &label).increment(1);
        refusal.to_response(is_grpc, &self.routes.builder.locality)
    }

    /// Charges this workload's tenant for one request or connection.
    pub(crate) fn charge_tenant(&self) -> Result<(), OutboundError> {
        self.tenant_limiter.charge(self.health.started)
    }

    /// Whether `host` may name a host outside the mesh.
    pub(crate) fn may_be_external(&self, host: &str, view: &View) -> bool {
        matcher::may_be_external(host, view, &self.routes.builder.namespace)
    }
}

/// A request extension with which an ingress says what to speak to a port that is not declared as HTTP.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpaquePortProtocol(pub(crate) Protocol);

/// Per-thread state of the outbound proxy.
pub(crate) struct OutboundWorker {
    pub(crate) shared: Arc<OutboundState>,
    pub(crate) upstream: UpstreamClient,
    /// Routes by authority.
    names: WorkerRouteCache<Box<str>>,
    /// Routes by rule backend.
    targets: WorkerRouteCache<RouteTarget>,
}

impl OutboundWorker {
    pub(crate) fn new(shared: Arc<OutboundState>, at: usize) -> Arc<Self> {
        Arc::new(Self {
            upstream: UpstreamClient {
                pool: Arc::clone(&shared.pool),
                settings: Arc::clone(&shared.settings),
                at,
            },
            shared,
            names: Mutex::default(),
            targets: Mutex::default(),
        })
    }

    /// Returns the route for an authority.
    pub(crate) async fn find_route(&self, authority: &str) -> Result<Arc<SharedRouteHandle>, OutboundError> {
        if let Some(slot) = self.names.lock().get(authority).filter(|slot| !slot.is_stale()) {
            return Ok(Arc::clone(slot));
        }
        // Box the cold path to keep the request future small.
        let slot = Box::pin(self.look_up_route(self.shared.routes.resolve_target(authority))).await?;
        Ok(cache_route(&self.names, authority.into(), slot))
    }

    /// Returns the route for a rule's backend.
    pub(crate) async fn find_backend_route(
        &self,
        target: &RouteTarget,
    ) -> Result<Arc<SharedRouteHandle>, OutboundError> {
        if let Some(slot) = self.targets.lock().get(target).filter(|slot| !slot.is_stale()) {
            return Ok(Arc::clone(slot));
        }
        let slot = Box::pin(self.look_up_route(Ok(target.clone()))).await?;
        Ok(cache_route(&self.targets, target.clone(), slot))
    }

    /// Returns the route for a request to a rule's backend.
    pub(crate) async fn find_request_route(
        &self,
        target: &RouteTarget,
        request: &http::request::Parts,
    ) -> Result<Arc<SharedRouteHandle>, OutboundError> {
        if !target.protocol.is_http()
            && let Some(&OpaquePortProtocol(protocol)) = request.extensions.get::<OpaquePortProtocol>()
        {
            return Box::pin(self.find_route_as_http(target, protocol)).await;
        }
        self.find_backend_route(target).await
    }

    /// Returns the route on which an ingress sends requests to a port that is not declared as HTTP, as is usual in
    /// Kubernetes. This works only without a proxy, which would take the port's bytes for opaque.
    async fn find_route_as_http(
        &self,
        target: &RouteTarget,
        protocol: Protocol,
    ) -> Result<Arc<SharedRouteHandle>, OutboundError> {
        let mut target = target.clone();
        target.protocol = protocol;
        let slot = self.find_backend_route(&target).await?;
        let route = slot.load();
        if route
            .balancer
            .all_endpoints()
            .all(|it| it.upstream.endpoint.is_direct())
        {
            return Ok(slot);
        }
        Err(OutboundError::NoBackend {
            status: http::StatusCode::BAD_GATEWAY,
            detail: format!("{} is opaque TCP; declare the port as HTTP", route.label),
        })
    }

    /// Looks up a route. On the first use of a service, waits a limited time for its endpoints, and then tries its cluster IP.
    async fn look_up_route(
        &self,
        target: Result<RouteTarget, TargetError>,
    ) -> Result<Arc<SharedRouteHandle>, OutboundError> {
        let unknown = |error: TargetError| OutboundError::UnknownService(error.to_string());
        let target = target.map_err(unknown)?;
        let loaded = self.shared.demand.ensure_loaded(&target.service).await;
        self.shared
            .routes
            .get_or_build(target)
            .map_err(|missing| match missing {
                RouteLookupError::Target(error) => unknown(error),
                RouteLookupError::Endpoints(service) => OutboundError::EndpointsUnknown(EndpointsNotLoaded {
                    service,
                    silent_for: loaded.err().and_then(|error| error.silent_for),
                }),
            })
    }
}
