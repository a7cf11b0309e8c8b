"""The guides' files, an ingress and a client."""

import http.client
import itertools
import json
import re
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from differential.checks import expect
from differential.edge.objects import GATEWAY, NAMESPACE, Json, build_gateway
from differential.mesh import SETUP_TIMEOUT_SECONDS, Mesh, allocate_port

GUIDES = Path(__file__).parents[3] / "docs/guides"
JSON = {"content-type": "application/json"}
FORM = {"content-type": "application/x-www-form-urlencoded"}

_clients = itertools.count()


def read_blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", (GUIDES / page).read_text(), re.M | re.S)


def start_ingress(mesh: Mesh) -> int:
    port = allocate_port()
    mesh.apply("eu", [build_gateway({"name": "http", "port": port, "protocol": "HTTP"})])
    mesh.start_ingress("eu", GATEWAY, NAMESPACE, f'ingress.gateway = "{GATEWAY}"')
    return port


@dataclass(frozen=True)
class Response:
    status: int
    headers: http.client.HTTPMessage
    text: str

    def received(self) -> Json:
        """The request as the application received it."""
        expect(f"status with {self.text[:200]!r}", self.status, 200)
        request: Json = json.loads(self.text)
        return request


@dataclass(frozen=True)
class Request:
    """By default a POST if it has a body, and otherwise a GET."""

    target: str
    headers: Mapping[str, str] = field(default_factory=dict)
    body: bytes | None = None
    method: str = ""

    def send(self, port: int, source: str = "127.0.0.1") -> Response:
        headers = {"host": "shop.example", "user-agent": "Mozilla/5.0", "accept": "*/*", **self.headers}
        with closing(http.client.HTTPConnection("127.0.0.1", port, SETUP_TIMEOUT_SECONDS, (source, 0))) as connection:
            connection.request(self.method or ("POST" if self.body else "GET"), self.target, self.body, headers)
            response = connection.getresponse()
            return Response(response.status, response.headers, response.read().decode())

    def send_as_new_client(self, port: int) -> Response:
        high, low = divmod(next(_clients), 250)
        return self.send(port, f"127.1.{high}.{low + 1}")
