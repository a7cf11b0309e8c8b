"""The application, its sidecar and Envoy, which the checks share. Each check starts its own ingress and clients."""

import contextlib
import json
from collections.abc import Iterator

from differential.distance.link import Link
from differential.edge.chromium import Chromium, open_chromium
from differential.edge.clients.curl import Curl
from differential.edge.clients.envoy import start_envoy
from differential.edge.clients.feed import Feed
from differential.edge.clients.grpc_application import SERVICE, start_grpc_application
from differential.edge.clients.grpcio import GrpcClient
from differential.edge.clients.page import Page
from differential.edge.clients.target import Client, Ports, Target, Transport
from differential.edge.clients.web_application import WebServer
from differential.edge.lab import FAR, SHOP, Lab
from differential.edge.objects import (
    GATEWAY_API,
    NAMESPACE,
    Json,
    build_gateway,
    build_object,
    build_route,
    match_prefix,
)
from differential.mesh import Daemon, Service, allocate_port, fetch_page, wait_until

HOSTS = [SHOP, f"api.{SHOP}", FAR, f"api.{FAR}"]
SECRET, BACKEND_NAMESPACE = "site", "backends"
LISTENERS = ["http", "https"]
ROUND_TRIP_SECONDS = 0.05


def build_backend(service: str) -> Json:
    return {"backendRefs": [{"name": service, "namespace": BACKEND_NAMESPACE, "port": 80}]}


def build_main_route(name: str = "main", *filters: Json) -> Json:
    web = match_prefix("/") | build_backend("web") | {"filters": filters}
    return build_route(name, LISTENERS, web, match_prefix(f"/{SERVICE}") | build_backend("grpc"))


def build_grant() -> Json:
    sources = [{"group": GATEWAY_API, "kind": kind, "namespace": NAMESPACE} for kind in ("HTTPRoute", "GRPCRoute")]
    spec = {"from": sources, "to": [{"group": "", "kind": "Service"}]}
    grant = build_object(f"{GATEWAY_API}/v1beta1", "ReferenceGrant", "routes", spec)
    grant["metadata"]["namespace"] = BACKEND_NAMESPACE
    return grant


class Deployment:
    """The services `grpc` and `http2` are the same server, declared with those protocols."""

    def __init__(self, lab: Lab, resources: contextlib.ExitStack, transports: list[Transport], body_bytes: int) -> None:
        self.lab, self.transports, self.body_bytes = lab, transports, body_bytes
        self._resources, self._check_resources = resources, contextlib.ExitStack()
        self._browsers: dict[bool, Chromium] = {}
        self._health_port = allocate_port()
        if any(transport.is_far for transport in transports):
            # Without a rate limit, both directions can share a queue.
            resources.enter_context(Link(ROUND_TRIP_SECONDS, server_ports=()))
        self.web, self.grpc, self.ingress = Ports("the application"), Ports("the application"), Ports("the ingress")
        self.feed = Feed()
        pair = lab.authority.issue(lab.directory / "application", *HOSTS)
        self.requests = WebServer(self.web.plain, self.feed).requests
        WebServer(self.web.tls, self.feed, pair)
        resources.callback(start_grpc_application(self.grpc, self.feed, pair).stop, None)
        self.envoy = start_envoy(lab, pair, self.web.plain, self.grpc.plain)
        lab.start_region("eu")
        services = [Service(protocol, 80, self.grpc.plain, protocol) for protocol in ("grpc", "http2")]
        services.append(Service("web", 80, self.web.plain))
        self.sidecar = lab.start_proxy("eu", "web", BACKEND_NAMESPACE, services=services)

    @contextlib.contextmanager
    def isolate_check(self) -> Iterator[None]:
        """Provides the certificate, Gateway, route and grant. Then removes the check's objects, ingress and clients."""
        tls = {"certificateRefs": [{"name": SECRET}]}
        gateway = build_gateway(
            {"name": "http", "port": self.ingress.plain, "protocol": "HTTP"},
            {"name": "https", "port": self.ingress.tls, "protocol": "HTTPS", "tls": tls},
        )
        self.lab.write_secret(SECRET, *HOSTS)
        self.lab.apply("eu", [gateway, build_main_route(), build_grant()])
        with self._check_resources:
            self._check_resources.callback(self.feed.finish)
            yield

    def apply(self, *objects: Json) -> None:
        self.lab.apply("eu", objects)
        self._check_resources.callback(self.delete, *objects)

    def delete(self, *objects: Json) -> None:
        self.lab.cli("eu", "delete", "-f", "-", stdin="\n---\n".join(map(json.dumps, objects)))

    def start_ingress(self, delay: str = "0s", deadline: str = "10m") -> Daemon:
        """The arguments are the settings under `[drain]`."""
        settings = f'admin.ready = "127.0.0.1:{self._health_port}"\n'
        # A new data directory, because the last one has the previous check's objects.
        settings += f'data_dir = "{self.lab.directory}/ingress-{allocate_port()}"\n'
        settings += f'drain = {{delay = "{delay}", deadline = "{deadline}"}}'
        ingress = self.lab.serve_gateway(top_level=settings)
        self._check_resources.callback(self.lab.kill, ingress)
        return ingress

    def fetch_health(self) -> int:
        return fetch_page(self._health_port, "/healthz")[0]

    def wait_for_status(self, status: int, path: str = "/") -> None:
        wait_until(f"{path} responds with {status}", lambda: fetch_page(self.ingress.plain, path)[0] == status)

    def open_page(self, target: Target) -> Page:
        may_use_http2 = target.transport.is_http2 or not target.transport.is_tls or target.ports == self.web
        if may_use_http2 not in self._browsers:
            browser = open_chromium(self.lab, *([] if may_use_http2 else ["--disable-http2"]))
            self._browsers[may_use_http2] = self._resources.enter_context(browser)
        return self._close_later(Page(self._browsers[may_use_http2], target))

    def open_pages(self, ports: Ports) -> list[Page]:
        """Browsers use HTTP/2 only with TLS."""
        return [self.open_page(Target(ports, each)) for each in self.transports if each.is_tls or not each.is_http2]

    def open_channel(self, target: Target) -> GrpcClient:
        return self._close_later(GrpcClient(self.lab, target))

    def open_channels(self, ports: Ports) -> list[GrpcClient]:
        return [self.open_channel(Target(ports, each)) for each in self.transports if each.is_http2]

    def open_curls(self, ports: Ports) -> list[Curl]:
        return [self._close_later(Curl(self.lab, Target(ports, each))) for each in self.transports]

    def open_clients(self, ports: Ports) -> list[Client]:
        return [*self.open_pages(ports), *self.open_channels(ports), *self.open_curls(ports)]

    def _close_later[C: Client](self, client: C) -> C:
        self._check_resources.callback(client.close)
        return client
