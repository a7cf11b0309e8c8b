//! Applies drills to the connections that are already open. Routes decide only where new requests go.

use std::{collections::HashMap, sync::Arc, time::Duration};

use mesh::{
    model::{ServiceName, Timestamp, View},
    route::{reachable_gateways, what_if::is_member},
    rules::drill_effect::DrillAction,
    runtime::clock,
};
use tracing::info;

use super::{
    drill_streams::{ConnectionStreams, StreamCounter},
    state::OutboundState,
};
use crate::{outbound::upstream::open_connections::ConnectionPath, telemetry::DrillClose};

/// How long a drained connection stays open, so that ordinary requests finish and only long-lived ones are cut.
const DRAIN_GRACE: Duration = Duration::from_secs(5);

/// What drills require of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionAction {
    Keep,
    /// Send no new requests on it.
    Retire,
    /// Retire it, and close it after [`DRAIN_GRACE`].
    Drain,
    Close,
}

/// Retires and closes connections while a drill asks for it, and counts those that an evacuation leaves open.
#[derive(Default)]
pub(crate) struct DrillDrainer {
    was_active: bool,
    streams: StreamCounter,
}

impl DrillDrainer {
    /// Call it after routes are rebuilt. Returns whether a drill is active, so that it must be called again soon.
    pub(crate) fn update(&mut self, shared: &OutboundState) -> bool {
        let (view, now) = (shared.views.load(), clock::wall());
        let is_measured = !view.measured_drills(now).is_empty();
        let is_active = view.drill_effects(now).any(|(_, it)| affects_connections(&it.action))
            || is_measured && view.overrides(now).any(|it| it.percent >= 100);
        // One more pass after the last drill resets the grace periods.
        if std::mem::replace(&mut self.was_active, is_active) || is_active {
            let connections = apply_to_connections(shared, &view, now);
            let (current, ended) = self
                .streams
                .update(connections, |it| is_measured && view.evacuated_percent(it, now) >= 100);
            shared.telemetry.set_stream_gauges(current, ended);
        }
        is_active
    }
}

fn affects_connections(action: &DrillAction) -> bool {
    match action {
        DrillAction::Evacuate { percent, .. } => *percent >= 100,
        DrillAction::CutLink { data, .. } => *data,
        DrillAction::GatewayOutage { .. } => true,
        DrillAction::Fault(_) => false,
    }
}

fn apply_to_connections(shared: &OutboundState, view: &View, now: Timestamp) -> Vec<ConnectionStreams> {
    let (replaceable, elapsed) = (find_replaceable_ports(shared), shared.health.started.elapsed());
    let (mut closed, mut streams) = (0_usize, Vec::new());
    for connection in shared.pool.connections.list() {
        let Some(status) = connection.status.upgrade().filter(|status| !status.is_closed()) else {
            continue;
        };
        let path = &connection.path;
        let key = path.port.map(|port| (path.endpoint.service.clone(), port));
        let has_other_endpoint = key.is_some_and(|key| replaceable.get(&key) == Some(&true));
        let action = match decide_action(view, path, has_other_endpoint, now) {
            // It was retired when the drill began. Later ones cannot have passed that gateway.
            ConnectionAction::Keep if !status.is_open() && has_drained_address(view, path, now) => {
                ConnectionAction::Drain
            }
            action => action,
        };
        let since = {
            let mut since = connection.draining_since.lock();
            *since = (action == ConnectionAction::Drain).then(|| since.unwrap_or(elapsed));
            *since
        };
        let is_drained = since.is_some_and(|since| elapsed >= since + DRAIN_GRACE);
        // No other endpoint can take a connection to a member, so the drill does not expect it to move.
        if path.port.is_some() || !is_member(view, &path.endpoint) {
            streams.push(ConnectionStreams {
                endpoint: Arc::clone(&path.endpoint),
                count: connection.count_streams(&status),
                is_drained,
            });
        }
        if action == ConnectionAction::Close || is_drained {
            let cause = if is_drained {
                DrillClose::Drained
            } else {
                DrillClose::LinkCut
            };
            shared.pool.connections.record_close(&path.endpoint.id, cause, elapsed);
            status.abort();
            closed += 1;
        } else if action != ConnectionAction::Keep {
            status.retire();
        }
    }
    if closed > 0 {
        info!(closed, "connections closed by a drill");
    }
    streams
}

