//! Collects what this region knows right now: the load of its workloads, and what its clients cannot use.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join_all, join4};
use mesh::{
    edge::{CompiledGateway, GatewaySelector},
    health::ProblemCause,
    model::{ClusterId, EndpointId, EndpointState, GatewayId, Locality, ServiceName, View, WorkloadId},
    net::probe::ProbeError,
    route::{
        ClientAttributes, RouteSource,
        what_if::{ClientDemand, ForecastInputs, IngressRoutes, ObservedFaults, Scenario},
    },
    traffic::count_total,
};
use proto::admin::v1 as pb;
use tokio::time::timeout;

use crate::{
    measurements::load::keep_current_reports,
    node::{
        cluster_rpc::{NodeClients, node_loads, region_loads},
        context::NodeContext,
        gateway_probe::probe_gateway,
    },
    operations::health::assess_services,
    store::catalog::{CatalogState, WorkloadLease},
};

/// Slightly longer than the timeout for connecting to another node.
const COLLECT_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Maximum gateways to probe. The others are judged by what proxies report.
const PROBES_MAX: usize = 256;
/// A region that fails this share of a service's requests cannot take over. Proxies would move away from it.
const FAILING_PERCENT_MIN: u64 = 10;

/// Returns the inputs of this region's forecast, and what is missing from them.
pub(super) async fn collect_inputs(context: &NodeContext, scenario: Scenario) -> (ForecastInputs, Vec<String>) {
    let (state, own) = (context.replica.state(), &context.config.region);
    let service = ServiceName::parse(&scenario.scope.service).ok();
    let (mut nodes, request) = (NodeClients::default(), pb::EndpointLoadRequest { clients: true });
    let (loads, health, mut ejections, unreachable) = join4(
        timeout(COLLECT_TIMEOUT, Box::pin(region_loads(context, &mut nodes, request))),
        timeout(COLLECT_TIMEOUT, Box::pin(assess_services(context, service.as_ref()))),
        context.replica.region_ejections(),
        find_unreachable_gateways(context, &state),
    )
    .await;

    let mut missing = Vec::new();
    if loads.is_err() || health.is_err() || !nodes.unresponsive.is_empty() {
        missing.push(format!(
            "a registry node of {own} did not respond, so the requests of its proxies are missing"
        ));
    }
    let loads = loads.unwrap_or_else(|_| node_loads(context, &request));
    if loads.is_truncated {
        missing.push(format!(
            "{own} has too many pairs of clients and services to measure all of them"
        ));
    }
    let mut faults = ObservedFaults::default();
    keep_current_reports(&state, &loads.clients, &mut ejections);
    for report in ejections {
        faults.add_report(report.ids);
    }
    for id in &unreachable {
        faults.add_unreachable_gateway(id);
    }
    for service in health.iter().flat_map(|list| &list.services) {
        add_failing_regions(&mut faults, &state, service);
    }
    let any_lease = state.workloads().next().map(|(_, record)| &*record.lease);
    let inputs = ForecastInputs {
        view: (*context.views.load()).clone(),
        scenario,
        faults,
        clients: group_clients(context, &state, loads.clients),
        loads: index_endpoint_loads(&state, loads.endpoints),
        idle_client: build_route_source(context, any_lease, ClientAttributes::default()),
        now: context.now(),
    };
    (inputs, missing)
}

/// Returns the unhealthy gateways, and those of other regions that respond to no probe of this node. Probes are needed
/// because proxies know nothing about a gateway that they do not use, and a disconnected peer reports no changes.
async fn find_unreachable_gateways(context: &NodeContext, state: &CatalogState) -> Vec<GatewayId> {
    let (mut unreachable, mut probes) = (Vec::new(), Vec::new());
    for gateway in state.gateways() {
        let is_in_use = matches!(gateway.state, EndpointState::Ready | EndpointState::Serving);
        if !is_in_use {
            unreachable.push(gateway.id.clone());
        } else if Some(&gateway.region) != state.region() && probes.len() < PROBES_MAX {
            probes.push(async move {
                let results = probe_gateway(context, gateway, COLLECT_TIMEOUT).await;
                // A probe takes three round trips, so one to a very distant region cannot finish.
                let round_trip = context
                    .views
                    .load()
                    .region_status(&gateway.region)
                    .and_then(|it| it.round_trip);
                let is_distant = round_trip.is_some_and(|it| it * 4 > COLLECT_TIMEOUT);
                let has_failed = |result: &Result<(), ProbeError>| match result {
                    Err(ProbeError::TimedOut { .. }) => !is_distant,
                    result => result.is_err(),
                };
                results.iter().all(has_failed).then(|| gateway.id.clone())
            });
        }
    }
    unreachable.extend(join_all(probes).await.into_iter().flatten());
    unreachable
}

