//! Exports how full the connection pools are, read at each scrape.

use std::{collections::BTreeMap, sync::Arc};

use super::routing::state::OutboundState;
use crate::telemetry::render_service_gauges;

/// Adds the pool gauges to the proxy's metrics.
pub(super) fn register_pool_metrics(shared: &Arc<OutboundState>) {
    let metrics = &shared.metrics.metrics;
    let help = "limit on open connections per endpoint and thread";
    let limit = metrics.gauge("isthmus_outbound_pool_connections_limit", help, &[]);
    limit.set(shared.pool.connections_max as f64);
    let help = "limit on concurrent requests per endpoint and thread";
    let limit = metrics.gauge("isthmus_outbound_pool_requests_limit", help, &[]);
    limit.set(shared.pool.requests_max() as f64);
    let help = "limit on retired connections with requests per endpoint and thread";
    let limit = metrics.gauge("isthmus_outbound_pool_draining_connections_limit", help, &[]);
    limit.set(shared.pool.draining_max as f64);
    // The state holds the metrics registry.
    let shared = Arc::downgrade(shared);
    metrics.add_renderer(move |text| {
        if let Some(shared) = shared.upgrade() {
            render_pool_usage(&shared, text);
        }
    });
}

/// The limits apply to each pool, so a service's gauges show its fullest one.
fn render_pool_usage(shared: &OutboundState, text: &mut String) {
    let pools = shared.routes.pools();
    let mut fullest: BTreeMap<_, [usize; 3]> = BTreeMap::new();
    for pool in &pools {
        let [connections, requests, draining] = fullest.entry(&pool.service).or_default();
        *connections = pool.open_count().max(*connections);
        *requests = (pool.connections_and_requests().1 as usize).max(*requests);
        *draining = pool.draining_count().max(*draining);
    }
    let gauges = [
        (
            "isthmus_outbound_pool_connections",
            "open connections in the service's fullest pool",
        ),
        (
            "isthmus_outbound_pool_requests",
            "concurrent requests in the service's fullest pool",
        ),
        (
            "isthmus_outbound_pool_draining_connections",
            "retired connections with requests in the service's fullest pool",
        ),
    ];
    render_service_gauges(gauges, &fullest, text);
}
