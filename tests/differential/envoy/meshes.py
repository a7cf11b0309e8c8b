"""The two meshes under comparison. Each is given a batch of scenarios, and tells when their objects are in effect."""

import functools
import itertools
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from differential.envoy.scenario import Json, Request, Scenario, make_object
from differential.envoy.tokens import key_set
from differential.envoy.topology import (
    BACKENDS,
    CALLERS,
    DOMAIN_SUFFIX,
    ENDPOINTS,
    ROOT_NAMESPACE,
    TCP_PORT,
    TEAMS,
    TRUST_DOMAIN,
    Workload,
)
from differential.mesh import (
    Mesh,
    Proxy,
    Service,
    SetupError,
    Upstream,
    fetch_page,
    wait_until,
)

# Turns off what Isthmus decides by time or by earlier failures, which would couple the cases and depend on load.
PROXY_SETTINGS = """
threads = 1
[outbound]
everything = true
connect_timeout = "60s"
silence = "60s"
silence_max = "120s"
retry_ratio = 1.0
demand.wait = "5s"
eject.consecutive = 1000
[inbound]
connect_timeout = "60s"
handshake_timeout = "60s"
"""
NO_EVIDENCE = {"evidence": {"errors": False, "latency": False, "capacity": False}}


def _upstream(host: str) -> Upstream:
    return Upstream(host.removesuffix(DOMAIN_SUFFIX), TCP_PORT)


def _build_markers(name: str) -> list[Json]:
    """Objects that no case can notice, and whose effect shows that a proxy has the apply that they are part of.

    A caller responds for the service `marker`. A destination rejects a token in a header that only this batch names,
    which happens before its policies and rate limits apply.
    """
    route = {"hosts": ["marker"], "http": [{"directResponse": {"status": 200, "body": {"string": name}}}]}
    issuer = {"issuer": "marker", "jwks": json.dumps(key_set(0)), "fromHeaders": [{"name": name}]}
    # Keeps a scenario's wildcard host from routing the request elsewhere.
    direct = {"hosts": ["marker"], "http": [{"route": [{"destination": {"host": "marker"}}]}]}
    markers = [make_object("VirtualService", "shop", "marker", route)]
    for team in TEAMS:
        markers.append(make_object("RequestAuthentication", team.namespace, "marker", {"jwtRules": [issuer]}))
        markers.append(make_object("VirtualService", team.namespace, "marker", direct))
    return markers


class IsthmusMesh:
    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._applied: list[Json] = []
        self._batch_numbers = itertools.count()
        mesh.start_region(TRUST_DOMAIN, registry_toml="limits.workload_services = 64")
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self._start_proxy, (*BACKENDS, *TEAMS)))
            self._callers = dict(zip(CALLERS, pool.map(self._start_proxy, CALLERS), strict=True))
        mesh.apply(TRUST_DOMAIN, [make_object("FailoverPolicy", ROOT_NAMESPACE, "no-evidence", NO_EVIDENCE)])
        # From now on the marker's route is updated with the others, instead of being built on first use.
        self.load([])

    def listener_port(self, request: Request) -> int:
        proxy = self._callers[request.caller]
        return proxy.upstreams[_upstream(request.host)] if request.port == TCP_PORT else proxy.outbound

    def load(self, scenarios: Sequence[Scenario]) -> dict[int, str]:
        """Replaces the previous batch. Returns the error for each scenario whose objects Isthmus rejects."""
        if self._applied:
            self._mesh.cli(TRUST_DOMAIN, "delete", "-f", "-", stdin="\n---\n".join(map(json.dumps, self._applied)))
        marker = f"x-marker-{next(self._batch_numbers)}"
        rejected = {}
        if self._try_apply([item for scenario in scenarios for item in scenario.objects] + _build_markers(marker)):
            rejected = {item.number: error for item in scenarios if (error := self._try_apply(item.objects))}
            self._mesh.apply(TRUST_DOMAIN, _build_markers(marker))
        self._applied = [item for scenario in scenarios if scenario.number not in rejected for item in scenario.objects]
        probes = [(caller, "marker.shop") for caller in CALLERS]
        for caller, host in probes + [(CALLERS[0], f"marker.{team.namespace}") for team in TEAMS]:
            is_in_effect = functools.partial(self._sees_marker, self._callers[caller], host, marker)
            wait_until(f"{caller.name} sees {marker} at {host}", is_in_effect)
        for proxy in self._callers.values():
            # A proxy updates its routes one by one. This page waits for an update in progress.
            fetch_page(proxy.admin, "/why?to=marker.shop")
        return rejected

    def _start_proxy(self, workload: Workload) -> Proxy:
        services = [
            Service(item.service, item.port, item.app_port, "tcp" if item.port == TCP_PORT else "http")
            for item in ENDPOINTS
            if item.workload == workload
        ]
        tcp_hosts = sorted({item.host for item in ENDPOINTS if item.port == TCP_PORT and workload in CALLERS})
        return self._mesh.start_proxy(
            TRUST_DOMAIN,
            workload.name,
            workload.namespace,
            services=services,
            upstreams=[_upstream(host) for host in tcp_hosts],
            labels=workload.labels,
            extra_toml=PROXY_SETTINGS,
            account=workload.account,
        )

    def _try_apply(self, objects: Sequence[Json]) -> str:
        try:
            self._mesh.apply(TRUST_DOMAIN, objects)
        except SetupError as error:
            return str(error)
        return ""

    def _sees_marker(self, proxy: Proxy, host: str, marker: str) -> bool:
        self._mesh.check_alive()
        status, body = fetch_page(proxy.outbound, "/", {"host": host, marker: "not-a-token"})
        return status == 401 or body == marker
