//! Blocking queries. Each distinct query has one result with its own index. One task follows the view, rebuilds the
//! results whose services changed, and wakes only the requests whose result differs. It visits no other query.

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
    time::{Instant, timeout, timeout_at},
};

use super::{
    catalog::{build_response, list_services},
    error::{ApiError, ApiResult},
    query::{CatalogQuery, QueryScope},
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
    /// Whether the result is right for the table's view.
    is_current: bool,
    used_at: Instant,
}

struct QueryTable {
    /// The last view whose changes were applied.
    view: Arc<View>,
    by_scope: HashMap<QueryScope, HashMap<CatalogQuery, WatchedQuery>>,
}

impl QueryTable {
    fn retain(&mut self, mut keep: impl FnMut(&CatalogQuery, &mut WatchedQuery) -> bool) {
        self.by_scope.retain(|_, queries| {
            queries.retain(&mut keep);
            !queries.is_empty()
        });
    }
}

/// The results of recent queries.
pub(super) struct QueryWatcher {
    pub(super) directory: ConsulDirectory,
    pub(super) demand: EndpointLoader,
    services_max: usize,
    results_max: usize,
    /// Never locked on the data path.
    table: Mutex<QueryTable>,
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
        let table = QueryTable {
            view: demand.views().load(),
            by_scope: HashMap::new(),
        };
        Self {
            directory,
            demand,
            services_max,
            results_max: usize::from(blocked_max) + IDLE_RESULTS_MAX,
            table: Mutex::new(table),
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
            let names: Vec<ServiceName> = list_services(&query.scope, &view).into_iter().cloned().collect();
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
        let mut table = self.table.lock();
        let view = self.apply_changes(&mut table);
        if table.by_scope.values().map(HashMap::len).sum::<usize>() >= self.results_max {
            table.retain(|_, watched| !watched.result.is_closed());
        }
        let queries = table.by_scope.entry(query.scope.clone()).or_default();
        let watched = queries.entry(query.clone()).or_insert_with(|| WatchedQuery {
            result: watch::Sender::new(Ok((0, Bytes::new()))),
            is_current: false,
            used_at: clock::now(),
        });
        watched.used_at = clock::now();
        let missing = self.refresh(query, watched, &view);
        missing.is_empty().then(|| watched.result.subscribe())
    }

    /// Brings a result up to date, or returns the services whose endpoints are missing for that.
    fn refresh(&self, query: &CatalogQuery, watched: &mut WatchedQuery, view: &View) -> Vec<ServiceName> {
        if watched.is_current {
            return Vec::new();
        }
        let services = list_services(&query.scope, view);
        let names = services.iter().copied();
        let missing: Vec<_> = names.filter(|name| !view.holds_endpoints_of(name)).cloned().collect();
        if !missing.is_empty() {
            return missing;
        }
        self.builds.increment(1);
        let last = watched.result.borrow().as_ref().ok().map(|(_, body)| body.clone());
        let body = build_response(query, &self.directory, view, &services).map(|json| Bytes::from(json.to_string()));
        watched.is_current = body.is_ok();
        if body.is_err() || body.as_ref().ok() != last.as_ref() {
            let index = self.last_index.fetch_add(1, Ordering::Relaxed) + 1;
            watched
                .result
                .send_modify(|result| *result = body.map(|body| (index, body)));
        }
        Vec::new()
    }

    /// Follows the view. Never returns.
    pub(super) async fn run(&self) {
        let mut views = self.demand.views().clone();
        let mut sweep_at = clock::now() + IDLE_TIMEOUT / 4;
        while !matches!(timeout_at(sweep_at, views.changed()).await, Ok(Err(_))) {
            let (mut table, now) = (self.table.lock(), clock::now());
            let view = self.apply_changes(&mut table);
            if now >= sweep_at {
                sweep_at = now + IDLE_TIMEOUT / 4;
                table.retain(|query, watched| {
                    self.refresh_if_blocked(query, watched, &view);
                    now.saturating_duration_since(watched.used_at) < IDLE_TIMEOUT
                });
            }
        }
        std::future::pending::<()>().await;
    }

    /// Moves the table to the current view, and returns that.
    fn apply_changes(&self, table: &mut QueryTable) -> Arc<View> {
        let view = self.demand.views().load();
        let before = std::mem::replace(&mut table.view, Arc::clone(&view));
        if table.by_scope.is_empty() {
            return view;
        }
        let Some(changed) = view.services_with_changed_endpoints(&before) else {
            for (query, watched) in table.by_scope.values_mut().flatten() {
                watched.is_current = false;
                self.refresh_if_blocked(query, watched, &view);
            }
            return Arc::clone(&view);
        };
        let mut scopes: HashMap<QueryScope, Vec<&ServiceName>> = HashMap::new();
        for name in changed {
            for scope in QueryScope::list_containing(name) {
                scopes.entry(scope).or_default().push(name);
            }
        }
        for (scope, names) in scopes {
            for (query, watched) in table.by_scope.get_mut(&scope).into_iter().flatten() {
                // Most changes do not show in a list of many services, which is expensive to build.
                watched.is_current = watched.is_current
                    && !matches!(scope, QueryScope::Service(_))
                    && names.iter().all(|name| self.has_same_rows(query, name, &before, &view));
                self.refresh_if_blocked(query, watched, &view);
            }
        }
        Arc::clone(&view)
    }

    fn has_same_rows(&self, query: &CatalogQuery, name: &ServiceName, before: &View, view: &View) -> bool {
        let build = |view: &View| build_response(query, &self.directory, view, &[name]);
        view.holds_endpoints_of(name) && build(before) == build(view)
    }

    /// Refreshes a result on which requests wait, or asks for its missing endpoints.
    fn refresh_if_blocked(&self, query: &CatalogQuery, watched: &mut WatchedQuery, view: &View) {
        if watched.result.is_closed() {
            return;
        }
        watched.used_at = clock::now();
        let missing = self.refresh(query, watched, view);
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
    }
}
