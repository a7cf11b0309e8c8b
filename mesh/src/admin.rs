//! Read-only admin endpoints that every daemon serves on loopback: readiness, metrics, configuration and the catalog
//! view. Daemons add their own mutating routes.

mod server;
mod settings;

use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use serde_json::{Value, json};

use crate::{
    model::{CatalogResource, EndpointCoverage, RegionStatus, View},
    ops::MetricsRegistry,
    runtime::{Readiness, clock},
    subscribe::ViewReader,
};
use proto::registry::v1 as pb;
pub use server::{serve_admin, serve_https};
pub use settings::AdminListenConfig;

#[doc(hidden)]
pub use crate::compat::admin::*;

/// `GET /ready` (and Istio's `/healthz/ready`) returns 200, or 503 with the pending conditions. `GET /livez` always
/// returns 200.
pub fn readiness_routes(ready: Readiness) -> Router {
    async fn report_readiness(State(ready): State<Readiness>) -> Response {
        let pending = ready.pending();
        if pending.is_empty() {
            return (StatusCode::OK, "ready\n").into_response();
        }
        let text = format!("waiting for {}\n", pending.join(", "));
        (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
    }
    Router::new()
        .route("/ready", get(report_readiness))
        .route("/healthz/ready", get(report_readiness))
        .route("/livez", get(|| async { "ok\n" }))
        .with_state(ready)
}

/// `GET /metrics`: Prometheus' text format.
pub fn metrics_routes(metrics: MetricsRegistry) -> Router {
    let kind = [(header::CONTENT_TYPE, "text/plain; version=0.0.4")];
    Router::new().route("/metrics", get(move || async move { (kind, metrics.render()) }))
}

/// `GET /view`: everything that the daemon uses for routing, as JSON.
pub fn view_routes(views: ViewReader) -> Router {
    Router::new().route("/view", get(move || async move { Json(view_to_json(&views.load())) }))
}

/// `GET /config`: the effective configuration. The caller must redact secrets.
pub fn config_routes(settings: String) -> Router {
    Router::new().route("/config", get(move || async move { settings }))
}

/// Renders a view as JSON, with the same names as `isthmus --output json`.
#[must_use]
pub fn view_to_json(view: &View) -> Value {
    let (mut services, mut endpoints, mut gateways, mut bundles) = (vec![], vec![], vec![], vec![]);
    let mut tenants = Vec::new();
    for resource in view.resources() {
        match resource {
            CatalogResource::Service(service) => services.push(json!(pb::Service::from(service))),
            CatalogResource::Endpoint(endpoint) => endpoints.push(json!(pb::Endpoint::from(endpoint.as_ref()))),
            CatalogResource::Gateway(gateway) => gateways.push(json!(pb::Gateway::from(gateway))),
            CatalogResource::Bundle(bundle) => bundles.push(json!({
                "trust_domain": bundle.trust_domain().as_str(),
                "region": bundle.region().as_str(),
                "sequence": bundle.sequence(),
                "anchors": bundle.anchors().len(),
            })),
            CatalogResource::Tenant(tenant) => tenants.push(json!(pb::Tenant::from(tenant))),
            _ => {}
        }
    }
    let by_name = |value: &Value| ["namespace", "name", "id"].map(|key| value[key].to_string());
    services.sort_by_key(by_name);
    endpoints.sort_by_key(by_name);
    let regions: Vec<_> = view.regions().map(|status| region_to_json(status)).collect();
    let overrides = view.overrides(clock::wall()).map(|order| (**order).clone());
    let overrides: Vec<_> = overrides.map(pb::Override::from).collect();
    json!({
        "region": view.region().map(crate::model::RegionId::as_str),
        "incarnation": view.cursor().incarnation.to_string(),
        "revision": view.cursor().revision.0,
        // The services whose endpoints the view holds, or null if it holds those of all services.
        "endpoints_of": match view.coverage() {
            EndpointCoverage::All => Value::Null,
            EndpointCoverage::Of(names) => json!(**names),
        },
        "services": services,
        "endpoints": endpoints,
        "gateways": gateways,
        "bundles": bundles,
        "regions": regions,
        "overrides": overrides,
        "tenants": tenants,
        // Deprecated JSON field: tenant quotas are no longer divided into per-proxy shares.
        "shares": [],
    })
}

fn region_to_json(status: &RegionStatus) -> Value {
    let mut region = json!(status);
    // Deprecated: regions no longer report their proxies to each other.
    region["tenant_proxies"] = json!({});
    region
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;
    use crate::{
        net::listen::listen_tcp,
        runtime::{ExitPolicy, Shutdown, TaskSupervisor},
        subscribe::ViewPublisher,
    };

    async fn fetch_admin_page(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn admin_serves_readiness_metrics_config_and_view() {
        let (ready, numbers) = (Readiness::default(), MetricsRegistry::default());
        let (_publisher, views) = ViewPublisher::new(View::default());
        numbers.counter("isthmus_test_total", "a test", &[]).increment(1);
        let routes = readiness_routes(ready.clone())
            .merge(metrics_routes(numbers))
            .merge(view_routes(views))
            .merge(config_routes("region = \"eu\"\n".into()));
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = TaskSupervisor::new(Shutdown::default());
        tasks.spawn(
            "admin",
            ExitPolicy::StopProcess,
            serve_admin(listener, routes, tasks.shutdown().clone()),
        );

        let held = ready.hold("first view");
        let response = fetch_admin_page(address, "/ready").await;
        assert!(
            response.starts_with("HTTP/1.1 503") && response.contains("first view"),
            "{response}"
        );
        drop(held);
        assert!(
            fetch_admin_page(address, "/healthz/ready")
                .await
                .starts_with("HTTP/1.1 200")
        );
        assert!(
            fetch_admin_page(address, "/metrics")
                .await
                .contains("isthmus_test_total 1")
        );
        assert!(fetch_admin_page(address, "/config").await.contains("region = \"eu\""));
        let response = fetch_admin_page(address, "/view").await;
        assert!(response.contains("\"revision\":0"), "{response}");
        tasks.shutdown().trigger();
        tasks.join(std::time::Duration::from_secs(10)).await.unwrap();
    }

    /// Opens more idle and slow-header connections than the server has capacity for.
    #[tokio::test(start_paused = true)]
    async fn idle_connections_do_not_block_admin_requests() {
        // The paused clock does not advance while a blocking task runs, so no idle connection times out and makes room.
        let (unfreeze, frozen) = std::sync::mpsc::sync_channel::<()>(0);
        tokio::task::spawn_blocking(move || frozen.recv_timeout(test_support::TEST_TIMEOUT));
        let begun = clock::now();
        let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        let tasks = TaskSupervisor::new(Shutdown::default());
        let routes = readiness_routes(Readiness::default());
        tasks.spawn(
            "admin",
            ExitPolicy::StopProcess,
            serve_admin(listener, routes, tasks.shutdown().clone()),
        );
        let mut idlers = Vec::new();
        for at in 0..600 {
            let mut idler = TcpStream::connect(address).await.unwrap();
            if at % 2 == 0 {
                // The connection may already have been evicted.
                let _ = idler.write_all(b"GET /ready HTTP/1.1\r\nhost: x\r\nx-slow: ").await;
            }
            idlers.push(idler);
        }
        assert!(fetch_admin_page(address, "/ready").await.starts_with("HTTP/1.1 200"));
        assert_eq!(clock::now(), begun, "the request waited for a timeout");
        drop(unfreeze);
        tasks.shutdown().trigger();
        tasks.join(std::time::Duration::from_secs(10)).await.unwrap();
    }
}
