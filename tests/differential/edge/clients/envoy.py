"""Stock Envoy in front of the application, with WebSockets and gRPC-Web turned on and no route timeout."""

import json

from differential.edge.certificates import KeyPair
from differential.edge.clients.grpc_application import SERVICE
from differential.edge.clients.target import Ports
from differential.edge.figures.baselines import ENVOY_COMMAND, build_address, build_extension, build_tls_socket
from differential.edge.lab import Lab
from differential.edge.objects import Json


def build_listener(port: int, **chain: Json) -> Json:
    untranslated = {"grpc-web": {"@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig", "disabled": True}}
    grpc = {"match": {"prefix": f"/{SERVICE}"}, "route": {"cluster": "grpc", "timeout": "0s"}}
    web: Json = {"match": {"prefix": "/"}, "route": {"cluster": "web", "timeout": "0s"}}
    routes = [grpc, web | {"typed_per_filter_config": untranslated}]
    manager = build_extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="public",
        upgrade_configs=[{"upgrade_type": "websocket"}],
        route_config={"virtual_hosts": [{"name": "shop", "domains": ["*"], "routes": routes}]},
        http_filters=[
            {"name": "grpc-web", "typed_config": build_extension("filters.http.grpc_web.v3.GrpcWeb")},
            {"name": "router", "typed_config": build_extension("filters.http.router.v3.Router")},
        ],
    )
    return {
        "address": {"socket_address": {"address": "0.0.0.0", "port_value": port}},
        "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}], **chain}],
    }


def build_cluster(name: str, port: int, protocol: str) -> Json:
    options_type = "upstreams.http.v3.HttpProtocolOptions"
    options = build_extension(options_type, explicit_http_config={f"{protocol}_protocol_options": {}})
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": build_address(port)}}]}]
    return {
        "name": name,
        "load_assignment": {"cluster_name": name, "endpoints": endpoints},
        "typed_extension_protocol_options": {f"envoy.extensions.{options_type}": options},
    }


def start_envoy(lab: Lab, pair: KeyPair, web_port: int, grpc_port: int) -> Ports:
    ports, tls = Ports("Envoy"), build_tls_socket("Downstream", pair, alpn_protocols=["h2", "http/1.1"])
    resources = {
        "listeners": [build_listener(ports.plain), build_listener(ports.tls, transport_socket=tls)],
        "clusters": [build_cluster("web", web_port, "http"), build_cluster("grpc", grpc_port, "http2")],
    }
    lab.start_program("envoy.json", ports.tls, json.dumps({"static_resources": resources}), *ENVOY_COMMAND)
    return ports
