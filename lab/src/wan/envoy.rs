//! Runs stock Envoy as the client's proxy, with every failover feature that it has. It dials the applications of all regions
//! directly, without TLS, and knows the order of the regions in advance.

use std::{fs, path::Path};

use serde_json::{Value, json};

use super::{
    application::HEALTH_PATH,
    client::SESSION_HEADER,
    namespace::NetworkNamespace,
    processes::ProcessSet,
    scenario::{RoutingRule, Scenario},
    topology::{APPLICATION_PORT, OUTBOUND_PORT, Protocol, Region, UPSTREAM_PORT},
};
use crate::{
    child::die_with_parent,
    envoy::{ARGUMENTS, bootstrap, connection_manager, extension, socket_address},
};

/// Starts the proxy of the scenario's client with this index.
pub(super) fn start_envoy(
    executable: &Path,
    scenario: &Scenario,
    client: usize,
    namespace: &NetworkNamespace,
    processes: &ProcessSet,
) -> anyhow::Result<()> {
    let name = format!("envoy-{}", client + 1);
    let file = processes.path(&format!("{name}.json"));
    let config = bootstrap(&[listener(scenario, client)], &[cluster(scenario, client)]);
    fs::write(&file, config.to_string())?;
    let mut command = die_with_parent(executable);
    command.args(ARGUMENTS).arg(file);
    processes.start(&name, namespace, command)
}

fn listener(scenario: &Scenario, client: usize) -> Value {
    let spec = scenario.clients[client];
    let (port, filter) = if scenario.protocol == Protocol::Tcp {
        let config = json!({ "stat_prefix": "pay", "cluster": "pay", "max_connect_attempts": 3 });
        (
            UPSTREAM_PORT,
            extension("filters.network.tcp_proxy.v3.TcpProxy", config),
        )
    } else {
        let per_try_timeout = format!("{:.3}s", spec.timeout.as_secs_f64() / 3.0);
        let get = json!({ "prefix": "/", "headers": [{ "name": ":method", "string_match": { "exact": "GET" } }] });
        // A POST is repeated only if no application has processed it.
        let unprocessed = "connect-failure,refused-stream,reset-before-request,unavailable";
        let routes = [
            route(get, "5xx,reset", &per_try_timeout),
            route(json!({ "prefix": "/" }), unprocessed, &per_try_timeout),
        ];
        (OUTBOUND_PORT, connection_manager("pay", &routes, json!({})))
    };
    let address = socket_address((spec.region.client_machine(client).loopback(), port));
    json!({ "address": address, "filter_chains": [{ "filters": [filter] }] })
}

fn route(matcher: Value, retry_on: &str, per_try_timeout: &str) -> Value {
    let priorities = "retry.priority.previous_priorities.v3.PreviousPrioritiesConfig";
    let retry_policy = json!({
        "retry_on": retry_on,
        "num_retries": 2,
        "per_try_timeout": per_try_timeout,
        "retry_priority": extension(priorities, json!({ "update_frequency": 1 })),
        "retry_host_predicate": [extension("retry.host.previous_hosts.v3.PreviousHostsPredicate", json!({}))],
        "host_selection_retry_max_attempts": 3,
    });
    let action = json!({
        "cluster": "pay",
        "timeout": "0s",
        "retry_policy": retry_policy,
        "hash_policy": [{ "header": { "header_name": SESSION_HEADER } }],
    });
    json!({ "match": matcher, "route": action })
}

fn cluster(scenario: &Scenario, client: usize) -> Value {
    let mut health_check = json!({
        "interval": "1s", "no_traffic_interval": "1s", "timeout": "1s", "unhealthy_threshold": 2, "healthy_threshold": 2,
    });
    if scenario.protocol == Protocol::Http {
        health_check["http_health_check"] = json!({ "path": HEALTH_PATH });
    } else {
        health_check["tcp_health_check"] = json!({});
    }
    let is_sticky = scenario.rule == Some(RoutingRule::StickySessions);
    let policy = if is_sticky { "RING_HASH" } else { "LEAST_REQUEST" };
    let limits =
        json!({ "max_connections": 10000, "max_pending_requests": 10000, "max_requests": 10000, "max_retries": 1000 });
    let mut cluster = json!({
        "name": "pay",
        "connect_timeout": "0.5s",
        "lb_policy": policy,
        "load_assignment": { "cluster_name": "pay", "endpoints": localities(scenario, client) },
        "health_checks": [health_check],
        "close_connections_on_host_health_failure": true,
        "outlier_detection": outlier_detection(),
        "circuit_breakers": { "thresholds": [limits] },
    });
    if scenario.protocol == Protocol::Grpc {
        cluster["http2_protocol_options"] = json!({});
    }
    if matches!(scenario.rule, Some(RoutingRule::Distribute(_))) {
        cluster["common_lb_config"] = json!({ "locality_weighted_lb_config": {} });
    }
    cluster
}

/// The volumes are lowered so that the statistical detectors work at 100 requests per second.
fn outlier_detection() -> Value {
    json!({
        "interval": "2s",
        "max_ejection_percent": 100,
        "successful_active_health_check_uneject_host": false,
        "split_external_local_origin_errors": true,
        "success_rate_minimum_hosts": 3,
        "success_rate_request_volume": 20,
        "failure_percentage_threshold": 10,
        "failure_percentage_minimum_hosts": 1,
        "failure_percentage_request_volume": 20,
        "enforcing_failure_percentage": 100,
        "enforcing_failure_percentage_local_origin": 100,
    })
}

/// One priority per region, nearest first. Regions with a weight share the first priority.
fn localities(scenario: &Scenario, client: usize) -> Vec<Value> {
    let mut regions = Region::ALL.to_vec();
    regions.retain(|region| !scenario.replicas(*region).is_empty());
    regions.sort_by_key(|region| scenario.clients[client].region.round_trip(*region));
    let mut localities = Vec::new();
    for (rank, region) in regions.into_iter().enumerate() {
        let (priority, weight) = match scenario.rule {
            Some(RoutingRule::Distribute(weights)) if weights[region.index()] > 0 => (0, weights[region.index()]),
            Some(RoutingRule::Distribute(_)) => (1, 1),
            _ => (rank, 1),
        };
        let endpoints = scenario.replicas(region).into_iter().map(|replica| {
            json!({ "endpoint": { "address": socket_address((replica.machine().address(), APPLICATION_PORT)) } })
        });
        let endpoints: Vec<Value> = endpoints.collect();
        localities.push(json!({
            "locality": { "region": region.to_string() },
            "priority": priority,
            "load_balancing_weight": weight,
            "lb_endpoints": endpoints,
        }));
    }
    localities
}
