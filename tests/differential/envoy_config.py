"""Builds the configuration of a stock Envoy, and runs it with one worker thread."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from differential.mesh import Daemon, Mesh, Process

Json = dict[str, Any]
# The configuration file follows.
ENVOY_OPTIONS = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "error", "-c"]


def spawn_envoy(bootstrap: Json, config: Path, executable: str = "envoy") -> Process:
    config.write_text(json.dumps(bootstrap))
    return Process(config.with_suffix(".log"), executable, *ENVOY_OPTIONS, config)


def start_static_envoy(
    mesh: Mesh, port: int, listeners: list[Json], clusters: list[Json], name: str = "envoy"
) -> Daemon:
    """Waits until `port` is open."""
    config = json.dumps({"static_resources": {"listeners": listeners, "clusters": clusters}})
    return mesh.start_program(f"{name}.json", port, config, "envoy", *ENVOY_OPTIONS)


def typed(type_name: str, config: Json) -> Json:
    return {"@type": f"type.googleapis.com/envoy.extensions.{type_name}", **config}


def build_extension(name: str, type_name: str, **config: object) -> Json:
    return {"name": name, "typed_config": typed(type_name, config)}


TLS_INSPECTOR = build_extension("tls_inspector", "filters.listener.tls_inspector.v3.TlsInspector")


def socket_address(address: str, port: int) -> Json:
    return {"socket_address": {"address": address, "port_value": port}}


def build_cluster(name: str, address: str, ports: list[int], *, http2: bool = False) -> Json:
    endpoints = [{"endpoint": {"address": socket_address(address, port)}} for port in ports]
    assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": endpoints}]}
    protocol: Json = {"http2_protocol_options": {}} if http2 else {}
    return {"name": name, "connect_timeout": "60s", "load_assignment": assignment, **protocol}


def build_listener(address: str, port: int, chain: Json) -> Json:
    return {"address": socket_address(address, port), "filter_chains": [chain]}


def build_tls_socket(side: str, **context: object) -> Json:
    return build_extension("envoy.transport_sockets.tls", f"transport_sockets.tls.v3.{side}TlsContext", **context)


def build_route_config(domain: str, *routes: Json) -> Json:
    return {"virtual_hosts": [{"name": "all", "domains": [domain], "routes": routes}]}


def build_http_manager(route_config: Json, filters: Sequence[Json] = (), **options: object) -> Json:
    return build_extension(
        "envoy.filters.network.http_connection_manager",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="http",
        route_config=route_config,
        http_filters=[*filters, build_extension("envoy.filters.http.router", "filters.http.router.v3.Router")],
        **options,
    )
