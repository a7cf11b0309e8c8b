//! The proxy's admin endpoints, in addition to those common to all daemons. They use plain HTTP without authentication,
//! so they are meant for loopback.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{Query, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use mesh::{
    admin,
    net::listen::listen_tcp,
    ops::MetricsRegistry,
    route::SampleRequest,
    runtime::{ExitPolicy, Readiness, ReadinessGuard, Shutdown, TaskSupervisor, handover::carry_state},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::{
    error::Error,
    outbound::{OutboundProxy, RouteLookupError},
    reload::LiveConfig,
    telemetry::ProxyTelemetry,
};

/// Maximum services that one `/why` request subscribes to: the target and the backends of its rules.
const FETCHES_MAX: usize = 8;

/// `GET /why?to=<name or Host>&method=&path=&header=<name:value>`: the candidate endpoints for a destination, their
/// state and the matching rule. Subscribes to services that are not loaded yet, as a request would.
///
/// `GET /outbound`: routes, endpoints, pools and gateways as this proxy sees them.
pub(crate) fn build_outbound_routes(outbound: OutboundProxy) -> Router {
    async fn handle_explain_route(
        State(outbound): State<OutboundProxy>,
        Query(query): Query<Vec<(String, String)>>,
    ) -> Response {
        let all = |wanted: &'static str| {
            let matching = query.iter().filter(move |(key, _)| key == wanted);
            matching.map(|(_, value)| value.as_str())
        };
        let one = |wanted| all(wanted).next().unwrap_or_default();
        let to = one("to");
        let request = match SampleRequest::new(to, one("method"), one("path"), all("header")) {
            _ if to.is_empty() => {
                let text = "to: is missing; use for example /why?to=pay.shop\n";
                return (StatusCode::BAD_REQUEST, text).into_response();
            }
            Ok(request) => request,
            Err(fault) => return (StatusCode::BAD_REQUEST, format!("{fault}\n")).into_response(),
        };
        let mut explained = outbound.explain_request(to, &request);
        for _ in 0..FETCHES_MAX {
            let Err(RouteLookupError::Endpoints(service)) = &explained else {
                break;
            };
            if let Err(error) = outbound.fetch(service).await {
                return (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response();
            }
            explained = outbound.explain_request(to, &request);
        }
        match explained {
            Ok(explanation) => Json(json!(explanation)).into_response(),
            Err(error) => (StatusCode::NOT_FOUND, format!("{error}\n")).into_response(),
        }
    }

    async fn handle_outbound_status(State(outbound): State<OutboundProxy>) -> Json<Value> {
        let mut status = outbound.status();
        for route in status["routes"].as_array_mut().into_iter().flatten() {
            route["authority"] = json!(format_legacy_authority(route));
        }
        Json(status)
    }
    Router::new()
        .route("/why", get(handle_explain_route))
        .route("/outbound", get(handle_outbound_status))
        .with_state(outbound)
}

/// The deprecated `authority` field of a route: a name that resolves to its `target`.
fn format_legacy_authority(route: &Value) -> String {
    let (service, port) = (route["service"].as_str().unwrap_or_default(), &route["port"]);
    match route["region"].as_str() {
        Some(region) => format!("{service}.svc.{region}.region.isthmus:{port}"),
        None => format!("{service}:{port}"),
    }
}

/// `GET /`: lists the admin endpoints.
pub(crate) const INDEX_PAGE: &str = "\
/ready               what the proxy waits for
/why?to=pay.shop     where a request would go, and why
/outbound            endpoints, connections and gateways as this proxy sees them
/config              the settings in force
/view                everything that it routes by
/metrics             for Prometheus

POST /reload                 read the settings file again
POST /access-log?mode=all    log each request (off, errors, all)
POST /drain                  take the workload out of service before a stop
DELETE /drain                put it back
";

/// `GET /config`: the current configuration.
pub(crate) fn build_config_route(settings: Arc<LiveConfig>) -> Router {
    Router::new().route("/config", get(async move || settings.current().describe()))
}

/// How long `POST /reload` waits for the registry to accept the change.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Callback that rereads the configuration. Set by the code that knows the file's path.
pub(crate) type ReloadHandler = Arc<OnceLock<Arc<dyn Fn() -> Result<String, String> + Send + Sync>>>;

/// `POST /reload`: rereads the configuration and reports what changed, or why the registry rejected it.
pub(crate) fn build_reload_route(handler: ReloadHandler, settings: Arc<LiveConfig>) -> Router {
    let handle_reload = async move || {
        let summary = match handler.get().map(|handler| handler()) {
            Some(Ok(summary)) => summary,
            Some(Err(errors)) => return (StatusCode::CONFLICT, errors + "\n"),
            None => {
                let text = "this proxy has no configuration file; `isthmus run` configured it\n";
                return (StatusCode::NOT_FOUND, text.to_owned());
            }
        };
        match tokio::time::timeout(REGISTRY_TIMEOUT, settings.wait_for_rejection()).await {
            Ok(None) => (StatusCode::OK, summary + "\n"),
            Ok(Some(refusal)) => {
                let text = format!(
                    "the registry refused the workload's services; the old configuration stays in effect: {refusal}\n"
                );
                (StatusCode::CONFLICT, text)
            }
            Err(_) => {
                let note = "\nthe registry is not responding; the change is sent on reconnect\n";
                (StatusCode::OK, summary + note)
            }
        }
    };
    Router::new().route("/reload", post(handle_reload))
}

