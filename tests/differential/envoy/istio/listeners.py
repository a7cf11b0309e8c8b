"""The parts of listeners and clusters that both sidecars share."""

from differential.envoy.istio.selection import typed
from differential.envoy.scenario import Json


def socket_address(address: str, port: int) -> Json:
    return {"socket_address": {"address": address, "port_value": port}}


def build_cluster(name: str, address: str, ports: list[int]) -> Json:
    endpoints = [{"endpoint": {"address": socket_address(address, port)}} for port in ports]
    assignment = {"cluster_name": name, "endpoints": [{"lb_endpoints": endpoints}]}
    return {"name": name, "connect_timeout": "60s", "load_assignment": assignment}


def build_listener(address: str, port: int, chain: Json) -> Json:
    return {"address": socket_address(address, port), "filter_chains": [chain]}


def build_tcp_proxy(cluster: str) -> Json:
    config = typed("filters.network.tcp_proxy.v3.TcpProxy", {"stat_prefix": "tcp", "cluster": cluster})
    return {"name": "envoy.filters.network.tcp_proxy", "typed_config": config}


def build_connection_manager(hosts: list[Json], filters: list[Json], notes: dict[str, str], **options: object) -> Json:
    """`notes` are extra response headers in which Envoy tells the comparison what it decided."""
    last = {"fault": "fault.v3.HTTPFault", "cors": "cors.v3.Cors", "router": "router.v3.Router"}
    config = {
        "stat_prefix": "http",
        "normalize_path": True,
        "path_with_escaped_slashes_action": "KEEP_UNCHANGED",
        "use_remote_address": False,
        "stream_idle_timeout": "0s",
        "route_config": {
            "virtual_hosts": hosts,
            "validate_clusters": False,
            "ignore_port_in_host_matching": True,
            "response_headers_to_add": [{"header": {"key": key, "value": value}} for key, value in notes.items()],
        },
        "http_filters": filters
        + [
            {"name": f"envoy.filters.http.{name}", "typed_config": typed(f"filters.http.{type_name}", {})}
            for name, type_name in last.items()
        ],
    }
    typed_config = typed("filters.network.http_connection_manager.v3.HttpConnectionManager", config | options)
    return {"name": "envoy.filters.network.http_connection_manager", "typed_config": typed_config}
