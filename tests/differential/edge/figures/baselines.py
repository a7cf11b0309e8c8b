"""HAProxy and Envoy with the duty of the ingress, on one thread.

They terminate TLS, normalize the path, route by host and path, replace the forwarding headers and the request ID, and
forward by HTTP/2 over mutual TLS to a sidecar.
"""

import json
from dataclasses import dataclass

from differential.edge.certificates import KeyPair
from differential.edge.lab import SHOP, Lab
from differential.edge.objects import Json
from differential.mesh import Daemon, allocate_port

ENVOY_COMMAND = ["envoy", "--concurrency", "1", "--disable-hot-restart", "--log-level", "error", "-c"]


@dataclass(frozen=True)
class Sidecar:
    """The backend's proxy. `pair` serves both ends of the mutual TLS."""

    port: int
    pair: KeyPair


def start_sidecar(lab: Lab, application_port: int) -> Sidecar:
    port, pair = allocate_port(), lab.authority.issue(lab.directory / "workload", "workload.example")
    sections = f"""listen inbound
        bind 127.0.0.1:{port} ssl crt {pair.bundle} ca-file {lab.authority.file} verify required alpn h2
        http-reuse always
        server application 127.0.0.1:{application_port}"""
    lab.start_haproxy("sidecar", port, sections)
    return Sidecar(port, pair)


def start_haproxy(lab: Lab, port: int, site: KeyPair, sidecar: Sidecar) -> Daemon:
    mutual_tls = f"ssl crt {sidecar.pair.bundle} ca-file {lab.authority.file} verify required alpn h2"
    sections = f"""global
        expose-experimental-directives
    frontend public
        bind 127.0.0.1:{port} ssl crt {site.bundle} strict-sni alpn h2,http/1.1
        http-request normalize-uri percent-decode-unreserved
        http-request normalize-uri path-strip-dot
        http-request normalize-uri path-strip-dotdot
        http-request set-header x-forwarded-for %[src]
        http-request set-header x-forwarded-proto https
        http-request set-header x-forwarded-host %[req.hdr(host)]
        http-request set-header x-request-id %[uuid()]
        use_backend pay if {{ req.hdr(host),field(1,:) -i {SHOP} }} {{ path_beg /pay }}
    backend pay
        http-reuse always
        server sidecar 127.0.0.1:{sidecar.port} {mutual_tls}"""
    return lab.start_haproxy("haproxy", port, sections)


def build_extension(type_name: str, **config: object) -> Json:
    return {"@type": f"type.googleapis.com/envoy.extensions.{type_name}", **config}


def build_address(port: int) -> Json:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def build_tls_socket(side: str, pair: KeyPair, **context: object) -> Json:
    files = {"certificate_chain": {"filename": str(pair.certificate)}, "private_key": {"filename": str(pair.key)}}
    common = {"tls_certificates": [files], "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"}, **context}
    config = build_extension(f"transport_sockets.tls.v3.{side}TlsContext", common_tls_context=common)
    return {"name": "tls", "typed_config": config}


def build_envoy_listener(port: int, site: KeyPair) -> Json:
    route = {"match": {"prefix": "/pay"}, "route": {"cluster": "pay", "append_x_forwarded_host": True}}
    manager = build_extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="public",
        use_remote_address=True,
        normalize_path=True,
        strip_any_host_port=True,
        route_config={"virtual_hosts": [{"name": "shop", "domains": [SHOP], "routes": [route]}]},
        http_filters=[{"name": "router", "typed_config": build_extension("filters.http.router.v3.Router")}],
    )
    chain = {
        "filter_chain_match": {"server_names": [SHOP]},
        "transport_socket": build_tls_socket("Downstream", site, alpn_protocols=["h2", "http/1.1"]),
        "filters": [{"name": "http", "typed_config": manager}],
    }
    inspector = {"name": "sni", "typed_config": build_extension("filters.listener.tls_inspector.v3.TlsInspector")}
    return {"address": build_address(port), "listener_filters": [inspector], "filter_chains": [chain]}


def start_envoy(lab: Lab, port: int, site: KeyPair, sidecar: Sidecar) -> Daemon:
    options_type = "upstreams.http.v3.HttpProtocolOptions"
    options = build_extension(options_type, explicit_http_config={"http2_protocol_options": {}})
    roots = {"trusted_ca": {"filename": str(lab.authority.file)}}
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": build_address(sidecar.port)}}]}]
    cluster = {
        "name": "pay",
        "load_assignment": {"cluster_name": "pay", "endpoints": endpoints},
        "typed_extension_protocol_options": {f"envoy.extensions.{options_type}": options},
        "transport_socket": build_tls_socket("Upstream", sidecar.pair, alpn_protocols=["h2"], validation_context=roots),
    }
    config = {"static_resources": {"listeners": [build_envoy_listener(port, site)], "clusters": [cluster]}}
    return lab.start_program("envoy.json", port, json.dumps(config), *ENVOY_COMMAND)
