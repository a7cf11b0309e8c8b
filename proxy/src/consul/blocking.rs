//! Blocking queries. Each distinct query has one result with its own index. One task follows the view, rebuilds the
//! results whose services changed, and wakes only the requests whose result differs.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use mesh::{
    consul::ConsulDirectory,
    model::{ServiceName, View},
    ops::MetricsRegistry,
    runtime::clock,
    subscribe::EndpointLoader,
};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, timeout},
};

use super::{
    catalog::{build_response, list_inputs},
    error::{ApiError, ApiResult},
    query::CatalogQuery,
};

/// Results kept beyond those that requests can block on.
const IDLE_RESULTS_MAX: usize = 256;
/// How long a result without requests keeps its index. Longer than clients pause between two queries.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Each attempt waits for `outbound.demand.wait`.
const LOAD_ATTEMPTS: usize = 5;

/// An index and a JSON body.
pub(super) type QueryResult = ApiResult<(u64, Bytes)>;

struct WatchedQuery {
    result: watch::Sender<QueryResult>,
    /// The last view for which the result is known to be right.
    view: Option<Arc<View>>,
    used_at: Instant,
}

/// The results of recent queries.
pub(super) struct QueryWatcher {
    pub(super) directory: ConsulDirectory,
    pub(super) demand: EndpointLoader,
    services_max: usize,
    results_max: usize,
    /// Never locked on the data path.
    queries: Mutex<HashMap<CatalogQuery, WatchedQuery>>,
    /// Starts at the time in milliseconds. A catalog revision would not do: it repeats after a restore, and loopback
    /// ports change with a restart of the proxy alone.
    last_index: AtomicU64,
    blocked: Semaphore,
    builds: Counter,
}

impl QueryWatcher {
    pub(super) fn new(
        directory: ConsulDirectory,
        demand: EndpointLoader,
        services_max: usize,
        blocked_max: u16,
        metrics: &MetricsRegistry,
    ) -> Self {
        Self {
            directory,
            demand,
            services_max,
            results_max: usize::from(blocked_max) + IDLE_RESULTS_MAX,
            queries: Mutex::default(),
            last_index: AtomicU64::new(clock::wall().0.unsigned_abs()),
            blocked: Semaphore::new(usize::from(blocked_max)),
            builds: metrics.counter(
                "isthmus_consul_results_built_total",
                "results built for Consul queries",
                &[],
            ),
        }
    }

    /// Returns the result once its index is above `index`, or after `wait`. An index from the future does not block.
    pub(super) async fn fetch(&self, query: &CatalogQuery, index: u64, wait: Duration) -> QueryResult {
        let mut results = self.load_and_subscribe(query).await?;
        let current = results.borrow_and_update().clone()?;
        if current.0 > index || index > self.last_index.load(Ordering::Relaxed) {
            return Ok(current);
        }
        let _permit = self.blocked.try_acquire().map_err(|_| ApiError::TooManyQueries)?;
        // The jitter spreads clients that started together. On a timeout, the response is the unchanged result.
        let _ = timeout(wait.mul_f64(1.0 + fastrand::f64() / 16.0), results.changed()).await;
        results.borrow().clone()
    }

    async fn load_and_subscribe(&self, query: &CatalogQuery) -> ApiResult<watch::Receiver<QueryResult>> {
        let mut error = self.too_many_services();
        for _ in 0..LOAD_ATTEMPTS {
            let view = self.demand.views().load();
            let names: Vec<ServiceName> = list_inputs(query, &view)
                .into_iter()
                .map(|(name, _)| name.clone())
                .collect();
            if names.len() > self.services_max && !names.iter().all(|name| view.holds_endpoints_of(name)) {
                break;
            }
            let loads: Vec<_> = names.iter().map(|name| self.demand.ensure_loaded(name)).collect();
            if let Err(missing) = try_join_all(loads).await {
                error = ApiError::Unavailable(missing.to_string());
            } else if let Some(results) = self.subscribe(query) {
                return Ok(results);
            }
        }
        Err(error)
    }

    fn too_many_services(&self) -> ApiError {
        let limit = self.services_max;
        ApiError::Unavailable(format!(
            "more than {limit} services are in use; set outbound.everything or raise outbound.demand.services_max"
        ))
    }

    /// Returns `None` if endpoints are missing.
    fn subscribe(&self, query: &CatalogQuery) -> Option<watch::Receiver<QueryResult>> {
        let mut queries = self.queries.lock();
        if queries.len() >= self.results_max {
            queries.retain(|_, watched| !watched.result.is_closed());
        }
        let watched = queries.entry(query.clone()).or_insert_with(|| WatchedQuery {
            result: watch::Sender::new(Ok((0, Bytes::new()))),
            view: None,
            used_at: clock::now(),
        });
        watched.used_at = clock::now();
        let missing = self.refresh(query, watched, &self.demand.views().load());
        missing.is_empty().then(|| watched.result.subscribe())
    }

    /// Brings a result up to date, or returns the services whose endpoints are missing for that.
    fn refresh(&self, query: &CatalogQuery, watched: &mut WatchedQuery, view: &Arc<View>) -> Vec<ServiceName> {
        let inputs = list_inputs(query, view);
        let names = inputs.iter().map(|(name, _)| *name);
        let missing: Vec<_> = names.filter(|name| !view.holds_endpoints_of(name)).cloned().collect();
        if !missing.is_empty() {
            return missing;
        }
        let is_unchanged = watched.view.replace(Arc::clone(view)).is_some_and(|before| {
            let old = list_inputs(query, &before);
            before.has_same_mesh_objects(view)
                && old.len() == inputs.len()
                && old.iter().zip(&inputs).all(|(old, new)| Arc::ptr_eq(old.1, new.1))
        });
        let last = watched.result.borrow().as_ref().ok().map(|(_, body)| body.clone());
        if !is_unchanged || last.is_none() {
            self.builds.increment(1);
            let body = build_response(query, &self.directory, view).map(|json| Bytes::from(json.to_string()));
            if body.is_err() || body.as_ref().ok() != last.as_ref() {
                let index = self.last_index.fetch_add(1, Ordering::Relaxed) + 1;
                watched
                    .result
                    .send_modify(|result| *result = body.map(|body| (index, body)));
            }
        }
        Vec::new()
    }

    /// Follows the view. Never returns.
    pub(super) async fn run(&self) {
        let mut views = self.demand.views().clone();
        while !matches!(timeout(IDLE_TIMEOUT / 4, views.changed()).await, Ok(Err(_))) {
            self.refresh_blocked();
        }
        std::future::pending::<()>().await;
    }

    fn refresh_blocked(&self) {
        let mut queries = self.queries.lock();
        let (view, now) = (self.demand.views().load(), clock::now());
        queries.retain(|query, watched| {
            if watched.result.is_closed() {
                watched.view = None;
                return now.duration_since(watched.used_at) < IDLE_TIMEOUT;
            }
            watched.used_at = now;
            let missing = self.refresh(query, watched, &view);
            if !missing.is_empty() {
                let mut wanted = self.demand.requested_services();
                wanted.extend(missing.iter().cloned());
                // Above the limit, two queries would evict each other's services without end.
                match wanted.len() > self.services_max {
                    true => watched
                        .result
                        .send_modify(|result| *result = Err(self.too_many_services())),
                    false => self.demand.refresh_usage(missing),
                }
            }
            true
        });
    }
}