fn add_failing_regions(faults: &mut ObservedFaults, state: &CatalogState, service: &pb::ServiceHealth) {
    let is_failing = |region: &&pb::RegionHealth| {
        let mut problems = service.problems.iter().filter(|it| it.region == region.region);
        let outcomes = region.outcomes.unwrap_or_default();
        let failed = outcomes.errors + outcomes.unavailable + outcomes.abandoned + outcomes.waiting;
        let causes = [ProblemCause::Errors, ProblemCause::Hanging].map(ProblemCause::as_str);
        problems.any(|it| causes.contains(&it.cause.as_str()))
            && failed * 100 >= count_total(&outcomes).max(1) * FAILING_PERCENT_MIN
    };
    let Ok(name) = ServiceName::parse(&service.service) else {
        return;
    };
    for region in service.regions.iter().filter(is_failing) {
        let endpoints = state.endpoints(&name);
        for endpoint in endpoints.filter(|it| it.locality.region.as_str() == region.region) {
            faults.add_failing_endpoint(&endpoint.id);
        }
    }
}

fn find_lease<'a>(state: &'a CatalogState, workload: &str) -> Option<&'a WorkloadLease> {
    Some(&state.workload(&WorkloadId::parse(workload).ok()?)?.lease)
}

/// Without a lease, a client in this node's zone and in a cluster without endpoints.
fn build_route_source(context: &NodeContext, lease: Option<&WorkloadLease>, client: ClientAttributes) -> RouteSource {
    let placeholder = || ClusterId::parse("no-cluster").expect("a valid label");
    RouteSource {
        locality: Locality {
            region: context.config.region.clone(),
            zone: lease.map_or(&context.config.node.zone, |lease| &lease.zone).clone(),
        },
        cluster: lease.map_or_else(placeholder, |lease| lease.cluster.clone()),
        client,
    }
}

fn read_client_attributes(lease: &WorkloadLease) -> ClientAttributes {
    ClientAttributes {
        namespace: Some(lease.namespace.clone()),
        labels: lease.labels.clone(),
    }
}

/// Compiles the routing table of each running ingress.
pub(super) fn compile_ingresses(state: &CatalogState, view: &View) -> Vec<IngressRoutes> {
    let compile = |lease: &WorkloadLease| {
        let selector = GatewaySelector::from_registration(&lease.namespace, &lease.labels)?;
        let gateway = CompiledGateway::new(selector).with_view(view);
        Some(IngressRoutes {
            client: read_client_attributes(lease),
            rules: gateway.rules().map(|rule| rule.entry.clone()).collect(),
        })
    };
    state.workloads().filter_map(|(_, it)| compile(&it.lease)).collect()
}

fn group_clients(
    context: &NodeContext,
    state: &CatalogState,
    loads: Vec<pb::ClientLoad>,
) -> BTreeMap<ServiceName, Vec<ClientDemand>> {
    let mut clients: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for load in loads {
        if let (Some(lease), Ok(service)) = (find_lease(state, &load.workload), ServiceName::parse(&load.service)) {
            clients.entry(service).or_default().push(ClientDemand {
                source: build_route_source(context, Some(lease), read_client_attributes(lease)),
                caller: format!("{}/{}", lease.namespace, lease.service_account),
                current_rps: load.requests_per_second,
            });
        }
    }
    clients
}

fn index_endpoint_loads(state: &CatalogState, loads: Vec<pb::EndpointLoad>) -> BTreeMap<EndpointId, pb::EndpointLoad> {
    let with_id = |load: pb::EndpointLoad| {
        let name = ServiceName::parse(&load.service).ok()?;
        let mut services = find_lease(state, &load.workload)?.services.iter();
        Some((services.find(|it| it.name == name)?.endpoint.clone(), load))
    };
    loads.into_iter().filter_map(with_id).collect()
}
