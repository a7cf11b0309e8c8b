"""HAProxy and Envoy with the duty of the ingress, on one thread.

They terminate TLS, normalize the path, route by host and path, replace the forwarding headers and the request ID, and
forward by HTTP/2 over mutual TLS to a sidecar. Each service has a path prefix, a backend and connections of its own.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from differential.edge.certificates import KeyPair
from differential.edge.lab import SHOP, Lab
from differential.edge.objects import Json
from differential.envoy_config import (
    TLS_INSPECTOR,
    build_cluster,
    build_http_manager,
    build_listener,
    build_route_config,
    build_tls_socket,
    start_static_envoy,
)
from differential.mesh import Daemon, allocate_port


@dataclass(frozen=True)
class Sidecar:
    """The backend's proxy. `pair` serves both ends of the mutual TLS."""

    port: int
    pair: KeyPair


def start_sidecar(lab: Lab, application_port: int, connections: int = 4000) -> Sidecar:
    port, pair = allocate_port(), lab.authority.issue(lab.directory / "workload", "workload.example")
    sections = f"""listen inbound
        bind 127.0.0.1:{port} ssl crt {pair.bundle} ca-file {lab.authority.file} verify required alpn h2
        http-reuse always
        server application 127.0.0.1:{application_port}"""
    lab.start_haproxy("sidecar", port, sections, "-n", str(connections))
    return Sidecar(port, pair)


def start_haproxy(lab: Lab, port: int, site: KeyPair, sidecar: Sidecar, services: Sequence[str] = ("pay",)) -> Daemon:
    mutual_tls = f"ssl crt {sidecar.pair.bundle} ca-file {lab.authority.file} verify required alpn h2"
    sections = f"""global
        expose-experimental-directives
        tune.pool-low-fd-ratio 90
        tune.pool-high-fd-ratio 95
    frontend public
        bind 127.0.0.1:{port} ssl crt {site.bundle} strict-sni alpn h2,http/1.1
        http-request normalize-uri percent-decode-unreserved
        http-request normalize-uri path-strip-dot
        http-request normalize-uri path-strip-dotdot
        http-request set-header x-forwarded-for %[src]
        http-request set-header x-forwarded-proto https
        http-request set-header x-forwarded-host %[req.hdr(host)]
        http-request set-header x-request-id %[uuid()]"""
    for name in services:
        sections += f"\nuse_backend {name} if {{ req.hdr(host),field(1,:) -i {SHOP} }} {{ path_beg /{name} }}"
    for name in services:
        sections += f"""
        backend {name}
            http-reuse always
            server sidecar 127.0.0.1:{sidecar.port} {mutual_tls} pool-purge-delay 1h"""
    return lab.start_haproxy("haproxy", port, sections)


def build_pair_socket(side: str, pair: KeyPair, **context: object) -> Json:
    files = {"certificate_chain": {"filename": str(pair.certificate)}, "private_key": {"filename": str(pair.key)}}
    common = {"tls_certificates": [files], "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"}, **context}
    return build_tls_socket(side, common_tls_context=common)


def start_envoy(lab: Lab, port: int, site: KeyPair, sidecar: Sidecar, services: Sequence[str] = ("pay",)) -> Daemon:
    rules = [
        {"match": {"prefix": f"/{name}"}, "route": {"cluster": name, "append_x_forwarded_host": True}}
        for name in services
    ]
    routes = build_route_config(SHOP, *rules)
    chain = {
        "filter_chain_match": {"server_names": [SHOP]},
        "transport_socket": build_pair_socket("Downstream", site, alpn_protocols=["h2", "http/1.1"]),
        "filters": [build_http_manager(routes, use_remote_address=True, normalize_path=True, strip_any_host_port=True)],
    }
    listener = build_listener("127.0.0.1", port, chain) | {"listener_filters": [TLS_INSPECTOR]}
    roots = {"trusted_ca": {"filename": str(lab.authority.file)}}
    tls = build_pair_socket("Upstream", sidecar.pair, alpn_protocols=["h2"], validation_context=roots)
    clusters = [
        build_cluster(name, "127.0.0.1", [sidecar.port], http2=True) | {"transport_socket": tls} for name in services
    ]
    return start_static_envoy(lab, port, [listener], clusters)