/// Returns for each service port whether a drained client would find another endpoint. The routes to a port share their
/// connections, so this must hold for all of them.
fn find_replaceable_ports(shared: &OutboundState) -> HashMap<(ServiceName, u16), bool> {
    let mut ports = HashMap::new();
    for route in shared.routes.all_route_handles().iter().map(|slot| slot.load()) {
        let key = (route.target.service.clone(), route.target.port);
        *ports.entry(key).or_insert(true) &= route.can_take_drained_clients;
    }
    ports
}

/// Whether a load balancer may have sent the connection to a gateway that is drained.
fn has_drained_address(view: &View, path: &ConnectionPath, now: Timestamp) -> bool {
    path.gateway.as_ref().is_some_and(|dialed| {
        let mut gateways = view.gateways_into(&dialed.cluster);
        gateways.any(|it| it.address == dialed.address && view.is_gateway_drained(it, now))
    })
}

fn decide_action(view: &View, path: &ConnectionPath, has_other_endpoint: bool, now: Timestamp) -> ConnectionAction {
    let endpoint = &*path.endpoint;
    let is_cut = |own| view.is_data_link_cut(own, &endpoint.locality.region, now);
    if view.region().is_some_and(is_cut) {
        return ConnectionAction::Close;
    }
    if has_other_endpoint && view.is_endpoint_drained(endpoint, now) {
        return ConnectionAction::Drain;
    }
    let Some(gateway) = path.gateway.as_deref().filter(|it| view.is_gateway_out(it, now)) else {
        return ConnectionAction::Keep;
    };
    let has_other_path = has_other_endpoint || !reachable_gateways(view, &gateway.cluster, now).is_empty();
    match has_other_path && view.is_gateway_drained(gateway, now) {
        true => ConnectionAction::Drain,
        false => ConnectionAction::Retire,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{ConnectionAction::*, *};
    use crate::testing::ProxyTestMesh;

    #[tokio::test]
    async fn connections_are_drained_only_on_request_and_only_if_there_is_another_path() {
        let mut world = ProxyTestMesh::new();
        let application = world.start_application("far").await;
        let endpoint = world.start_workload("ep-us", "pay.shop", "us", application).endpoint;
        let unused = world.start_gateway(Vec::new()).await;
        world.add_gateway("gw-us", "us", unused.address);
        world.publish_catalog_view();
        let path = ConnectionPath {
            endpoint: Arc::new(endpoint),
            gateway: world.views.load().gateways().next().cloned(),
            port: Some(80),
        };
        let decide = |world: &mut ProxyTestMesh, action: &Value| {
            world.start_drill("us", action, Duration::from_secs(60));
            [true, false].map(|has_other| decide_action(&world.views.load(), &path, has_other, clock::wall()))
        };
        let evacuate = |percent, drain| json!({"evacuate": {"region": "us", "percent": percent, "drain": drain}});
        let gateway = |drain| json!({"gateway": {"id": "gw-us", "drain": drain}});
        for (action, expected) in [
            (evacuate(100, true), [Drain, Keep]),
            (evacuate(99, true), [Keep, Keep]),
            (evacuate(100, false), [Keep, Keep]),
            (gateway(true), [Drain, Retire]),
            (gateway(false), [Retire, Retire]),
            (json!({"cutLink": {"peer": "eu", "data": true}}), [Close, Close]),
            (json!({"cutLink": {"peer": "eu"}}), [Keep, Keep]),
        ] {
            assert_eq!(decide(&mut world, &action), expected, "{action}");
        }
        world.add_gateway("gw-us-2", "us", unused.address);
        assert_eq!(decide(&mut world, &gateway(true)), [Drain, Drain]);
        world.tasks.shutdown().trigger();
    }
}
