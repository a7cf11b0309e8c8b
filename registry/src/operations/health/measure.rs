//! Collects the recent requests and endpoint conditions from all nodes of the region.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mesh::{
    health::RegionEvidence,
    model::EndpointId,
    route::report::decode_health_report,
    runtime::clock,
    traffic::{RequestStats, decode_report},
};
use proto::{admin::v1 as pb, registry::v1::Traffic};

use crate::{
    measurements::{health_cache::HealthMeasurements, load::keep_current_reports, traffic::HEALTH_WINDOW},
    node::{
        cluster_rpc::{NodeClients, node_loads},
        context::NodeContext,
    },
    store::catalog::CatalogState,
};

/// Measurements are reused for this long.
const CACHE_VALIDITY: Duration = Duration::from_secs(1);

/// Returns the region's measurements, from the cache if they are fresh.
pub(super) async fn measure_region(context: &NodeContext, nodes: &mut NodeClients) -> Arc<HealthMeasurements> {
    let mut cache = context.health_cache.lock().await;
    if let Some((_, measurements)) = cache.as_ref().filter(|(at, _)| at.elapsed() < CACHE_VALIDITY) {
        return Arc::clone(measurements);
    }
    nodes.retry_unresponsive_nodes();
    let statuses = context.replica.nodes().into_iter();
    let down = statuses.filter(|status| status.reachable == Some(false));
    nodes.unresponsive.extend(down.map(|status| status.node.api_address));
    let request = pb::TrafficRequest {
        recent_only: true,
        // An older node responds with its finished requests of the same period.
        within_ms: HEALTH_WINDOW.as_secs() * 1_000,
        callees: true,
        ..pb::TrafficRequest::default()
    };
    let replies = Box::pin(nodes.query_traffic(context, &request)).await;
    let mut measurements = HealthMeasurements {
        measured_at: context.now(),
        unanswered: nodes.unresponsive.iter().cloned().collect(),
        ..HealthMeasurements::default()
    };
    add_node_report(&mut measurements, summarize_node(context));
    for reply in replies {
        let legacy = pb::RecentTraffic {
            local: reply.traffic,
            ..pb::RecentTraffic::default()
        };
        add_node_report(&mut measurements, reply.recent.unwrap_or(legacy));
    }
    let previous = cache.as_ref().map(|(_, previous)| &**previous);
    locate_reported_endpoints(&mut measurements, previous, &context.replica.state());
    let measurements = Arc::new(measurements);
    *cache = Some((clock::now(), Arc::clone(&measurements)));
    measurements
}

/// This node's recent requests and endpoint conditions, without the conditions that only idle proxies repeat.
pub(crate) fn summarize_node(context: &NodeContext) -> pb::RecentTraffic {
    let (mut recent, mut reports) = (context.traffic.summarize_recent(), context.replica.ejections().list());
    if !reports.is_empty() {
        let mut outdated: BTreeSet<_> = reports.iter().flat_map(|report| report.ids.clone()).collect();
        let loads = node_loads(context, &pb::EndpointLoadRequest { clients: true });
        keep_current_reports(&context.replica.state(), &loads.clients, &mut reports);
        for entry in reports.iter().flat_map(|report| &report.ids) {
            outdated.remove(entry);
        }
        recent.conditions.retain(|entry| !outdated.contains(entry));
    }
    recent
}

pub(super) fn add_node_report(measurements: &mut HealthMeasurements, report: pb::RecentTraffic) {
    let mut add = |messages: &[Traffic], field: fn(&mut RegionEvidence) -> &mut RequestStats| {
        for (callee, counts) in messages.iter().filter_map(|message| decode_report(message).ok()) {
            let regions = measurements.requests.entry(callee.service).or_default();
            field(regions.entry(callee.region.into()).or_default()).merge(&counts);
        }
    };
    add(&report.local, |region| &mut region.local);
    add(&report.remote, |region| &mut region.remote);
    add(&report.earlier, |region| &mut region.earlier);
    // The entries come from many proxies, so one ID can have several conditions.
    for entry in report.conditions {
        for (id, condition) in decode_health_report([entry]) {
            let known = measurements.conditions.entry(id).or_default();
            // A plain ID accompanies each condition, and matters only without one.
            known.retain(Option::is_some);
            if known.is_empty() || condition.is_some() && !known.contains(&condition) {
                known.push(condition);
            }
        }
    }
}

/// Finds the service of each endpoint with a condition, which reports do not name. Searches the catalog only for those
/// that `previous` lacks.
pub(super) fn locate_reported_endpoints(
    measurements: &mut HealthMeasurements,
    previous: Option<&HealthMeasurements>,
    state: &CatalogState,
) {
    let HealthMeasurements {
        conditions, reported, ..
    } = measurements;
    let gateways: BTreeSet<_> = state.gateways().map(|gateway| gateway.id.as_str()).collect();
    let ids = conditions.keys().filter(|id| !gateways.contains(id.as_str()));
    let mut unknown: BTreeSet<_> = ids.filter_map(|id| EndpointId::parse(id).ok()).collect();
    for (service, ids) in previous.iter().flat_map(|it| &it.reported) {
        for id in ids.iter().filter(|id| conditions.contains_key(id.as_str())) {
            unknown.remove(id);
            reported.entry(service.clone()).or_default().push(id.clone());
        }
    }
    if unknown.is_empty() {
        return;
    }
    for service in state.service_names() {
        let endpoints = state.endpoint_map(service);
        let found: Vec<_> = match unknown.len() < endpoints.len() {
            true => unknown.iter().filter(|id| endpoints.contains_key(*id)).collect(),
            false => endpoints.keys().filter(|id| unknown.contains(*id)).collect(),
        };
        for id in found {
            reported.entry(service.clone()).or_default().push(id.clone());
        }
    }
}
