//! The parts of a stock Envoy's configuration that the WAN lab and the benchmarks share.

use std::net::SocketAddr;

use serde_json::{Value, json};

/// Runs one worker thread. The configuration file follows.
pub const ARGUMENTS: [&str; 6] = [
    "--concurrency",
    "1",
    "--disable-hot-restart",
    "--log-level",
    "warn",
    "-c",
];

pub fn bootstrap(listeners: &[Value], clusters: &[Value]) -> Value {
    json!({ "static_resources": { "listeners": listeners, "clusters": clusters } })
}

pub fn extension(type_name: &str, mut config: Value) -> Value {
    config["@type"] = json!(format!("type.googleapis.com/envoy.extensions.{type_name}"));
    json!({ "name": type_name, "typed_config": config })
}

pub fn socket_address(address: impl Into<SocketAddr>) -> Value {
    let address = address.into();
    json!({ "socket_address": { "address": address.ip(), "port_value": address.port() } })
}

/// An HTTP filter with the same routes for every host.
pub fn connection_manager(name: &str, routes: &[Value], mut options: Value) -> Value {
    options["stat_prefix"] = json!(name);
    options["route_config"] = json!({ "virtual_hosts": [{ "name": name, "domains": ["*"], "routes": routes }] });
    options["http_filters"] = json!([extension("filters.http.router.v3.Router", json!({}))]);
    extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        options,
    )
}
