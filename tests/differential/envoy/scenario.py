"""What the generators produce, and what a request is observed to do."""

from dataclasses import dataclass, field
from typing import Any, Literal

from differential.envoy.topology import Endpoint, Workload

Json = dict[str, Any]
Headers = list[tuple[str, str]]
# `http`, `tcp` and `tls` send one request. The others send several and compare a summary: see experiments.py.
Mode = Literal["http", "tcp", "tls", "spread", "saturate", "eject"]

CASES_PER_SCENARIO = 10
API_VERSIONS = {
    "VirtualService": "networking.istio.io/v1",
    "DestinationRule": "networking.istio.io/v1",
    "EnvoyFilter": "networking.istio.io/v1alpha3",
    "AuthorizationPolicy": "security.istio.io/v1",
    "RequestAuthentication": "security.istio.io/v1",
}


def make_object(kind: str, namespace: str, name: str, spec: Json, **metadata: object) -> Json:
    return {
        "apiVersion": API_VERSIONS.get(kind, "isthmus.dev/v1"),
        "kind": kind,
        "metadata": {"name": name, "namespace": namespace, **metadata},
        "spec": spec,
    }


@dataclass
class Request:
    """One case. `host` is the service's full name, and `authority` what the client writes in the Host header."""

    caller: Workload
    host: str
    port: int
    authority: str
    method: str = "GET"
    target: str = "/"
    headers: Headers = field(default_factory=list)
    body: bytes = b""
    mode: Mode = "http"
    # For `saturate`: how many requests to keep in the application, and how many more to send.
    held: int = 0
    extra: int = 0

    def header_values(self, name: str) -> list[str]:
        return [value for key, value in self.headers if key.lower() == name]


@dataclass
class Scenario:
    """Objects, and the requests that are sent in order while they apply."""

    number: int
    topic: str
    objects: list[Json]
    requests: list[Request]

    def specs(self, kind: str) -> list[Json]:
        return [item["spec"] for item in self.objects if item["kind"] == kind]


@dataclass
class Delivery:
    """A request as the application received it."""

    endpoint: Endpoint
    method: str
    target: str
    headers: Headers
    body: bytes


@dataclass
class Outcome:
    """What the client and the applications saw. The status is 0 if the connection closed without a response."""

    status: int = 0
    headers: Headers = field(default_factory=list)
    body: bytes = b""
    seconds: float = 0.0
    deliveries: list[Delivery] = field(default_factory=list)
    mirrored: list[Delivery] = field(default_factory=list)
    summary: str = ""

    def header(self, name: str) -> str:
        return ",".join(value for key, value in self.headers if key == name)
