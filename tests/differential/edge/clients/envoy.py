"""Stock Envoy in front of the application, with WebSockets and gRPC-Web turned on and no route timeout."""

from differential.edge.certificates import KeyPair
from differential.edge.clients.grpc_application import SERVICE
from differential.edge.clients.target import Ports
from differential.edge.figures.baselines import build_pair_socket
from differential.edge.lab import Lab
from differential.edge.objects import Json
from differential.envoy_config import (
    build_cluster,
    build_extension,
    build_http_manager,
    build_listener,
    build_route_config,
    start_static_envoy,
)


def start_envoy(lab: Lab, pair: KeyPair, web_port: int, grpc_port: int) -> Ports:
    untranslated = {"grpc-web": {"@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig", "disabled": True}}
    grpc = {"match": {"prefix": f"/{SERVICE}"}, "route": {"cluster": "grpc", "timeout": "0s"}}
    web: Json = {"match": {"prefix": "/"}, "route": {"cluster": "web", "timeout": "0s"}}
    routes = build_route_config("*", grpc, web | {"typed_per_filter_config": untranslated})
    grpc_web = build_extension("grpc-web", "filters.http.grpc_web.v3.GrpcWeb")
    chain: Json = {"filters": [build_http_manager(routes, [grpc_web], upgrade_configs=[{"upgrade_type": "websocket"}])]}
    ports, tls = Ports("Envoy"), build_pair_socket("Downstream", pair, alpn_protocols=["h2", "http/1.1"])
    listeners = [
        build_listener("0.0.0.0", ports.plain, chain),
        build_listener("0.0.0.0", ports.tls, chain | {"transport_socket": tls}),
    ]
    clusters = [
        build_cluster("web", "127.0.0.1", [web_port]),
        build_cluster("grpc", "127.0.0.1", [grpc_port], http2=True),
    ]
    start_static_envoy(lab, ports.tls, listeners, clusters)
    return ports
