"""The workloads and services that both meshes have. Each scenario of a batch gets a slot that no other one uses."""

import itertools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

TRUST_DOMAIN = "eu"
ROOT_NAMESPACE = "istio-system"
DOMAIN_SUFFIX = ".svc.cluster.local"
HTTP_PORTS = (80, 8080)
TCP_PORT = 9000
KEYS_PORT = 9998
AUTHORIZER_PORT = 9999
# Slots that are one service of the namespace shop, with three endpoints.
SERVICE_SLOTS = 9
# Slots that are a namespace with one workload, for objects that select workloads or have wildcard hosts.
NAMESPACE_SLOTS = 7
# An ejection outlasts its batch, so each outlier scenario needs a service that no earlier one has used.
OUTLIER_SERVICES = 4


@dataclass(frozen=True)
class Workload:
    name: str
    namespace: str
    account: str
    labels: Mapping[str, str] = field(compare=False)

    @property
    def spiffe_id(self) -> str:
        return f"spiffe://{TRUST_DOMAIN}/ns/{self.namespace}/sa/{self.account}"

    def has_labels(self, labels: Mapping[str, str]) -> bool:
        return labels.items() <= self.labels.items()


@dataclass(frozen=True)
class Endpoint:
    """One service port of one workload. It has an application port of its own, which tells where a request went."""

    workload: Workload
    service: str
    port: int
    app_port: int

    @property
    def host(self) -> str:
        return f"{self.service}.{self.workload.namespace}{DOMAIN_SUFFIX}"

    def __str__(self) -> str:
        return f"{self.service}.{self.workload.namespace}:{self.port} on {self.workload.name}"


CALLERS = (
    Workload("web", "shop", "web", {"app": "web", "version": "v1"}),
    Workload("batch", "blog", "batch", {"app": "batch"}),
    Workload("web-dev", "shop-dev", "web", {"app": "web", "version": "v2"}),
)
BACKENDS = (
    Workload("backend-a", "shop", "backend", {"version": "v1"}),
    Workload("backend-b", "shop", "backend", {"version": "v2"}),
    Workload("backend-c", "shop", "backend", {"version": "v2", "track": "canary"}),
)
TEAMS = tuple(
    Workload(f"pay-{slot}", f"team-{slot}", "pay", {"app": "pay", "team": f"t{slot}"})
    for slot in range(NAMESPACE_SLOTS)
)


def _list_endpoints() -> Iterable[Endpoint]:
    app_ports = itertools.count(10000)
    all_ports = (*HTTP_PORTS, TCP_PORT)
    shop: dict[str, tuple[int, ...]] = {f"svc-{slot}": all_ports for slot in range(SERVICE_SLOTS)}
    shop |= {f"fragile-{index}": (80,) for index in range(OUTLIER_SERVICES)}
    shop |= {"multi": all_ports, "single": (7070,), "shadow": HTTP_PORTS, "stalled": HTTP_PORTS, "marker": (80,)}
    team = {"pay": all_ports, "cart": HTTP_PORTS, "marker": (80,)}
    for workload in (*BACKENDS, *TEAMS):
        for service, ports in (shop if workload in BACKENDS else team).items():
            for port in ports:
                yield Endpoint(workload, service, port, next(app_ports))


ENDPOINTS = tuple(_list_endpoints())
_BY_HOST: dict[str, list[Endpoint]] = {}
for _endpoint in ENDPOINTS:
    _BY_HOST.setdefault(_endpoint.host, []).append(_endpoint)


def find_endpoints(host: str, port: int | None = None) -> list[Endpoint]:
    return [endpoint for endpoint in _BY_HOST.get(host, []) if port in (None, endpoint.port)]