/// `POST /access-log?mode=off|errors|sampled|all`: overrides which requests are logged, until a restart or
/// `mode=default`.
pub(crate) fn build_access_log_route(telemetry: Arc<ProxyTelemetry>) -> Router {
    let handle_access_log = async move |Query(query): Query<BTreeMap<String, String>>| {
        let mode = query.get("mode").map_or("", String::as_str);
        match (mode != "default").then(|| mode.parse()).transpose() {
            Ok(logged) => {
                telemetry.override_access_log(logged);
                (StatusCode::OK, format!("access log: {mode}\n"))
            }
            Err(error) => (StatusCode::BAD_REQUEST, format!("mode: {error}, default\n")),
        }
    };
    Router::new().route("/access-log", post(handle_access_log))
}

/// Signals to the registry, the readiness endpoint and clients that this workload is draining. Traffic keeps flowing.
#[derive(Clone)]
pub(crate) struct DrainSignal {
    ready: Readiness,
    /// Held during `announce`, so that changes arrive in order.
    unready: Arc<Mutex<Option<ReadinessGuard>>>,
    announce: Arc<dyn Fn(bool) + Send + Sync>,
}

impl DrainSignal {
    pub(crate) fn new(ready: Readiness, announce: impl Fn(bool) + Send + Sync + 'static) -> Self {
        let signal = Self {
            ready,
            unready: Arc::default(),
            announce: Arc::new(announce),
        };
        let (unready, carried) = (Arc::clone(&signal.unready), signal.clone());
        carry_state("draining", move || unready.lock().is_some(), move |on| carried.set(on));
        signal
    }

    pub(crate) fn set(&self, is_draining: bool) {
        let mut unready = self.unready.lock();
        *unready = is_draining.then(|| self.ready.hold("draining"));
        (self.announce)(is_draining);
    }

    /// `POST /drain` is for a preStop hook: requests are still served until `stop`. `DELETE /drain` undoes it.
    pub(crate) fn routes(&self, stop: Shutdown) -> Router {
        let (started, ended) = (self.clone(), self.clone());
        let handle_start = async move || {
            started.set(true);
            (StatusCode::ACCEPTED, "draining\n")
        };
        let handle_end = async move || {
            if stop.is_triggered() {
                return (StatusCode::CONFLICT, "the daemon is stopping; start it again\n");
            }
            ended.set(false);
            (StatusCode::OK, "not draining\n")
        };
        Router::new().route("/drain", post(handle_start).delete(handle_end))
    }
}

/// The admin listeners. They are bound at startup and served as soon as their data is available.
pub(crate) struct ProxyAdminListeners {
    pub(crate) ready: SocketAddr,
    pub(crate) metrics: SocketAddr,
    pub(crate) pages: SocketAddr,
    early: Vec<TcpListener>,
    late: TcpListener,
}

impl ProxyAdminListeners {
    pub(crate) fn bind(settings: &admin::AdminListenConfig) -> Result<Self, Error> {
        let bind = |address| {
            let listener = listen_tcp(address).map_err(Error::for_listener("admin"))?;
            let address = listener.local_addr().unwrap_or(address);
            Ok::<_, Error>((listener, address))
        };
        let (late, pages) = bind(settings.pages)?;
        let mut early = Vec::new();
        let mut bind_early = |wanted: SocketAddr| {
            if wanted == settings.pages && wanted.port() != 0 {
                return Ok(pages);
            }
            let (listener, address) = bind(wanted)?;
            early.push(listener);
            Ok::<_, Error>(address)
        };
        let ready = bind_early(settings.ready)?;
        let metrics = if settings.metrics == settings.ready && settings.metrics.port() != 0 {
            ready
        } else {
            bind_early(settings.metrics)?
        };
        Ok(Self {
            ready,
            metrics,
            pages,
            early,
            late,
        })
    }

    /// Serves readiness, metrics and forwarded Kubernetes probes, which must work before the proxy has an identity.
    pub(crate) fn serve_startup_routes(
        &mut self,
        ready: &Readiness,
        metrics: &MetricsRegistry,
        application: &Router,
        tasks: &TaskSupervisor,
    ) {
        for listener in self.early.drain(..) {
            let mut routes = admin::readiness_routes(ready.clone()).merge(admin::metrics_routes(metrics.clone()));
            // Do not expose probes on the metrics port, which more clients can reach.
            if listener.local_addr().is_ok_and(|address| address == self.ready) {
                routes = routes.merge(application.clone());
            }
            let serve = admin::serve_admin(listener, routes, tasks.shutdown().clone());
            tasks.spawn("admin", ExitPolicy::StopProcess, serve);
        }
    }

    pub(crate) fn serve(self, routes: Router, tasks: &TaskSupervisor) {
        let serve = admin::serve_admin(self.late, routes, tasks.shutdown().clone());
        tasks.spawn("admin-pages", ExitPolicy::StopProcess, serve);
    }
}
