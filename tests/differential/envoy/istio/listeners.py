"""The network filters that both sidecars share."""

from differential.envoy.scenario import Json
from differential.envoy_config import build_extension, build_http_manager, typed


def build_tcp_proxy(cluster: str) -> Json:
    config = typed("filters.network.tcp_proxy.v3.TcpProxy", {"stat_prefix": "tcp", "cluster": cluster})
    return {"name": "envoy.filters.network.tcp_proxy", "typed_config": config}


def build_connection_manager(hosts: list[Json], filters: list[Json], notes: dict[str, str], **options: object) -> Json:
    """`notes` are extra response headers in which Envoy tells the comparison what it decided."""
    fault = build_extension("envoy.filters.http.fault", "filters.http.fault.v3.HTTPFault")
    cors = build_extension("envoy.filters.http.cors", "filters.http.cors.v3.Cors")
    routes = {
        "virtual_hosts": hosts,
        "validate_clusters": False,
        "ignore_port_in_host_matching": True,
        "response_headers_to_add": [{"header": {"key": key, "value": value}} for key, value in notes.items()],
    }
    return build_http_manager(
        routes,
        [*filters, fault, cors],
        normalize_path=True,
        path_with_escaped_slashes_action="KEEP_UNCHANGED",
        use_remote_address=False,
        stream_idle_timeout="0s",
        **options,
    )
