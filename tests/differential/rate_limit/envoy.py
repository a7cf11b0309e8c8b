"""A stock Envoy that asks a rate limit service about each request, and answers 200 itself."""

import http.client
from collections.abc import Mapping

from differential.envoy_config import (
    Json,
    build_cluster,
    build_extension,
    build_http_manager,
    build_listener,
    build_route_config,
    start_static_envoy,
    typed,
)
from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, allocate_port

# A request gets a descriptor for each list of headers that it has.
DESCRIPTORS = [["user"], ["plan", "user"], ["trial"], ["second"], ["minute"]]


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
    own = typed("filters.http.ratelimit.v3.RateLimitPerRoute", {"rate_limits": limits, **fields})
    return {"match": {"prefix": prefix}, "route": {"cluster": cluster}, "typed_per_filter_config": {"limits": own}}


def build_manager(name: str) -> Json:
    limits = build_extension(
        "limits",
        "filters.http.ratelimit.v3.RateLimit",
        domain="edge",
        timeout="60s",
        failure_mode_deny=True,
        enable_x_ratelimit_headers="DRAFT_VERSION_03",
        rate_limit_service={"grpc_service": {"envoy_grpc": {"cluster_name": name}}, "transport_api_version": "V3"},
    )
    # Envoy limits only routes that have a cluster, so a later filter stands in for the application.
    abort = {"http_status": 200, "percentage": {"numerator": 100}}
    answer = build_extension("answer", "filters.http.fault.v3.HTTPFault", abort=abort)
    routes = build_route_config("*", build_route("/unknown", name, domain="typo"), build_route("/", name))
    return build_http_manager(routes, [limits, answer])


class EnvoyClient(http.client.HTTPConnection):
    def get(self, headers: Mapping[str, str], path: str = "/") -> http.client.HTTPResponse:
        self.request("GET", path, headers=headers)
        response = self.getresponse()
        response.read()
        return response


def connect_new_envoy(mesh: Mesh, service_port: int, name: str) -> EnvoyClient:
    port = allocate_port()
    check = {"timeout": "60s", "interval": "5s", "unhealthy_threshold": 1, "healthy_threshold": 1}
    cluster = build_cluster(name, "127.0.0.1", [service_port], http2=True)
    cluster["health_checks"] = [{**check, "grpc_health_check": {}}]
    cluster["common_lb_config"] = {"healthy_panic_threshold": {"value": 0}}
    listener = build_listener("127.0.0.1", port, {"filters": [build_manager(name)]})
    start_static_envoy(mesh, port, [listener], [cluster], f"envoy-{port}").process.wait_for_page(port, "/")
    return EnvoyClient("127.0.0.1", port, timeout=SETUP_TIMEOUT_SECONDS)
