//! Envoy configuration for the sidecar pair and the gateway.

use std::{net::SocketAddr, path::Path};

use lab::envoy::{bootstrap, connection_manager, extension, socket_address};
use serde_json::{Value, json};

use super::{GatewayRoutes, SidecarPairAddrs};
use crate::pki;

/// Replaces Envoy's default circuit breaker limit of 1,024, which the benchmark would exceed.
const CIRCUIT_BREAKER_LIMIT: u32 = 100_000;

/// The window sizes that Envoy recommends for edge proxies. By default, one stream may buffer 16 MiB.
fn build_http2_options() -> Value {
    json!({"initial_stream_window_size": 1 << 16, "initial_connection_window_size": 1 << 20})
}

fn build_tls_context(dir: &Path, own: &str, peer: &str) -> Value {
    let file = |name: &str| json!({"filename": dir.join(name)});
    json!({
        "alpn_protocols": ["h2"],
        "tls_params": {"tls_minimum_protocol_version": "TLSv1_3", "tls_maximum_protocol_version": "TLSv1_3"},
        "tls_certificates": [{"certificate_chain": file(own), "private_key": file(own)}],
        "validation_context": {
            "trusted_ca": file(pki::ROOT),
            "match_typed_subject_alt_names": [{"san_type": "URI", "matcher": {"exact": peer}}],
        },
    })
}

fn build_envoy_cluster(name: &str, to: SocketAddr, is_http2: bool) -> Value {
    let protocol = if is_http2 {
        json!({"http2_protocol_options": build_http2_options()})
    } else {
        json!({"http_protocol_options": {}})
    };
    let options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
    json!({
        "name": name,
        "connect_timeout": "1s",
        "load_assignment": {
            "cluster_name": name,
            "endpoints": [{"lb_endpoints": [{"endpoint": {"address": socket_address(to)}}]}],
        },
        "circuit_breakers": {
            "thresholds": [{"max_connections": CIRCUIT_BREAKER_LIMIT, "max_pending_requests": CIRCUIT_BREAKER_LIMIT, "max_requests": CIRCUIT_BREAKER_LIMIT}],
        },
        "typed_extension_protocol_options": {
            options: {"@type": format!("type.googleapis.com/{options}"), "explicit_http_config": protocol},
        },
    })
}

/// Builds an HTTP listener that routes to the Envoy cluster with the listener's name.
fn build_http_listener(name: &str, listen: SocketAddr, mut options: Value) -> Value {
    options["http2_protocol_options"] = build_http2_options();
    let route = json!({"match": {"prefix": "/"}, "route": {"cluster": name}});
    let manager = connection_manager(name, &[route], options);
    json!({"name": name, "address": socket_address(listen), "filter_chains": [{"filters": [manager]}]})
}

/// The client sidecar: HTTP/1.1 and gRPC in, HTTP/2 over mTLS out. Generates request IDs, as Envoy does by default.
pub(super) fn build_client_config(plan: &SidecarPairAddrs, dir: &Path) -> Value {
    let context = json!({"common_tls_context": build_tls_context(dir, pki::CALLER_FILE, pki::CALLEE)});
    let secured = extension("transport_sockets.tls.v3.UpstreamTlsContext", context);
    let ports = [
        ("http", plan.http, plan.inbound_http),
        ("grpc", plan.grpc, plan.inbound_grpc),
    ];
    let clusters = ports.map(|(name, _, far)| {
        let mut cluster = build_envoy_cluster(name, far, true);
        cluster["transport_socket"] = secured.clone();
        cluster
    });
    let listeners = ports.map(|(name, listen, _)| build_http_listener(name, listen, json!({})));
    bootstrap(&listeners, &clusters)
}

/// The server sidecar, which passes the client's identity in `x-forwarded-client-cert`.
pub(super) fn build_server_config(plan: &SidecarPairAddrs, dir: &Path) -> Value {
    let common = build_tls_context(dir, pki::CALLEE_FILE, pki::CALLER);
    let context = json!({"require_client_certificate": true, "common_tls_context": common});
    let secured = extension("transport_sockets.tls.v3.DownstreamTlsContext", context);
    let xfcc = json!({"forward_client_cert_details": "SANITIZE_SET", "set_current_client_cert_details": {"uri": true}});
    let ports = [
        ("http", plan.inbound_http, plan.application_http, false),
        ("grpc", plan.inbound_grpc, plan.application_grpc, true),
    ];
    let listeners = ports.map(|(name, listen, ..)| {
        let mut listener = build_http_listener(name, listen, xfcc.clone());
        listener["filter_chains"][0]["transport_socket"] = secured.clone();
        listener
    });
    let clusters = ports.map(|(name, _, application, is_http2)| build_envoy_cluster(name, application, is_http2));
    bootstrap(&listeners, &clusters)
}

/// A gateway that passes TLS through, routed by SNI.
pub(super) fn build_gateway_config(plan: &GatewayRoutes) -> Value {
    let name = |at: usize| format!("near-{at}");
    let chains = plan.routes.iter().enumerate().map(|(at, (server_name, _))| {
        let proxy = json!({"stat_prefix": name(at), "cluster": name(at)});
        json!({
            "filter_chain_match": {"server_names": [server_name]},
            "filters": [extension("filters.network.tcp_proxy.v3.TcpProxy", proxy)],
        })
    });
    let listener = json!({
        "name": "tunnels",
        "address": socket_address(plan.listen),
        "listener_filters": [extension("filters.listener.tls_inspector.v3.TlsInspector", json!({}))],
        "filter_chains": chains.collect::<Vec<_>>(),
    });
    let clusters = plan
        .routes
        .iter()
        .enumerate()
        .map(|(at, (_, endpoint))| build_envoy_cluster(&name(at), *endpoint, false));
    bootstrap(&[listener], &clusters.collect::<Vec<_>>())
}
