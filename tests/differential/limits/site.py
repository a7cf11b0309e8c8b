"""Replicas of `pay.shop` and ingresses in front of one application, which can hold requests."""

import http.client
import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from differential.checks import eventually
from differential.edge.objects import Json, build_gateway, build_object, build_route, build_rule
from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, Service, allocate_port

ORIGIN = "https://shop.example"


class Application(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        self.held: list[str] = []
        self.release = threading.Event()
        super().__init__(("127.0.0.1", allocate_port()), ApplicationHandler)
        threading.Thread(target=self.serve_forever, daemon=True).start()


class ApplicationHandler(BaseHTTPRequestHandler):
    server: Application
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        if self.path.endswith("/hold"):
            self.server.held.append(self.path)
            self.server.release.wait(SETUP_TIMEOUT_SECONDS)
        self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")


def build_limit(app: str, key: str, requests: int, unit: str, **spec: object) -> Json:
    """Also rejects `/closed`, which shows that a proxy has the object without using up the limit."""
    descriptors = [
        {"key": "path", "value": "/closed", "rate_limit": {"unit": "second", "requests_per_unit": 0}},
        {"key": key, "rate_limit": {"unit": unit, "requests_per_unit": requests}},
    ]
    spec = {"selector": {"matchLabels": {"app": app}}, "descriptors": descriptors, **spec}
    return build_object("isthmus.dev/v1", "RequestLimit", app, spec)


def visit(ingresses: Sequence[str], clients: Iterable[int], path: str = "/", method: str = "GET") -> list[int]:
    """Sends one request for each client, to the ingresses in turn. Returns the statuses."""
    statuses = []
    with ExitStack() as stack:
        connect = partial(http.client.HTTPConnection, timeout=SETUP_TIMEOUT_SECONDS)
        connections = [stack.enter_context(closing(connect(it))) for it in ingresses]
        for at, client in enumerate(clients):
            headers = {"x-forwarded-for": f"10.{client >> 16}.{client >> 8 & 255}.{client & 255}"}
            if method == "OPTIONS":
                headers |= {"origin": ORIGIN, "access-control-request-method": "GET"}
            connection = connections[at % len(connections)]
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            response.read()
            statuses.append(response.status)
    return statuses


class Site(Mesh):
    def __init__(self, isthmus: Path, directory: Path) -> None:
        super().__init__(isthmus, directory)
        self.application = Application()

    def start_service(self, region: str, replicas: int, *objects: Json) -> None:
        """Starts a region, unless it runs. Its proxies have `objects` from their first view."""
        if region not in self.regions:
            self.start_region(region)
        self.apply(region, objects)
        services = [Service("pay", 80, self.application.server_port)]
        for at in range(replicas):
            self.start_proxy(region, f"pay-{at}", "shop", services=services, labels={"app": "pay"}, account="pay")

    def start_edge(self, region: str, replicas: int, limit: Json, nodes: Sequence[str] = ()) -> list[str]:
        """Starts a region with ingresses, and returns their addresses. `nodes` has a registry address for each."""
        port = allocate_port()
        gateway = build_gateway({"name": "http", "port": port, "protocol": "HTTP"})
        rule = build_rule("/", "pay", {"type": "CORS", "cors": {"allowOrigins": [ORIGIN]}})
        self.start_service(region, 1, gateway, build_route("all", ["http"], rule), limit)
        addresses = []
        for at in range(1, replicas + 1):
            name, account = f"edge-{at}", "public-isthmus"
            workload = {"id": f"{region}-{name}", "namespace": "shop", "service_account": account}
            settings: Json = {
                "workload": {**workload, "labels": {"app": "edge"}},
                "ingress": {"gateway": "public", "bind": f"127.0.0.{at}", "trusted_ranges": ["127.0.0.0/8"]},
            }
            if nodes:
                settings["registry"] = [nodes[at - 1]]
            self._start_agent("ingress", region, name, "shop", account, settings, "")
            addresses.append(f"127.0.0.{at}:{port}")
        eventually("the limit", lambda: visit(addresses, [0] * replicas, "/closed"), [429] * replicas)
        return addresses
