//! Read-only plain HTTP API: health checks, Prometheus metrics, and admin reads as JSON from the same handlers as gRPC.
//! Exposes no secrets, and limits request concurrency and duration.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::{Body, HttpBody},
    extract::{DefaultBodyLimit, Path, Query, Request, State, rejection::QueryRejection},
    http::{StatusCode, Uri, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use futures_util::StreamExt;
use mesh::{admin, ops::MetricsRegistry, runtime::Readiness};
use proto::admin::v1 as pb;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::AdminHandler;
use crate::{
    error::{RegistryApiError, is_retryable_status},
    node::context::ApiResult,
};

/// Longer than a linearizable read may take during an election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

const INDEX: &str = "isthmus registry

/healthz                                  whether the process is alive
/readyz                                   whether it is ready, or what it waits for
/metrics                                  Prometheus
/view                                     what proxies of this region route by
/v1/status                                nodes, peers, subscribers, warnings
/v1/services?namespace=                   services
/v1/services/{name}.{namespace}/endpoints endpoints of one
/v1/health?service=                       what clients experience, worst first
/v1/tenants                               tenants, their limits and rates
/v1/exports                               services exported to peers
/v1/peers                                 peers with lag and age
/v1/drills                                running drills
/v1/drill-runs                            drill reports, and when each region was last proven
/v1/drill-runs/<id>                       one drill's full report
/v1/resolve?name=&from_region=&from_zone= what a name resolves to
/v1/why?source=&destination=&path=        why a request goes where it goes

Reads under /v1 are linearizable; add local=true for what this node knows, also without a quorum.
";

/// Builds the router for all HTTP endpoints of a node.
pub(crate) fn build_http_router(
    admin: AdminHandler,
    ready: Readiness,
    metrics: MetricsRegistry,
    requests_max: usize,
) -> Router {
    let slots = Arc::new(Semaphore::new(requests_max));
    let (views, serves_catalog) = (admin.context.views.clone(), admin.context.config.serves_http_catalog);
    let mut reads = Router::new()
        .route("/v1/status", get(serve_admin_read))
        .route("/v1/services", get(serve_admin_read))
        .route("/v1/services/{service}/endpoints", get(serve_endpoints))
        .route("/v1/health", get(serve_admin_read))
        .route("/v1/tenants", get(serve_admin_read))
        .route("/v1/exports", get(serve_admin_read))
        .route("/v1/peers", get(serve_admin_read))
        .route("/v1/drills", get(serve_admin_read))
        .route("/v1/drill-runs", get(serve_admin_read))
        .route("/v1/drill-runs/{id}", get(serve_admin_read))
        .route("/v1/resolve", get(serve_admin_read))
        .route("/v1/why", get(serve_admin_read))
        .with_state(admin)
        .merge(admin::view_routes(views));
    let refuse = async |_: Request, _: Next| {
        (
            StatusCode::FORBIDDEN,
            "listen.http_catalog is false; use the isthmus command\n",
        )
    };
    if !serves_catalog {
        reads = reads.route_layer(middleware::from_fn(refuse));
    }
    let health = Router::new()
        .route("/", get(|| async { INDEX }))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(serve_readyz))
        .with_state(ready.clone());
    reads
        .merge(admin::metrics_routes(metrics))
        .layer(middleware::from_fn_with_state(slots, limit_requests))
        // Exempt health checks from the limit, so that a busy node is not reported as dead.
        .merge(health)
        .merge(admin::readiness_routes(ready))
        .layer(DefaultBodyLimit::max(1024))
}

async fn limit_requests(State(slots): State<Arc<Semaphore>>, request: Request, next: Next) -> Response {
    let Ok(slot) = slots.try_acquire_owned() else {
        let text = "too many requests; retry in a second\n";
        return (StatusCode::SERVICE_UNAVAILABLE, [("retry-after", "1")], text).into_response();
    };
    let Ok(response) = tokio::time::timeout(RESPONSE_TIMEOUT, next.run(request)).await else {
        return (StatusCode::GATEWAY_TIMEOUT, "request timed out; try local=true\n").into_response();
    };
    let length = response.body().size_hint().exact();
    // Hold the permit until the body has been read, because buffered responses are what uses memory.
    let hold_permit = move |chunk| {
        let _held = &slot;
        chunk
    };
    let mut response = response.map(|body| Body::from_stream(body.into_data_stream().map(hold_permit)));
    if let Some(length) = length {
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    }
    response
}

