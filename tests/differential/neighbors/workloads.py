"""Shorthands for workloads and objects in the namespace `shop`."""

from typing import Any

from differential.consul_api.lab import Application
from differential.mesh import Mesh, Proxy, Service

ISTHMUS, NETWORKING, SECURITY = "isthmus.dev/v1", "networking.istio.io/v1", "security.istio.io/v1"


def start_server(mesh: Mesh, name: str, region: str = "eu", **options: Any) -> Proxy:
    """Starts a workload that responds with its name. Its service is that name up to the first hyphen."""
    service = Service(name.split("-")[0], 80, Application(name).port)
    return mesh.start_proxy(region, name, "shop", services=[service], account=service.name, **options)


def start_peers(mesh: Mesh, us_gateway_toml: str = "") -> None:
    mesh.start_region("eu")
    mesh.start_region("us", gateway_toml=us_gateway_toml)
    mesh.peer("eu", "us")
