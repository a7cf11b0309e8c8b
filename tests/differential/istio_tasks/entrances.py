"""Exposes `ledger` through both kinds of Gateway, for tasks that attach policies to an ingress."""

from collections.abc import Mapping
from dataclasses import dataclass

from differential.istio_tasks.client import Request
from differential.istio_tasks.network import dial_from_outside
from differential.istio_tasks.objects import (
    INGRESS_LABELS,
    PUBLIC,
    ROOT,
    SECURITY,
    Json,
    build_gateway,
    build_istio_gateway,
    build_object,
    build_route,
    build_server,
    build_virtual_service,
    forward_to,
    route_to,
)
from differential.istio_tasks.site import SHOP, Site
from differential.mesh import allocate_port


@dataclass(frozen=True)
class Entrance:
    """An HTTP port of an ingress. `attachment` has the fields with which a policy selects that ingress."""

    port: int
    namespace: str
    attachment: Json

    def build_request(self, path: str = "/", headers: Mapping[str, str] = {}) -> Request:
        return Request(f"http://{SHOP}:{self.port}{path}", headers, dial=dial_from_outside)

    def attach(self, kind: str, **spec: object) -> Json:
        return build_object(SECURITY, kind, f"{self.namespace}/entrance", **self.attachment, **spec)


def open_istio_entrance(site: Site, *rules: Json, port: int = 0) -> Entrance:
    port = port or allocate_port()
    routes = build_virtual_service("*", gateways=["front"], http=rules or [route_to("ledger", 80)])
    site.put(build_istio_gateway(build_server(port, "HTTP", "*")), routes)
    return Entrance(port, ROOT, {"selector": {"matchLabels": INGRESS_LABELS}})


def open_gateway_api_entrance(site: Site) -> Entrance:
    port = allocate_port()
    site.put(build_gateway(port, "HTTP"), build_route(PUBLIC, forward_to("ledger")))
    return Entrance(port, "shop", {"targetRef": {"group": "gateway.networking.k8s.io", "kind": "Gateway", **PUBLIC}})