async fn serve_readyz(State(ready): State<Readiness>) -> Response {
    let pending = ready.pending();
    if pending.is_empty() {
        return "ready\n".into_response();
    }
    let text = format!("waiting for {}\n", pending.join(", "));
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}

/// Query parameters common to all reads.
#[derive(Deserialize)]
struct ReadOptionsQuery {
    #[serde(default)]
    local: bool,
}

fn parse_read_options(uri: &Uri) -> Result<pb::ReadOptions, QueryRejection> {
    let Query(ReadOptionsQuery { local }) = Query::try_from_uri(uri)?;
    Ok(pb::ReadOptions { local })
}

fn json_response(result: ApiResult<impl Serialize>) -> Response {
    result.map_or_else(error_response, |reply| Json(reply).into_response())
}

fn error_response(error: RegistryApiError) -> Response {
    let status = Status::from(error);
    let body = json!({ "error": status.message(), "retry": is_retryable_status(&status) });
    (grpc_code_to_http(status.code()), Json(body)).into_response()
}

fn grpc_code_to_http(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Unauthenticated | Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable | Code::Cancelled => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServicesQuery {
    local: bool,
    namespace: String,
}

#[derive(Deserialize)]
struct HealthQuery {
    #[serde(default)]
    service: String,
}

#[derive(Deserialize)]
struct ResolveQuery {
    name: String,
    #[serde(default)]
    from_region: String,
    #[serde(default)]
    from_zone: String,
    #[serde(default)]
    local: bool,
}

#[derive(Deserialize)]
struct WhyQuery {
    source: String,
    destination: String,
    #[serde(default)]
    method: String,
    #[serde(default)]
    path: String,
    #[serde(default)]
    caller: String,
    #[serde(default)]
    local: bool,
}

/// Serves most reads. They share a handler, because axum compiles much code for each one.
async fn serve_admin_read(State(admin): State<AdminHandler>, uri: Uri) -> Result<Response, QueryRejection> {
    Ok(match uri.path() {
        "/v1/status" => {
            let read = Some(parse_read_options(&uri)?);
            json_response(admin.get_status(pb::StatusRequest { read }).await)
        }
        "/v1/services" => {
            let Query(ServicesQuery { local, namespace }) = Query::try_from_uri(&uri)?;
            let read = Some(pb::ReadOptions { local });
            json_response(admin.list_services(pb::ListServicesRequest { read, namespace }).await)
        }
        "/v1/health" => {
            let Query(HealthQuery { service }) = Query::try_from_uri(&uri)?;
            json_response(admin.get_service_health(pb::ServiceHealthRequest { service }).await)
        }
        "/v1/tenants" => json_response(admin.list_tenants(parse_read_options(&uri)?).await),
        "/v1/exports" => json_response(admin.list_exports(parse_read_options(&uri)?).await),
        "/v1/peers" => json_response(admin.list_peers(parse_read_options(&uri)?).await),
        "/v1/drills" => json_response(admin.list_drills(parse_read_options(&uri)?).await),
        "/v1/drill-runs" => json_response(admin.list_drill_runs(pb::ListDrillRunsRequest {}).await),
        path if path.starts_with("/v1/drill-runs/") => {
            let id = path.rsplit('/').next().unwrap_or_default().to_owned();
            json_response(admin.get_drill_run(pb::GetDrillRunRequest { id }).await)
        }
        "/v1/resolve" => {
            let Query(query) = Query::<ResolveQuery>::try_from_uri(&uri)?;
            let request = pb::ResolveRequest {
                read: Some(pb::ReadOptions { local: query.local }),
                name: query.name,
                from_region: query.from_region,
                from_zone: query.from_zone,
            };
            json_response(admin.resolve(request).await)
        }
        "/v1/why" => {
            let Query(query) = Query::<WhyQuery>::try_from_uri(&uri)?;
            let request = pb::WhyRequest {
                read: Some(pb::ReadOptions { local: query.local }),
                source: query.source,
                destination: query.destination,
                method: query.method,
                path: query.path,
                caller: query.caller,
                headers: Vec::new(),
            };
            json_response(admin.why(request).await)
        }
        _ => StatusCode::NOT_FOUND.into_response(),
    })
}

async fn serve_endpoints(
    State(admin): State<AdminHandler>,
    Path(service): Path<String>,
    uri: Uri,
) -> Result<Response, QueryRejection> {
    let read = Some(parse_read_options(&uri)?);
    let request = pb::ListEndpointsRequest { read, service };
    Ok(json_response(admin.list_endpoints(request).await))
}
