//! The outbound background task. Rebuilds routes on view, label and health changes, probes ejected endpoints and gateways,
//! closes idle connections, keeps failover connections warm, reports which services are in use, and closes connections
//! that a drill drains or whose endpoint is no longer active.

pub(super) mod standby;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use mesh::{
    model::{EndpointState, Gateway, View},
    net::resolver::prefetch_peer,
    route::{
        HealthState, RouteTarget,
        report::{EndpointCondition, HealthReport, encode_health_report},
    },
    runtime::ExitPolicy,
};
use tokio::time::{Interval, MissedTickBehavior};
use tracing::{debug, info};

use self::standby::StandbyConnections;
use super::{
    accept::downstream::OutboundListenerWorker,
    egress::connect::EgressState,
    routing::{
        drill_drain::DrillDrainer, route::OutboundRoute, route_table::SteeringActivity, state::OutboundState,
        tunnel::probe_tunnel,
    },
    upstream::{
        dial::{TrackedGateway, UpstreamDialError},
        endpoint::RouteEndpoint,
    },
};

/// How often outcomes are evaluated, and routes are rebuilt during a ramp or an ejection. Fine enough for a ramp of a few seconds.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// How often idle connections and tasks are released.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a health change, to batch it with related changes.
const HEALTH_DEBOUNCE: Duration = Duration::from_millis(20);

/// Runs until shutdown.
pub(crate) async fn run_maintenance(egress: Arc<EgressState>, workers: Arc<[Arc<OutboundListenerWorker>]>) {
    let shared = Arc::clone(&egress.shared);
    let stop = shared.tasks.shutdown().clone();
    let mut views = shared.views.clone();
    let mut generation = shared.pool.dialer.identity.changed();
    let mut tidy = tokio::time::interval(CLEANUP_INTERVAL);
    // If a publisher is dropped, keep its last value and stop polling it.
    let (mut is_watching_views, mut is_watching_bundles) = (true, true);
    let mut counts = HashMap::new();
    let mut needs_rebuild = true;
    let mut drainer = DrillDrainer::default();
    let mut standby = StandbyConnections::default();
    let (mut steering_tick, mut activity) = (tokio::time::interval(REFRESH_INTERVAL), SteeringActivity::Idle);
    steering_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_time_dependent = shared.routes.refresh(std::mem::take(&mut needs_rebuild));
        for route in shared.routes.all_route_handles().iter().map(|slot| slot.load()) {
            if let Some(active) = &route.active {
                active.close_other_connections(&route.built_from.1, &shared.pool.connections);
            }
        }
        let is_draining = drainer.update(&shared);
        // Any rebuild can change the report: a new FailoverPolicy, for example, ends a diversion.
        let report = build_health_report(&shared, &standby);
        let entries = encode_health_report(&report).chain(shared.routes.encode_tier_figures());
        shared.usage.set_ejected(entries.take(REPORT_ENTRIES_MAX).collect());
        start_due_probes(&shared);
        tokio::select! {
            () = stop.triggered() => {
                // Close the pooled connections, since shutdown waits for their tasks.
                shared.routes.pools().iter().for_each(|endpoint_pool| endpoint_pool.abort_all());
                return;
            }
            changed = views.changed(), if is_watching_views => match changed {
                Ok(cursor) => {
                    debug!(revision = %cursor.revision, "applying a new view");
                    apply_latest_view(&egress);
                }
                Err(_) => is_watching_views = false,
            },
            changed = generation.changed(), if is_watching_bundles => match changed {
                Ok(()) => needs_rebuild = true,
                Err(_) => is_watching_bundles = false,
            },
            () = shared.labels_changed.notified() => {
                apply_objects(&egress, &shared.views.load());
                needs_rebuild = true;
            }
            () = shared.health.wake.notified() => {
                tokio::time::sleep(HEALTH_DEBOUNCE).await;
                needs_rebuild = true;
            }
            () = tokio::time::sleep(REFRESH_INTERVAL), if is_time_dependent || is_draining => {}
            () = wait_for_steering_change(&shared, &mut steering_tick, &mut activity) => {}
            _ = tidy.tick() => {
                workers.iter().for_each(|worker| worker.task_pool.shrink());
                let used = find_active_routes(&shared, &mut counts);
                maintain_pools(&shared, &mut standby, &used);
                // `openUntil` passes without a new view.
                egress.close_denied_connections(&shared.views.load());
                // Fallbacks stay loaded, because the registry may be down when they are needed.
                let targets = used.iter().flat_map(|route| route.fallbacks.iter().chain([&route.target]));
                let routed = targets.map(|target| target.service.clone());
                shared.demand.refresh_usage(routed.chain(egress.pods.take_used_services()));
            }
        }
    }
}

