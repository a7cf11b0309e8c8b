"""A stock Envoy that asks a rate limit service about each request, and answers 200 itself."""

import contextlib
import http.client
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from differential.envoy.process import start_envoy
from differential.mesh import SETUP_TIMEOUT_SECONDS, allocate_port, fetch_page, wait_until

Json = dict[str, Any]
# A request gets a descriptor for each list of headers that it has.
DESCRIPTORS = [["user"], ["plan", "user"], ["trial"], ["second"], ["minute"]]


def typed(name: str, **fields: object) -> Json:
    return {"@type": f"type.googleapis.com/envoy.extensions.{name}", **fields}


def build_address(port: int) -> Json:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def build_rate_limit(*headers: str, **fields: object) -> Json:
    return {"actions": [{"request_headers": {"header_name": it, "descriptor_key": it}} for it in headers], **fields}


def build_route(prefix: str, cluster: str, **fields: object) -> Json:
    cost = {"format": "%REQ(cost)%"}
    limits = [
        *(build_rate_limit(*headers) for headers in DESCRIPTORS),
        build_rate_limit("tokens", hits_addend=cost),
        build_rate_limit("afterward", hits_addend={"number": 0}),
        build_rate_limit("afterward", hits_addend=cost, apply_on_stream_done=True),
        build_rate_limit("refund", hits_addend={"number": 1, "is_negative_hits": True}),
        build_rate_limit("override", limit={"rate_limit": {"requests_per_unit": 4, "unit": "DAY"}}),
    ]
    own = typed("filters.http.ratelimit.v3.RateLimitPerRoute", rate_limits=limits, **fields)
    return {"match": {"prefix": prefix}, "route": {"cluster": cluster}, "typed_per_filter_config": {"limits": own}}


def build_bootstrap(port: int, service_port: int, name: str) -> Json:
    limits = typed(
        "filters.http.ratelimit.v3.RateLimit",
        domain="edge",
        timeout="60s",
        failure_mode_deny=True,
        enable_x_ratelimit_headers="DRAFT_VERSION_03",
        rate_limit_service={"grpc_service": {"envoy_grpc": {"cluster_name": name}}, "transport_api_version": "V3"},
    )
    # Envoy limits only routes that have a cluster, so a later filter stands in for the application.
    answer = typed("filters.http.fault.v3.HTTPFault", abort={"http_status": 200, "percentage": {"numerator": 100}})
    filters = {"limits": limits, "answer": answer, "router": typed("filters.http.router.v3.Router")}
    routes = [build_route("/unknown", name, domain="typo"), build_route("/", name)]
    manager = typed(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="edge",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        http_filters=[{"name": key, "typed_config": config} for key, config in filters.items()],
    )
    options = "upstreams.http.v3.HttpProtocolOptions"
    http2 = typed(options, explicit_http_config={"http2_protocol_options": {}})
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": build_address(service_port)}}]}]
    check = {"timeout": "60s", "interval": "5s", "unhealthy_threshold": 1, "healthy_threshold": 1}
    cluster = {
        "name": name,
        "typed_extension_protocol_options": {f"envoy.extensions.{options}": http2},
        "load_assignment": {"cluster_name": name, "endpoints": endpoints},
        "health_checks": [{**check, "grpc_health_check": {}}],
        "common_lb_config": {"healthy_panic_threshold": {"value": 0}},
    }
    chain = {"filters": [{"name": "http", "typed_config": manager}]}
    listener = {"address": build_address(port), "filter_chains": [chain]}
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}


class EnvoyClient(http.client.HTTPConnection):
    def get(self, headers: Mapping[str, str], path: str = "/") -> http.client.HTTPResponse:
        self.request("GET", path, headers=headers)
        response = self.getresponse()
        response.read()
        return response


@contextlib.contextmanager
def connect_new_envoy(directory: Path, service_port: int, cluster: str) -> Iterator[EnvoyClient]:
    port = allocate_port()
    bootstrap = build_bootstrap(port, service_port, cluster)
    with start_envoy("envoy", bootstrap, directory / f"envoy-{port}.json", port) as daemon:

        def is_ready() -> bool:
            daemon.check_alive()
            return fetch_page(port, "/")[0] == 200

        wait_until("Envoy is ready", is_ready)
        yield EnvoyClient("127.0.0.1", port, timeout=SETUP_TIMEOUT_SECONDS)