/// Evaluates outcomes at every tick until a route must be rebuilt. Sleeps while there is no traffic. Cancel safe.
async fn wait_for_steering_change(shared: &OutboundState, tick: &mut Interval, activity: &mut SteeringActivity) {
    loop {
        if *activity == SteeringActivity::Idle {
            shared.health.sampled.notified().await;
            *activity = SteeringActivity::Unchanged;
        }
        tick.tick().await;
        *activity = shared.routes.update_steering(&shared.usage);
        if *activity == SteeringActivity::Changed {
            return;
        }
    }
}

/// Applies the parts of the latest view other than routes: egress rules, telemetry settings and tenant limits.
pub(crate) fn apply_latest_view(egress: &EgressState) {
    let shared = &egress.shared;
    let (view, now) = (shared.views.load(), shared.health.started.elapsed());
    let namespace = &shared.routes.builder.namespace;
    let previous = shared.applied_view.swap(Arc::clone(&view));
    leave_draining_gateways(shared, &previous, &view);
    if !view.has_same_mesh_objects(&previous) {
        apply_objects(egress, &view);
    }
    view.gateways().for_each(|gateway| prefetch_peer(&gateway.address));
    let metrics = &shared.metrics.metrics;
    shared.tenant_limiter.update(&view, namespace, metrics, now);
}

/// Retires the connections through gateways that a drill has taken out, or that have begun to drain and have a
/// replacement. A gateway sees only ciphertext, so it cannot ask for that, and would cut their requests at its deadline.
fn leave_draining_gateways(shared: &OutboundState, previous: &View, view: &View) {
    let should_leave = |view: &View, gateway: &Gateway| {
        let all = || view.gateways_into(&gateway.cluster);
        all().any(|it| it.id == gateway.id && it.state == EndpointState::Draining)
            && all().any(|it| it.state == EndpointState::Ready)
            || view.is_gateway_out(gateway, mesh::runtime::clock::wall())
    };
    for gateway in view
        .gateways()
        .filter(|it| should_leave(view, it) && !should_leave(previous, it))
    {
        for connection in shared.pool.connections.list() {
            // By address: behind a load balancer, any of the gateways may have taken the connection.
            if connection
                .path
                .gateway
                .as_ref()
                .is_some_and(|it| it.address == gateway.address)
                && let Some(status) = connection.status.upgrade()
            {
                status.retire();
            }
        }
    }
}

/// Applies the egress rules and telemetry settings that select the workload by its current labels.
fn apply_objects(egress: &EgressState, view: &Arc<View>) {
    let (builder, telemetry) = (&egress.shared.routes.builder, &egress.shared.telemetry);
    egress.update(view);
    telemetry.apply_view(view, &builder.namespace, &builder.client.load().labels);
}

/// The registry keeps this many entries of a health report.
const REPORT_ENTRIES_MAX: usize = 256;

/// Collects the ejected gateways, and the endpoints that are ejected or in a degraded or unreachable tier.
fn build_health_report(shared: &OutboundState, standby: &StandbyConnections) -> HealthReport {
    let gateways = shared.routes.gateways();
    let gateways = gateways.iter().filter(|gateway| gateway.stats.is_ejected());
    let mut report: HealthReport = gateways.map(|gateway| (gateway.gateway.id.to_string(), None)).collect();
    let id = |endpoint: &RouteEndpoint| endpoint.upstream.endpoint.id.to_string();
    let now = shared.health.started.elapsed();
    for route in shared.routes.all_route_handles().iter().map(|slot| slot.load()) {
        let tiers = &route.balancer.tiers;
        // The degraded endpoints end with their last failure, also on a route that has become idle.
        if route.keeps_retries_in_region
            && !route.degraded_endpoints.is_empty()
            && let Some(serving) = tiers.iter().find(|tier| tier.diverted.is_none())
        {
            for endpoint in &serving.endpoints {
                let condition = Some(EndpointCondition::ErrorsEverywhere);
                report.entry(id(endpoint)).or_insert(condition);
            }
        }
        for (id, cause) in &route.degraded_endpoints {
            let condition = Some(EndpointCondition::Degraded(*cause));
            report.entry(id.to_string()).or_insert(condition);
        }
        for (cause, ids) in &route.diverted_tiers {
            let condition = Some(EndpointCondition::Diverted(*cause));
            report.extend(ids.iter().map(|id| (id.to_string(), condition)));
        }
        for endpoint in route
            .balancer
            .all_endpoints()
            .filter(|endpoint| endpoint.upstream.stats.is_ejected())
        {
            if let HealthState::Out { fault, .. } = endpoint.upstream.stats.health_state(now, &shared.health.pace) {
                report.insert(id(endpoint), Some(EndpointCondition::Ejected(fault)));
            }
        }
    }
    for id in &standby.unreachable {
        report
            .entry(id.to_string())
            .or_insert(Some(EndpointCondition::StandbyUnreachable));
    }
    report
}

/// Returns the routes that carried traffic since the last call.
fn find_active_routes(shared: &OutboundState, counts: &mut HashMap<RouteTarget, u64>) -> Vec<Arc<OutboundRoute>> {
    let slots = shared.routes.all_route_handles();
    let slots: Vec<_> = slots.iter().map(|slot| (slot.load(), slot)).collect();
    let known: HashSet<&RouteTarget> = slots.iter().map(|(route, _)| &route.target).collect();
    counts.retain(|target, _| known.contains(target));
    let mut used = Vec::new();
    for (route, slot) in &slots {
        let requests = slot.total_requests();
        if counts.insert(route.target.clone(), requests) != Some(requests) || route.is_busy() {
            used.push(Arc::clone(route));
        }
    }
    used
}

/// Retires idle connections, and keeps those to standby endpoints open.
fn maintain_pools(shared: &OutboundState, standby: &mut StandbyConnections, used: &[Arc<OutboundRoute>]) {
    let warm = standby.keep_warm(shared, used);
    for endpoint_pool in shared.routes.pools() {
        let is_warm = warm.contains(&Arc::as_ptr(&endpoint_pool));
        endpoint_pool.retire_idle(&shared.pool, CLEANUP_INTERVAL, is_warm);
    }
}

/// Starts a probe for each gateway and endpoint that is due for one.
fn start_due_probes(shared: &Arc<OutboundState>) {
    let now = shared.health.started.elapsed();
    for gateway in shared.routes.gateways() {
        if gateway.stats.try_start_probe(now) {
            let task = run_gateway_probe(Arc::clone(shared), gateway);
            shared.tasks.spawn("trial-gateway", ExitPolicy::Ignore, task);
        }
    }
    for route in shared.routes.all_route_handles().iter().map(|slot| slot.load()) {
        for endpoint in route.balancer.all_endpoints() {
            if endpoint.upstream.stats.try_start_probe(now) {
                let (shared, route, endpoint) = (Arc::clone(shared), Arc::clone(&route), Arc::clone(endpoint));
                let workers = shared.workers.clone();
                workers.spawn("trial-endpoint", |at| run_endpoint_probe(shared, route, endpoint, at));
            }
        }
    }
}

async fn run_gateway_probe(shared: Arc<OutboundState>, gateway: TrackedGateway) {
    let is_healthy = shared.pool.dialer.probe_gateway(&gateway).await;
    gateway.on_probe_result(is_healthy);
    let now = shared.health.started.elapsed();
    if gateway.stats.finish_probe(is_healthy, now, &shared.health.limits) {
        info!(gateway = %gateway.gateway.id, answers = is_healthy, "gateway probed");
    }
    shared.health.wake.notify_one();
}

async fn run_endpoint_probe(
    shared: Arc<OutboundState>,
    route: Arc<OutboundRoute>,
    endpoint: Arc<RouteEndpoint>,
    at: usize,
) {
    let (target, pool, upstream) = (&route.target, &shared.pool, &endpoint.upstream);
    let answers = if target.protocol.is_http() {
        // A successful probe leaves its connection in the pool for the first requests.
        let connected = endpoint.pools[at].connect(pool, upstream).await;
        matches!(connected, Ok(_) | Err(UpstreamDialError::Full(_)))
    } else {
        probe_tunnel(&shared, &route, &endpoint).await
    };
    let now = shared.health.started.elapsed();
    if upstream.stats.finish_probe(answers, now, &shared.health.limits) {
        info!(endpoint = %upstream.endpoint.id, service = %target.service, answers, "endpoint probed");
        shared.health.wake.notify_one();
    }
}
